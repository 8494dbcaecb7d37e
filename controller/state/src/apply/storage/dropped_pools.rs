//! Pools that were removed from the configuration of their only agent.
//!
//! Such a pool belongs to its host while records refer to it. Its data prevents the host's removal, and is usable again when an
//! agent has the pool. Until then nobody can copy or remove its files: moves end, and removals count as done.

use drover_proto::Code;
use drover_proto::v1::{Host, HostSpec, Removal, ReportSnapshotRequest, SnapshotUpdate};

use crate::apply::{Tx, reason};
use crate::levels::HOST_DATA;
use crate::state::State;
use crate::state::index::By;
use crate::storage::host_data::{Item, items_on};
use crate::storage::local_pools::{dropped_by, named_pools, offers_forgotten_pool, pools_lost_with};
use crate::storage::snapshots::files_id;
use crate::storage::trash_space;

/// `Host.dropped_pools` after the host has registered with `spec`.
pub(crate) fn dropped_pools(state: &State, spec: &HostSpec) -> Vec<String> {
    // An older agent does not distinguish an unconfigured pool from a temporarily unusable pool.
    if state.feature_level() < HOST_DATA || !spec.supports_transfers {
        return Vec::new();
    }
    let host = Host {
        spec: Some(spec.clone()),
        ..Host::default()
    };
    let named = named_pools(&host);
    let is_used = |pool: &str| {
        !state.volumes.tagged(By::Pool, pool).is_empty()
            || !state.snapshots.tagged(By::Pool, pool).is_empty()
            || !state.removals.tagged((), pool).is_empty()
            || trash_space::has_entries(state, pool)
    };
    let known = state.host(&spec.name);
    let is_on_ceph = |pool: &str| known.is_some_and(|known| offers_forgotten_pool(state, known, pool));
    let own = pools_lost_with(state, &spec.name).into_iter();
    own.filter(|&pool| !named.contains(pool) && is_used(pool) && !is_on_ceph(pool))
        .map(str::to_owned)
        .collect()
}

impl Tx<'_> {
    /// Aborts the copy jobs from and to the pools that the host has dropped. Migrations are not aborted, because they
    /// read files that the VMM already has open.
    pub(crate) fn abort_moves_in_dropped_pools(&mut self, host: &str) {
        let state = &*self.state;
        if state.host(host).is_none_or(|host| host.dropped_pools.is_empty()) {
            return;
        }
        let is_hopeless = |item: &Item<'_>| {
            let has_job = match item {
                Item::Volume(volume) => volume.moving.as_ref().is_some_and(|to| to.migration.is_empty()),
                Item::Snapshot(snapshot) => snapshot.moving.is_some(),
            };
            let pools = [item.pool(), item.final_pool()];
            has_job && pools.iter().any(|pool| dropped_by(state, pool).is_some())
        };
        let hopeless = items_on(state, host).into_iter().filter(is_hopeless);
        let subjects: Vec<String> = hopeless.map(Item::subject).collect();
        let message = format!("its pool was removed from the configuration of the agent on {host}");
        let why = reason(Code::PoolNotFound, message);
        for subject in &subjects {
            self.abort_move_of(subject, why.clone());
        }
    }

    /// Marks the removals in dropped pools as done, without deleting files. Returns whether there were any.
    pub(crate) fn skip_dropped_removals(&mut self) -> bool {
        let state = &*self.state;
        let is_dropped = |pool: &str| dropped_by(state, pool).is_some();
        let totals = state.removals.totals();
        let pools: Vec<String> = totals.keys().filter(|pool| is_dropped(pool)).cloned().collect();
        let snapshots: Vec<Removal> = (state.snapshots.find(By::Task, ""))
            .filter(|snapshot| is_dropped(&snapshot.pool))
            .map(|snapshot| Removal {
                pool: snapshot.pool.clone(),
                snapshot: files_id(snapshot),
                ..Removal::default()
            })
            .collect();
        let pending = |state: &State| state.removals.len() + state.snapshots.tagged(By::Task, "").len();
        let before = pending(state);
        if !pools.is_empty() {
            self.state.removals.retain(|_, pool| !pools.contains(pool));
        }
        for removal in snapshots {
            // Ignore the result: the report is rejected only if `removal` is missing.
            let _ = self.report_snapshot(&ReportSnapshotRequest {
                news: SnapshotUpdate::Removed.into(),
                removal: Some(removal),
                ..ReportSnapshotRequest::default()
            });
        }
        pending(self.state) < before
    }
}
