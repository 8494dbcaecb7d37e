//! The disks that move with the VM: connects them to the engine's mirror ([`drover_migration::disks`]), on either side.
//!
//! Both sides make the first pass on the engine's thread. Then a second thread follows the guest's writes while the memory is
//! sent; if it fails, it ends the engine.

use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Instant;

use drover_migration::Control;
use drover_migration::disks::{DiskReceiver, DiskSender, MemorySize, Mirror, SourceDisk, TargetDisk};
use drover_migration::source::Params;
use drover_migration::target::Received;
use drover_migration::transport::{IDLE_TIMEOUT, Stream};
use drover_proto::v1::DiskReceipt;
use drover_proto::{ApiError, Code};
use rustix::fs::fstatfs;

use super::Machine;
use super::flusher::Flusher;
use crate::block::disk::Disk;
use crate::run::gate::{IoGate, LeasedResource, LimitHolder};
use crate::run::parallel;
use crate::vm::Vm;

/// The VM's disks in these slots.
pub(crate) fn disks_in(vm: &Vm, slots: &[u32]) -> Result<Vec<(u32, Arc<Disk>)>, ApiError> {
    let find = |slot: &u32| {
        let disk = usize::try_from(*slot).ok();
        let disk = disk.and_then(|slot| vm.devices().manager.disk(slot));
        let missing = || {
            ApiError::new(
                Code::DeviceMissing,
                format!("slot {slot} has no disk that can be moved"),
            )
        };
        disk.map(|disk| (*slot, disk)).ok_or_else(missing)
    };
    slots.iter().map(find).collect()
}

/// Runs `migrate` while another thread runs `follow`, until both have ended. `stop` ends `follow`.
fn beside<T>(
    (machine, id, control): (&Machine, &str, &Control),
    follow: impl FnOnce() -> Result<(), ApiError> + Send,
    migrate: impl FnOnce() -> T,
    stop: impl FnOnce(&T),
) -> Result<T, ApiError> {
    thread::scope(|scope| {
        let follow = || match follow() {
            // Whoever cancelled has the reason.
            Err(fault) if fault.code != Code::Cancelled => {
                machine.migration_failed(id, fault);
                control.cancel();
            }
            _ => {}
        };
        let thread = thread::Builder::new().name("disks".to_owned());
        let spawned = thread.spawn_scoped(scope, follow);
        spawned.map_err(|error| {
            ApiError::new(
                Code::Internal,
                format!("cannot start the thread that copies the disks: {error}"),
            )
        })?;
        let result = migrate();
        stop(&result);
        Ok(result)
    })
}

/// Copies the disks in `slots` over the connection that `dial` makes, and keeps the copy current while `migrate` runs.
pub(super) fn send<S: Stream, T>(
    machine: &Machine,
    slots: &[u32],
    dial: impl FnOnce() -> Result<S, ApiError>,
    (params, control): (&Params, &Control),
    migrate: impl FnOnce(&Mirror) -> T,
) -> Result<T, ApiError> {
    let vm = machine.built();
    let (disks, mirror) = (disks_in(vm, slots)?, Arc::<Mirror>::default());
    let sources = disks
        .iter()
        .map(|(slot, disk)| (*slot, &**disk as &dyn SourceDisk));
    let sources: Vec<_> = sources.collect();
    let stream = dial()?;
    for (slot, disk) in &disks {
        disk.set_mirror(Some((mirror.clone(), *slot)));
    }
    let stop = || mirror.fail(ApiError::new(Code::Cancelled, "the migration has ended"));
    let memory = MemorySize {
        total: vm.memory().bytes(),
        populated: super::forecast::populated(vm.memory()),
    };
    let copied = DiskSender::copy(stream, &sources, (&mirror, control), params, memory);
    let result = copied.and_then(|sender| {
        let engine = (machine, params.migration.as_str(), control);
        beside(engine, || sender.follow(), || migrate(&mirror), |_| stop())
    });
    stop();
    for (_, disk) in &disks {
        disk.set_mirror(None);
    }
    result
}

/// Whether the disks of an incoming VM are complete, and what that took.
#[derive(Default)]
pub(super) struct DisksReceived(OnceLock<Option<DiskReceipt>>);

impl DisksReceived {
    /// The VM's state may be restored only after this.
    pub(super) fn check(&self) -> Result<(), ApiError> {
        let message = "the source has sent the VM's state before the last writes of its disks";
        (self.0.get().map(drop)).ok_or_else(|| ApiError::new(Code::BadFrame, message))
    }

    /// Adds the disks to the receipt.
    pub(super) fn add_to(&self, mut received: Received) -> Received {
        if let Some(Some(disks)) = self.0.get() {
            received.receipt.disks = Some(*disks);
            received.before_blackout += std::time::Duration::from_millis(disks.copy_ms);
        }
        received
    }
}

/// ext4 executes blocking direct writes into holes one at a time, whereas it writes the page cache back in parallel.
fn gains_by_direct_io(target: &Disk) -> bool {
    let file = target.file_to_read().ok().flatten();
    file.is_some_and(|file| fstatfs(file).is_ok_and(|stat| stat.f_type != libc::EXT4_SUPER_MAGIC))
}

/// Receives `disks`, if there are any, over the connection that `accept` returns, and keeps them current while `migrate` runs.
pub(super) fn receive<S: Stream, T>(
    (machine, id, control): (&Machine, &str, &Control),
    disks: Vec<(u32, Arc<Disk>)>,
    accept: impl FnOnce() -> Result<S, ApiError>,
    migrate: impl FnOnce(&DisksReceived) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    let received = DisksReceived::default();
    if disks.is_empty() {
        received.0.get_or_init(|| None);
        return migrate(&received);
    }
    let targets = disks
        .iter()
        .map(|(slot, disk)| (*slot, &**disk as &dyn TargetDisk));
    let targets: Vec<_> = targets.collect();
    let stream = accept()?;
    for (_, disk) in disks.iter().filter(|(_, disk)| disk.is_on_nbd()) {
        // A file is new, and the VM's own disk checks its lock.
        disk.probe()?;
        disk.acquire()?;
    }
    for (_, disk) in disks.iter().filter(|(_, disk)| gains_by_direct_io(disk)) {
        disk.use_direct_io();
    }
    let began = Instant::now();
    let receiver = {
        // The storage works while more data arrives. Direct writes need no help, and each flush would hold them up.
        let gate = Arc::<IoGate>::default();
        let cached = disks.iter().filter(|(_, disk)| disk.alignment() == 1);
        cached.for_each(|(_, disk)| gate.add_resource(disk.clone()));
        let _flusher = Flusher::begin(gate, LimitHolder::Migration);
        DiskReceiver::copy(stream, &targets, id, IDLE_TIMEOUT, control)?
    };
    let copy_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    let on_complete = |bytes| {
        let on_nbd = disks.iter().filter(|(_, disk)| disk.is_on_nbd()).count();
        parallel::map(disks.clone(), on_nbd, |(_, disk)| disk.release());
        received.0.get_or_init(|| Some(DiskReceipt { bytes, copy_ms }));
    };
    let stop = |result: &Result<T, ApiError>| {
        if result.is_err() {
            control.cancel();
        }
    };
    let follow = || receiver.follow(on_complete);
    beside((machine, id, control), follow, || migrate(&received), stop)?
}
