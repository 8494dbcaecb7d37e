//! Warns when the trash will not keep the data that a change has given it.

use drover_proto::trash::missing_bytes;
use drover_proto::v1::{CommandResponse, SideEffect, SideEffectAudience, SideEffectKind};
use drover_state::trash_space::REPLACED_DATA_IS_TRASHED;

use crate::api::Shared;

/// The warning that data has just gone to the trash in a pool that is short of space. Only the leader knows the pools' space.
pub(crate) fn shortage_warning(api: &Shared, response: &CommandResponse) -> Option<SideEffect> {
    let is_short = |pool: &str| {
        let reports = api
            .consensus
            .read(|state| api.memory.leases.fullest_reports(state, |name| name == pool));
        reports.values().any(|report| missing_bytes(report, 0) > 0)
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
