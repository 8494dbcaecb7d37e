//! Backups and restores by `drover-backup`. The calls are those of an agent.

use std::fs::{self, File};
use std::io::{self, IoSlice, PipeReader, Read};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use drover_backup_protocol::stream::{Frame, StreamReader};
use drover_backup_protocol::worker::{PROGRAM, read_message, write_message};
use drover_node_agent::host::copy::GuardedWriter;
use drover_proto::fd_passing::{self, Kind};
use drover_proto::v1::worker_event::Event;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{
    BackedUpVm, BackupConsistency, BackupDisk, BackupStore, BeginBackupRequest, RepositoryAccess,
    SnapshotStage, StoreAccess, VmBackup, VmSpec, WatchInfoRequest, WorkerBackup, WorkerEvent,
    WorkerOpenStore, WorkerReady, WorkerRequest, WorkerRestore, WorkerResult,
};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use serde_json::Value;

use super::image::Image;
use super::results::Cost;
use super::{files, process};
use crate::beside::mover::{NAME, WAIT_MS};
use crate::beside::ours::Ours;
use crate::beside::{Bench, GuestSetup};
use crate::interrupt;

/// The slot of the VM's only disk.
const SLOT: u32 = 1;
/// How long a restore waits for its store.
const RESTORE_WAIT_MS: u64 = 24 * 3_600_000;
/// The limit of the VMM's scratch file.
const SCRATCH_BYTES: u64 = 1 << 30;

/// Puts the disk in a VMM's configuration into the slot that is backed up.
pub fn configure(config: &mut Value) {
    config["disks"][0]["slot"] = SLOT.into();
}

/// Starts a VM that can be backed up.
pub fn boot(bench: &Bench<'_>, setup: &GuestSetup) -> Result<Ours> {
    let mut vm = Ours::launch(bench, "ours", setup, configure)?;
    vm.grant(1)?;
    Ok(vm)
}

/// A backup that has succeeded.
pub struct Taken {
    /// The worker's description of it.
    pub backup: VmBackup,
    /// Its time and size.
    pub cost: Cost,
}

/// Starts a worker process for each request.
pub struct Worker<'a> {
    bench: &'a Bench<'a>,
    /// The most resident memory that one of the processes has had, in MiB.
    pub peak_mib: f64,
}

impl<'a> Worker<'a> {
    /// Starts no process yet.
    pub fn new(bench: &'a Bench<'a>) -> Self {
        Self { bench, peak_mib: 0.0 }
    }

    /// Creates the folder `store`, with a key check.
    pub fn create_store(&mut self, store: &Path) -> Result<()> {
        fs::create_dir(store).with_context(|| format!("making {}", store.display()))?;
        self.open_store(&store.to_string_lossy(), true).map(drop)
    }

    /// Opens or creates the key check, and returns the UUIDs of the store's VMs.
    pub fn open_store(&mut self, url: &str, create: bool) -> Result<Vec<String>> {
        let key_check = Some(access("key-check".to_owned()));
        Ok(self
            .ask(url, Work::OpenStore(WorkerOpenStore { key_check, create }))?
            .uuids)
    }

    /// Runs work that has no disk stream.
    pub fn ask(&mut self, url: &str, work: Work) -> Result<WorkerResult> {
        Ok(self.run(url, work, |_, _| Ok(()))?.0)
    }

    /// Takes a full backup of a stopped VM with this disk.
    pub fn back_up_image(&mut self, url: &str, uuid: &str, image: &Image) -> Result<VmBackup> {
        let (result, _) = self.run(url, backup_work(uuid)?, |stream, events| {
            await_ready(events)?;
            image.send(SLOT, stream)?;
            Ok(Frame::End(BackupConsistency::Stopped).write_to(stream)?)
        })?;
        result
            .job
            .and_then(|job| job.backup)
            .context("the worker's result has no backup")
    }

