//! The properties of each kind of job on which agents and controllers must agree.

use crate::v1::command::Kind;
use crate::v1::job::Work;
use crate::v1::{
    EndSnapshotMove, GrowthReport, Job, JobUpdate, Removal, ReportJobRequest, ReportSnapshotRequest,
    ReportVolumeRequest, SnapshotTransfer, SnapshotUpdate, Transfer, VolumeUpdate,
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
    /// The id of its job. It names the source, so that the job starts again when that changes.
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

impl From<Work> for Job {
    /// The format of the id must not change: an agent derives it for the lists of an older leader, and reports it to the next.
    fn from(work: Work) -> Self {
        let kind = match &work {
            Work::Transfer(transfer) => {
                return Self {
                    id: transfer.job_id(),
                    work: Some(work),
                };
            }
            Work::Removal(_) => "removal",
            Work::VolumeGrowth(_) => "growth",
            Work::ImageImport(_) => "import",
            Work::VolumeMove(_) => "move",
        };
        // An agent runs a job once, and the same content can grow several times.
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
            (Self::Transfer(transfer), _) => {
                return match &transfer.snapshot {
                    Some(snapshot) => snapshot.end(report),
                    None => Self::VolumeMove(transfer.volume.clone()?).command(report),
                };
            }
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
    use crate::v1::{Volume, VolumeMove};

    #[test]
    fn ids_name_the_kind_and_the_data_that_is_written() {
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
