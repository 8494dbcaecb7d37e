//! The properties of each kind of job on which agents and controllers must agree.

use crate::v1::command::Kind;
use crate::v1::job::Work;
use crate::v1::{
    BackupJob, DiskRestore, EndSnapshotMove, GrowthReport, Job, JobUpdate, Removal, ReportBackupJob,
    ReportJobRequest, ReportSnapshotRequest, ReportVolumeRequest, Snapshot, SnapshotProgress,
    SnapshotTransfer, SnapshotUpdate, Transfer, Volume, VolumeUpdate, backup_job,
};
use crate::{ApiError, Code};

impl Removal {
    /// The files of the snapshot `id` that a move has created or replaced, and that `pool` stores under `number`.
    pub fn of_snapshot_copy(pool: &str, id: &str, number: u64) -> Self {
        Self {
            pool: pool.to_owned(),
            snapshot: format!("s{number}"),
            volume: format!("snapshot/{id}"),
            content_id: number,
        }
    }

    /// A name for the data that cannot be mistaken for a VM's name.
    pub fn key(&self) -> String {
        format!(
            "{}/{}/{}/{}",
            self.pool, self.snapshot, self.volume, self.content_id
        )
    }
}

impl Transfer {
    /// The transfer's job id. It includes the source, so the job restarts when the source changes.
    pub fn job_id(&self) -> String {
        format!("transfer/{}/{}@{}", self.data().key(), self.from, self.from_addr)
    }

    fn data(&self) -> Removal {
        match &self.snapshot {
            Some(of) => Removal::of_snapshot_copy(&of.to_pool, &of.id, of.number),
            None => Work::VolumeMove(self.volume.clone().unwrap_or_default()).data(),
        }
    }

    fn bytes(&self) -> u64 {
        let volume = self.volume.iter().map(|volume| volume.size_bytes);
        let memory = self.snapshot.iter().map(|of| of.memory_bytes);
        let disks = self.snapshot.iter().flat_map(|of| &of.disks);
        (volume.chain(memory))
            .chain(disks.map(|disk| disk.size_bytes))
            .fold(0, u64::saturating_add)
    }
}

impl BackupJob {
    fn end(&self, report: &ReportJobRequest) -> Option<Kind> {
        let unsaid = || ApiError::new(Code::Internal, "its host gave no reason").to_reason();
        let failure = match report.update() {
            JobUpdate::Done => None,
            JobUpdate::Failed => Some(report.reason.clone().unwrap_or_else(unsaid)),
            JobUpdate::Progress | JobUpdate::Unspecified => return None,
        };
        Some(Kind::ReportBackupJob(ReportBackupJob {
            host: report.host.clone(),
            job: self.id.clone(),
            result: report.backup.clone(),
            failure,
        }))
    }

    /// A restore is identified by its first volume, like a [`DiskRestore`], and other work by its repository.
    fn data(&self) -> Removal {
        if let Some(backup_job::Work::Read(read)) = &self.work
            && let Some(first) = read.disks.iter().find_map(|disk| disk.volume.clone())
        {
            return Work::ImageImport(first).data();
        }
        let store = self.store.as_ref().and_then(|access| access.store.as_ref());
        let folder = self
            .repository
            .as_ref()
            .map_or("", |repository| &repository.folder);
        Removal {
            volume: format!("backup/{}/{folder}", store.map_or("", |store| &store.name)),
            ..Removal::default()
        }
    }

    fn bytes(&self) -> u64 {
        let volumes: Vec<&Volume> = match &self.work {
            Some(backup_job::Work::Take(take)) => take.volumes.iter().collect(),
            Some(backup_job::Work::Read(read)) => read.disks.iter().flat_map(|disk| &disk.volume).collect(),
            Some(backup_job::Work::Maintain(_)) | None => Vec::new(),
        };
        total_bytes(volumes.into_iter().map(|volume| (0, volume)))
    }
}

impl SnapshotTransfer {
    fn end(&self, report: &ReportJobRequest) -> Option<Kind> {
        let unsaid = || ApiError::new(Code::Internal, "its host gave no reason").to_reason();
        let failure = match report.update() {
            JobUpdate::Done => None,
            JobUpdate::Failed => Some(report.reason.clone().unwrap_or_else(unsaid)),
            JobUpdate::Progress | JobUpdate::Unspecified => return None,
        };
        Some(Kind::EndSnapshotMove(EndSnapshotMove {
            snapshot: self.id.clone(),
            number: self.number,
            host: report.host.clone(),
            failure,
        }))
    }
}