    /// Takes a backup, and fails if the VMM has not sent only the changed blocks.
    pub fn increment(&mut self, vm: &mut Ours, store: &Path) -> Result<Taken> {
        let taken = self.full(vm, store)?;
        for disk in &taken.backup.disks {
            ensure!(
                disk.full_read.is_empty(),
                "an increment has read the whole disk: {}",
                disk.full_read
            );
        }
        Ok(taken)
    }

    /// Takes a backup, which is a full one if the store has none.
    pub fn full(&mut self, vm: &mut Ours, store: &Path) -> Result<Taken> {
        let (url, work) = (store.to_string_lossy(), backup_work(&uuid(1))?);
        let before = files::bytes(store)?;
        let scratch = tempfile::tempfile_in(self.bench.folder.path()).context("making a scratch file")?;
        let (result, seconds) = self.run(&url, work, |stream, events| {
            let ready = await_ready(events)?;
            pass_descriptors(vm, &ready.instant, stream, &scratch)?;
            send_disk(vm, ready)?;
            Ok(Frame::End(BackupConsistency::CrashConsistent).write_to(stream)?)
        })?;
        let backup = result.job.and_then(|job| job.backup);
        let bytes = files::bytes(store)?.saturating_sub(before);
        Ok(Taken {
            backup: backup.context("the worker's result has no backup")?,
            cost: Cost { seconds, bytes },
        })
    }

    /// Restores `backup` into the new file `path`, without syncing it. Returns the seconds.
    pub fn restore(&mut self, url: &str, backup: &VmBackup, path: &Path) -> Result<f64> {
        let (_, seconds) = self.run(url, restore_work(backup), |stream, _| receive_disk(stream, path))?;
        Ok(seconds)
    }

    /// Runs one worker, with whose socket and events `transfer` is called. Returns its result and its lifetime in seconds.
    pub fn run(
        &mut self,
        url: &str,
        work: Work,
        transfer: impl FnOnce(&mut UnixStream, &mut PipeReader) -> Result<()>,
    ) -> Result<(WorkerResult, f64)> {
        let request = WorkerRequest {
            store: Some(store_access(url)),
            work: Some(work),
            scratch_folder: self.bench.folder.path().display().to_string(),
        };
        let (mut stream, input) = UnixStream::pair()?;
        let (mut events, output) = io::pipe()?;
        let mut command = Command::new(self.bench.arguments.binaries.join(PROGRAM));
        command.stdin(OwnedFd::from(input)).stdout(output);
        let (result, usage) = process::run_with(self.bench, command, || {
            write_message(&mut stream, &request)?;
            let transferred = transfer(&mut stream, &mut events);
            if transferred.is_err() {
                // The worker then ends, and its last event may have the cause.
                let _ = stream.shutdown(Shutdown::Both);
            }
            match (transferred, next_event(&mut events)) {
                (Ok(()), Ok(Event::Result(result))) => Ok(result),
                (Err(error), event) => Err(error.context(format!("the worker's last event is {event:?}"))),
                (Ok(()), event) => bail!("the worker's last event is {event:?}"),
            }
        })?;
        self.peak_mib = self.peak_mib.max(usage.peak_mib);
        Ok((result, usage.seconds))
    }
}

/// The UUID of the VM with this number.
pub fn uuid(number: u32) -> String {
    format!("0a1b2c3d-0000-8000-8000-{number:012}")
}

/// A store without credentials.
pub fn store_access(url: &str) -> StoreAccess {
    StoreAccess {
        store: Some(BackupStore {
            name: NAME.to_owned(),
            url: url.to_owned(),
            ..BackupStore::default()
        }),
        ..StoreAccess::default()
    }
}

/// The repositories of a VM.
pub fn repository(uuid: &str) -> RepositoryAccess {
    access(format!("vms/{uuid}"))
}

/// The restore of a backup's disk.
pub fn restore_work(backup: &VmBackup) -> Work {
    Work::Restore(WorkerRestore {
        repository: Some(repository(&backup.uuid)),
        backup: backup.id.clone(),
        generation: backup.generation,
        slots: vec![SLOT],
        wait_ms: RESTORE_WAIT_MS,
        ..WorkerRestore::default()
    })
}

