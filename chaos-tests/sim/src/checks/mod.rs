//! The rules. [`after_step`] checks those that must always hold, [`settle`] those that must hold once all faults have healed.
//!
//! The checks see what no controller does: every replica's state, and whether each VMM's vCPUs execute.

mod guests;
mod replicas;
mod settled;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

pub use self::settled::settle;
use crate::cluster::cluster;
use crate::kernel::{ProcessId, lock};
use crate::vmm;

/// What the checks remember of the current controllers' log.
#[derive(Default)]
struct Log {
    /// The digest of the state after an entry, and who had it first.
    digests: BTreeMap<u64, (blake3::Hash, &'static str)>,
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
    /// VMs whose users last asked them to stop.
    stopped: BTreeSet<String>,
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
    /// Hosts that the cluster has given up, and how.
    given_up: Vec<(String, String)>,
    vmm_changes: u64,
}

static MEMORY: Mutex<Option<Memory>> = Mutex::new(None);

fn with<R>(check: impl FnOnce(&mut Memory) -> R) -> R {
    check(lock(&MEMORY).get_or_insert_default())
}

/// Checks what may have changed while `process` ran.
pub fn after_step(process: ProcessId) {
    let controller = cluster().controller_on(process.machine());
    with(|memory| {
        let has_new_state = controller.is_some_and(|controller| memory.check_replica(process, &controller));
        let changes = vmm::changes();
        if std::mem::replace(&mut memory.vmm_changes, changes) != changes || has_new_state {
            memory.check_runs();
        }
        memory.check_endings();
    });
}

/// Checks the VMMs, which a machine may have let continue.
pub fn check_vmms() {
    with(Memory::check_runs);
}

/// The cluster has accepted a command.
pub fn note_acknowledged(request_id: String, method: &'static str) {
    with(|memory| memory.log.acknowledged.push((request_id, method)));
}

/// The cluster has given `host` up. Whether it had a reason is checked at the end.
pub fn note_given_up(host: &str, how: &str) {
    with(|memory| memory.given_up.push((host.to_owned(), how.to_owned())));
}

/// All controllers are about to be lost, and with them what the backup does not have.
pub fn note_loss_of_controllers() {
    cluster().servers.iter().for_each(|server| server.note_trouble());
    let vmms = vmm::observe();
    with(|memory| {
        let has_rested =
            |vm: &String| vmms.iter().all(|vmm| vmm.vm != *vm) && !memory.wanted.contains_key(vm);
        let at_rest: Vec<_> = std::mem::take(&mut memory.log)
            .stopped
            .into_iter()
            .filter(has_rested)
            .collect();
        memory.at_rest.extend(at_rest);
        memory.is_recovering = true;
    });
}
