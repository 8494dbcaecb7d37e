//! Derives the affected topics from the rows that a log entry changed. Only their hosts and background tasks wake up.
//!
//! An extra topic costs a little time. A missing topic leaves a host with a stale desired state, so every input of
//! `desired` must be tracked here. The tests compare with a recomputation after each command.

use std::collections::BTreeSet;

use drover_proto::v1::{MigrationPhase, Snapshot, Vm, VmState, Volume};

use crate::firewall::groups::{NAMES, changed_by, has_declarations};
use crate::migrations::host_bandwidth::sources_sharing;
use crate::networks::isolation::cluster_addresses;
use crate::state::index::{By, VmBy, footprint};
use crate::state::{State, awaits_removal, host_of, is_importing, second_host, spec_of, specs_of};
use crate::storage::transfers::Route;

/// A part of the state that a host or background task watches for changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// Includes all other topics.
    Everything,
    /// Hosts, the policy, the witnesses, the records about Ceph, a grace period, a recovery or a cluster shutdown.
    Cluster,
    /// A change that may affect VMs that are waiting for a host.
    Starts,
    /// A change of any migration.
    Migrations,
    /// A VM whose guest was asked to shut down.
    Shutdowns,
    /// A change that may affect a host's drain.
    Drains,
    /// A change of a maintenance run or of the schedule, or one that an unfinished run may be waiting for.
    Maintenance,
    /// A change of any stored operation.
    Operations,
    /// A change of a backup store, policy, record or task, or of the labels by which policies select VMs.
    Backups,
    /// The desired state of this host, without its peers.
    Host(String),
    /// The hosts in this network.
    Peers(String),
    /// Network and selector: the addresses of the selected VMs. With an empty selector, the names of the network's VMs.
    Group(String, String),
}

/// The keys of the changed rows.
struct Changes {
    hosts: BTreeSet<String>,
    vms: BTreeSet<String>,
    volumes: BTreeSet<String>,
    networks: BTreeSet<String>,
    migrations: BTreeSet<u64>,
    snapshots: BTreeSet<u64>,
    removals: BTreeSet<(String, u64)>,
    operations: BTreeSet<u64>,
    /// The changed backup tasks, including tasks whose store or policy may have changed.
    backup_tasks: BTreeSet<u64>,
    backup_records: BTreeSet<(String, String)>,
}

/// The topics that a log entry may have changed, given the state `before` and `after` the entry.
pub(crate) fn touched(before: &State, after: &mut State) -> BTreeSet<Topic> {
    let mut backup_tasks = after.backups.tasks.take_changes(&before.backups.tasks);
    if has_new_backup_settings(before, after) {
        backup_tasks.extend(after.backups.tasks.keys().copied());
    }
    let changes = Changes {
        hosts: after.hosts.take_changes(&before.hosts),
        vms: after.vms.take_changes(&before.vms),
        volumes: after.volumes.take_changes(&before.volumes),
        networks: after.networks.take_changes(&before.networks),
        migrations: after.migrations.take_changes(&before.migrations),
        snapshots: after.snapshots.take_changes(&before.snapshots),
        removals: after.removals.take_changes(&before.removals),
        operations: after.operations.take_changes(&before.operations),
        backup_tasks,
        backup_records: after.backups.records.take_changes(&before.backups.records),
    };
    // No host reads the trash, and its task runs periodically.
    after.trash.take_changes(&before.trash);
    after.index_migrations(before, &changes.vms, &changes.migrations);
    let common = |state: &State| {
        (
            state.lineage,
            state.recovery.is_some(),
            state.feature_level,
            state.settings,
            state.device_model(),
        )
    };
    if common(before) != common(after)
        || before.ceph_pools != after.ceph_pools
        || has_new_desired_ceph(before, after)
        || before.controller_links != after.controller_links
    {
        return [Topic::Everything].into();
    }
    if has_new_policies(before, after)
        && before.firewall_policies.peer_selectors() != after.firewall_policies.peer_selectors()
    {
        after.forget_groups();
    }
    let mut topics = tasks(before, after, &changes);
    if has_new_maintenance(before, after) || after.unfinished_maintenance().is_some() {
        let runs = [before, &*after].map(State::unfinished_maintenance);
        let entries = runs.into_iter().flatten().flat_map(|run| &run.hosts);
        let ordered = entries
            .filter(|entry| entry.order.is_some())
            .map(|entry| &entry.host);
        let changed = ordered.filter(|host| before.update_order(host) != after.update_order(host));
        topics.extend(changed.cloned().map(Topic::Host));
        topics.insert(Topic::Maintenance);
    }
    if has_new_cluster_addresses(before, after, &changes) {
        let gateways = after
            .networks
            .find(By::Isolated, "")
            .map(|network| &network.gateway_host);
        topics.extend(gateways.filter(|host| !host.is_empty()).cloned().map(Topic::Host));
    }
    for (state, other) in [(before, &*after), (&*after, before)] {
        Dependents {
            state,
            topics: &mut topics,
        }
        .follow(&changes, other);
    }
    topics
}