fn backup_work(uuid: &str) -> Result<Work> {
    let spec = VmSpec {
        name: NAME.to_owned(),
        uuid: uuid.to_owned(),
        ..VmSpec::default()
    };
    Ok(Work::Backup(WorkerBackup {
        repository: Some(repository(uuid)),
        vm: Some(BackedUpVm {
            spec: Some(spec),
            ..BackedUpVm::default()
        }),
        disks: vec![BackupDisk {
            slot: SLOT,
            name: "root".to_owned(),
            ..BackupDisk::default()
        }],
        time_ms: u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?,
        ..WorkerBackup::default()
    }))
}

fn await_ready(events: &mut PipeReader) -> Result<WorkerReady> {
    match next_event(events)? {
        Event::Ready(ready) => Ok(ready),
        other => bail!("{PROGRAM} does not take a disk stream: {other:?}"),
    }
}

fn access(folder: String) -> RepositoryAccess {
    RepositoryAccess {
        folder,
        password: "5".repeat(64),
    }
}

/// The next event that is not a report of progress.
fn next_event(events: &mut PipeReader) -> Result<Event> {
    loop {
        match read_message::<WorkerEvent>(events)?.event {
            Some(Event::Progress(_)) | None => {}
            Some(event) => return Ok(event),
        }
    }
}

fn pass_descriptors(vm: &Ours, instant: &str, stream: &UnixStream, scratch: &File) -> Result<()> {
    let socket = vm.file(fd_passing::BACKUP_SOCKET);
    let mut socket = UnixStream::connect(&socket).with_context(|| socket.display().to_string())?;
    let message = fd_passing::encode(Kind::Backup, instant);
    let descriptors = [stream.as_raw_fd(), scratch.as_raw_fd()];
    sendmsg::<()>(
        socket.as_raw_fd(),
        &[IoSlice::new(&message)],
        &[ControlMessage::ScmRights(&descriptors)],
        MsgFlags::empty(),
        None,
    )?;
    let mut answer = String::new();
    socket.read_to_string(&mut answer)?;
    ensure!(
        answer.as_bytes() == fd_passing::ACCEPTED,
        "the VMM refuses the descriptors of a backup: {answer}"
    );
    Ok(())
}

/// Returns when the VMM has sent the disk.
fn send_disk(vm: &mut Ours, ready: WorkerReady) -> Result<()> {
    let request = BeginBackupRequest {
        instant: ready.instant,
        base: ready.base,
        no_base: ready.no_base,
        store: NAME.to_owned(),
        slots: vec![SLOT],
        scratch_bytes: SCRATCH_BYTES,
        ..BeginBackupRequest::default()
    };
    let mut info = vm.call(async |vmm| vmm.begin_backup(request).await)?;
    loop {
        let request = WatchInfoRequest {
            seen_seq: info.seq,
            wait_ms: WAIT_MS,
        };
        let backup = info.backup.context("the VMM reports no backup")?;
        match backup.stage() {
            SnapshotStage::Done => return Ok(()),
            SnapshotStage::Running => interrupt::check()?,
            _ => bail!("the VMM has not sent the disk: {backup:?}"),
        }
        info = vm.call(async |vmm| vmm.watch_info(request).await)?;
    }
}

fn receive_disk(stream: &mut UnixStream, path: &Path) -> Result<()> {
    let file = File::create_new(path).with_context(|| format!("making {}", path.display()))?;
    let (mut reader, writer) = (StreamReader::new(stream), GuardedWriter::default());
    loop {
        match reader.next_frame().context("reading the disk stream")? {
            Frame::Disk(header) => file.set_len(header.size_bytes)?,
            Frame::Data { offset, data, .. } => {
                writer
                    .write(&file, data, offset)
                    .context("writing a restored disk")?;
            }
            Frame::Zeros { .. } => {}
            Frame::End(_) => return Ok(()),
        }
    }
}
