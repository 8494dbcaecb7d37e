//! Records what the leader has learned about a Ceph, or is about to do to it.

use std::collections::BTreeSet;

use drover_proto::ApiError;
use drover_proto::v1::{CephCluster, CephEvent, NoteCeph};

use super::records::{assign_pool, check_revision, cluster_entry, position, put};
use super::validate::{self, require};
use crate::apply::{Applied, Tx, applied};
use crate::fields::{self, check_count, truncate};
use crate::limits::{CEPH_CHANGES_MAX, CEPH_DAEMONS_MAX, REASON_BYTES_MAX};

impl Tx<'_> {
    pub(crate) fn note_ceph(&mut self, note: &NoteCeph) -> Applied {
        check_revision(self.state, note.revision)?;
        validate::uuid("fsid", &note.fsid)?;
        check_count("events", note.events.len(), CEPH_CHANGES_MAX)?;
        note.events.iter().try_for_each(check_event)?;
        let mut ceph = self.state.ceph().clone();
        let cluster = cluster_entry(&mut ceph, &note.fsid);
        apply_lists(cluster, note)?;
        let is_managed = cluster.managed;
        for pool in &note.pools {
            // The managed pool never moves, because the hosts would lose it.
            if self.state.ceph_pools.contains_key(pool)
                && self.state.managed_pool_name() != Some(pool.as_str())
            {
                assign_pool(&mut ceph, &note.fsid, pool);
            }
        }
        for event in &note.events {
            let mut message = event.message.clone();
            truncate(&mut message, REASON_BYTES_MAX);
            self.proposed_event(&event.kind, self.ceph_subject(&event.host), message);
        }
        self.forget_foreign_cephs(&mut ceph);
        // A note about another Ceph must not interrupt the first `ctl ceph join`, which has no daemon at first.
        if is_managed {
            self.forget_managed_ceph(&mut ceph);
        }
        self.store_ceph(ceph);
        Ok(applied())
    }
}

fn check_event(event: &CephEvent) -> Result<(), ApiError> {
    validate::id("events.kind", &event.kind)?;
    require(
        event.kind.starts_with("ceph."),
        "events.kind",
        &event.kind,
        "the prefix \"ceph.\"",
    )?;
    match event.host.as_str() {
        "" => Ok(()),
        host => fields::name("events.host", host),
    }
}

fn apply_lists(cluster: &mut CephCluster, note: &NoteCeph) -> Result<(), ApiError> {
    check_count("changed", note.changed.len(), CEPH_CHANGES_MAX)?;
    check_count("dropped", note.dropped.len(), CEPH_CHANGES_MAX)?;
    for daemon in &note.dropped {
        if let Ok(at) = position(cluster, daemon) {
            cluster.daemons.remove(at);
        }
    }
    for daemon in &note.changed {
        put(cluster, "changed", validate::daemon("changed", daemon)?)?;
    }
    let mut flagged: BTreeSet<u32> = cluster.flagged_osds.iter().copied().collect();
    for number in &note.unflagged {
        flagged.remove(number);
    }
    flagged.extend(&note.flagged);
    cluster.flagged_osds = flagged.into_iter().collect();
    check_count("flagged", cluster.flagged_osds.len(), CEPH_DAEMONS_MAX)
}
