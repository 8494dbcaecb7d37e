//! A fake VMM without a VM: a process with the lock, socket and behaviour of the real one. A test triggers events of the
//! guest or the peer by writing a word to its console.
//!
//! It exits with an error if it gets a grant before it is ready, so a passing test proves that this never happened.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_backup_protocol::stream::{DiskHeader, Extent, Frame};
use drover_migration::transport::receive_descriptors;
use drover_proto::fd_passing::{ACCEPTED, BACKUP_SOCKET, COUNT_MAX, Kind, MESSAGE_BYTES_MAX, SOCKET, decode};
use drover_proto::v1::vmm_server::{Vmm, VmmServer};
use drover_proto::v1::*;
use drover_proto::{ApiError, Code, LOCAL_ADDR};
use drover_vmm_config::{BalloonConfig, Config, DiskConfig, NicConfig};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::Signal;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

/// Environment variable that makes the test program run as a fake VMM.
pub const IS_VMM: &str = "DROVER_FAKE_VMM";
/// Environment variable for sandboxed VMMs.
pub const CAGE: &str = "DROVER_FAKE_CAGE";
/// Environment variable with a file path. The VMM delays reporting its sandbox support while that file exists.
pub const SLOW: &str = "DROVER_FAKE_SLOW";
/// The device model that the fake VMM reports.
pub const DEVICE_MODEL: u32 = 23;
/// The optional CPU features that the fake VMM supports beyond a profile.
pub const CPU_FEATURES: [&str; 2] = ["md_clear", "pcid"];
/// Duration of a slow disk flush. Exceeds the agent's exit timeout for a VMM without tracked disks.
const FLUSH_TIME: Duration = Duration::from_secs(4);

/// The balloon's state before the guest has done anything.
fn balloon(config: &BalloonConfig, memory_mib: u64) -> VmmDevices {
    assert_eq!(config.slot, Some(31));
    VmmDevices {
        memory: Some(VmMemory {
            target_mib: config.target_mib.unwrap(),
            revision: config.revision,
            actual_mib: memory_mib,
            driver: true,
        }),
        ..VmmDevices::default()
    }
}

/// Descriptors that the agent has passed, by kind and name.
#[derive(Default)]
struct Handed(Mutex<BTreeMap<(Kind, String), File>>);

impl Handed {
    fn serve(&self, listener: &std::os::unix::net::UnixListener) {
        for caller in listener.incoming() {
            let mut caller = caller.unwrap();
            let mut message = vec![0; MESSAGE_BYTES_MAX];
            let (length, mut descriptors) = loop {
                match receive_descriptors::<COUNT_MAX>(&caller, &mut message) {
                    Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => std::thread::yield_now(),
                    received => break received.unwrap(),
                }
            };
            let (kind, name) = decode(&message[..length]).unwrap();
            if kind == Kind::Backup {
                let scratch = File::from(descriptors.pop().unwrap()).metadata().unwrap();
                assert_eq!((scratch.nlink(), scratch.len()), (0, 0));
            }
            let [file] = <[_; 1]>::try_from(descriptors).unwrap();
            let key = (kind, name.to_owned());
            self.0.lock().unwrap().insert(key, File::from(file));
            let _ = caller.write_all(ACCEPTED);
        }
    }

    /// Writes to a snapshot's file, if the agent has passed it.
    fn write(&self, path: &Path, text: &str) -> Result<(), ApiError> {
        let key = (Kind::Snapshot, path.to_str().unwrap().to_owned());
        let handed = self.0.lock().unwrap();
        let missing = || ApiError::new(Code::Denied, format!("{} was not handed in", path.display()));
        handed
            .get(&key)
            .ok_or_else(missing)?
            .write_all_at(text.as_bytes(), 0)
            .unwrap();
        Ok(())
    }

    /// Whether the agent has passed a read-only descriptor for `path`.
    fn has_read_only(&self, path: &str) -> bool {
        let handed = self.0.lock().unwrap();
        let file = handed.get(&(Kind::File, path.to_owned()));
        file.is_some_and(|file| file.write_at(b"x", 0).is_err())
    }

