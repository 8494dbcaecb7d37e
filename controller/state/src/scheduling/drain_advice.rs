//! Advice for administrators when failed targets or a VM's migration limits keep it from leaving a drained host.
//!
//! A team may give its VMs any migration policy, and a drain obeys it. So the drain's reasons name the settings that are
//! stricter than the cluster's, and the command that removes them.

use drover_proto::v1::{MigrationNeed, Reason, Vm};
use drover_proto::{Code, convergence_advice, text};

use crate::fields::listed;
use crate::migrations::migration_policy::{automatic_plan, effective_policy};
use crate::state::{State, is_committed};

/// Extends `why`, the reason for a drain's last aborted migration of `vm`, with suggested commands.
pub(super) fn after_aborts(state: &State, vm: &Vm, mut why: Reason) -> Reason {
    let limits = [Code::NoConvergence, Code::DeadlineExceeded].map(Code::as_str);
    if limits.contains(&why.code.as_str()) {
        let name = vm.spec.as_ref().map_or("", |spec| spec.name.as_str());
        let advice = for_own_policy(state, vm).unwrap_or_else(|| convergence_advice(name));
        why = text![&why, "; ", advice].into_reason(&why.code);
    }
    why
}

/// Extends `why`, the reason for the last abort, with the `hosts` that have been tried.
pub(super) fn after_refusals(hosts: &[String], why: &Reason) -> Reason {
    let tried = format!(
        "its migration has failed with every suitable host ({}), last with: ",
        listed(hosts)
    );
    text![tried, why, "; check these hosts with `ctl host check`"].into_reason(&why.code)
}

/// Suggested commands to migrate the VM with the cluster's policy. `None` unless the VM's policy is stricter.
pub(super) fn for_own_policy(state: &State, vm: &Vm) -> Option<String> {
    let spec = vm.spec.as_ref()?;
    let own = spec.migration_policy?;
    let usual = effective_policy(
        state,
        &automatic_plan(state, "", String::new(), MigrationNeed::Required),
    );
    let usual_downtime_ms = usual.max_downtime_ms.unwrap_or(state.settings().max_downtime_ms);
    let rate = |mib_s: Option<u64>| mib_s.filter(|mib_s| *mib_s > 0).unwrap_or(u64::MAX);
    let settings = [
        (
            "downtime",
            own.max_downtime_ms.is_some_and(|ms| ms < usual_downtime_ms),
        ),
        (
            "throttle",
            own.max_throttle_percent.is_some() && own.max_throttle_percent < usual.max_throttle_percent,
        ),
        (
            "postcopy",
            own.allow_postcopy == Some(false) && usual.allow_postcopy == Some(true),
        ),
        (
            "bandwidth",
            rate(own.bandwidth_mib_s) < rate(usual.bandwidth_mib_s),
        ),
    ];
    let stricter: Vec<&str> = settings
        .into_iter()
        .filter_map(|(name, is_stricter)| is_stricter.then_some(name))
        .collect();
    if stricter.is_empty() {
        return None;
    }
    // A migration that has begun keeps its settings.
    let running = state
        .migration(&vm.migration)
        .filter(|migration| !is_committed(migration));
    let cancel = running.map_or_else(String::new, |migration| {
        format!(", then `ctl migration cancel {}`", migration.id)
    });
    Some(format!(
        "the migration policy of {name} is stricter than the cluster's: run `ctl vm set {name} --reset-migration-policy {}`{cancel}",
        stricter.join(","),
        name = spec.name
    ))
}
