//! Lists the trash, and warns when it will not keep the data that a change has given it.

use std::time::Instant;

use drover_proto::ApiError;
use drover_proto::trash::missing_bytes;
use drover_proto::v1::{
    CommandResponse, ListTrashRequest, ListTrashResponse, SideEffect, SideEffectAudience, SideEffectKind,
};
use drover_state::State;
use drover_state::levels::TRASH;
use drover_state::trash_space::REPLACED_DATA_IS_TRASHED;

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

/// The warning that data has just gone to the trash in a pool that is short of space. Only the leader knows the pools' space.
pub(crate) fn shortage_warning(api: &Shared, response: &CommandResponse) -> Option<SideEffect> {
    let is_short = |pool: &str| {
        let reports = api
            .consensus
            .read(|state| api.memory.leases.fullest_reports(state, |name| name == pool));
        let wanted_bytes = |state: &State| {
            api.memory
                .ceph
                .planner
                .lock()
                .bytes_wanted_in(state, pool, Instant::now())
        };
        reports.values().any(|report| missing_bytes(report, 0) > 0) || api.consensus.read(wanted_bytes) > 0
    };
    let effect = match response
        .volume
        .as_ref()
        .filter(|volume| !volume.trash_entry.is_empty())
    {
        Some(deleted) => {
            let audience = SideEffectAudience {
                labels: deleted.kept_for.clone(),
                subjects: vec![format!("volume/{}", deleted.name)],
                subject_count: 1,
                ..SideEffectAudience::default()
            };
            is_short(&deleted.pool).then(|| SideEffect {
                kind: SideEffectKind::DataDeleted.into(),
                subjects: audience.subjects.clone(),
                subject_count: 1,
                audiences: vec![audience],
                ..SideEffect::default()
            })
        }
        None => {
            let replaced = response
                .side_effects
                .iter()
                .find(|effect| effect.message == REPLACED_DATA_IS_TRASHED)?;
            let names = replaced
                .subjects
                .iter()
                .filter_map(|subject| subject.strip_prefix("volume/"));
            let mut pools =
                names.filter_map(|name| api.consensus.read(|state| Some(state.volume(name)?.pool.clone())));
            pools.any(|pool| is_short(&pool)).then(|| replaced.clone())
        }
    };
    Some(SideEffect {
        message: "The pool is short of space, so the trash may delete this data at once.".to_owned(),
        details: Vec::new(),
        ..effect?
    })
}
