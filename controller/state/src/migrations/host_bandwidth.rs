//! Divides a host's bandwidth limit among its migrations.
//!
//! A host's outgoing migrations share its limit equally, as do its incoming ones. A migration whose own limit is below
//! its share leaves the rest to the others. Each gets the lowest of its own limit and its shares on both hosts. Bandwidth
//! left unused because of a peer host's limit is not redistributed: every share would then depend on the whole cluster.
//!
//! Shares are not stored. They are derived for the desired state of the source, which enforces them. A migration gets a
//! share once it is planned, two log entries before it sends, so the others slow down before it begins.
//!
//! A post-copy cannot be cancelled, so a low bandwidth limit on it could stall the drain of its source. During a drain
//! it therefore gets the limit of the cluster's policy, if that is higher.

use drover_proto::v1::{DrainPhase, Migration, MigrationOptions, MigrationPhase};

use crate::event_kind;
use crate::hosts::drain_phase;
use crate::levels::MIGRATION_POLICIES;
use crate::migrations::preflight::Preflight;
use crate::notifications::EventKind;
use crate::state::{State, is_committed, is_ended};

/// The kind of the event that records a change of a host's limit.
pub(crate) const LIMIT_EVENT: EventKind = event_kind!("host.bandwidth");

/// The host's limit in MiB/s, if it has one.
pub(crate) fn host_limit(state: &State, host: &str) -> Option<u64> {
    Some(state.host(host)?.migration_bandwidth_mib_s).filter(|mib_s| *mib_s > 0)
}

/// The lowest of a migration's own limit and the undivided limits of its hosts, in MiB/s.
pub(crate) fn limit_alone(state: &State, found: &Preflight) -> Option<u64> {
    let limits = [
        own_limit(Some(found.options)),
        host_limit(state, &found.from),
        host_limit(state, &found.to),
    ];
    limits.into_iter().flatten().min()
}

fn own_limit(options: Option<MigrationOptions>) -> Option<u64> {
    Some(options?.bandwidth_mib_s).filter(|mib_s| *mib_s > 0)
}

/// The bandwidth limit of an active migration before host limits are applied, in MiB/s.
fn current_own_limit(state: &State, migration: &Migration) -> Option<u64> {
    let own = own_limit(migration.options)?;
    let delays_drain = migration.phase() == MigrationPhase::PostCopy
        && state.feature_level() >= MIGRATION_POLICIES
        && state.host(&migration.from).map(drain_phase) == Some(DrainPhase::Moving);
    if !delays_drain {
        return Some(own);
    }
    let of_cluster = state.settings().migration_policy?.bandwidth_mib_s?;
    (of_cluster > 0).then_some(own.max(of_cluster))
}

/// Whether the migration uses the network, or is about to.
fn sends(migration: &Migration) -> bool {
    let is_finished = is_ended(migration) || is_committed(migration);
    !migration.is_upgrade() && (!is_finished || migration.phase() == MigrationPhase::PostCopy)
}

/// The source hosts whose bandwidth shares depend on the limit and the incoming migrations of `target`.
pub(crate) fn sources_sharing<'a>(state: &'a State, target: &str) -> Vec<&'a str> {
    if host_limit(state, target).is_none() {
        return Vec::new();
    }
    let arriving = state
        .active_migrations()
        .filter(|migration| migration.to == target);
    arriving.map(|migration| migration.from.as_str()).collect()
}

/// The highest per-migration rate that keeps migrations with `own_limits` within `total`. At least 1, because 0 would
/// mean no limit.
fn share(total: u64, mut own_limits: Vec<u64>) -> u64 {
    own_limits.sort_unstable();
    let (mut left, mut count) = (total, own_limits.len() as u64);
    for own in own_limits {
        if count == 1 || own >= left / count {
            break;
        }
        (left, count) = (left - own, count - 1);
    }
    (left / count.max(1)).max(1)
}

/// The bandwidth share of `vm` on hosts `from` and `to`, in MiB/s, if below the migration's `own` limit.
fn lowered_limit(state: &State, vm: &str, (from, to): (&str, &str), own: Option<u64>) -> Option<u64> {
    let own = own.unwrap_or(u64::MAX);
    let share_on = |host: &str, side: fn(&Migration) -> &str| {
        let total = host_limit(state, host)?;
        let others = state
            .active_migrations()
            .filter(|other| other.vm != vm && side(other) == host && sends(other))
            .map(|other| current_own_limit(state, other).unwrap_or(u64::MAX));
        Some(share(total, others.chain([own]).collect()))
    };
    let shares = [
        share_on(from, |other| other.from.as_str()),
        share_on(to, |other| other.to.as_str()),
    ];
    shares.into_iter().flatten().min().filter(|mib_s| *mib_s < own)
}

/// The migration with its current bandwidth limit, for the source's desired state.
pub(crate) fn with_current_limit(state: &State, migration: &Migration) -> Migration {
    let mut limited = migration.clone();
    let hosts = (migration.from.as_str(), migration.to.as_str());
    if sends(migration) {
        let own = current_own_limit(state, migration);
        let mib_s = lowered_limit(state, &migration.vm, hosts, own).or(own);
        limited.options.get_or_insert_default().bandwidth_mib_s = mib_s.unwrap_or_default();
    }
    limited
}

/// The bandwidth share in MiB/s that a migration of `vm` would get now. `None` unless it is below its own limit.
pub fn share_if_planned(state: &State, vm: &str, found: &Preflight) -> Option<u64> {
    if found.from == found.to {
        return None;
    }
    let hosts = (found.from.as_str(), found.to.as_str());
    lowered_limit(state, vm, hosts, own_limit(Some(found.options)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: u64 = u64::MAX;

    #[test]
    fn unused_bandwidth_is_shared_equally_among_other_migrations() {
        assert_eq!(share(100, vec![NONE]), 100);
        assert_eq!(share(100, vec![NONE; 3]), 33);
        assert_eq!(share(100, vec![NONE, 10, NONE]), 45);
        assert_eq!(share(100, vec![NONE, 10, 40]), 50);
        assert_eq!(share(100, vec![60, 70]), 50);
        assert_eq!(share(100, vec![10, 20]), 90);
        assert_eq!(share(2, vec![NONE; 3]), 1);
    }
}
