//! A requested backup, checked against the VM's disks.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_backup_protocol::DISK_BYTES_MAX;
use drover_backup_protocol::stream::{DiskHeader, Extent};
use drover_backup_protocol::tracking::ChangedBlocks;
use drover_proto::v1::BeginBackupRequest;
use drover_proto::{ApiError, Code};

use super::disk_instant::{DiskInstant, Shared};
use super::scratch::Scratch;
use super::sender::{Output, send_disk};
use super::stop::{Stop, interrupted};
use crate::block::SECTOR;
use crate::block::disk::Disk;
use crate::run::gate::IoGate;

/// Longest name of an instant, in bytes.
const INSTANT_BYTES_MAX: usize = 128;
/// Interval at which a backup checks whether Ceph has answered. It polls because no single event covers all disks and [`Stop`].
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A requested backup, checked as far as possible without affecting the guest.
pub(crate) struct Task {
    pub request: BeginBackupRequest,
    /// The requested disks with their slots.
    pub disks: Vec<(u32, Arc<Disk>)>,
    shared: Shared,
    socket: OwnedFd,
}

fn invalid(field: &str, message: String) -> ApiError {
    ApiError::new(Code::InvalidArgument, message).field(field)
}

/// The stream's socket and the scratch file.
fn check_passed(passed: Vec<OwnedFd>) -> Result<(OwnedFd, File), ApiError> {
    let Ok(pair) = <[OwnedFd; 2]>::try_from(passed) else {
        let message = "the agent has not passed a socket and a scratch file for this backup";
        return Err(ApiError::new(Code::Denied, message));
    };
    let [socket, scratch] = pair.map(File::from);
    let is_socket = socket.metadata().is_ok_and(|found| found.file_type().is_socket());
    let is_empty = scratch
        .metadata()
        .is_ok_and(|found| found.is_file() && found.len() == 0);
    if !is_socket || !is_empty {
        let message = "the descriptors of a backup must be a socket and an empty file, in this order";
        return Err(ApiError::new(Code::InvalidArgument, message));
    }
    Ok((socket.into(), scratch))
}

impl Task {
    /// Checks `request` against the VM's `disks`. `passed`: the descriptors that the agent has passed for it.
    pub fn new(
        request: BeginBackupRequest,
        mut disks: BTreeMap<u32, Arc<Disk>>,
        gate: Arc<IoGate>,
        passed: Vec<OwnedFd>,
    ) -> Result<Self, ApiError> {
        let length = request.instant.len();
        if !(1..=INSTANT_BYTES_MAX).contains(&length) {
            let message = format!("instant has {length} bytes, must have 1..={INSTANT_BYTES_MAX}");
            return Err(invalid("instant", message));
        }
        let mut requested = Vec::new();
        for &slot in &request.slots {
            let missing = || invalid("slots", format!("slot {slot} has no disk, or is listed twice"));
            let disk = disks.remove(&slot).ok_or_else(missing)?;
            let bytes = disk.sectors() * SECTOR;
            if bytes > DISK_BYTES_MAX {
                let message = format!(
                    "the disk in slot {slot} has {bytes} bytes, a backup takes at most {DISK_BYTES_MAX}"
                );
                return Err(invalid("slots", message));
            }
            requested.push((slot, disk));
        }
        let (socket, file) = check_passed(passed)?;
        let stop = Arc::<Stop>::default();
        let scratch = Arc::new(Scratch::new(file, request.scratch_bytes, stop.clone()));
        Ok(Self {
            request,
            disks: requested,
            shared: Shared { stop, scratch, gate },
            socket,
        })
    }

    /// Setting it ends the backup's threads, which a complete backup needs too.
    pub fn stop(&self) -> &Arc<Stop> {
        &self.shared.stop
    }

    /// Starts the thread that writes the scratch file. It is not joined, because its storage may hang.
    pub fn start_scratch_writer(&self) -> Result<(), ApiError> {
        let scratch = self.shared.scratch.clone();
        let thread = std::thread::Builder::new().name("backup-scratch".to_owned());
        let spawned = thread.spawn(move || scratch.write_until_stopped());
        spawned
            .map(drop)
            .map_err(|error| interrupted(&format!("its thread cannot be started: {error}")))
    }

    /// Waits until Ceph has answered the requests so far of the backup's disks, or the backup is stopped. The VM's other disks
    /// are not awaited, because their pools may be lost without the backup's job noticing.
    pub fn await_storage(&self) -> Result<(), ApiError> {
        let requested = Instant::now();
        let is_stalled = |(_, disk): &(u32, Arc<Disk>)| disk.awaits_storage_since(requested);
        while self.disks.iter().any(is_stalled) {
            self.stop().check()?;
            std::thread::sleep(STALL_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Makes this moment the instant, and observes the disks from now on. Does no IO. No request may be in progress.
    pub fn capture(&self) -> Vec<Arc<DiskInstant>> {
        let capture = |(slot, disk): &(u32, Arc<Disk>)| self.capture_disk(*slot, disk);
        self.disks.iter().map(capture).collect()
    }

    fn capture_disk(&self, slot: u32, disk: &Arc<Disk>) -> Arc<DiskInstant> {
        let (request, size_bytes) = (&self.request, disk.sectors() * SECTOR);
        let changed = disk.begin_backup_instant(&request.store, &request.base, &request.instant, slot);
        let whole = |reason: String| (Extent::Whole, ChangedBlocks::new(size_bytes), reason);
        let (extent, marked, full_read) = match changed {
            _ if request.base.is_empty() => whole(request.no_base.clone()),
            Err(reason) => whole(reason),
            Ok(marked) if request.audit => (Extent::Audit, marked, "the tracking is audited".to_owned()),
            Ok(marked) if request.audit_slice.is_some() => (Extent::SliceAudit, marked, String::new()),
            Ok(marked) => (Extent::Changes, marked, String::new()),
        };
        let header = DiskHeader {
            slot,
            size_bytes,
            extent,
            full_read,
        };
        let instant = Arc::new(DiskInstant::new(
            disk.clone(),
            header,
            marked,
            extent.unmarked_part(request.audit_slice),
            self.shared.clone(),
        ));
        disk.set_observer(Some(instant.clone()));
        instant
    }

    /// Sends the captured disks. Blocks while the worker does not read, until the backup is stopped.
    pub fn send(&self, instants: &[Arc<DiskInstant>]) -> Result<(), ApiError> {
        let mut output = Output {
            socket: &self.socket,
            stop: self.stop(),
        };
        let sent = instants.iter().try_for_each(|disk| send_disk(disk, &mut output));
        self.stop().check().and(sent)
    }
}