fn has_new_maintenance(before: &State, after: &State) -> bool {
    let [old, new] = [before, after].map(|state| {
        state
            .maintenance
            .runs
            .last()
            .map(|run| (run.number, run.revision))
    });
    old != new
        || !before
            .maintenance
            .schedule
            .is_shared_with(&after.maintenance.schedule)
}

fn has_new_ceph(before: &State, after: &State) -> bool {
    before.ceph.revision != after.ceph.revision
}

/// Whether any host's desired state says something else about Ceph.
fn has_new_desired_ceph(before: &State, after: &State) -> bool {
    let has_new_gate = |host: &String| before.is_gated_by_ceph(host) != after.is_gated_by_ceph(host);
    has_new_ceph(before, after)
        && (before.ceph_client() != after.ceph_client()
            || before.managed_pool_name() != after.managed_pool_name()
            || after.hosts.keys().any(has_new_gate))
}

/// Whether the Ceph gate's decisions about the host's drain have changed.
fn has_new_clearance(before: &State, after: &State, host: &str) -> bool {
    let [old, new] = [before, after].map(|state| {
        let drain = state.host(host).and_then(|host| host.drain.as_ref());
        drain.map_or((false, false, None), |drain| {
            (
                drain.ignore_ceph,
                drain.ceph_cleared,
                drain.ceph_obstacle.as_ref(),
            )
        })
    });
    old != new
}

fn has_new_policies(before: &State, after: &State) -> bool {
    !before.firewall_policies.is_shared_with(&after.firewall_policies)
}

/// Whether the cluster addresses that the gateways of isolated networks block have changed.
fn has_new_cluster_addresses(before: &State, after: &State, changes: &Changes) -> bool {
    let is_export = |name: &String| {
        [before, after]
            .into_iter()
            .filter_map(|state| state.volume(name))
            .any(Volume::is_on_export)
    };
    let may_differ = !changes.hosts.is_empty()
        || before.controllers != after.controllers
        || has_new_ceph(before, after)
        || has_new_backup_settings(before, after)
        || changes.volumes.iter().any(is_export);
    may_differ
        && !after.networks.tagged(By::Isolated, "").is_empty()
        && cluster_addresses(before) != cluster_addresses(after)
}

fn concerns_backups(before: &State, after: &State, changes: &Changes) -> bool {
    let is_relabelled = |name: &String| {
        let both = before.vm(name).zip(after.vm(name));
        both.is_some_and(|(old, new)| spec_of(old).labels != spec_of(new).labels)
    };
    !changes.backup_tasks.is_empty()
        || !changes.backup_records.is_empty()
        || has_new_backup_settings(before, after)
        || (!after.backups.stores.is_empty() && changes.vms.iter().any(is_relabelled))
}

fn has_new_backup_settings(before: &State, after: &State) -> bool {
    let (before, after) = (&before.backups, &after.backups);
    !before.stores.is_shared_with(&after.stores) || !before.policies.is_shared_with(&after.policies)
}

fn tasks(before: &State, after: &State, changes: &Changes) -> BTreeSet<Topic> {
    let ceph = has_new_ceph(before, after)
        || changes
            .hosts
            .iter()
            .any(|host| has_new_clearance(before, after, host));
    let cluster = !changes.hosts.is_empty()
        || ceph
        || (before.policy, before.mass_loss) != (after.policy, after.mass_loss)
        || !before.recovery.is_shared_with(&after.recovery)
        || !before.shutdown.is_shared_with(&after.shutdown)
        || !before.witnesses.is_shared_with(&after.witnesses)
        || !before.bmc_logins.is_shared_with(&after.bmc_logins);
    let objects = changes
        .vms
        .iter()
        .any(|name| concerns_planning(before.vm(name), after.vm(name)))
        || has_new_policies(before, after)
        || ceph
        || !changes.volumes.is_empty()
        || !changes.networks.is_empty()
        || !changes.migrations.is_empty()
        || !changes.snapshots.is_empty();
    let has_vms = |by| !after.vms.tagged(by, "").is_empty();
    let mut vms = changes.vms.iter().filter_map(|name| after.vm(name));
    let topics = [
        cluster.then_some(Topic::Cluster),
        (objects && (has_vms(VmBy::Waiting) || has_vms(VmBy::Lost))).then_some(Topic::Starts),
        (objects && !after.hosts.tagged(By::Task, "").is_empty()).then_some(Topic::Drains),
        ceph.then_some(Topic::Drains),
        (!changes.migrations.is_empty()).then_some(Topic::Migrations),
        (!changes.operations.is_empty()).then_some(Topic::Operations),
        concerns_backups(before, after, changes).then_some(Topic::Backups),
        vms.any(|vm| vm.shutdown != 0).then_some(Topic::Shutdowns),
    ];
    topics.into_iter().flatten().collect()
}

