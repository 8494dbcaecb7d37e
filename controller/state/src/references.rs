//! Stored references, and what happens to them when their target is deleted and when its name is used again.
//!
//! A reference is of one of four kinds. *Refused*: it prevents the deletion, and the error lists it. *Removed*: the
//! deletion removes it. *Stays*: it may dangle, and carries an identity, so it never resolves to a new object of the
//! same name. *History*: a name that is only shown.
//!
//! | reference | on deletion | on reuse of the name |
//! | --- | --- | --- |
//! | snapshot → VM | stays, with the VM's last labels; the response and the event report it | by UUID |
//! | migration, event → VM | stays; an active migration ends first | by UUID |
//! | drain, maintenance run, port forward → VM | removed | |
//! | maintenance run, its schedule → host | stays; the run skips the host | by name |
//! | `retired`, agents' reports, leader's freezes, forecasts, shutdown timers → VM | stays | by epoch, which continues |
//! | VM → volume, network, image, its host, its pin, the snapshot to restore | refused | |
//! | volume of UEFI variables → VM | removed, with its content | |
//! | VM → the snapshot being taken | removed | ids are never reused |
//! | snapshot → network, image, unchanged read-only volume | refused | |
//! | snapshot → any other volume | stays; a clone needs no writable one | by creation time; restore refused |
//! | removal, leader's import progress → volume | stays | by content id |
//! | trash entry → volume, network, image, host | stays; a restore checks it again | volumes by UUID; others by name, with the caller's access |
//! | trash entry → its pool | removed with the pool's only host; refused while hosts offer a pool on Ceph | |
//! | move → volume | refused; a move of UEFI variables ends | by content id |
//! | move of a VM → VM, target host | stays; the operation is cancelled, or the pin does not follow | by UUID |
//! | move → snapshot | the move ends | numbers are never reused |
//! | volume → image | refused during the import, then history | by digest |
//! | active operation → the object of a step | the step ends or releases the object in the same command | by UUID, ID or creation time |
//! | operation → VM, for its visibility | stays, with the VM's last labels | by UUID |
//! | backup record → VM | stays, with the VM's last name and labels | by UUID, which a restore can bring back |
//! | backup policy, backup task → store | refused | |
//! | backup record → store | removed | |
//! | backup task → VM, volume, host | the attempt or the task ends in the same command | by UUID or creation time |
//! | active migration → host | refused | |
//! | volume, snapshot → the only host of its pool | refused, or removed on request; the volume's VMs keep its name and do not start | |
//! | move, removal, unplaced volume → the only host of a pool | the move ends; the removal is dropped; the volume gets another pool | |
//! | drain → volume, snapshot | stays | by the number of the move |
//! | network's current, chosen or drained gateway, BMC login, leader's leases → host | removed | |
//! | maintenance permit, daemon of an unmanaged Ceph → host; Ceph → pool | removed | |
//! | daemon of the managed Ceph → host | stays until the leader has removed the daemon from Ceph | the removal continues |
//! | chosen witnesses, terms → host, controller | stays until the leader has replaced the witness | a new witness reports no silence from before its start |
//! | join token, `removed_hosts` → host | stays | by time of the removal |
//! | stopped VM, failed start, ended migration, snapshot, drain, cluster shutdown → host | history | |
//! | quota, volume, firewall policy → label | stays; a label is never deleted | |
//! | publication → VM, network, image | removed; stays if a host or a restore of the cluster loses the object | by UUID, creation time or digest |
//! | silence → any object | stays until it expires; it follows a renamed VM | by name, so it covers a reinstalled host |
//! | token → user | removed | |
//! | audit log, `requested_by`, stored responses → any object, user or token | history | |
//! | leader's failed log-ins → user | stays | by name, as for unknown users |
//!
//! A rename rewrites the references of VMs, snapshots, migrations, operations and drains, and waits for active operations.
//!
//! Three exceptions. Below feature level [`IDENTITIES`], creation times stand in for UUIDs and snapshots prevent no
//! deletion, so an older snapshot may name a missing network or image. After a restore of the cluster, a reported VM
//! may be pinned to a host that has not reported, and a snapshot may name a network that was created again. Images are
//! files on hosts, which can also be removed there.

use std::collections::BTreeMap;

use drover_proto::v1::{Snapshot, StepState, Vm};

use crate::levels::IDENTITIES;
use crate::operations::kinds::action_of;
use crate::operations::steps::{Claim, OwnVms, Status};
use crate::operations::table::{OperationBy, id_of};
use crate::state::{State, host_of, is_ended, occupies, spec_of, specs_of};
use crate::storage::snapshots::{is_usable, snapshot_spec};
use crate::vms::uuid::{self, uuid_of};

