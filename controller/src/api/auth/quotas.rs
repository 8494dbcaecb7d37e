//! Handler that lists quotas.

use drover_proto::ApiError;
use drover_proto::v1::{ListQuotasRequest, ListQuotasResponse, Role};
use drover_state::State;

use super::access::Reader;
use crate::api::Shared;

pub(crate) fn list(
    api: &Shared,
    _: &ListQuotasRequest,
    reader: &Reader,
) -> Result<ListQuotasResponse, ApiError> {
    let sees = |label: &String| {
        reader
            .permissions
            .may(Role::Viewer, Some(std::slice::from_ref(label)))
    };
    // Compute on a copy, to avoid holding the state lock.
    let quotas = api.consensus.read(State::clone).quotas_with_usage(sees);
    Ok(ListQuotasResponse { quotas })
}
