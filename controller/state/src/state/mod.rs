//! The state and its getters. Only `apply` changes it.

pub(crate) mod backups;
pub(crate) mod codec;
pub(crate) mod collections;
pub(crate) mod digest;
mod essentials;
pub(crate) mod firewall_policies;
pub(crate) mod index;
mod maintenance;
pub(crate) mod notices;
mod queries;
mod rows;
pub(crate) mod stored_response;
pub(crate) mod trash;
pub(crate) mod view_cache;

pub use index::Usage;
pub(crate) use rows::{
    arrival_migration, awaits_removal, blackout_of, cloud_init_bytes, forbids_return, second_host,
    spec_bytes, spec_of, specs_of,
};
pub use rows::{
    content_to_fill, epoch_of, host_of, is_committed, is_ended, is_importing, migration_number, occupies,
    snapshot_number,
};

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{
    AuditRecord, Authority, AwaitedController, BmcLogin, CephPool, ClusterClock, ClusterShutdown, Event,
    Host, HostState, JoinToken, LeaseChange, Lineage, MassLoss, Migration, MigrationPhase, Network, Policy,
    Publication, Quota, Recovery, RemovedHost, Restore, RestoredBackup, Revocations, Settings, Silence,
    Snapshot, StoredCeph, StoredNotifyTarget, StoredOperation, StoredTrashEntry, Token, User, Vm, Volume,
    WitnessChoice, WitnessRef,
};
use rpds::QueueSync;

use crate::state::backups::Backups;
use crate::state::collections::{CopyOnWrite, Map, Table};
use crate::state::index::VmBy;
use crate::state::stored_response::StoredResponse;
use crate::state::view_cache::ViewCache;

/// Pending removals of old volume data: maps (volume, content id) to the pool.
pub(crate) type Removals = Table<(String, u64), String>;

