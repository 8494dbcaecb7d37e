//! Lists the trash.

use drover_proto::ApiError;
use drover_proto::v1::{ListTrashRequest, ListTrashResponse};
use drover_state::State;
use drover_state::levels::TRASH;

use crate::api::Shared;
use crate::api::auth::access::Reader;

pub(crate) fn list(
    api: &Shared,
    _: &ListTrashRequest,
    reader: &Reader,
) -> Result<ListTrashResponse, ApiError> {
    // Compute on a copy, to avoid holding the state lock.
    let entries = api.consensus.read(State::clone).list_trash(&reader.permissions);
    Ok(ListTrashResponse { entries })
}

/// Whether a command may have `purge`. Below that level every deletion is a purge, and older controllers lack the field.
pub(crate) fn knows_purge(api: &Shared) -> bool {
    api.consensus.read(State::feature_level) >= TRASH
}