    fn has_userfaultfd(&self) -> bool {
        self.0.lock().unwrap().contains_key(&(Kind::Uffd, String::new()))
    }
}

struct Fake {
    /// Passed descriptors, if the VMM is sandboxed.
    handed: Option<Arc<Handed>>,
    /// The descriptors for backups, if the VMM is not sandboxed.
    streams: Arc<Handed>,
    /// The folder of the newest snapshot.
    folder: Mutex<PathBuf>,
    /// Whether the VMM ignores requests to exit.
    deaf: bool,
    /// Whether the VMM has tracked disks, whose final flush takes [`FLUSH_TIME`].
    flushes_slowly: bool,
    info: watch::Sender<VmmInfo>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Fake {
    fn change(&self, change: impl FnOnce(&mut VmmInfo)) -> VmmInfo {
        self.info.send_modify(|info| {
            change(info);
            info.seq += 1;
        });
        self.info.borrow().clone()
    }

    fn note(&self, request: String) {
        self.requests.lock().unwrap().push(request);
    }

    fn end_as_told(&self) -> VmmInfo {
        if !self.deaf {
            self.end(0);
        }
        self.info.borrow().clone()
    }

    fn end(&self, code: i32) -> ! {
        std::process::exit(code)
    }

    /// Simulates an event of the guest or the peer.
    fn happen(&self, word: &str) {
        let failure = || Some(ApiError::new(Code::LinkLost, "the peer is gone").into());
        let reason = || Some(ApiError::new(Code::GuestTripleFault, "the guest triple-faulted").into());
        self.change(|info| match word {
            "ready" => info.set_state(VmmState::Ready),
            "hand-over" => info.set_state(VmmState::HandedOver),
            "fail" => {
                info.set_state(VmmState::Failed);
                info.reason = reason();
            }
            "exit" => info.set_state(VmmState::Exited),
            "give-up" => {
                let devices = info.devices.get_or_insert_default();
                devices
                    .devices
                    .retain(|device| device.state() != VmmDeviceState::Ejecting);
            }
            "break" => info.migration.get_or_insert_default().failure = failure(),
            "progress" => {
                let progress = info
                    .migration
                    .get_or_insert_default()
                    .progress
                    .get_or_insert_default();
                progress.set_phase(MigrationPhase::PreCopy);
                progress.round += 1;
            }
            "half-way" => info.snapshot.get_or_insert_default().bytes_done += 50,
            "snapshot-done" => {
                let snapshot = info.snapshot.get_or_insert_default();
                std::fs::write(self.folder.lock().unwrap().join("manifest"), "whole").unwrap();
                snapshot.set_stage(SnapshotStage::Done);
                (snapshot.bytes_stored, snapshot.paused_us) = (60, 700);
            }
            "snapshot-sealed" => {
                let handed = self.handed.as_ref().unwrap();
                let manifest = self.folder.lock().unwrap().join("manifest.new");
                handed.write(&manifest, "whole").unwrap();
                let snapshot = info.snapshot.get_or_insert_default();
                snapshot.set_stage(SnapshotStage::Sealed);
                (snapshot.bytes_stored, snapshot.paused_us) = (60, 700);
            }
            "snapshot-failed" => {
                let snapshot = info.snapshot.get_or_insert_default();
                snapshot.set_stage(SnapshotStage::Failed);
                snapshot.reason = Some(ApiError::new(Code::SnapshotFailed, "no room").into());
            }
            "snapshot-stalled" => {
                for entry in std::fs::read_dir(&*self.folder.lock().unwrap()).unwrap() {
                    std::fs::remove_file(entry.unwrap().path()).unwrap();
                }
                let snapshot = info.snapshot.get_or_insert_default();
                snapshot.set_stage(SnapshotStage::Failed);
                snapshot.reason = Some(ApiError::new(Code::PoolStalled, "no answer").into());
            }
            "backup-done" => {
                let backup = info.backup.get_or_insert_default();
                backup.set_stage(SnapshotStage::Done);
                backup.quiesced = true;
            }
            "backup-unfrozen" => {
                let backup = info.backup.get_or_insert_default();
                backup.set_stage(SnapshotStage::Done);
                backup.freeze_failure =
                    Some(ApiError::new(Code::BackupDegraded, "the guest's reason").into());
            }
            "backup-failed" => {
                let backup = info.backup.get_or_insert_default();
                backup.set_stage(SnapshotStage::Failed);
                backup.reason = Some(ApiError::new(Code::DiskUnusable, "the VMM's reason").into());
            }
            "receipt" => {
                let receipt = Receipt {
                    rounds: 7,
                    blackout_us: Some(drover_proto::v1::Blackout {
                        commit: 4_000,
                        ..Default::default()
                    }),
                    ..Receipt::default()
                };
                info.migration.get_or_insert_default().receipt = Some(receipt);
            }
            other => panic!("no such word: {other}"),
        });
    }
}

#[tonic::async_trait]
impl Vmm for Fake {
    type ConnectPortStream = ReceiverStream<Result<ConnectPortResponse, Status>>;

