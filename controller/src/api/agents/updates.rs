//! Agents' reports about their hosts' updates. Only one that changes something reaches the log.

use drover_proto::ApiError;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{ReportUpdatesRequest, ReportUpdatesResponse};

use crate::api::calls::on_leader::Call;

pub(super) async fn report_updates(
    call: Call,
    report: ReportUpdatesRequest,
) -> Result<ReportUpdatesResponse, ApiError> {
    call.caller.check_speaks_for(&report.host)?;
    if call
        .needs_report(|state| state.has_news_of_updates(&report))
        .await?
    {
        call.propose("", Kind::ReportUpdates(report)).await?;
    }
    Ok(ReportUpdatesResponse {})
}
