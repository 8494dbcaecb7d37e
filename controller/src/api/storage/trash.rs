//! Lists and measures the trash.

use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::{
    ListTrashRequest, ListTrashResponse, MeasureContentsRequest, MeasureContentsResponse,
};
use drover_state::levels::TRASH;
use drover_state::{State, trash_space};
use tokio::time::Instant;

use super::pool_scan::ask_pool;
use crate::api::Shared;
use crate::api::auth::access::Reader;
use crate::api::calls::channels::Agent;
use crate::api::calls::on_leader::Call;

/// How long [`measure`] waits for the hosts.
pub(crate) const MEASUREMENT_WAIT: Duration = Duration::from_secs(7);
/// How long a host may measure the entries of one pool.
const MEASUREMENT_MS: u64 = 4_000;

pub(crate) fn list(
    api: &Shared,
    _: &ListTrashRequest,
    reader: &Reader,
) -> Result<ListTrashResponse, ApiError> {
    // Compute on a copy, to avoid holding the state lock.
    let entries = api.consensus.read(State::clone).list_trash(&reader.permissions);
    Ok(ListTrashResponse { entries })
}

/// The space that the trash can free in these Ceph pools. Entries that cannot be measured count as empty.
pub(crate) async fn measure(call: &Call, pools: &[String]) -> MeasureContentsResponse {
    let (deadline, mut total) = (
        Instant::now() + MEASUREMENT_WAIT,
        MeasureContentsResponse::default(),
    );
    for pool in pools {
        let request = MeasureContentsRequest {
            pool: pool.clone(),
            contents: call
                .api
                .consensus
                .read(|state| trash_space::contents_in(state, pool)),
            duration_ms: MEASUREMENT_MS,
        };
        if request.contents.is_empty() {
            continue;
        }
        let measure = |mut agent: Agent| {
            let request = request.clone();
            async move { agent.measure_contents(request).await }
        };
        match ask_pool(call, pool, deadline, measure).await {
            Ok((_, measured)) => {
                total.freeable_bytes = total.freeable_bytes.saturating_add(measured.freeable_bytes);
                total.is_partial |= measured.is_partial;
            }
            Err(fault) => {
                tracing::warn!(pool, "cannot measure the trash: {fault}");
                total.is_partial = true;
            }
        }
    }
    total
}

/// Whether a command may have `purge`. Below that level every deletion is a purge, and older controllers lack the field.
pub(crate) fn knows_purge(api: &Shared) -> bool {
    api.consensus.read(State::feature_level) >= TRASH
}
