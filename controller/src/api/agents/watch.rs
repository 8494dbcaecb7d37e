//! The long poll for a host's desired state. It sleeps until an entry touches that host, or the peers of one of its networks.

use drover_proto::v1::{HostDesired, WatchDesiredRequest};
use drover_proto::{ApiError, Code};
use drover_state::{HostView, State, Topic, check_host_ids};
use tokio::time::{Instant, sleep_until};

use super::identity::known_host;
use crate::api::calls::on_leader::Call;
use crate::api::wait_of;

pub(super) async fn watch_desired(call: Call, request: WatchDesiredRequest) -> Result<HostDesired, ApiError> {
    let (host, consensus) = (request.host.as_str(), &call.api.consensus);
    call.caller.check_speaks_for(host)?;
    call.api.pacing.next_round(consensus).await;
    consensus.linearize().await?;
    known_host(&call, host)?;
    if consensus.read(|state| state.recovery().is_some()) {
        let message = "the cluster is being restored from a backup and waits for reports of its hosts";
        return Err(ApiError::new(Code::Recovering, message));
    }
    let until = Instant::now() + wait_of(request.wait_ms);
    let is_seen = |view: &HostView<'_>| view.revision() == request.seen_revision;
    let (mut leadership, mut has_turn) = (consensus.leadership(), false);
    loop {
        let own_change = consensus.next_change([Topic::Host(host.to_owned())]);
        let mut networks = Vec::new();
        let look = |state: &State| {
            // Another agent may take over the host during the wait. A new boot must first end the old boot's runs.
            check_host_ids(state, host, &request.boot_id, &request.installation)?;
            let view = HostView::new(state, host);
            networks.extend(view.peer_topics());
            let may_answer = has_turn || view.base_revision() != request.seen_base_revision;
            let is_due = (may_answer && !is_seen(&view)) || Instant::now() >= until;
            Ok::<_, ApiError>(is_due.then(|| view.answer(&request)))
        };
        call.api.pacing.turn_for_watch(consensus).await;
        if let Some(answer) = consensus.read(look)? {
            return Ok(answer);
        }
        let peers_change = async {
            let change = consensus.next_change(networks);
            if consensus.read(|state| is_seen(&HostView::new(state, host))) {
                change.wait().await;
            }
            call.api.pacing.turn_for_peers(consensus).await;
        };
        has_turn = tokio::select! {
            () = peers_change => true,
            () = own_change.wait() => false,
            () = sleep_until(until) => false,
            Ok(_) = leadership.wait_for(|term| *term != Some(call.term)) => false,
        };
        call.check_still_leading()?;
    }
}