impl Snapshot {
    /// The volumes whose data the snapshot contains, with their slots.
    pub fn saved_volumes(&self) -> impl Iterator<Item = (u32, &Volume)> {
        let disks = self.spec.iter().flat_map(|spec| &spec.disks).zip(&self.volumes);
        let saved = disks.filter(|(disk, _)| !disk.read_only);
        saved.map(|(disk, volume)| (disk.slot, volume))
    }

    /// The size of the snapshot's memory, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        let spec = self.spec.as_ref().filter(|_| !self.disks_only);
        spec.map_or(0, |spec| spec.memory_mib.saturating_mul(1 << 20))
    }
}

impl DiskRestore {
    /// The volumes to create, with the slots of their disks.
    pub fn volumes(&self) -> impl Iterator<Item = (u32, &Volume)> {
        (self.disks.iter()).filter_map(|disk| Some((disk.slot, disk.volume.as_ref()?)))
    }
}

fn total_bytes<'a>(volumes: impl Iterator<Item = (u32, &'a Volume)>) -> u64 {
    volumes.fold(0, |sum, (_, volume)| sum.saturating_add(volume.size_bytes))
}

/// The command that ends the job that takes `snapshot`, or the restore with the number `restore`.
fn end_of_disk_job(report: &ReportJobRequest, snapshot: &str, restore: u64, bytes: u64) -> Option<Kind> {
    let news = match report.update() {
        JobUpdate::Done => SnapshotUpdate::Done,
        JobUpdate::Failed => SnapshotUpdate::Failed,
        JobUpdate::Progress | JobUpdate::Unspecified => return None,
    };
    Some(Kind::ReportSnapshot(ReportSnapshotRequest {
        host: report.host.clone(),
        snapshot: snapshot.to_owned(),
        restore,
        news: news.into(),
        progress: Some(SnapshotProgress {
            bytes_done: bytes,
            bytes_total: bytes,
        }),
        bytes_stored: report.file_bytes.unwrap_or(0),
        reason: report.reason.clone(),
        ..ReportSnapshotRequest::default()
    }))
}

impl From<Work> for Job {
    /// Keep the id format stable: an agent reports a job to whichever controller leads, also during an upgrade.
    fn from(work: Work) -> Self {
        let kind = match &work {
            Work::Transfer(transfer) => {
                return Self {
                    id: transfer.job_id(),
                    work: Some(work),
                };
            }
            Work::Backup(job) => {
                return Self {
                    id: format!("backup/{}", job.id),
                    work: Some(work),
                };
            }
            Work::Removal(_) => "removal",
            Work::VolumeGrowth(_) => "growth",
            Work::DiskSnapshot(_) => "snapshot",
            Work::DiskRestore(_) => "restore",
            Work::ImageImport(_) => "import",
            Work::VolumeMove(_) => "move",
        };
        // Include the growth id: an agent runs each job id once, but a volume can grow several times.
        let growth = work.growth_id().map(|id| format!("/{id}")).unwrap_or_default();
        Self {
            id: format!("{kind}/{}{growth}", work.data().key()),
            work: Some(work),
        }
    }
}

impl Work {
    /// The data that the job creates or removes. Jobs with the same data must not overlap.
    pub fn data(&self) -> Removal {
        match self {
            Self::Removal(removal) => removal.clone(),
            Self::Transfer(transfer) => transfer.data(),
            Self::Backup(job) => job.data(),
            Self::DiskSnapshot(snapshot) => Removal {
                pool: snapshot.pool.clone(),
                snapshot: snapshot.id.clone(),
                ..Removal::default()
            },
            // The first volume suffices: removing any other deletes its temporary file first, so the rename fails.
            Self::DiskRestore(restore) => {
                let first = restore.volumes().next().map(|(_, volume)| volume.clone());
                let first = first.unwrap_or_default();
                Removal {
                    pool: first.pool,
                    volume: first.name,
                    content_id: restore.number,
                    ..Removal::default()
                }
            }
            Self::VolumeGrowth(volume) => Removal {
                pool: volume.pool.clone(),
                volume: volume.name.clone(),
                content_id: volume.content_id,
                ..Removal::default()
            },
            Self::ImageImport(volume) | Self::VolumeMove(volume) => {
                let target = volume.move_target().unwrap_or_else(|| volume.clone());
                Removal {
                    pool: target.pool,
                    volume: target.name,
                    content_id: target.content_id,
                    ..Removal::default()
                }
            }
        }
    }

