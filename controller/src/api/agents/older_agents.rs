//! Legacy job reports, used instead of `ReportJob` if the agent or a forwarding controller is older.
//!
//! An older agent never resends an acknowledged result. So, unlike in `jobs`, a finished copy is accepted even if the
//! job was reassigned to another host.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    ReportSnapshotRequest, ReportSnapshotResponse, ReportVolumeRequest, ReportVolumeResponse, VolumeUpdate,
};
use drover_proto::{ApiError, Code};
use drover_state::{State, content_to_fill};

use super::sanitize::sanitize;
use crate::api::calls::on_leader::Call;

/// Handles a report that data was removed. Only the host that the removal is assigned to may report.
pub(super) async fn report_removal(
    call: Call,
    request: ReportSnapshotRequest,
) -> Result<ReportSnapshotResponse, ApiError> {
    call.caller.check_speaks_for(&request.host)?;
    let is_to_remove = |state: &State| {
        let removals = drover_state::desired(state, &request.host).removals;
        removals.contains(&request.removal.clone().unwrap_or_default())
    };
    if !call.needs_report(is_to_remove).await? {
        return Ok(ReportSnapshotResponse { current: false });
    }
    let current = call.propose("", Kind::ReportSnapshot(request)).await?.current;
    Ok(ReportSnapshotResponse { current })
}

/// Handles an agent's report about an image import or a volume move.
pub(super) async fn report_volume(
    call: Call,
    mut request: ReportVolumeRequest,
) -> Result<ReportVolumeResponse, ApiError> {
    call.caller.check_speaks_for(&request.host)?;
    sanitize(request.reason.as_mut());
    let is_current = |state: &State| {
        let volume = state.stored_volume(&request.volume);
        volume.and_then(content_to_fill) == Some(request.content_id)
    };
    match request.news() {
        VolumeUpdate::Unspecified => {
            let message = "news is unspecified, expected PROGRESS, FILLED or FAILED";
            Err(ApiError::new(Code::InvalidArgument, message).field("news"))
        }
        VolumeUpdate::Progress if call.api.consensus.read(is_current) => {
            let progress = request.progress.unwrap_or_default();
            let entry = (String::new(), request.content_id);
            call.api.memory.snapshots.note(entry, progress);
            Ok(ReportVolumeResponse { current: true })
        }
        VolumeUpdate::Filled | VolumeUpdate::Failed if call.needs_report(is_current).await? => {
            let response = call.propose("", Kind::ReportVolume(request)).await?;
            Ok(ReportVolumeResponse {
                current: response.current,
            })
        }
        _ => Ok(ReportVolumeResponse { current: false }),
    }
}