/// Whether a VM's change can unblock a pending start or a drain. Periodic reconciliation covers the rare other cases.
fn concerns_planning(old: Option<&Vm>, new: Option<&Vm>) -> bool {
    let Some((old, new)) = old.zip(new) else {
        return true;
    };
    [old.state(), new.state()] != [VmState::Running; 2] || spec_of(old).rules != spec_of(new).rules
}

fn links_of<'a>(state: &'a State, host: &str) -> Option<(&'a String, &'a String, i32)> {
    let host = state.host(host)?;
    let spec = host.spec.as_ref()?;
    Some((&spec.agent_addr, &spec.second_ip, host.lost_link))
}

fn networks_of(vm: &Vm) -> Vec<&String> {
    specs_of(vm)
        .flat_map(|spec| &spec.nics)
        .map(|nic| &nic.network)
        .collect()
}

/// Collects the topics of the desired states that depend on changed rows.
struct Dependents<'a> {
    state: &'a State,
    topics: &'a mut BTreeSet<Topic>,
}

impl Dependents<'_> {
    fn follow(&mut self, changes: &Changes, other: &State) {
        let state = self.state;
        for (name, vm) in changes
            .vms
            .iter()
            .filter_map(|name| state.vms.get_key_value(name))
        {
            self.changed_vm(vm, other.vm(name));
            self.first_declarations(vm, other);
        }
        for (number, migration) in changes
            .migrations
            .iter()
            .filter_map(|number| state.migrations.get_key_value(number))
        {
            self.hosts([&*migration.from, &migration.to]);
            self.hosts(sources_sharing(state, &migration.to));
            if second_host(migration) != other.migrations.get(number).and_then(second_host) {
                self.peers_of(state.vm(&migration.vm));
            }
        }
        for volume in changes.volumes.iter().filter_map(|name| state.volume(name)) {
            self.hosts_of(state.vms_with_volume(&volume.name));
            self.filler_of(volume);
        }
        for snapshot in changes
            .snapshots
            .iter()
            .filter_map(|number| state.snapshots.get(number))
        {
            self.hosts([&*snapshot.host]);
            self.hosts_of(state.vms.find(VmBy::Restore, &snapshot.id));
            self.remover_of(snapshot);
            self.movers_of(snapshot);
        }
        for pool in changes.removals.iter().filter_map(|key| state.removals.get(key)) {
            self.hosts(state.removal_host(pool, ""));
        }
        let tasks = changes
            .backup_tasks
            .iter()
            .filter_map(|number| state.backups.tasks.get(number));
        self.hosts(tasks.map(|task| task.host.as_str()));
        if has_new_policies(state, other) {
            for (name, policy) in state.firewall_policies.iter() {
                if other.firewall_policies.get(name) != Some(policy) {
                    let members = state.selected_vms(&policy.vms, None);
                    members.iter().for_each(|vm| self.forwarders_of(vm));
                    self.hosts_of(members);
                }
            }
        }
        changes.networks.iter().for_each(|name| self.network(name));
        changes
            .hosts
            .iter()
            .for_each(|name| self.changed_host(name, other));
        if !changes.hosts.is_empty() || !changes.vms.is_empty() {
            // A volume resize waits while one of the volume's VMs is busy.
            self.hosts(
                state
                    .growing_volumes()
                    .filter_map(|volume| state.growth_host(volume)),
            );
        }
        if !changes.hosts.is_empty() {
            // Refresh all hosts with storage tasks, because any task may have been reassigned.
            state
                .volumes
                .find(By::Task, "")
                .for_each(|volume| self.filler_of(volume));
            state
                .snapshots
                .find(By::Task, "")
                .for_each(|snapshot| self.remover_of(snapshot));
            state
                .snapshots
                .find(By::Moving, "")
                .for_each(|snapshot| self.movers_of(snapshot));
            self.hosts(
                state
                    .removals
                    .totals()
                    .keys()
                    .filter_map(|pool| state.removal_host(pool, "")),
            );
        }
    }

    fn changed_vm(&mut self, vm: &Vm, other: Option<&Vm>) {
        let (state, networks) = (self.state, networks_of(vm));
        self.hosts_of([vm]);
        for (network, selector) in changed_by(state, vm, other) {
            self.topics
                .insert(Topic::Group(network.to_owned(), selector.to_owned()));
        }
        let spec = spec_of(vm);
        if other
            .map(spec_of)
            .is_none_or(|other| other.nics != spec.nics || other.labels != spec.labels)
        {
            self.forwarders_of(vm);
        }
        let has_second_host = state.migration(&vm.migration).and_then(second_host).is_some();
        if has_second_host || footprint(vm) != other.and_then(footprint) {
            self.peers_of([vm]);
        }
        if other.is_none_or(|other| networks_of(other) != networks) {
            let networks = networks.into_iter().filter_map(|name| state.network(name));
            self.hosts(networks.map(|network| &*network.gateway_host));
        }
    }

    /// Refreshes the gateway hosts that forward ports to the VM. They need its addresses and its inbound rules.
    fn forwarders_of(&mut self, vm: &Vm) {
        let state = self.state;
        let networks = state.networks.find(By::Vm, &spec_of(vm).name);
        self.hosts(networks.map(|network| &*network.gateway_host));
    }

    /// Refreshes a network's hosts when it gains its first or loses its last declared address.
    fn first_declarations(&mut self, vm: &Vm, other: &State) {
        for nic in specs_of(vm).flat_map(|spec| &spec.nics) {
            if !nic.addresses.is_empty() && !has_declarations(other, &nic.network) {
                self.hosts_of(self.state.vms_in_network(&nic.network));
            }
        }
    }

    fn changed_host(&mut self, name: &str, other: &State) {
        let state = self.state;
        self.hosts([name]);
        self.hosts(sources_sharing(state, name));
        // Migration targets need this host's address to fetch its tracked connections.
        if !state.firewall_policies.is_empty() && links_of(state, name) != links_of(other, name) {
            let outgoing = state.migrations().filter(|migration| migration.from == name);
            self.hosts(outgoing.map(|migration| &*migration.to));
        }
        // A drain changes the bandwidth limits of the host's post-copies, and so the bandwidth shares on their targets.
        let active = state.migrations.find(By::Host, name);
        for migration in active.filter(|migration| migration.phase() == MigrationPhase::PostCopy) {
            self.hosts([&*migration.to]);
            self.hosts(sources_sharing(state, &migration.to));
        }
        let [own, other] = [state, other].map(|state| {
            let host = state.host(name)?;
            host.spec.as_ref().map(|spec| {
                (
                    &host.tunnel,
                    &spec.vxlan,
                    &spec.name_servers,
                    spec.supports_network_options,
                    spec.supports_forward_filters,
                )
            })
        });
        if own != other {
            self.peers_of(state.vms_involving(name));
            state
                .networks
                .find(By::Host, name)
                .for_each(|network| self.network(&network.name));
        }
    }

    fn network(&mut self, name: &str) {
        self.topics.insert(Topic::Peers(name.to_owned()));
        self.topics
            .insert(Topic::Group(name.to_owned(), NAMES.to_owned()));
        self.hosts(self.state.network(name).map(|network| &*network.gateway_host));
        self.hosts_of(self.state.vms_in_network(name));
    }

    fn filler_of(&mut self, volume: &Volume) {
        if is_importing(volume) {
            self.hosts(self.state.import_host(volume));
        }
        self.hosts(self.state.move_host(volume));
        self.hosts(self.state.growth_host(volume));
        self.hosts(self.state.volume_route(volume).into_iter().flat_map(Route::hosts));
    }

    fn movers_of(&mut self, snapshot: &Snapshot) {
        self.hosts(
            self.state
                .snapshot_route(snapshot)
                .into_iter()
                .flat_map(Route::hosts),
        );
    }

    fn remover_of(&mut self, snapshot: &Snapshot) {
        if awaits_removal(snapshot) {
            self.hosts(self.state.removal_host(&snapshot.pool, &snapshot.host));
        }
    }

    fn hosts_of<'v>(&mut self, vms: impl IntoIterator<Item = &'v Vm>) {
        for vm in vms {
            self.hosts([host_of(vm)]);
            self.hosts(vm.restore.as_ref().map(|restore| restore.host.as_str()));
            self.hosts(self.state.migration(&vm.migration).and_then(second_host));
        }
    }

    fn peers_of<'v>(&mut self, vms: impl IntoIterator<Item = &'v Vm>) {
        self.topics
            .extend(vms.into_iter().flat_map(networks_of).cloned().map(Topic::Peers));
    }

    fn hosts<'h>(&mut self, names: impl IntoIterator<Item = &'h str>) {
        let names = names.into_iter().filter(|name| !name.is_empty());
        self.topics.extend(names.map(|name| Topic::Host(name.to_owned())));
    }
}
