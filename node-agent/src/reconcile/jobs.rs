//! Selects the jobs that can start now. Does no I/O.

use drover_proto::v1::job::Work;
use drover_proto::v1::{HostDesired, Job, SnapshotStage};

use super::action::Action;
use super::observed::{Observed, ProcessState};

/// The actions for due jobs. Jobs start only from a confirmed desired state: an outdated state could remove data that
/// was created again, or create an orphaned file.
pub fn due(desired: &HostDesired, observed: &Observed) -> impl Iterator<Item = Action> {
    let is_due =
        move |job: &&Job| !observed.reported.contains(&(job.id.clone(), 0)) && !is_written(job, observed);
    desired
        .jobs
        .iter()
        .filter(is_due)
        .map(move |job| match observed.confirmed {
            true => Action::RunJob {
                job: Box::new(job.clone()),
            },
            false => Action::Confirm,
        })
}

/// Whether the job's data is a snapshot that a VMM here is still writing.
fn is_written(job: &Job, observed: &Observed) -> bool {
    let id = job.work.as_ref().map(Work::data).unwrap_or_default().snapshot;
    let mut snapshots = observed.vmms.iter().filter_map(|vmm| match &vmm.process {
        ProcessState::Responsive(status) => status.snapshot.as_ref(),
        _ => None,
    });
    !id.is_empty() && snapshots.any(|known| known.id == id && known.stage() == SnapshotStage::Running)
}