    /// Echoes all data, and records when the connection ends and whether the client had finished.
    async fn connect_port(
        &self,
        request: Request<Streaming<ConnectPortRequest>>,
    ) -> Result<Response<Self::ConnectPortStream>, Status> {
        let mut requests = request.into_inner();
        let port = requests.message().await?.unwrap_or_default().port;
        if port != 7 {
            return Err(ApiError::new(Code::PortClosed, "nobody in the guest listens").into());
        }
        let (answers, receiver) = mpsc::channel(1);
        let notes = self.requests.clone();
        tokio::spawn(async move {
            let mut finished = false;
            while let Ok(Some(request)) = requests.message().await {
                finished |= request.finished;
                let answer = ConnectPortResponse {
                    data: request.data,
                    finished: request.finished,
                };
                if answers.send(Ok(answer)).await.is_err() {
                    break;
                }
            }
            let note = format!("connection over, finished: {finished}");
            notes.lock().unwrap().push(note);
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn watch_info(&self, request: Request<WatchInfoRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        let mut info = self.info.subscribe();
        let wait = Duration::from_millis(request.wait_ms.into());
        let _ = tokio::time::timeout(wait, info.wait_for(|info| info.seq != request.seen_seq)).await;
        let mut info = self.info.borrow().clone();
        if self.flushes_slowly && info.state() == VmmState::Exited {
            // Simulate a race: the watch returns a stale `Running` after the `Destroy` response, and never reports `Exited`.
            tokio::time::sleep(FLUSH_TIME / 8).await;
            info.seq -= 1;
            info.set_state(VmmState::Running);
        }
        Ok(Response::new(info))
    }

    async fn grant(&self, request: Request<GrantRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        let info = self.info.borrow().clone();
        if request == GrantRequest::default() {
            return Err(ApiError::new(Code::StaleEpoch, "a probe").into());
        }
        if info.epoch != request.epoch {
            eprintln!("ERROR fake: a grant for epoch {}", request.epoch);
            self.end(3);
        }
        if info.state() == VmmState::Incoming {
            eprintln!("ERROR fake: granted before it was ready");
            self.end(4);
        }
        Ok(Response::new(self.change(|info| {
            info.deadline_boottime_ns = info.deadline_boottime_ns.max(request.deadline_boottime_ns);
            info.without_lease = request.without_lease;
            if matches!(
                info.state(),
                VmmState::Waiting | VmmState::Ready | VmmState::Frozen
            ) {
                info.set_state(VmmState::Running);
            }
        })))
    }

    async fn start_outgoing(
        &self,
        request: Request<StartOutgoingRequest>,
    ) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        let downtime = request.options.unwrap_or_default().max_downtime_ms;
        self.note(format!(
            "outgoing {} {} {downtime}",
            request.migration, request.target_host
        ));
        let migration = VmmMigration {
            id: request.migration,
            outgoing: true,
            bandwidth_mib_s: Some(request.options.unwrap_or_default().bandwidth_mib_s),
            ..VmmMigration::default()
        };
        Ok(Response::new(
            self.change(|info| info.migration = Some(migration)),
        ))
    }

    async fn outcome(&self, request: Request<OutcomeRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.note(format!("outcome {} {}", request.migration, request.committed));
        if request.committed {
            return Ok(Response::new(self.end_as_told()));
        }
        Ok(Response::new(self.change(|info| {
            info.migration = None;
            info.set_state(VmmState::Running);
        })))
    }

    async fn switch_to_post_copy(
        &self,
        request: Request<SwitchToPostCopyRequest>,
    ) -> Result<Response<VmmInfo>, Status> {
        self.note(format!("switch_to_post_copy {}", request.into_inner().migration));
        Ok(Response::new(self.change(|_| {})))
    }

    async fn set_bandwidth(
        &self,
        request: Request<SetBandwidthRequest>,
    ) -> Result<Response<VmmInfo>, Status> {
        let limit = Some(request.into_inner().bandwidth_mib_s);
        Ok(Response::new(self.change(|info| {
            if let Some(migration) = &mut info.migration {
                migration.bandwidth_mib_s = limit;
            }
        })))
    }

    async fn destroy(&self, _: Request<DestroyRequest>) -> Result<Response<VmmInfo>, Status> {
        if self.flushes_slowly {
            let known = self.info.borrow().clone();
            if known.tracking() == VmmTracking::Active && known.state() != VmmState::Exited {
                // The VMM "slow-answer" is on an overloaded host.
                tokio::time::sleep(FLUSH_TIME).await;
            }
            std::thread::spawn(|| {
                std::thread::sleep(FLUSH_TIME);
                std::process::exit(0)
            });
            return Ok(Response::new(self.change(|info| {
                info.seq += 1; // Leaves a number for the late answer of `watch_info`.
                info.set_state(VmmState::Exited);
                info.set_tracking(VmmTracking::Active);
            })));
        }
        Ok(Response::new(self.end_as_told()))
    }

    /// The received requests, one per line.
    async fn read_console(
        &self,
        request: Request<ReadConsoleRequest>,
    ) -> Result<Response<ReadConsoleResponse>, Status> {
        let data = self.requests.lock().unwrap().join("\n").into_bytes();
        let next_offset = data.len() as u64;
        let epoch = self.info.borrow().epoch;
        Ok(Response::new(ReadConsoleResponse {
            data,
            offset: request.into_inner().offset,
            next_offset,
            epoch,
        }))
    }

    async fn write_console(
        &self,
        request: Request<WriteConsoleRequest>,
    ) -> Result<Response<WriteConsoleResponse>, Status> {
        let data = request.into_inner().data;
        for word in std::str::from_utf8(&data).unwrap().split_whitespace() {
            self.happen(word);
        }
        Ok(Response::new(WriteConsoleResponse {
            accepted: u32::try_from(data.len()).unwrap(),
        }))
    }

    async fn attach_disk(&self, request: Request<AttachDiskRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.note(format!("attach {} {}", request.slot, request.revision));
        Ok(Response::new(self.change(|info| {
            let devices = info.devices.get_or_insert_default();
            devices.revision = request.revision;
            devices.devices.retain(|device| device.slot != request.slot);
            devices.devices.push(VmmDevice {
                slot: request.slot,
                kind: "disk".to_owned(),
                size_bytes: std::fs::metadata(&request.path).unwrap().len(),
                path: request.path,
                read_only: request.read_only,
                state: VmmDeviceState::Attached.into(),
                ..VmmDevice::default()
            });
        })))
    }

    async fn attach_nic(&self, request: Request<AttachNicRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.note(format!("attach {} {}", request.slot, request.revision));
        // Reject a missing TAP, as the real VMM does.
        if nix::net::if_::if_nametoindex(request.tap.as_str()).is_err() {
            let message = format!("tap {} is not there", request.tap);
            return Err(ApiError::new(Code::NicUnusable, message).into());
        }
        Ok(Response::new(self.change(|info| {
            let devices = info.devices.get_or_insert_default();
            devices.revision = request.revision;
            devices.devices.retain(|device| device.slot != request.slot);
            devices.devices.push(VmmDevice {
                slot: request.slot,
                kind: "nic".to_owned(),
                mac: request.mac,
                tap: request.tap,
                state: VmmDeviceState::Attached.into(),
                ..VmmDevice::default()
            });
        })))
    }

    async fn detach_nic(&self, request: Request<DetachNicRequest>) -> Result<Response<VmmInfo>, Status> {
        let DetachNicRequest { revision, slot, mac } = request.into_inner();
        self.note(format!("detach {slot} {revision}"));
        Ok(Response::new(self.change(|info| {
            let devices = info.devices.get_or_insert_default();
            devices.revision = revision;
            for device in devices.devices.iter_mut().filter(|device| device.mac == mac) {
                device.set_state(VmmDeviceState::Ejecting);
            }
        })))
    }

    async fn detach_disk(&self, request: Request<DetachDiskRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.note(format!("detach {} {}", request.slot, request.revision));
        Ok(Response::new(self.change(|info| {
            let devices = info.devices.get_or_insert_default();
            devices.revision = request.revision;
            for device in devices
                .devices
                .iter_mut()
                .filter(|device| device.slot == request.slot)
            {
                device.set_state(VmmDeviceState::Ejecting);
            }
        })))
    }

    async fn cancel_detach(&self, _: Request<CancelDetachRequest>) -> Result<Response<VmmInfo>, Status> {
        Err(Status::unimplemented("CancelDetach"))
    }

    async fn resize_disk(&self, request: Request<ResizeDiskRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.note(format!("resize {} {}", request.slot, request.size_bytes));
        Ok(Response::new(self.change(|info| {
            let devices = info.devices.get_or_insert_default();
            for device in devices
                .devices
                .iter_mut()
                .filter(|device| device.slot == request.slot)
            {
                device.size_bytes = request.size_bytes;
            }
        })))
    }

    async fn set_cd(&self, request: Request<SetCdRequest>) -> Result<Response<VmmInfo>, Status> {
        let SetCdRequest { revision, path } = request.into_inner();
        self.note(format!("cd {revision} {path}"));
        if !path.is_empty()
            && self
                .handed
                .as_ref()
                .is_some_and(|handed| !handed.has_read_only(&path))
        {
            return Err(ApiError::new(Code::Denied, format!("{path} was not passed for reading")).into());
        }
        Ok(Response::new(self.change(|info| {
            info.devices.get_or_insert_default().cd_revision = Some(revision);
        })))
    }

    async fn get_guest_info(&self, _: Request<GetGuestInfoRequest>) -> Result<Response<GuestInfo>, Status> {
        Ok(Response::new(GuestInfo {
            state: GuestAgentState::NotConnected.into(),
            ..GuestInfo::default()
        }))
    }

    async fn read_screen(
        &self,
        _: Request<ReadScreenRequest>,
    ) -> Result<Response<ReadScreenResponse>, Status> {
        Err(no_screen())
    }

    async fn write_screen(
        &self,
        _: Request<WriteScreenRequest>,
    ) -> Result<Response<WriteScreenResponse>, Status> {
        Err(no_screen())
    }

    async fn power_button(&self, request: Request<PowerButtonRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner().request;
        self.note(format!("press {request}"));
        Ok(Response::new(self.change(|info| {
            info.devices.get_or_insert_default().power_button_seq = request;
        })))
    }

    async fn set_io_limits(&self, request: Request<SlotLimits>) -> Result<Response<VmmInfo>, Status> {
        Ok(Response::new(self.change(|info| {
            info.devices.get_or_insert_default().io_limits = Some(request.into_inner());
        })))
    }

    async fn set_nic_links(&self, request: Request<NicLinks>) -> Result<Response<VmmInfo>, Status> {
        Ok(Response::new(self.change(|info| {
            info.devices.get_or_insert_default().nic_links = Some(request.into_inner());
        })))
    }

    async fn add_vcpus(&self, request: Request<AddVcpusRequest>) -> Result<Response<VmmInfo>, Status> {
        let vcpus = request.into_inner().vcpus;
        self.note(format!("vcpus {vcpus}"));
        Ok(Response::new(self.change(|info| {
            info.devices.get_or_insert_default().vcpus = vcpus;
        })))
    }

    async fn inject_nmi(&self, request: Request<InjectNmiRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner().request;
        self.note(format!("nmi {request}"));
        Ok(Response::new(self.change(|info| {
            info.devices.get_or_insert_default().nmi_seq = request;
        })))
    }

    /// Fakes a snapshot by writing each disk's slot number into that disk's snapshot file.
    async fn take_snapshot(
        &self,
        request: Request<TakeSnapshotRequest>,
    ) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        let slots: Vec<u32> = request.disks.iter().map(|disk| disk.slot).collect();
        self.note(format!("snapshot {} {slots:?}", request.id));
        let known = self.info.borrow().snapshot.clone();
        let has_stalled = |known: &VmmSnapshot| {
            let reason = known.reason.as_ref();
            reason.is_some_and(|reason| reason.code == Code::PoolStalled.as_str())
        };
        if known.is_some_and(|known| known.id == request.id && !has_stalled(&known)) {
            return Ok(Response::new(self.info.borrow().clone()));
        }
        let folder = PathBuf::from(&request.folder);
        if self.handed.is_none() && std::fs::read_dir(&folder).unwrap().next().is_some() {
            return Err(ApiError::new(Code::SnapshotFailed, "the folder is not empty").into());
        }
        let write = |path: &Path, text: &str| match &self.handed {
            Some(handed) => handed.write(path, text),
            None => {
                std::fs::write(path, text).unwrap();
                Ok(())
            }
        };
        assert!(self.handed.as_ref().is_none_or(|handed| handed.has_userfaultfd()));
        write(&folder.join("memory"), "pages")?;
        for disk in &request.disks {
            write(Path::new(&disk.path), &disk.slot.to_string())?;
        }
        *self.folder.lock().unwrap() = folder;
        let snapshot = VmmSnapshot {
            id: request.id,
            stage: SnapshotStage::Running.into(),
            bytes_total: 100,
            ..VmmSnapshot::default()
        };
        Ok(Response::new(self.change(|info| info.snapshot = Some(snapshot))))
    }

    async fn cancel_snapshot(
        &self,
        request: Request<CancelSnapshotRequest>,
    ) -> Result<Response<VmmInfo>, Status> {
        let id = request.into_inner().id;
        self.note(format!("cancel {id}"));
        Ok(Response::new(self.change(|info| {
            let known = info.snapshot.get_or_insert_default();
            if known.id == id && known.stage() == SnapshotStage::Running {
                known.set_stage(SnapshotStage::Cancelled);
            }
        })))
    }

    /// Sends each disk as one sector of zeros. A console command ends the backup.
    async fn begin_backup(&self, request: Request<BeginBackupRequest>) -> Result<Response<VmmInfo>, Status> {
        let BeginBackupRequest {
            instant,
            slots,
            no_base,
            ..
        } = request.into_inner();
        let key = (Kind::Backup, instant.clone());
        let mut stream = self.streams.0.lock().unwrap().remove(&key).unwrap();
        for slot in slots {
            let header = DiskHeader {
                slot,
                size_bytes: 512,
                extent: Extent::Whole,
                full_read: no_base.clone(),
            };
            // Ignore write errors, because the backup worker may have exited.
            let _ = Frame::Disk(header).write_to(&mut stream);
        }
        let backup = VmmBackup {
            instant,
            stage: SnapshotStage::Running.into(),
            ..VmmBackup::default()
        };
        Ok(Response::new(self.change(|info| info.backup = Some(backup))))
    }

    async fn cancel_backup(
        &self,
        request: Request<CancelBackupRequest>,
    ) -> Result<Response<VmmInfo>, Status> {
        let instant = request.into_inner().instant;
        Ok(Response::new(self.change(|info| {
            let known = info.backup.get_or_insert_default();
            if known.instant == instant && known.stage() == SnapshotStage::Running {
                known.set_stage(SnapshotStage::Cancelled);
            }
        })))
    }

    async fn set_memory(&self, request: Request<SetMemoryRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.note(format!("memory {} {}", request.target_mib, request.revision));
        Ok(Response::new(self.change(|info| {
            if let Some(memory) = &mut info.devices.get_or_insert_default().memory {
                (memory.target_mib, memory.revision) = (request.target_mib, request.revision);
                // The fake guest reaches the memory target immediately.
                memory.actual_mib = request.target_mib;
            }
        })))
    }

    async fn forecast(&self, request: Request<ForecastRequest>) -> Result<Response<Forecast>, Status> {
        let request = request.into_inner();
        self.note(format!("forecast {} {}", request.vm, request.epoch));
        Ok(Response::new(Forecast {
            bandwidth_bytes_per_s: request.bandwidth_bytes_per_s,
            rounds: 3,
            ..Forecast::default()
        }))
    }
}

fn no_screen() -> Status {
    ApiError::new(Code::DeviceMissing, "the VM has no screen").into()
}

/// The version of every fake VMM.
pub fn build() -> VmmBuild {
    VmmBuild {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        build: "f0".to_owned(),
    }
}

fn devices(nics: &[NicConfig]) -> VmmDevices {
    let device = |(slot, nic): (u32, &NicConfig)| VmmDevice {
        slot,
        kind: "nic".to_owned(),
        mac: nic.mac.clone(),
        tap: nic.tap.clone(),
        state: VmmDeviceState::Attached.into(),
        ..VmmDevice::default()
    };
    VmmDevices {
        devices: (1..).zip(nics).map(device).collect(),
        nic_links: Some(NicLinks::default()),
        supports_nic_hotplug: true,
        ..VmmDevices::default()
    }
}

fn disk_device(disk: &DiskConfig) -> VmmDevice {
    VmmDevice {
        slot: disk.slot.unwrap(),
        kind: "disk".to_owned(),
        path: disk.path.to_str().unwrap().to_owned(),
        size_bytes: std::fs::metadata(&disk.path).unwrap().len(),
        state: VmmDeviceState::Attached.into(),
        ..VmmDevice::default()
    }
}

/// Runs the process as a VMM.
pub fn live() {
    // Exit with the parent, so that a failed test leaves no VMM processes behind.
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).unwrap();
    if std::env::args().nth(1).as_deref() == Some("--version") {
        let VmmBuild { version, build } = build();
        println!("drover-vmm {version} build {build}");
        return;
    }
    let cage = std::env::var(CAGE).ok();
    let asked = std::env::args().nth(1).unwrap_or_default();
    if asked == "--device-model" {
        println!("{DEVICE_MODEL}");
        return;
    }
    if asked == "--cpu-extensions" {
        return println!("ok aes");
    }
    if asked == "--kvm-cpu" {
        return println!(
            "ok tsc_khz=2400000 tsc_scaling=false address_bits=46 level_features=cx16 other_features="
        );
    }
    if asked == "--cpu-features" {
        println!("ok {}", CPU_FEATURES.join(" "));
        return;
    }
    if asked == "--post-copy" || cage.is_some() && asked.starts_with("--sandbox") {
        let slow = std::env::var_os(SLOW).map(PathBuf::from);
        while asked != "--post-copy" && slow.as_ref().is_some_and(|slow| slow.exists()) {
            std::thread::sleep(Duration::from_millis(5));
        }
        return println!("ok");
    }
    let path = PathBuf::from(std::env::args_os().nth(2).expect("--config FILE"));
    let folder = path.parent().unwrap();
    let Ok(_lock) = lock(folder) else {
        eprintln!("ERROR fake: the lock is held");
        std::process::exit(5);
    };
    let config = Config::parse(&std::fs::read_to_string(&path).unwrap()).unwrap();
    // Instead of verifying the snapshot like the real VMM, only check that its memory file exists.
    if let Some(restored) = &config.restore
        && !restored.folder.join("memory").exists()
    {
        eprintln!("ERROR fake: the snapshot is damaged");
        std::process::exit(7);
    }
    if config.cmdline == "hang" {
        std::fs::write(folder.join("hangs"), "").unwrap();
        std::thread::sleep(crate::PATIENCE * 2);
        return;
    }
    if config.cmdline == "die" {
        eprintln!("INFO fake: starts\nERROR fake: the kernel is none");
        std::process::exit(6);
    }
    let receiving = config.incoming.as_ref();
    let migration = receiving.map(|from| VmmMigration {
        id: from.migration.clone(),
        ..VmmMigration::default()
    });
    let mut info = VmmInfo {
        seq: 1,
        vm: config.vm.clone(),
        epoch: config.epoch,
        state: if receiving.is_some() {
            VmmState::Incoming
        } else {
            VmmState::Waiting
        }
        .into(),
        listen_addr: receiving.map_or_else(String::new, |incoming| match incoming.local {
            true => LOCAL_ADDR.to_owned(),
            false => format!("{}:4711", incoming.listen_ip),
        }),
        build: Some(build()),
        migration,
        devices: match &config.balloon {
            Some(of_vm) => Some(balloon(of_vm, config.memory_mib)),
            None => (config.cmdline == "devices").then(|| devices(&config.nics)),
        },
        pid: std::process::id(),
        ..VmmInfo::default()
    };
    if config.cmdline == "too-old" {
        info.build.get_or_insert_default().version = "0.2.0+f381987".to_owned();
    }
    if let Some(drive) = &config.cd_drive {
        info.devices.get_or_insert_default().cd_revision = Some(drive.revision);
    }
    let handed = cage.map(|_| {
        assert!(config.sandbox.is_some(), "it is to have a sandbox");
        let (handed, listener) = (Arc::new(Handed::default()), folder.join(SOCKET));
        let (serving, listener) = (
            handed.clone(),
            std::os::unix::net::UnixListener::bind(listener).unwrap(),
        );
        std::thread::spawn(move || serving.serve(&listener));
        handed
    });
    let streams = Arc::new(Handed::default());
    if config.cmdline == "backups" {
        info.devices.get_or_insert_default().devices = config.disks.iter().map(disk_device).collect();
        let listener = std::os::unix::net::UnixListener::bind(folder.join(BACKUP_SOCKET)).unwrap();
        let serving = streams.clone();
        std::thread::spawn(move || serving.serve(&listener));
    }
    if config.cmdline == "slow-answer" {
        info.set_tracking(VmmTracking::Active);
    }
    let fake = Fake {
        handed,
        streams,
        folder: Mutex::default(),
        deaf: config.cmdline == "deaf",
        flushes_slowly: matches!(&*config.cmdline, "slow-flush" | "slow-answer"),
        info: watch::Sender::new(info),
        requests: Arc::default(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let listener = UnixListener::bind(&config.socket).unwrap();
        let server = Server::builder().add_service(VmmServer::new(fake));
        server
            .serve_with_incoming(UnixListenerStream::new(listener))
            .await
            .unwrap();
    });
}

fn lock(folder: &Path) -> Result<Flock<File>, ()> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(folder.join("lock"))
        .unwrap();
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| ())
}
