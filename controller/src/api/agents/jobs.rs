//! Agents' reports about their jobs. Progress stays in memory, and a result becomes a command of the log.

use drover_proto::v1::job::Work;
use drover_proto::v1::{JobUpdate, ReportJobRequest, ReportJobResponse};
use drover_proto::{ApiError, Code};
use drover_state::{HostView, State};

use super::sanitize::sanitize;
use crate::api::calls::on_leader::Call;

/// Handles a job report. Only the host that the job is currently assigned to may report.
pub(super) async fn report_job(
    call: Call,
    mut report: ReportJobRequest,
) -> Result<ReportJobResponse, ApiError> {
    call.caller.check_speaks_for(&report.host)?;
    sanitize(report.reason.as_mut());
    let find = |state: &State| HostView::new(state, &report.host).job(&report.id);
    let is_progress = report.update() == JobUpdate::Progress;
    let mut work = call.api.consensus.read(find);
    if work.is_none() && !is_progress {
        // A leader that may have been replaced must not drop a result.
        call.linearize().await?;
        work = call.api.consensus.read(find);
    }
    let Some(work) = work else {
        return Ok(ReportJobResponse { current: false });
    };
    if is_progress {
        let entry = match &work {
            Work::DiskSnapshot(snapshot) => (snapshot.id.clone(), 0),
            Work::Backup(job) => (job.id.clone(), 0),
            _ => (String::new(), work.data().content_id),
        };
        call.api
            .memory
            .snapshots
            .note(entry, report.progress.unwrap_or_default());
        return Ok(ReportJobResponse { current: true });
    }
    let Some(command) = work.command(&report) else {
        let (id, update) = (&report.id, report.update().as_str_name());
        let message = format!("job {id} cannot end with {update}");
        return Err(ApiError::new(Code::InvalidArgument, message).field("update"));
    };
    let current = call.propose("", command).await?.current;
    Ok(ReportJobResponse { current })
}
