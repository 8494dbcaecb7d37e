//! Writes a disk stream to a repository as one snapshot.
//!
//! ```text
//!   stream ──> disk: hash, seal ──> trees: in order ──> writer: packs, index, snapshot
//!                    └──── earlier: the parents' trees ────┘
//! ```

mod disk;
mod earlier;
mod file;
mod parents;
mod session;
mod trees;

use std::io::Read;
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine};
use drover_backup_protocol::stream::{DiskHeader, Frame, StreamReader};
use drover_proto::v1::{
    BackupConsistency, BackupDisk, BackupJobResult, Reason, RepositoryAccess, VmBackup, VmSpec, WorkerBackup,
    WorkerReady,
};
use drover_proto::{ApiError, Code};
use prost::Message;
use serde_json::json;

use crate::format::damaged;
use crate::format::id::{Id, random};
use crate::format::pack::BlobKind;
use crate::format::snapshot::{self, DISKS_MAX, Record, Snapshot, VM_BYTES_MAX};
use crate::format::tree::{self, Node};
use crate::job::{Job, broken_stream};
use crate::layout;
use disk::DiskWriter;
pub use file::save_file;
use parents::{Parents, StoredDisks};
use session::Session;

/// Takes a backup. Calls `ready` before it reads the stream, unless the repository already has the job's backup.
pub fn take(
    job: &Job,
    access: &RepositoryAccess,
    request: &WorkerBackup,
    input: &mut impl Read,
    ready: impl FnOnce(WorkerReady),
) -> Result<BackupJobResult, ApiError> {
    let vm = request.vm.clone().unwrap_or_default();
    if vm.encoded_len() > VM_BYTES_MAX || request.disks.len() > DISKS_MAX {
        return Err(invalid(format!(
            "a VM of more than {VM_BYTES_MAX} bytes or {DISKS_MAX} disks cannot be backed up"
        )));
    }
    let prepare = |session: &mut Session| Parents::load(job, session);
    Session::run(job, access, prepare, |session, parents| {
        let earlier = &session.listing.backups;
        let done = earlier
            .iter()
            .position(|listed| !request.job.is_empty() && listed.job == request.job);
        let previous = earlier.get(done.map_or(0, |done| done + 1));
        let mut result = BackupJobResult {
            backup: done.map(|done| earlier[done].backup.clone()),
            previous_backup: Some(
                previous
                    .map(|listed| listed.backup.id.clone())
                    .unwrap_or_default(),
            ),
            damage: session.damage.clone().map(|cause| damaged(cause).into()),
            ..BackupJobResult::default()
        };
        if done.is_some() {
            return Ok(result);
        }
        let instant = Id(random()).to_string()[..32].to_owned();
        ready(WorkerReady {
            instant: instant.clone(),
            base: parents.instant.clone(),
            no_base: if parents.instant.is_empty() {
                no_base(&session)
            } else {
                String::new()
            },
            knows_options: true,
        });
        let mut backup = Backup {
            request,
            session,
            parents,
            instant,
            finished: StoredDisks::new(),
            current: None,
            bytes_read: 0,
            has_full_read: false,
            warnings: Vec::new(),
        };
        let consistency = backup.read_stream(job, input)?;
        // Check the packs after the stream has ended, so that the guest does not wait for the check.
        if backup.has_full_read {
            backup.parents.check_all_packs(job, &backup.session)?;
        }
        result.backup = Some(backup.complete(consistency)?);
        Ok(result)
    })
}

fn no_base(session: &Session) -> String {
    match &session.damage {
        Some(damage) => damage.clone(),
        None if session.repository.generation > 1 => {
            "this is the first backup after damage to the earlier ones".into()
        }
        None => "this is the first backup".into(),
    }
}

fn invalid(message: String) -> ApiError {
    ApiError::new(Code::InvalidArgument, message)
}

struct Backup<'a> {
    request: &'a WorkerBackup,
    session: Session,
    parents: Parents,
    instant: String,
    finished: StoredDisks,
    current: Option<DiskWriter>,
    bytes_read: u64,
    has_full_read: bool,
    warnings: Vec<Reason>,
}