/// The replicated state of one cluster. Equal logs give equal states, byte for byte once encoded. A copy is cheap at any size.
#[derive(Clone, Debug, PartialEq)]
pub struct State {
    pub(crate) cluster_id: String,
    pub(crate) settings: Settings,
    pub(crate) hosts: Table<String, Host>,
    pub(crate) vms: Table<String, Vm>,
    pub(crate) volumes: Table<String, Volume>,
    pub(crate) ceph_pools: CopyOnWrite<BTreeMap<String, CephPool>>,
    pub(crate) ceph: CopyOnWrite<StoredCeph>,
    pub(crate) networks: Table<String, Network>,
    /// Firewall policies by name. Their member lists are not stored.
    pub(crate) firewall_policies: CopyOnWrite<firewall_policies::FirewallPolicies>,
    pub(crate) snapshots: Table<u64, Snapshot>,
    pub(crate) removals: Removals,
    pub(crate) trash: Table<u64, StoredTrashEntry>,
    pub(crate) last_trash_entry: u64,
    pub(crate) migrations: Table<u64, Migration>,
    pub(crate) spare_migrations: SpareMigrations,
    pub(crate) operations: Table<u64, StoredOperation>,
    pub(crate) last_operation: u64,
    pub(crate) backups: Backups,
    pub(crate) maintenance: maintenance::Maintenance,
    pub(crate) events: Map<u64, Event>,
    pub(crate) notices: CopyOnWrite<drover_proto::v1::StoredNotices>,
    pub(crate) requests: Requests,
    pub(crate) retired: Map<String, u64>,
    pub(crate) epoch_floor: u64,
    pub(crate) next_migration: u64,
    pub(crate) next_event: u64,
    /// The last value of the counter in `apply::ids`.
    pub(crate) last_id: u64,
    pub(crate) next_snapshot: u64,
    pub(crate) feature_level: u32,
    pub(crate) policy: Policy,
    pub(crate) removed_hosts: CopyOnWrite<BTreeMap<String, RemovedHost>>,
    pub(crate) awaited_controllers: BTreeMap<u64, AwaitedController>,
    /// The highest id that any controller has had.
    pub(crate) last_controller: u64,
    pub(crate) lineage: Lineage,
    pub(crate) recovery: CopyOnWrite<Option<Recovery>>,
    pub(crate) mass_loss: Option<MassLoss>,
    pub(crate) lease_change: Option<LeaseChange>,
    /// The currently chosen witnesses. Each host's keeper terms list the witnesses that it actually uses.
    pub(crate) witnesses: CopyOnWrite<Vec<WitnessRef>>,
    /// Which machines should be the witnesses. `None`: the default.
    pub(crate) witness_choice: CopyOnWrite<Option<WitnessChoice>>,
    pub(crate) shutdown: CopyOnWrite<Option<ClusterShutdown>>,
    pub(crate) restored_backup: Option<RestoredBackup>,
    /// The received part of a backup that is being restored.
    pub(crate) restoring: Pieces,
    pub(crate) authority: Option<Authority>,
    pub(crate) revocations: CopyOnWrite<Revocations>,
    /// Controllers whose certificates will be revoked after they leave. Only current or expected members are added.
    pub(crate) leaving_controllers: BTreeSet<String>,
    /// The controllers that have lost a link.
    pub(crate) controller_links: BTreeMap<String, drover_proto::v1::LostLink>,
    pub(crate) bmc_logins: CopyOnWrite<BTreeMap<String, BmcLogin>>,
    /// The controllers' IP addresses, sorted.
    pub(crate) controllers: Vec<String>,
    /// Whether the loss of one controller's machine would pause the guests that have a lease.
    pub(crate) has_vital_machine: bool,
    pub(crate) users: CopyOnWrite<BTreeMap<String, User>>,
    pub(crate) tokens: CopyOnWrite<BTreeMap<String, Token>>,
    pub(crate) join_tokens: CopyOnWrite<BTreeMap<String, JoinToken>>,
    /// Quotas by label. Their usage is not stored.
    pub(crate) quotas: CopyOnWrite<BTreeMap<String, Quota>>,
    /// Publications by subject.
    pub(crate) publications: CopyOnWrite<BTreeMap<String, Publication>>,
    pub(crate) notify_targets: CopyOnWrite<BTreeMap<String, StoredNotifyTarget>>,
    /// Silences by subject and kind. Some may have expired.
    pub(crate) silences: CopyOnWrite<BTreeMap<(String, String), Silence>>,
    /// The most recent audit records, by sequence number.
    pub(crate) audit: Map<u64, AuditRecord>,
    pub(crate) clock: ClusterClock,
    pub(crate) views: ViewCache,
}

/// The numbers of the migrations that may be dropped: see [`crate::migrations::history`].
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SpareMigrations {
    /// Migrations that balancing must not reverse for a while.
    pub(crate) moves: Map<u64, ()>,
    pub(crate) others: Map<u64, ()>,
}

/// Chunks of an incoming cluster backup, by byte offset.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pieces(Map<usize, Vec<u8>>);

impl Pieces {
    pub(crate) fn len(&self) -> usize {
        self.0
            .iter()
            .next_back()
            .map_or(0, |(at, piece)| at + piece.len())
    }

    pub(crate) fn push(&mut self, piece: Vec<u8>) {
        self.0.insert(self.len(), piece);
    }

    pub(crate) fn concat(&self) -> Vec<u8> {
        self.0.values().map(Vec::as_slice).collect::<Vec<_>>().concat()
    }
}

impl PartialEq for Pieces {
    fn eq(&self, other: &Self) -> bool {
        self.concat() == other.concat()
    }
}

/// Cached responses to recent requests, by request id, with their insertion order.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Requests {
    pub(crate) order: QueueSync<String>,
    pub(crate) by_id: Map<String, StoredResponse>,
}