/// Describes each reference that resolves to the wrong object, or dangles although it must not. A name-only reference
/// must dangle before it can resolve to a new object of that name, so callers check after every command. Empty below
/// feature level [`IDENTITIES`].
pub fn broken_references(state: &State) -> Vec<String> {
    let mut broken = Broken::default();
    if state.feature_level < IDENTITIES {
        return broken.0;
    }
    let mut names = BTreeMap::new();
    for (name, vm) in state.vms.iter() {
        let holder = format!("VM {name}");
        let is_own = uuid::is_valid(uuid_of(vm)) && names.insert(uuid_of(vm), name).is_none();
        broken.unless(is_own, &holder, "UUID", uuid_of(vm));
        broken.check_vm(state, &holder, vm);
    }
    let is_named = |uuid: &str, vm: &String| names.get(uuid).is_none_or(|name| *name == vm);
    for snapshot in state.snapshots() {
        let (holder, spec) = (format!("snapshot {}", snapshot.id), snapshot_spec(snapshot));
        broken.unless(is_named(&spec.uuid, &snapshot.vm), &holder, "VM", &snapshot.vm);
        for nic in spec.nics.iter().filter(|_| is_usable(snapshot)) {
            broken.unless(
                state.network(&nic.network).is_some(),
                &holder,
                "network",
                &nic.network,
            );
        }
    }
    for migration in state.migrations() {
        let (holder, has_ended) = (format!("migration {}", migration.id), is_ended(migration));
        let has_vm = has_ended || state.vm_of_migration(migration).is_some();
        broken.unless(
            has_vm && is_named(&migration.vm_uuid, &migration.vm),
            &holder,
            "VM",
            &migration.vm,
        );
        for host in [&migration.from, &migration.to] {
            broken.unless(has_ended || state.host(host).is_some(), &holder, "host", host);
        }
    }
    for operation in state.operations.find(OperationBy::Active, "") {
        let holder = format!("operation {}", id_of(operation));
        let own = OwnVms::of(operation);
        for step in operation.steps.iter().filter(|step| !step.settled) {
            let action = action_of(step);
            let is_intact = match step.state() {
                StepState::Running if step.problem.is_none() => {
                    matches!(
                        action.examine(state, operation, step),
                        Status::Running | Status::Committed
                    )
                }
                StepState::Done => action.claim(state, &own, step) == Claim::Own,
                _ => true,
            };
            broken.unless(is_intact, &holder, "object", &step.name);
        }
    }
    for (name, host) in state.hosts.iter() {
        for entry in host.drain.iter().flat_map(|drain| &drain.vms) {
            broken.unless(
                state.vm(&entry.vm).is_some(),
                &format!("the drain of {name}"),
                "VM",
                &entry.vm,
            );
        }
    }
    for (name, network) in state.networks.iter() {
        for forward in &network.forwards {
            broken.unless(
                state.vm(&forward.vm).is_some(),
                &format!("network {name}"),
                "VM",
                &forward.vm,
            );
        }
        for host in [
            &network.gateway_host,
            &network.preferred_gateway_host,
            &network.drained_gateway_host,
        ] {
            broken.unless(
                host.is_empty() || state.host(host).is_some(),
                &format!("network {name}"),
                "host",
                host,
            );
        }
    }
    for host in state.bmc_logins.keys() {
        broken.unless(state.host(host).is_some(), "a BMC login", "host", host);
    }
    broken.check_ceph(state);
    for (id, token) in state.tokens.iter() {
        broken.unless(
            state.user(&token.user).is_some(),
            &format!("token {id}"),
            "user",
            &token.user,
        );
    }
    broken.0
}

/// Descriptions of broken references.
#[derive(Default)]
struct Broken(Vec<String>);

impl Broken {
    fn unless(&mut self, is_intact: bool, holder: &str, kind: &str, target: &str) {
        if !is_intact {
            self.0
                .push(format!("{holder} refers to a missing or wrong {kind} {target}"));
        }
    }

    fn check_ceph(&mut self, state: &State) {
        if let Some(permit) = &state.ceph.permit {
            self.unless(
                state.host(&permit.host).is_some(),
                "the maintenance permit",
                "host",
                &permit.host,
            );
        }
        for pool in state.ceph.clusters.iter().flat_map(|cluster| &cluster.pools) {
            self.unless(state.ceph_pools.contains_key(pool), "a Ceph", "pool", pool);
        }
    }

    fn check_vm(&mut self, state: &State, holder: &str, vm: &Vm) {
        for spec in specs_of(vm) {
            self.unless(spec.uuid == uuid_of(vm), holder, "UUID", &spec.uuid);
            for disk in &spec.disks {
                self.unless(
                    state.volume(&disk.volume).is_some(),
                    holder,
                    "volume",
                    &disk.volume,
                );
            }
            for nic in &spec.nics {
                self.unless(
                    state.network(&nic.network).is_some(),
                    holder,
                    "network",
                    &nic.network,
                );
            }
        }
        let (host, pin) = (host_of(vm), &spec_of(vm).host);
        self.unless(!occupies(vm) || state.host(host).is_some(), holder, "host", host);
        let may_dangle = pin.is_empty() || state.lineage.restores > 0;
        self.unless(may_dangle || state.host(pin).is_some(), holder, "host", pin);
        let is_this = |owner: Option<&Vm>| owner.is_some_and(|owner| uuid_of(owner) == uuid_of(vm));
        for id in [&vm.migration, &vm.last_migration] {
            let owner = state.migration(id).and_then(|found| state.vm_of_migration(found));
            self.unless(id.is_empty() || is_this(owner), holder, "migration", id);
        }
        let owner = state
            .snapshot(&vm.snapshot)
            .and_then(|found| state.vm_of_snapshot(found));
        self.unless(
            vm.snapshot.is_empty() || is_this(owner),
            holder,
            "snapshot",
            &vm.snapshot,
        );
        if let Some(restore) = &vm.restore {
            // The snapshot lacks a UUID only if its restore was requested before the upgrade.
            let fits = |source: &Snapshot| {
                restore.clone
                    || snapshot_spec(source).uuid.is_empty()
                    || is_this(state.vm_of_snapshot(source))
            };
            self.unless(
                state.snapshot(&restore.snapshot).is_some_and(fits),
                holder,
                "snapshot",
                &restore.snapshot,
            );
        }
    }
}
