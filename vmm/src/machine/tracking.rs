//! Carries the changed blocks of the VM's disks from one VMM to the next.
//!
//! In a migration they are updates on the control channel. Between two runs they pass through a file in the VMM's folder: the
//! agent fills it before the start, and the VMM after the last flush. The agent stores its records beside the volumes.

use std::fs::File;
use std::io::{self, BufReader};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use drover_backup_protocol::tracking::{Record, Update};
use drover_proto::v1::{VmmState, VmmTracking};
use drover_proto::{ApiError, Code};
use tracing::{error, warn};

use super::{Core, Machine};
use crate::sys::time::boottime_ns;
use crate::vm::Vm;

/// How long the end of a run waits for requests in progress before it gives up the changed blocks. One of them may be the
/// guest's own flush, so this is as long as the agent waits.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether the VM will never run in this VMM again.
fn has_ended(core: &Core) -> bool {
    matches!(
        core.permission.state(boottime_ns()),
        VmmState::Exited | VmmState::Failed
    )
}

/// Replaces the content of `file` with the records of a VM that has ended.
fn write_records(vm: &Vm, file: &File) -> io::Result<()> {
    let drained = vm.io_gate().await_drained(DRAIN_TIMEOUT);
    drained.map_err(|fault| io::Error::other(fault.message))?;
    let mut list = Vec::new();
    for disk in vm.devices().manager.disks().values() {
        if let Some(record) = disk.tracked().finish() {
            record.append_to(&mut list, &disk.path().to_string_lossy());
        }
    }
    file.write_all_at(&list, 0)
}

impl Machine {
    /// Continues with the records in `file`, and keeps it for those of this run. Call it before the first grant.
    pub fn use_tracking_file(&self, file: File) {
        if let Some(vm) = self.vm().filter(|_| !self.has_run_before()) {
            let disks = vm.devices().manager.disks();
            for (path, record) in Record::read_list(BufReader::new(&file)) {
                if let Some(disk) = disks.values().find(|disk| disk.path().to_string_lossy() == path) {
                    disk.tracked().resume(record);
                }
            }
        }
        let is_empty = file.metadata().is_ok_and(|metadata| metadata.len() == 0);
        if !is_empty && let Err(error) = file.set_len(0) {
            return warn!(%error, "the changed blocks of the disks will not be kept");
        }
        *self.tracking_file.lock().expect("no holder of this lock panics") = Some(file);
    }

    /// Whether the agent must wait for the records, or can store them.
    pub(super) fn tracking_report(&self, core: &Core) -> VmmTracking {
        let is_tracked = |vm: &Vm| {
            vm.devices()
                .manager
                .disks()
                .values()
                .any(|disk| disk.tracked().is_active())
        };
        if core.is_tracking_saved {
            VmmTracking::Saved
        } else if core.has_run && self.vm().is_some_and(is_tracked) {
            VmmTracking::Active
        } else {
            VmmTracking::Unspecified
        }
    }

    fn is_save_due(&self, core: &Core) -> bool {
        // The target of a migration continues with the sets.
        let has_left = core.permission.is_destroyed() && core.migration.as_ref().is_some_and(|m| m.outgoing);
        has_ended(core) && !has_left && self.tracking_report(core) == VmmTracking::Active
    }

    /// Wakes the watch thread if it has to [save the records](Self::save_tracking).
    pub(super) fn schedule_tracking_save(&self, core: &Core) {
        if self.is_save_due(core)
            && let Err(error) = self.built().ended().write(1)
        {
            error!(%error, "the changed blocks of the disks are saved late");
        }
    }

    /// Flushes the tracked disks and writes their records, once, if the VM has ended. Blocks on storage, also while another
    /// thread does this.
    pub fn save_tracking(&self) {
        let file = self.tracking_file.lock().expect("no holder of this lock panics");
        if !self.is_save_due(&self.core()) {
            return;
        }
        if let Some(Err(error)) = file.as_ref().map(|file| write_records(self.built(), file)) {
            warn!(%error, "the changed blocks of the disks are not kept");
        }
        let mut core = self.core();
        core.is_tracking_saved = true;
        self.publish(&core);
    }

    /// The encoded updates that the target of a migration lacks.
    pub(super) fn tracking_updates(&self, is_first: bool) -> Vec<Vec<u8>> {
        let disks = self.built().devices().manager.disks().into_iter();
        let updates =
            disks.filter_map(|(slot, disk)| Some(disk.tracked().next_update(is_first)?.encode(slot)));
        updates.collect()
    }

    /// Applies such an update. A disk that this VM lacks is ignored: restoring the state decides about it.
    pub(super) fn apply_tracking_update(&self, update: &[u8]) -> Result<(), ApiError> {
        let malformed = || {
            ApiError::new(
                Code::BadFrame,
                "the source sent malformed changed blocks of a disk",
            )
        };
        let (slot, update) = Update::decode(update).ok_or_else(malformed)?;
        if let Some(disk) = self.built().devices().manager.disk(slot as usize) {
            disk.tracked().apply(update);
        }
        Ok(())
    }
}