impl Default for State {
    fn default() -> Self {
        Self {
            cluster_id: String::new(),
            settings: default_settings(),
            hosts: Table::default(),
            vms: Table::default(),
            volumes: Table::default(),
            ceph_pools: CopyOnWrite::default(),
            ceph: CopyOnWrite::default(),
            networks: Table::default(),
            firewall_policies: CopyOnWrite::default(),
            snapshots: Table::default(),
            removals: Removals::default(),
            trash: Table::default(),
            last_trash_entry: 0,
            migrations: Table::default(),
            spare_migrations: SpareMigrations::default(),
            operations: Table::default(),
            last_operation: 0,
            backups: Backups::default(),
            maintenance: maintenance::Maintenance::default(),
            events: Map::default(),
            notices: CopyOnWrite::default(),
            requests: Requests::default(),
            retired: Map::default(),
            epoch_floor: 0,
            next_migration: 1,
            next_event: 1,
            last_id: 0,
            next_snapshot: 1,
            feature_level: 0,
            policy: Policy::default(),
            removed_hosts: CopyOnWrite::default(),
            awaited_controllers: BTreeMap::new(),
            last_controller: 0,
            lineage: Lineage::default(),
            recovery: CopyOnWrite::default(),
            mass_loss: None,
            lease_change: None,
            witnesses: CopyOnWrite::default(),
            witness_choice: CopyOnWrite::default(),
            shutdown: CopyOnWrite::default(),
            restored_backup: None,
            restoring: Pieces::default(),
            authority: None,
            revocations: CopyOnWrite::default(),
            leaving_controllers: BTreeSet::new(),
            controller_links: BTreeMap::new(),
            bmc_logins: CopyOnWrite::default(),
            controllers: Vec::new(),
            has_vital_machine: false,
            users: CopyOnWrite::default(),
            tokens: CopyOnWrite::default(),
            join_tokens: CopyOnWrite::default(),
            quotas: CopyOnWrite::default(),
            publications: CopyOnWrite::default(),
            notify_targets: CopyOnWrite::default(),
            silences: CopyOnWrite::default(),
            audit: Map::default(),
            clock: ClusterClock::default(),
            views: ViewCache::default(),
        }
    }
}

impl State {
    /// The cluster's id; empty until the cluster is formed.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// The cluster's settings, with all defaults filled in.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// How long every host may be silent before it is declared down, in ms. See also [`State::timeout_ms_of`].
    pub fn host_timeout_ms(&self) -> u64 {
        let earlier_ms = self.lease_change.map_or(0, |change| change.earlier_timeout_ms);
        timeout_ms(self.settings).max(earlier_ms)
    }

    /// The feature level that all controllers support: see [`crate::levels`].
    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// The cluster shutdown, from its request until the VMs start again.
    pub fn shutdown(&self) -> Option<&ClusterShutdown> {
        self.shutdown.as_ref()
    }

    /// Identifies the cluster.
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// The recovery in progress, if there is one.
    pub fn recovery(&self) -> Option<&Recovery> {
        self.recovery.as_ref()
    }

    /// The id of the current grace period, if there is one.
    pub fn grace_period(&self) -> Option<u64> {
        self.mass_loss.map(|loss| loss.grace_period).filter(|id| *id != 0)
    }

    /// The policy for placing VMs.
    pub fn policy(&self) -> Policy {
        self.policy
    }

    /// The certificate authority, if the controllers have it. Contains its private key.
    pub fn authority(&self) -> Option<&Authority> {
        self.authority.as_ref()
    }

    /// The id of the certificate authority's key; empty if certificates are renewed manually.
    pub fn authority_id(&self) -> &[u8] {
        self.authority.as_ref().map_or(&[], |authority| &authority.key_id)
    }

    /// The IP addresses of the controllers, sorted.
    pub fn controllers(&self) -> &[String] {
        &self.controllers
    }

    /// When a host of this name was last removed, Unix milliseconds.
    pub fn removed_ms(&self, host: &str) -> Option<u64> {
        self.removed_hosts.get(host).map(|removed| removed.removed_ms)
    }

