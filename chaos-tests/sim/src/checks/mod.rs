//! The rules. [`after_step`] checks those that must always hold, [`watch`] those that depend on time,
//! [`await_recovery`] those for permanent faults, and [`settle`] those that must hold once all faults have healed.
//!
//! The checks see what no controller does: every replica's state, and whether each VMM's vCPUs execute.

mod all_clear;
mod backups;
mod causes;
mod ceph;
mod deadlines;
mod defaults;
mod guests;
mod health;
mod listed;
mod maintenance;
mod operations;
mod priorities;
mod readiness;
mod reboots;
mod replicas;
mod retirement;
mod room;
mod schedules;
mod settled;
mod teams;
mod testimony;
mod undo;
mod witnesses;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

pub use self::all_clear::await_all_clear;
pub use self::backups::BACKUP_GOALS;
use self::causes::Outages;
pub use self::ceph::{CEPH_GOALS, GATE_TIME, await_open_gate};
pub use self::deadlines::{await_recovery, deadline_rules};
pub use self::defaults::has_default_witnesses;
pub use self::listed::PROBLEM_GOALS;
pub use self::maintenance::{
    MAINTENANCE_GOALS, check_command, check_installation, check_order_ends, check_reboot, expect_calm,
};
use self::operations::Temporaries;
pub use self::operations::{Object, USER_SNAPSHOT};
use self::priorities::Priorities;
pub use self::replicas::DRY_RUN_PREFIX;
pub use self::retirement::{RETIREMENT, Retirement, has_room_elsewhere};
pub use self::schedules::POLICY_MINUTES;
pub use self::settled::{await_rest, settle};
pub use self::testimony::{proven_silence, witness_of};
pub use self::witnesses::DROP_TIME;
use crate::cluster::cluster;
use crate::kernel::{self, ProcessId, lock};
use crate::shape::has_ceph;
use crate::timeline::violation;
use crate::vmm;

