//! Compatibility with controllers that predate jobs: they send one list per kind of work and use other report calls.
//!
//! Nothing is remembered about versions, because the leader or the controller that forwards to it can change between any two
//! calls. A job has the same id in both forms, so such a change does not interrupt it.

use drover_proto::v1::command::Kind;
use drover_proto::v1::fleet_client::FleetClient;
use drover_proto::v1::job::Work;
use drover_proto::v1::{HostDesired, Job, ReportJobRequest};
use drover_proto::{ApiError, Code};
use tonic::Status;

use super::lineage_link::LineageLink;

/// Converts the legacy lists of removals, imports and moves into `jobs`.
pub(crate) fn lists_to_jobs(desired: &mut HostDesired) {
    let work = (desired.removals.drain(..).map(Work::Removal))
        .chain(desired.image_imports.drain(..).map(Work::ImageImport))
        .chain(desired.volume_moves.drain(..).map(Work::VolumeMove));
    desired.jobs.extend(work.map(Job::from));
}

/// Resends a job report with the legacy RPC if `refusal` shows that the controller or its leader lacks `ReportJob`.
/// Returns whether the report is still current.
pub(crate) async fn report_again(
    mut client: FleetClient<LineageLink>,
    job: &Job,
    report: &ReportJobRequest,
    refusal: Status,
) -> Result<bool, Status> {
    let is_older = refusal.code() == tonic::Code::Unimplemented
        || ApiError::from(&refusal).code == Code::ProtocolVersion;
    // The legacy calls use the replicated log's commands as their request messages.
    let command = job.work.as_ref().and_then(|work| work.command(report));
    match command.filter(|_| is_older) {
        Some(Kind::ReportSnapshot(request)) => {
            Ok(client.report_snapshot(request).await?.into_inner().current)
        }
        Some(Kind::ReportVolume(request)) => Ok(client.report_volume(request).await?.into_inner().current),
        _ => Err(refusal),
    }
}