    /// When the removal of `host` revoked its certificate of `issued_s` (Unix seconds), in Unix milliseconds; `None` if it did not.
    pub fn host_certificate_revoked_ms(&self, host: &str, issued_s: u64) -> Option<u64> {
        let removed = self.removed_hosts.get(host)?;
        let is_revoked = match removed.issued_until_s {
            0 => issued_s < removed.removed_ms / 1_000,
            until_s => issued_s <= until_s,
        };
        is_revoked.then_some(removed.removed_ms)
    }

    /// The lowest device model of the hosts that are up. All of them support VMs up to this model.
    pub(crate) fn device_model(&self) -> u32 {
        let up = self.hosts.values().filter(|host| host.state() == HostState::Up);
        let specs = up.filter_map(|host| host.spec.as_ref());
        let lowest = || specs.map(|spec| spec.device_model).min().unwrap_or_default();
        *self.hosts.totals().device_model.get_or_init(lowest)
    }

    /// All hosts, sorted by name, without their usage: see [`State::hosts_with_usage`].
    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.values()
    }

    /// The host with this name.
    pub fn host(&self, name: &str) -> Option<&Host> {
        self.hosts.get(name)
    }

    /// Whether the host is known and not declared down.
    pub fn host_is_up(&self, name: &str) -> bool {
        self.host(name).is_some_and(|host| host.state() == HostState::Up)
    }

    pub(crate) fn hosts_down(&self) -> usize {
        self.hosts()
            .filter(|host| host.state() == HostState::Down)
            .count()
    }

    /// All VMs, sorted by name.
    pub fn vms(&self) -> impl Iterator<Item = &Vm> {
        self.vms.values()
    }

    /// The VMs whose names sort after `name`, in order.
    pub fn vms_after(&self, name: &str) -> impl Iterator<Item = &Vm> + use<'_> {
        self.vms.after(name.to_owned())
    }

    /// The VM with this name.
    pub fn vm(&self, name: &str) -> Option<&Vm> {
        self.vms.get(name)
    }

    /// One volume, without its VMs: see [`State::volumes_with_users`].
    pub fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.get(name)
    }

    /// All networks, sorted by name, without the VMs and hosts that use them: see [`State::networks_with_users`].
    pub fn networks(&self) -> impl Iterator<Item = &Network> {
        self.networks.values()
    }

    /// The network with this name.
    pub fn network(&self, name: &str) -> Option<&Network> {
        self.networks.get(name)
    }

    /// All snapshots, oldest first.
    pub fn snapshots(&self) -> impl Iterator<Item = &Snapshot> {
        self.snapshots.values()
    }

    /// One snapshot, by its id ("s7").
    pub fn snapshot(&self, id: &str) -> Option<&Snapshot> {
        self.snapshots.get(&snapshot_number(id)?)
    }

    /// The snapshot from which the VM's next run will start.
    pub(crate) fn restore_source<'s, 'v>(&'s self, vm: &'v Vm) -> Option<(&'v Restore, &'s Snapshot)> {
        let restore = vm.restore.as_ref()?;
        Some((restore, self.snapshot(&restore.snapshot)?))
    }

    /// All stored migrations, oldest first.
    pub fn migrations(&self) -> impl DoubleEndedIterator<Item = &Migration> {
        self.migrations.values()
    }

    /// One migration, by its id ("m7").
    pub fn migration(&self, id: &str) -> Option<&Migration> {
        self.migrations.get(&migration_number(id)?)
    }

    /// At most `limit` events after `seq`, oldest first.
    pub fn events_after(&self, seq: u64, limit: usize) -> impl Iterator<Item = &Event> {
        self.events.after(seq).take(limit)
    }

    /// The newest event's number, 0 before the first.
    pub fn last_event(&self) -> u64 {
        self.next_event - 1
    }

    /// Used capacity of one host.
    pub fn usage(&self, host: &str) -> Usage {
        self.usages().get(host).copied().unwrap_or_default()
    }

    /// All hosts, sorted by name, with their used capacity.
    pub fn hosts_with_usage(&self) -> Vec<(&Host, Usage)> {
        let usages = self.usages();
        // Merge hosts and usages in one pass, because both maps are sorted by host name.
        let mut usages = usages.iter().peekable();
        let hosts = self.hosts.iter().map(|(name, host)| {
            while usages.next_if(|(of, _)| *of < name).is_some() {}
            let own = usages.next_if(|(of, _)| *of == name);
            (host, own.map(|(_, usage)| *usage).unwrap_or_default())
        });
        hosts.collect()
    }

    /// Used capacity by host.
    pub(crate) fn usages(&self) -> Map<String, Usage> {
        let mut usages = self.vms.totals().usages;
        for migration in self.active_migrations() {
            let host = match migration.phase() {
                // An upgrade needs no extra capacity, because its two VMMs share memory and only one runs.
                _ if migration.is_upgrade() => continue,
                // During post-copy the source still holds memory.
                MigrationPhase::PostCopy => migration.from.as_str(),
                _ if is_committed(migration) => continue,
                _ => migration.to.as_str(),
            };
            if let Some(vm) = self.vm(&migration.vm) {
                usages.adjust(host.to_owned(), |usage| usage.add(spec_of(vm)));
            }
        }
        usages
    }

    /// Migrations that have not ended.
    pub fn active_migrations(&self) -> impl Iterator<Item = &Migration> {
        self.vms
            .find(VmBy::Migrating, "")
            .filter_map(|vm| self.migration(&vm.migration))
    }
}