    fn growth_id(&self) -> Option<u64> {
        match self {
            Self::VolumeGrowth(volume) => volume.growth.map(|growth| growth.id),
            _ => None,
        }
    }

    /// The number of bytes that the job copies; `None` if it is not a copy.
    pub fn bytes_to_copy(&self) -> Option<u64> {
        match self {
            Self::Removal(_) | Self::VolumeGrowth(_) => None,
            Self::Transfer(transfer) => Some(transfer.bytes()),
            Self::Backup(job) => Some(job.bytes()),
            Self::DiskSnapshot(snapshot) => Some(total_bytes(snapshot.saved_volumes())),
            Self::DiskRestore(restore) => Some(total_bytes(restore.volumes())),
            Self::ImageImport(volume) | Self::VolumeMove(volume) => Some(volume.size_bytes),
        }
    }

    /// The report as a command of the log; `None` if this kind of job has no such update.
    pub fn command(&self, report: &ReportJobRequest) -> Option<Kind> {
        let (host, data) = (report.host.clone(), self.data());
        let news = match (self, report.update()) {
            (Self::Removal(_), JobUpdate::Done) => {
                return Some(Kind::ReportSnapshot(ReportSnapshotRequest {
                    host,
                    news: SnapshotUpdate::Removed.into(),
                    removal: Some(data),
                    ..ReportSnapshotRequest::default()
                }));
            }
            (Self::Removal(_), _) | (_, JobUpdate::Unspecified) => return None,
            (Self::Backup(job), _) => return job.end(report),
            (Self::Transfer(transfer), _) => {
                return match &transfer.snapshot {
                    Some(snapshot) => snapshot.end(report),
                    None => Self::VolumeMove(transfer.volume.clone()?).command(report),
                };
            }
            (Self::DiskSnapshot(snapshot), _) => {
                return end_of_disk_job(report, &snapshot.id, 0, total_bytes(snapshot.saved_volumes()));
            }
            (Self::DiskRestore(restore), _) => return end_of_disk_job(report, "", restore.number, 0),
            (Self::VolumeGrowth(_), JobUpdate::Progress) => return None,
            (Self::VolumeGrowth(_), JobUpdate::Done) => VolumeUpdate::Filled,
            (Self::VolumeGrowth(_), JobUpdate::Failed) => VolumeUpdate::Failed,
            (Self::ImageImport(_) | Self::VolumeMove(_), JobUpdate::Progress) => VolumeUpdate::Progress,
            (Self::ImageImport(_) | Self::VolumeMove(_), JobUpdate::Done) => VolumeUpdate::Filled,
            (Self::ImageImport(_) | Self::VolumeMove(_), JobUpdate::Failed) => VolumeUpdate::Failed,
        };
        Some(Kind::ReportVolume(ReportVolumeRequest {
            host,
            volume: data.volume,
            content_id: data.content_id,
            news: news.into(),
            progress: report.progress,
            reason: report.reason.clone(),
            growth: self.growth_id().map(|id| GrowthReport {
                id,
                file_bytes: report.file_bytes,
            }),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::VolumeMove;

    #[test]
    fn job_id_contains_kind_and_target_data() {
        let volume = Volume {
            name: "root".into(),
            pool: "default".into(),
            content_id: 7,
            ..Volume::default()
        };
        let moving = Volume {
            moving: Some(VolumeMove {
                pool: "fast".into(),
                content_id: 8,
                ..VolumeMove::default()
            }),
            ..volume.clone()
        };
        let snapshot = Removal {
            pool: "default".into(),
            snapshot: "s3".into(),
            ..Removal::default()
        };
        let all = [
            Work::Removal(snapshot),
            Work::ImageImport(volume),
            Work::VolumeMove(moving),
        ];
        assert_eq!(
            all.map(|work| Job::from(work).id),
            [
                "removal/default/s3//0",
                "import/default//root/7",
                "move/fast//root/8"
            ]
        );
    }
}
