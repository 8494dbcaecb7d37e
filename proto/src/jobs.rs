//! The properties of each kind of job on which agents and controllers must agree.

use crate::v1::command::Kind;
use crate::v1::job::Work;
use crate::v1::{
    Job, JobUpdate, Removal, ReportJobRequest, ReportSnapshotRequest, ReportVolumeRequest, SnapshotUpdate,
    VolumeUpdate,
};

impl Removal {
    /// A name for the data that cannot be mistaken for a VM's name.
    pub fn key(&self) -> String {
        format!(
            "{}/{}/{}/{}",
            self.pool, self.snapshot, self.volume, self.content_id
        )
    }
}

impl From<Work> for Job {
    /// The format of the id must not change: an agent derives it for the lists of an older leader, and reports it to the next.
    fn from(work: Work) -> Self {
        let kind = match work {
            Work::Removal(_) => "removal",
            Work::ImageImport(_) => "import",
            Work::VolumeMove(_) => "move",
        };
        Self {
            id: format!("{kind}/{}", work.data().key()),
            work: Some(work),
        }
    }
}

impl Work {
    /// The data that the job creates or removes. Jobs with the same data must not overlap.
    pub fn data(&self) -> Removal {
        match self {
            Self::Removal(removal) => removal.clone(),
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

    /// The number of bytes that the job copies; `None` if it is not a copy.
    pub fn bytes_to_copy(&self) -> Option<u64> {
        match self {
            Self::Removal(_) => None,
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
