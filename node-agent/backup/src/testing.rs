//! Writes and reads backups within a test's own process.

use std::io::{self, Read, Write};
use std::path::Path;

use drover_backup_protocol::stream::{DATA_BYTES_MAX, DiskHeader, Extent, Frame, StreamReader};
use drover_proto::ApiError;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{
    BackedUpVm, BackupConsistency, BackupDisk, BackupStore, RepositoryAccess, StoreAccess, VmBackup, VmSpec,
    WorkerBackup, WorkerList, WorkerOpenStore, WorkerReady, WorkerRequest, WorkerRestore, WorkerResult,
};

use crate::format::id::Id;
use crate::hints::Hint;
use crate::job::broken_stream;
use crate::repository::Repository;
use crate::{Progress, Timing, catalog, store};

/// The UUID of the tests' VM.
pub const UUID: &str = "0a1b2c3d-0000-8000-8000-000000000001";
/// The slot of the test VM's disk.
pub const SLOT: u32 = 1;

/// The repositories of one VM in a store.
#[derive(Clone, Debug)]
pub struct TestVm {
    /// The store's location and credentials.
    pub store: StoreAccess,
    /// The folder `vms/UUID` and its password.
    pub repository: RepositoryAccess,
    /// The timeouts and intervals of the VM's jobs.
    pub timing: Timing,
}

/// The results of a request.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The worker's final result.
    pub result: WorkerResult,
    /// The ready event that the worker sends before reading a backup's disk stream.
    pub ready: Option<WorkerReady>,
    /// The disk stream written by a restore.
    pub output: Vec<u8>,
}

impl Outcome {
    /// The last disk that was restored.
    pub fn disk(&self) -> Result<Vec<u8>, ApiError> {
        let (mut stream, mut disk) = (StreamReader::new(&self.output[..]), Vec::new());
        loop {
            match stream.next_frame().map_err(broken_stream)? {
                Frame::Disk(header) => disk = vec![0; header.size_bytes as usize],
                Frame::Data { offset, data, .. } => {
                    disk[offset as usize..][..data.len()].copy_from_slice(data)
                }
                Frame::Zeros { .. } => {}
                Frame::End(_) => return Ok(disk),
            }
        }
    }

    /// The backup that was taken.
    pub fn backup(&self) -> VmBackup {
        self.result
            .job
            .clone()
            .and_then(|job| job.backup)
            .unwrap_or_default()
    }
}

impl TestVm {
    /// Creates a test VM, and initializes the key-check repository in `store`.
    pub fn new(store: StoreAccess) -> Result<Self, ApiError> {
        let access = |folder: String| RepositoryAccess {
            folder,
            password: "5".repeat(64),
        };
        let vm = Self {
            store,
            repository: access(format!("vms/{UUID}")),
            timing: Timing::default(),
        };
        let key_check = Some(access("key-check".into()));
        vm.run(
            Work::OpenStore(WorkerOpenStore {
                key_check,
                create: true,
            }),
            io::empty(),
        )?;
        Ok(vm)
    }

    /// Creates a store in an existing folder.
    pub fn in_folder(folder: &Path) -> Result<Self, ApiError> {
        Self::new(StoreAccess {
            store: Some(BackupStore {
                name: "test".into(),
                url: folder.display().to_string(),
                ..BackupStore::default()
            }),
            ..StoreAccess::default()
        })
    }

    /// Builds the worker request for `work`.
    pub fn request(&self, work: Work) -> WorkerRequest {
        WorkerRequest {
            store: Some(self.store.clone()),
            work: Some(work),
            scratch_folder: String::new(),
        }
    }

    /// Serves a request, whose stream is `input`.
    pub fn run(&self, work: Work, input: impl Read) -> Result<Outcome, ApiError> {
        let (mut socket, mut ready) = (Socket(input, Vec::new()), None);
        let on_ready = |event| ready = Some(event);
        let result = crate::serve(
            &self.request(work),
            &mut socket,
            self.timing,
            &Progress::default(),
            on_ready,
        )?;
        let output = socket.1;
        Ok(Outcome {
            result,
            ready,
            output,
        })
    }

