//! The downtime, throttle, post-copy and bandwidth of a migration. For each of them the first row that sets it wins:
//!
//! | source | exceptions |
//! | --- | --- |
//! | the request | |
//! | the VM's policy | |
//! | the cluster's policy | a VM that could stay on its host is neither throttled nor moved by post-copy |
//! | the defaults: `Settings.max_downtime_ms`, and nothing else | a VM that must leave its host is throttled |
//!
//! An upgrade sends no pages, so it inherits only the downtime. The result is stored with the migration: a later change of
//! a policy applies to the next one.

use drover_proto::ApiError;
use drover_proto::v1::{
    MigrationNeed, MigrationOptions, MigrationPolicy, MigrationPolicyChange, PlanMigration,
};

use crate::fields::check_range;
use crate::levels::MIGRATION_POLICIES;
use crate::limits::{BANDWIDTH_MIB_S_MAX, MAX_DOWNTIME_MS_MAX, THROTTLE_PERCENT_MAX};
use crate::state::{State, spec_of};

/// The plan for an automatic migration. If `to` is empty, placement chooses the target.
pub fn automatic_plan(state: &State, vm: &str, to: String, need: MigrationNeed) -> PlanMigration {
    let mut plan = PlanMigration {
        vm: vm.to_owned(),
        to,
        ..PlanMigration::default()
    };
    if state.feature_level() >= MIGRATION_POLICIES {
        plan.set_need(need);
    }
    plan
}

/// The migration settings that the plan specifies explicitly.
pub(crate) fn requested_policy(plan: &PlanMigration) -> MigrationPolicy {
    MigrationPolicy::from(plan.options.unwrap_or_default()).or(plan.overrides.unwrap_or_default())
}

/// The plan's migration settings, merged with the policies of the VM and the cluster.
pub fn effective_policy(state: &State, plan: &PlanMigration) -> MigrationPolicy {
    let requested = requested_policy(plan);
    if state.feature_level() < MIGRATION_POLICIES {
        return requested;
    }
    let mut of_cluster = state.settings().migration_policy.unwrap_or_default();
    match plan.need() {
        // Allow throttling, because the source throttles only as needed and the VM might otherwise be shut down.
        MigrationNeed::Required => {
            of_cluster
                .max_throttle_percent
                .get_or_insert(THROTTLE_PERCENT_MAX);
        }
        MigrationNeed::Optional => {
            (of_cluster.max_throttle_percent, of_cluster.allow_postcopy) = (None, None)
        }
        MigrationNeed::Unspecified => {}
    }
    let of_vm = state.vm(&plan.vm).and_then(|vm| spec_of(vm).migration_policy);
    let inherited = of_vm.unwrap_or_default().or(of_cluster);
    requested.or(match plan.upgrade {
        true => MigrationPolicy {
            max_downtime_ms: inherited.max_downtime_ms,
            ..MigrationPolicy::default()
        },
        false => inherited,
    })
}

/// The plan's options with its [`effective_policy`], not yet validated.
pub(crate) fn options_of(state: &State, plan: &PlanMigration) -> MigrationOptions {
    let policy = effective_policy(state, plan);
    MigrationOptions {
        max_downtime_ms: policy.max_downtime_ms.unwrap_or_default(),
        max_throttle_percent: policy.max_throttle_percent.unwrap_or_default(),
        allow_postcopy: policy.allow_postcopy.unwrap_or_default(),
        bandwidth_mib_s: policy.bandwidth_mib_s.unwrap_or_default(),
        ..plan.options.unwrap_or_default()
    }
}

/// Checks the values of the policy in the request's `field`.
pub(crate) fn check_policy(field: &str, policy: Option<MigrationPolicy>) -> Result<(), ApiError> {
    let policy = policy.unwrap_or_default();
    let check = |name: &str, value: Option<u64>, min: u64, max: u64| {
        value.map_or(Ok(()), |value| {
            check_range(&format!("{field}.{name}"), value, min..=max)
        })
    };
    let downtime_ms = policy.max_downtime_ms.map(u64::from);
    check("max_downtime_ms", downtime_ms, 1, MAX_DOWNTIME_MS_MAX.into())?;
    let throttle_percent = policy.max_throttle_percent.map(u64::from);
    check(
        "max_throttle_percent",
        throttle_percent,
        0,
        THROTTLE_PERCENT_MAX.into(),
    )?;
    check("bandwidth_mib_s", policy.bandwidth_mib_s, 0, BANDWIDTH_MIB_S_MAX)
}

/// Applies a request's `migration_policy` change to the current policy `now`.
pub(crate) fn changed_policy(
    now: Option<MigrationPolicy>,
    change: Option<MigrationPolicyChange>,
) -> Result<Option<MigrationPolicy>, ApiError> {
    let change = change.unwrap_or_default();
    check_policy("migration_policy", change.set)?;
    Ok(change.applied_to(now))
}
