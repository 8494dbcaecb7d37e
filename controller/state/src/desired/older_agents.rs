//! Converts the desired state for older agents that do not support jobs.

use drover_proto::v1::HostDesired;
use drover_proto::v1::job::Work;

/// Moves each job into the list of its kind.
pub(super) fn jobs_to_lists(desired: &mut HostDesired) {
    for work in desired.jobs.drain(..).filter_map(|job| job.work) {
        match work {
            Work::Removal(removal) => desired.removals.push(removal),
            Work::ImageImport(volume) => desired.image_imports.push(volume),
            Work::VolumeMove(volume) => desired.volume_moves.push(volume),
            // These job kinds have no legacy list. Agents get them only by requesting with `knows_jobs`.
            Work::DiskSnapshot(_) | Work::DiskRestore(_) => {}
            Work::Transfer(_) | Work::VolumeGrowth(_) | Work::Backup(_) => {}
        }
    }
}