/// Interval at which the rules that depend on time look at the cluster.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// What the checks remember of the current controllers' log.
#[derive(Default)]
struct Log {
    /// The digest of the state after an entry, and who had it first.
    digests: BTreeMap<u64, (blake3::Hash, &'static str)>,
    /// When any controller first had the state after an entry.
    first_applied: BTreeMap<u64, Duration>,
    /// The last entry that each controller was seen to have applied.
    applied: BTreeMap<ProcessId, u64>,
    /// The last entry, event and audit record that any controller has applied.
    index: u64,
    event: u64,
    audit: u64,
    restores: u32,
    /// The highest term with an established leader.
    term: u64,
    /// Request ids and methods of acknowledged commands.
    acknowledged: Vec<(String, &'static str)>,
    /// VMs that the newest state reports as off.
    off: BTreeSet<String>,
    /// Hosts that were declared down, and have not been up since.
    down: BTreeSet<String>,
    /// The runs on unreachable hosts, by VM and epoch, and the runs that the cluster has ended there.
    unreachable_runs: BTreeSet<(String, u64)>,
    expired_runs: BTreeSet<(String, u64)>,
    /// VMs whose users last asked them to stop.
    stopped: BTreeSet<String>,
    /// The names of the VMs, by UUID.
    names: BTreeMap<String, String>,
    /// VMs that the team's user may not change.
    foreign: BTreeSet<String>,
    backups: backups::Backups,
    downtimes: listed::Downtimes,
    gate: ceph::Gate,
    maintenance: maintenance::Runs,
    teams: teams::Teams,
    priorities: Priorities,
    protections: undo::Protections,
    /// A restored cluster adopts objects without their operations, so they are forgotten with the log.
    temporaries: Temporaries,
    /// The volumes that were deleted with their content.
    deleted_volumes: BTreeSet<String>,
}

/// A run that the newest state wants.
struct Wanted {
    host: String,
    epoch: u64,
    without_lease: bool,
    /// The revision of its policy, if that asks for a lease.
    leased_revision: Option<u64>,
}

/// What the checks remember.
#[derive(Default)]
struct Memory {
    log: Log,
    /// By VM.
    wanted: BTreeMap<String, Wanted>,
    /// Runs that were told to end, by VM and epoch. A start that follows does not save them.
    ending: BTreeSet<(String, u64)>,
    /// VMs that have a run. A host that has not heard of its stop may still start the VMM.
    with_run: BTreeSet<String>,
    /// From the loss of all controllers until the recovery has ended, `wanted` is what the lost ones wanted.
    is_recovering: bool,
    /// VMs that no user had started when all controllers were lost, nor since.
    at_rest: BTreeSet<String>,
    /// The newest guest and epoch that have run, by VM.
    newest_runs: BTreeMap<String, (u64, u64)>,
    /// Those of them that no host could report after a loss of all controllers, by VM and epoch.
    unreported: BTreeSet<(String, u64)>,
    /// Volumes that VMs without a lease have written to on a copied host.
    excused: BTreeSet<String>,
    /// The volumes that lost controllers have deleted with their content. Their backup may still have the records.
    deleted_volumes: BTreeSet<String>,
    outages: Outages,
    vmm_changes: u64,
}

static MEMORY: Mutex<Option<Memory>> = Mutex::new(None);

fn with<R>(check: impl FnOnce(&mut Memory) -> R) -> R {
    check(lock(&MEMORY).get_or_insert_default())
}

/// Whether the VM has failed for a volume that was deleted after the cluster's backup. A restored cluster keeps the record
/// unless it is certain that the content has not moved to another pool.
fn lacks_deleted_volume(vm: &drover_proto::v1::Vm) -> bool {
    let why = vm.reason.clone().unwrap_or_default();
    let is_named = |volume: &String| why.message.starts_with(&format!("volume {volume}: "));
    why.code == drover_proto::Code::DiskUnusable.as_str()
        && why.message.contains("the file is missing")
        && with(|memory| memory.deleted_volumes.iter().any(is_named))
}

/// Checks what may have changed while `process` ran.
pub fn after_step(process: ProcessId) {
    let controller = cluster().controller_in(process);
    with(|memory| {
        let has_new_state = controller.is_some_and(|controller| memory.check_replica(process, &controller));
        let changes = vmm::changes();
        if std::mem::replace(&mut memory.vmm_changes, changes) != changes || has_new_state {
            memory.check_runs();
        }
        memory.check_endings();
    });
}

/// Samples the cluster from now on.
pub fn watch() {
    with(|memory| {
        memory.outages.sample();
        memory.outages.check_unreachable_hosts();
        memory.check_frozen_guests();
        memory.check_readiness();
        memory.check_listed();
        if has_ceph() {
            memory.log.gate.sample(&memory.outages);
        }
    });
    kernel::after(SAMPLE_INTERVAL, watch);
}

/// Checks the VMMs, which a machine may have let continue.
pub fn check_vmms() {
    with(Memory::check_runs);
}

/// The cluster has accepted a command.
pub fn note_acknowledged(request_id: String, method: &'static str) {
    with(|memory| memory.log.acknowledged.push((request_id, method)));
}

/// A client is about to create an object within an operation, which must remove it unless it is used.
pub fn note_temporary(object: Object, name: String) {
    with(|memory| memory.log.temporaries.insert(object, name));
}

/// A host is about to remove data.
pub fn check_removal(removal: &drover_proto::v1::Removal) {
    let (volume, content_id) = (&removal.volume, removal.content_id);
    if cluster().look(|state| Some(state.is_in_trash(volume, content_id))) == Some(true) {
        violation(
            "no-write-lost",
            format!("{volume}.{content_id} is removed, although it is in the trash"),
        );
    }
}

/// The BMC of `host` is about to cut its power.
pub fn check_switch_off(host: &str) {
    with(|memory| memory.outages.check_switch_off(host));
}

/// Whether the quorum and all hosts have worked during the last `period`.
pub fn was_calm(period: Duration) -> bool {
    with(|memory| memory.outages.was_calm(period))
}

/// All hosts were cut off together at `since`, and have returned together.
pub fn check_no_host_given_up(since: Duration) {
    let given_up = with(|memory| {
        let is_undisturbed = !memory.outages.has_intervention(since);
        memory
            .outages
            .given_up
            .take_if(|(at, _)| is_undisturbed && *at >= since)
    });
    if let Some((_, what)) = given_up {
        violation(
            "no-needless-restart",
            format!("{what}, although no fault has concerned it alone"),
        );
    }
}

/// The administrator switches a host off.
pub fn note_intervention() {
    with(|memory| memory.outages.intervened = Some(kernel::now()));
}

/// Only one of two links has failed since the leader of `term` was seen.
pub fn check_same_leader(term: u64) {
    if cluster().leader().map(|(_, term)| term) != Some(term) {
        violation(
            "harm-has-a-cause",
            format!("the leader of term {term} has lost its office, although one link still works"),
        );
    }
}

/// A user asks the leader to step down.
pub fn expect_election() {
    with(|memory| memory.outages.expect_election());
}

/// The restore that followed [`note_loss_of_controllers`] is complete, and the old controllers are gone.
pub fn note_restored() {
    with(|memory| memory.outages.is_restoring = false);
}

/// All controllers are about to be lost, and with them what the backup does not have.
pub fn note_loss_of_controllers() {
    let vmms = vmm::observe();
    with(|memory| {
        memory.deleted_volumes.append(&mut memory.log.deleted_volumes);
        let has_rested = |vm: &String| vmms.iter().all(|vmm| vmm.vm != *vm) && !memory.with_run.contains(vm);
        let at_rest: Vec<_> = std::mem::take(&mut memory.log)
            .stopped
            .into_iter()
            .filter(has_rested)
            .collect();
        memory.at_rest.extend(at_rest);
        memory.is_recovering = true;
        memory.outages.is_restoring = true;
    });
}