/// The least default drift margin, ms. It also covers the 200 ms in which a VMM may still send to an NBD server.
pub(crate) const DRIFT_MARGIN_MS_MIN: u64 = 500;

/// The host timeout that follows from these settings, in ms.
pub(crate) fn timeout_ms(settings: Settings) -> u64 {
    settings.lease_ms.saturating_add(settings.drift_margin_ms)
}

/// The default drift margin for a lease, in ms. It covers one clock that is slowed and one that is sped up by chrony's default
/// of 83,333 ppm, which takes 2/11 of the lease, and the kernel's frequency correction of up to 500 ppm on each.
pub fn default_drift_margin_ms(lease_ms: u64) -> u64 {
    lease_ms
        .saturating_mul(185)
        .div_ceil(1_000)
        .max(DRIFT_MARGIN_MS_MIN)
}

/// The settings of a cluster whose first log entry has none. Old logs rely on these values, so a controller sends its own margin.
pub fn default_settings() -> Settings {
    Settings {
        lease_ms: 5_000,
        drift_margin_ms: 500,
        heartbeat_ms: 1_000,
        max_downtime_ms: 100,
        prepare_timeout_ms: 20_000,
        stall_timeout_ms: 15_000,
        switchover_timeout_ms: 10_000,
        allow_plaintext: false,
        start_delay_ms: 0,
        team_images: false,
        trash_retention_ms: None,
        fence_after_ms: 0,
        migration_policy: None,
    }
}

/// The VM's uncommitted migration to `host`, once the migration has reached a phase that needs a target VMM.
pub(crate) fn incoming<'a>(state: &'a State, vm: &Vm, host: &str) -> Option<&'a Migration> {
    let migration = state.migration(&vm.migration)?;
    (second_host(migration) == Some(host) && !is_committed(migration)).then_some(migration)
}

/// The post-copy migration for which this host still sends pages.
pub(crate) fn post_copy_source<'a>(state: &'a State, vm: &Vm, host: &str) -> Option<&'a Migration> {
    let migration = state.migration(&vm.migration)?;
    (migration.from == host && migration.phase() == MigrationPhase::PostCopy).then_some(migration)
}