    /// A request to back up the disk in [`SLOT`].
    pub fn backup_work(&self, policy: &str, time_ms: u64) -> WorkerBackup {
        let spec = VmSpec {
            name: "web".into(),
            uuid: self.repository.folder.trim_start_matches("vms/").into(),
            ..VmSpec::default()
        };
        WorkerBackup {
            repository: Some(self.repository.clone()),
            job: String::new(),
            vm: Some(BackedUpVm {
                spec: Some(spec),
                ..BackedUpVm::default()
            }),
            disks: vec![BackupDisk {
                slot: SLOT,
                name: "root".into(),
                ..BackupDisk::default()
            }],
            policy: policy.into(),
            time_ms,
        }
    }

    /// A request to restore all disks.
    pub fn restore_work(&self, backup: &VmBackup) -> WorkerRestore {
        WorkerRestore {
            repository: Some(self.repository.clone()),
            backup: backup.id.clone(),
            generation: backup.generation,
            slots: backup.disks.iter().map(|disk| disk.slot).collect(),
            ..WorkerRestore::default()
        }
    }

    /// Backs up one whole disk.
    pub fn write_backup(&self, disk: &[u8], policy: &str, time_ms: u64) -> Result<VmBackup, ApiError> {
        let work = Work::Backup(self.backup_work(policy, time_ms));
        Ok(self.run(work, &whole_stream(disk)[..])?.backup())
    }

    /// Restores a backup's last disk into memory.
    pub fn read_backup(&self, backup: &VmBackup) -> Result<Vec<u8>, ApiError> {
        self.run(Work::Restore(self.restore_work(backup)), io::empty())?
            .disk()
    }

    /// Repeats the VM's newest backup on each of the next `days`, much faster than backups would. `put` must add each
    /// snapshot file to the store, under the given name. Returns the ID of the last one.
    pub fn repeat_backup(
        &self,
        backup: &VmBackup,
        days: u32,
        put: &mut dyn FnMut(String, Vec<u8>),
    ) -> Result<String, ApiError> {
        let (store, generation) = (store::open(&self.store)?, backup.generation);
        let repository = Repository::open(&store, &self.repository, generation)?;
        let snapshot = catalog::find(&repository, &backup.id)?;
        let mut snapshot = snapshot.ok_or_else(|| catalog::not_found(&self.repository, &backup.id))?;
        let mut last = None;
        for _ in 0..days {
            snapshot.record.sequence += 1;
            snapshot.backup.time_ms += 86_400_000;
            let file = repository.cipher.seal_file(&snapshot.encode())?;
            put(last.insert(Id::of(&file)).to_string(), file);
        }
        let Some(newest) = last else {
            return Ok(backup.id.clone());
        };
        Hint { generation, newest }.save(&*store, &self.repository, &catalog::snapshot_ids(&repository)?);
        Ok(newest.short())
    }

    /// Lists the backups of all generations, the newest first.
    pub fn list(&self) -> Result<WorkerResult, ApiError> {
        let work = WorkerList {
            repositories: vec![self.repository.clone()],
            ..WorkerList::default()
        };
        Ok(self.run(Work::List(work), io::empty())?.result)
    }
}

/// The stream of the disk in [`SLOT`] with these pieces.
pub fn stream<'a>(size_bytes: u64, extent: Extent, pieces: impl IntoIterator<Item = Frame<'a>>) -> Vec<u8> {
    let header = Frame::Disk(DiskHeader {
        slot: SLOT,
        size_bytes,
        extent,
        full_read: String::new(),
    });
    let mut bytes = Vec::new();
    for frame in [header]
        .into_iter()
        .chain(pieces)
        .chain([Frame::End(BackupConsistency::Stopped)])
    {
        frame.write_to(&mut bytes).expect("a vector takes all bytes");
    }
    bytes
}

/// The stream of one whole disk.
pub fn whole_stream(disk: &[u8]) -> Vec<u8> {
    let pieces = (0..).step_by(DATA_BYTES_MAX).zip(disk.chunks(DATA_BYTES_MAX));
    let frames = pieces.map(|(offset, data)| Frame::Data {
        offset,
        data,
        marked: false,
    });
    stream(disk.len() as u64, Extent::Whole, frames)
}

/// Deterministic test data that compresses to about half its size.
pub fn sample(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    for page in bytes.chunks_mut(4096) {
        for word in page.chunks_mut(8).take(256) {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            word.copy_from_slice(&state.to_le_bytes()[..word.len()]);
        }
    }
    bytes
}

struct Socket<R>(R, Vec<u8>);

impl<R: Read> Read for Socket<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl<R> Write for Socket<R> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