impl Backup<'_> {
    fn read_stream(&mut self, job: &Job, input: &mut impl Read) -> Result<BackupConsistency, ApiError> {
        let announced = self.request.disks.iter().map(|disk| disk.size_bytes);
        job.progress
            .expect_at_least(announced.fold(0, u64::saturating_add));
        let (mut stream, mut last_checkpoint) = (StreamReader::new(input), Instant::now());
        // Total disk size so far in bytes, excluding and including the current disk.
        let (mut before, mut total) = (0, 0);
        loop {
            let writer = &mut self.session.writer;
            let position = match (stream.next_frame().map_err(broken_stream)?, &mut self.current) {
                (Frame::End(consistency), _) => {
                    self.finish_disk()?;
                    self.warnings = stream
                        .warnings()
                        .iter()
                        .map(|text| snapshot::warning(text))
                        .collect();
                    job.progress.reach(total);
                    return Ok(consistency);
                }
                (Frame::Disk(header), _) => {
                    (before, total) = (total, total + header.size_bytes);
                    job.progress.expect_at_least(total);
                    self.finish_disk()?;
                    self.begin_disk(header)?;
                    0
                }
                (Frame::Data { offset, data, marked }, Some(disk)) => {
                    self.bytes_read += data.len() as u64;
                    disk.add_data(writer, offset, data, marked)?;
                    offset + data.len() as u64
                }
                (
                    Frame::Zeros {
                        offset,
                        length,
                        marked,
                    },
                    Some(disk),
                ) => {
                    disk.add_zeros(writer, offset, length, marked)?;
                    offset + length
                }
                (_, None) => {
                    return Err(invalid(
                        "the disk stream has a piece before the first disk".into(),
                    ));
                }
            };
            job.progress.reach(before + position);
            if last_checkpoint.elapsed() >= job.timing.checkpoint {
                self.save_checkpoint()?;
                last_checkpoint = Instant::now();
            }
        }
    }

    fn begin_disk(&mut self, header: DiskHeader) -> Result<(), ApiError> {
        let slot = header.slot;
        let announced = self.request.disks.iter().find(|disk| disk.slot == slot);
        let announced = announced.filter(|_| !self.finished.contains_key(&slot));
        let announced = announced.ok_or_else(|| {
            invalid(format!(
                "the disk stream has disk {slot} twice, or the VM does not have it"
            ))
        })?;
        // The kernel and initrd do not count as a full read, because every incremental backup sends them whole.
        self.has_full_read |= !trees::is_increment(header.extent) && !layout::is_image(slot);
        let builder = self.parents.builder_for(&header)?;
        let description = BackupDisk {
            slot,
            name: announced.name.clone(),
            size_bytes: header.size_bytes,
            full_read: header.full_read,
            untracked_blocks: 0,
            blake3: announced.blake3.clone(),
        };
        let cipher = self.session.repository.cipher.clone();
        self.current = Some(DiskWriter::new(
            description,
            builder,
            self.parents.trees.clone(),
            cipher,
        ));
        Ok(())
    }

    fn finish_disk(&mut self) -> Result<(), ApiError> {
        if let Some(disk) = self.current.take() {
            let stored = disk.finish(&mut self.session.writer)?;
            self.finished.insert(stored.0.slot, stored);
        }
        Ok(())
    }

    fn save_checkpoint(&mut self) -> Result<(), ApiError> {
        let mut disks = self.parents.checkpoint.clone();
        disks.extend(self.finished.clone());
        if let Some(disk) = &mut self.current {
            let stored = disk.store(&mut self.session.writer)?;
            disks.insert(stored.0.slot, stored);
        }
        let disks: Vec<_> = self.in_order(&disks).flatten().collect();
        let mut snapshot = self.snapshot(disks, Vec::new())?;
        snapshot.record.is_checkpoint = true;
        self.session.commit(snapshot).map(drop)
    }

    fn complete(mut self, consistency: BackupConsistency) -> Result<VmBackup, ApiError> {
        let disks: Option<Vec<_>> = self.in_order(&self.finished).collect();
        let disks = disks.ok_or_else(|| invalid("the disk stream lacks one of the VM's disks".into()))?;
        let vm = self.request.vm.clone().unwrap_or_default().encode_to_vec();
        let summary = self.summary(&disks, &vm);
        let blob = self.session.writer.add(BlobKind::Data, &summary)?;
        let mut snapshot = self.snapshot(
            disks,
            vec![Node::file("vm.json", summary.len() as u64, vec![blob])],
        )?;
        snapshot.backup.consistency = consistency.into();
        snapshot.backup.warnings = self.warnings;
        let excluded = self.request.vm.iter().flat_map(|vm| &vm.excluded);
        snapshot.backup.excluded = excluded.map(|disk| disk.volume.clone()).collect();
        snapshot.record = Record {
            job: self.request.job.clone(),
            instant: self.instant,
            vm,
            ..Record::default()
        };
        self.session.commit(snapshot)
    }

    /// The stored disks in the order of the request.
    fn in_order(&self, disks: &StoredDisks) -> impl Iterator<Item = Option<(BackupDisk, Id)>> {
        self.request
            .disks
            .iter()
            .map(|disk| disks.get(&disk.slot).cloned())
    }

    fn spec(&self) -> VmSpec {
        let vm = self.request.vm.as_ref();
        vm.and_then(|vm| vm.spec.clone()).unwrap_or_default()
    }

    fn snapshot(&mut self, disks: Vec<(BackupDisk, Id)>, mut root: Vec<Node>) -> Result<Snapshot, ApiError> {
        root.extend(
            disks
                .iter()
                .map(|(disk, tree)| Node::folder(layout::disk_name(disk.slot), *tree)),
        );
        let spec = self.spec();
        Ok(Snapshot {
            tree: self.session.writer.add(BlobKind::Tree, &tree::encode(root))?,
            backup: VmBackup {
                vm: spec.name,
                labels: spec.labels,
                time_ms: self.request.time_ms,
                policy: self.request.policy.clone(),
                disks: disks.into_iter().map(|(disk, _)| disk).collect(),
                bytes_read: self.bytes_read,
                ..VmBackup::default()
            },
            record: Record::default(),
        })
    }

    /// The file `vm.json`, for a person who restores without Drover.
    fn summary(&self, disks: &[(BackupDisk, Id)], encoded_vm: &[u8]) -> Vec<u8> {
        let spec = self.spec();
        let disk = |(disk, _): &(BackupDisk, Id)| json!({"folder": layout::disk_name(disk.slot), "name": disk.name, "size_bytes": disk.size_bytes});
        let summary = json!({
            "name": spec.name,
            "uuid": spec.uuid,
            "time": snapshot::time_text(self.request.time_ms),
            "vcpus": spec.vcpus,
            "memory_mib": spec.memory_mib,
            "cmdline": spec.cmdline,
            "macs": spec.nics.iter().map(|nic| &nic.mac).collect::<Vec<_>>(),
            "disks": disks.iter().map(disk).collect::<Vec<_>>(),
            "backed_up_vm": BASE64_STANDARD.encode(encoded_vm),
        });
        format!("{summary:#}\n").into_bytes()
    }
}
