//! Takes a snapshot of only the disks, all at one instant. It is quiesced if the guest agent has frozen the guest's file
//! systems from before the flush until the pause, and otherwise crash-consistent: like the disks after a power cut.
//!
//! ```text
//!   flush ─► [ VM paused, devices drained ─► disks observed and frozen ] ─► reflinks ─► thaw ─► other disks copied ─► manifest
//! ```
//!
//! The guest runs during the reflinks, and only its changes of the disks wait. A disk that gets no reflink is copied before
//! each write, from the same instant.

use std::sync::Arc;
use std::time::Instant;

use drover_proto::ApiError;

use super::Machine;
use super::guest_agent::GuestFreeze;
use super::snapshot_engine::{
    ObservedDisks, copy_disks, flush_disks, needed_bytes, prepare_disks, publish, with_writer,
};
use crate::snapshot::copy_before_write::CopyBeforeWrite;
use crate::snapshot::format::disks_only_manifest;
use crate::snapshot::stage::Completed;
use crate::snapshot::storage_snapshots::FrozenDisks;
use crate::snapshot::task::Task;
use crate::sys::allocation::extent_count;

/// A file with more extents is copied. The time of a reflink grows with their number, and the guest's writes wait for it.
const REFLINK_EXTENTS_MAX: u32 = 8192;

/// Holds all changes of the disks until it is dropped.
struct FrozenFiles<'a>(&'a [Arc<CopyBeforeWrite>]);

impl<'a> FrozenFiles<'a> {
    /// No request may be in progress.
    fn new(disk_copies: &'a [Arc<CopyBeforeWrite>]) -> Self {
        disk_copies.iter().for_each(|copy| copy.disk().set_frozen(true));
        Self(disk_copies)
    }
}

impl Drop for FrozenFiles<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(|copy| copy.disk().set_frozen(false));
    }
}

/// The steps of a snapshot without memory.
pub(super) fn take(machine: &Machine, task: &Task) -> Result<Completed, ApiError> {
    let (vm, queue) = (machine.built(), &*task.queue);
    let mut files = Vec::new();
    let disk_copies = prepare_disks(vm, task, &mut files)?;
    let mut sources = Vec::new();
    for copy in &disk_copies {
        let file = copy.disk().file_to_read().ok().flatten();
        sources
            .push(file.filter(|file| extent_count(file).is_some_and(|count| count <= REFLINK_EXTENTS_MAX)));
    }

    let guest_freeze = GuestFreeze::begin(machine, task)?;
    let near_pause = flush_disks(vm, queue)?;
    let began = Instant::now();
    machine.hold_for_snapshot()?;
    drop(near_pause);
    // A closure, so that the VM is resumed after every error.
    let capture = || -> Result<_, ApiError> {
        vm.await_drained()?;
        if guest_freeze.check()? {
            machine.snapshot_quiesced();
        }
        let observed = ObservedDisks::new(&disk_copies);
        let frozen = (
            FrozenFiles::new(&disk_copies),
            FrozenDisks::new(&task.storage_snapshots),
        );
        drover_failpoints::pause_point("snapshot.paused");
        Ok((observed, frozen))
    };
    let captured = capture();
    drop(guest_freeze);
    let released = machine.release_after_snapshot(began);
    let (observed, (frozen_files, frozen_disks)) = captured?;
    released?;

    drover_failpoints::pause_point("snapshot.before_reflinks");
    let mut remaining = Vec::new();
    for ((copy, file), source) in disk_copies.iter().zip(&files).zip(sources) {
        if source.is_some_and(|source| file.share_blocks_of(source)) {
            copy.disk().set_observer(None);
            queue.add_zero_bytes(copy.bytes());
        } else {
            remaining.push(copy.clone());
        }
    }
    if let Some(file) = files.first().filter(|_| !remaining.is_empty()) {
        file.check_space(needed_bytes(&remaining))?;
    }
    with_writer(machine, queue, &mut files, || {
        drop(frozen_files);
        frozen_disks.take_snapshots(queue, task.is_retake)?;
        copy_disks(machine, queue, &remaining)
    })?;
    drop(observed);
    for file in files {
        file.finish()?;
    }
    publish(machine, task, &disks_only_manifest(&task.id))
}
