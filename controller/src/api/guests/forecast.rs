//! Migration dry run: runs all checks of the plan and estimates time and blackout.
//!
//! The checks are those of the plan (`drover_state::preflight`). The estimate comes from the VMM, which can measure
//! what its guest writes and knows the migration's rules; the bandwidth and the round trip between the hosts come from
//! receipts of earlier migrations. A dry run writes nothing to the log.
//!
//! The leader caches a forecast for a while. If the same migration is then requested, its record includes the forecast,
//! so that it can be compared with the receipt.

use std::time::{Duration, Instant};

use drover_proto::levels::Leveled;
use drover_proto::space::Space;
use drover_proto::text::Text;
use drover_proto::v1::{
    Forecast, ForecastRequest, MigrateVmRequest, MigrationForecast, MigrationNeed, MigrationOptions,
    MigrationPhase, PlanMigration, PreflightCheck, Reason, Receipt,
};
use drover_proto::{ApiError, Code};
use drover_state::former_limits::FormerLimits;
use drover_state::host_bandwidth::share_if_planned;
use drover_state::migration_policy::effective_policy;
use drover_state::preflight::{Preflight, preflight};
use drover_state::{State, epoch_of, host_of, round_trip_us, transfer_rate};
use tokio::time::timeout;

use super::console::{AGENT_TIMEOUT, agent, agent_answer, locate_vm};
use crate::api::calls::on_leader::Call;

/// Timeout of a forecast: the time for which the VMM measures the guest, plus a margin.
pub(crate) const FORECAST_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Number of recent receipts from which the bandwidth is computed.
const RECEIPTS: usize = 3;

/// The cached forecast for this migration, without fields that the feature level does not support.
pub(crate) fn cached_forecast(call: &Call, asked: &MigrateVmRequest) -> Option<Forecast> {
    let epoch = call
        .api
        .consensus
        .read(|state| state.vm(&asked.vm).map(epoch_of))?;
    let forecasts = &call.api.memory.forecasts;
    let mut forecast = forecasts.find(&with_policy(call, asked), epoch, Instant::now())?;
    forecast.strip_to(call.api.consensus.read(State::feature_level));
    Some(forecast)
}

/// The request with its effective policy, so that a policy change invalidates the cached forecast.
fn with_policy(call: &Call, asked: &MigrateVmRequest) -> MigrateVmRequest {
    let plan = plan_of(call, asked);
    MigrateVmRequest {
        overrides: Some(call.api.consensus.read(|state| effective_policy(state, &plan))),
        ..asked.clone()
    }
}

/// The request as a plan. The target of an upgrade is the VM's current host as this leader knows it; `apply` refuses
/// the plan if the VM has moved.
pub(crate) fn plan_of(call: &Call, asked: &MigrateVmRequest) -> PlanMigration {
    let need = match asked.balancing {
        true => MigrationNeed::Optional,
        false => MigrationNeed::Unspecified,
    };
    let mut plan = PlanMigration {
        vm: asked.vm.clone(),
        to: asked.to.clone(),
        options: asked.options,
        forecast: None,
        upgrade: asked.upgrade,
        pool: asked.pool.clone(),
        move_disks: true,
        overrides: asked.overrides,
        need: need.into(),
    };
    plan.strip_to(call.api.consensus.read(State::feature_level));
    if plan.upgrade && plan.to.is_empty() {
        let host = |state: &State| state.vm(&plan.vm).map(|vm| host_of(vm).to_owned());
        plan.to = call.api.consensus.read(host).unwrap_or_default();
    }
    plan
}

/// The dry run. For an upgrade it only runs the checks: no pages are sent, so the guest's writes do not matter.
pub(crate) async fn forecast(call: Call, asked: MigrateVmRequest) -> Result<MigrationForecast, ApiError> {
    let call = &call;
    call.linearize().await?;
    let plan = plan_of(call, &asked);
    let (found, link) = call.api.consensus.read(|state| {
        let mut found = preflight(state, &plan)?.with_recent_times(state, call.api.consensus.now_ms(state));
        if let Some(mib_s) = share_if_planned(state, &plan.vm, &found) {
            found.options.bandwidth_mib_s = mib_s;
            found.checks.push(drover_state::preflight::PreflightCheck {
                check: "bandwidth",
                outcome: Ok(format!("the limits of the hosts leave it {mib_s} MiB/s now")),
            });
        }
        drover_state::preview_vm_move(state, &plan, &mut found);
        let link = link_bandwidth(state, &found.from, &found.to, found.options.plaintext);
        Ok::<_, ApiError>((found, link))
    })?;
    let mut answer = to_proto(&asked.vm, &found);
    if found.refusal().is_none() && !asked.upgrade {
        match ask_vmm(call, &asked, &found, link).await {
            Ok(forecast) => {
                if let Err(full) = check_space(call, &found, forecast.disk_bytes) {
                    let mut found = found.clone();
                    found.checks.push(drover_state::preflight::PreflightCheck {
                        check: "space",
                        outcome: Err(full),
                    });
                    return Ok(to_proto(&asked.vm, &found));
                }
                answer.forecast = Some(forecast);
                call.api
                    .consensus
                    .read(|state| drover_state::type_report(state, &found.from, &mut answer.forecast));
            }
            Err(fault) if fault.code == Code::NoLeader => return Err(fault),
            Err(fault) => answer.unknown = Some(fault.to_reason()),
        }
    }
    Ok(answer)
}

/// Checks the target pool's last reported free space, as the target's VMM does before disks are copied.
fn check_space(call: &Call, found: &Preflight, needed: u64) -> Result<(), ApiError> {
    let Some(disk) = found.disks.first() else {
        return Ok(());
    };
    let pools = call.api.memory.leases.pools(&found.to);
    let pool = pools.iter().find(|pool| pool.name == disk.to_pool);
    let space = pool.and_then(Space::of_pool);
    let checked = space.map_or(Ok(()), |space| space.check(needed));
    checked.map_err(|shortage| shortage.to_error(&format!("pool {}", disk.to_pool)).field("pool"))
}

fn to_proto(vm: &str, found: &Preflight) -> MigrationForecast {
    let finding = |finding: &drover_state::preflight::PreflightCheck| {
        let Reason {
            code,
            message,
            details,
        } = match &finding.outcome {
            // The messages of these two checks contain the target's free and total capacity.
            Ok(message) if matches!(finding.check, "memory" | "vcpus") => {
                Text::capacity(message).into_reason("")
            }
            Ok(message) => Text::from(message).into_reason(""),
            Err(fault) => fault.to_reason(),
        };
        PreflightCheck {
            check: finding.check.to_owned(),
            passed: finding.outcome.is_ok(),
            message,
            code,
            details,
        }
    };
    let refusal = found.refusal().cloned();
    MigrationForecast {
        vm: vm.to_owned(),
        from: found.from.clone(),
        to: found.to.clone(),
        options: Some(found.options),
        findings: found.checks.iter().map(finding).collect(),
        network_delay_s: found.network_delay_s,
        disks: found.disks.clone(),
        refusal_field: refusal
            .as_ref()
            .map(|fault| fault.field.clone())
            .unwrap_or_default(),
        refusal: refusal.as_ref().map(ApiError::to_reason),
        ..MigrationForecast::default()
    }
}

/// Gets the estimate from the VMM through its host's agent.
async fn ask_vmm(
    call: &Call,
    asked: &MigrateVmRequest,
    found: &Preflight,
    link: Option<u64>,
) -> Result<Forecast, ApiError> {
    let location = locate_vm(call, &asked.vm)?;
    let request = ForecastRequest {
        vm: asked.vm.clone(),
        epoch: location.epoch,
        options: Some(MigrationOptions {
            allow_postcopy: found.options.allow_postcopy && found.post_copy_refusal().is_none(),
            ..found.options
        }),
        bandwidth_bytes_per_s: link.unwrap_or_default(),
        disk_slots: found.disks.iter().map(|disk| disk.slot).collect(),
        round_trip_us: call
            .api
            .consensus
            .read(|state| round_trip_us(state, &found.from, &found.to)),
    };
    let mut agent = agent(call, &location)?;
    let answer = timeout(FORECAST_TIMEOUT + AGENT_TIMEOUT, agent.forecast(request)).await;
    let mut forecast = agent_answer(&location, answer)?.into_inner();
    call.check_still_leading()?;
    let source = if link.is_some() { "receipts" } else { "default" };
    source.clone_into(&mut forecast.bandwidth_source);
    forecast.made_ms = call.api.consensus.read(|state| call.api.consensus.now_ms(state));
    // Use the same error that the source would report in a real migration.
    if let (Some(why), Some(reason)) = (found.post_copy_refusal(), &mut forecast.reason) {
        Code::PostCopyUnavailable.as_str().clone_into(&mut reason.code);
        reason.message = format!("{}; without it: {}", why.message, reason.message);
    }
    let timeout_ms = (call.api.consensus).read(|state| state.settings().switchover_timeout_ms);
    abort_after_late_disks(&mut forecast, found.options.deadline_ms, timeout_ms);
    let memory = &call.api.memory.forecasts;
    memory.insert(
        with_policy(call, asked),
        location.epoch,
        forecast.clone(),
        Instant::now(),
    );
    Ok(forecast)
}

/// The leader waits only `timeout_ms` for the post-copy that a deadline requests, and none begins while disks are copied.
fn abort_after_late_disks(forecast: &mut Forecast, deadline_ms: u64, timeout_ms: u64) {
    let end_ms = deadline_ms.saturating_add(timeout_ms);
    if deadline_ms == 0 || !forecast.post_copy || forecast.disk_ms <= end_ms {
        return;
    }
    let message = format!(
        "the disks need {} ms, and a post-copy cannot begin before they have arrived; the deadline is {deadline_ms} ms",
        forecast.disk_ms
    );
    forecast.reason = Some(ApiError::new(Code::DeadlineExceeded, message).into());
    (forecast.converges, forecast.post_copy) = (false, false);
    (forecast.total_ms, forecast.post_copy_ms, forecast.bytes) = (end_ms, 0, 0);
    forecast.rounds = 0;
    forecast.bandwidth_bytes_per_s_needed = forecast.disk_bytes.saturating_mul(1_000).div_ceil(deadline_ms);
    (forecast.total_range_ms, forecast.blackout_range_us) = (None, None);
}

/// Recent migration bandwidth between two hosts, in bytes/s. Skips migrations capped by an option or a former host limit.
fn link_bandwidth(state: &State, one: &str, other: &str, plaintext: bool) -> Option<u64> {
    let between = |from: &str, to: &str| (from == one && to == other) || (from == other && to == one);
    let former_limits = FormerLimits::of(state);
    let receipts = state
        .migrations()
        .rev()
        .filter(|migration| {
            migration.phase() == MigrationPhase::Done
                && between(&migration.from, &migration.to)
                && !migration.is_capped()
                && !former_limits.affected(migration)
        })
        .filter_map(|migration| migration.receipt.as_ref());
    bandwidth_of(&receipts.collect::<Vec<_>>(), plaintext)
}

/// Mean bandwidth of the newest receipts, which come first. Receipts with a different `plaintext` setting are used only
/// as a fallback.
fn bandwidth_of(receipts: &[&Receipt], plaintext: bool) -> Option<u64> {
    let rates_with = |plaintext: bool| -> Vec<u64> {
        let alike = receipts.iter().filter(|receipt| receipt.plaintext == plaintext);
        alike
            .filter_map(|receipt| transfer_rate(receipt))
            .take(RECEIPTS)
            .collect()
    };
    let mut rates = rates_with(plaintext);
    if rates.is_empty() {
        rates = rates_with(!plaintext);
    }
    // Use the faster of the two newest rates: one slow migration may only mean a busy host, not a slower network.
    let newest = *rates.iter().take(2).max()?;
    // Drop rates that differ from `newest` by more than half, because they predate a network change.
    rates.retain(|rate| rate.abs_diff(newest) <= newest / 2);
    Some(rates.iter().map(|rate| rate / rates.len() as u64).sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Estimated bandwidth in MiB/s after one-second migrations, each given as `(MiB sent, plaintext)`.
    fn mib_per_s(newest_first: &[(u64, bool)], plaintext: bool) -> Option<u64> {
        let receipt = |&(mib, plaintext): &(u64, bool)| Receipt {
            total_ms: 1_000,
            bytes: mib << 20,
            plaintext,
            ..Receipt::default()
        };
        let receipts: Vec<Receipt> = newest_first.iter().map(receipt).collect();
        let rate = bandwidth_of(&receipts.iter().collect::<Vec<_>>(), plaintext)?;
        Some(rate.div_ceil(1 << 20))
    }

    #[test]
    fn bandwidth_is_the_mean_of_recent_similar_rates() {
        let encrypted =
            |mib: &[u64]| mib_per_s(&mib.iter().map(|mib| (*mib, false)).collect::<Vec<_>>(), false);
        assert_eq!(encrypted(&[500, 1, 400, 600, 700]), Some(500));
        assert_eq!(encrypted(&[110, 500, 500]), Some(500), "one migration was slow");
        assert_eq!(encrypted(&[110, 110, 500]), Some(110), "the link became slower");
        assert_eq!(encrypted(&[500, 110, 110]), Some(500), "the link became faster");
        assert_eq!(encrypted(&[1]), None);
    }

    #[test]
    fn post_copy_does_not_save_a_migration_whose_disks_arrive_long_after_its_deadline() {
        for (deadline_ms, converges) in [(0, true), (1_000, false), (55_000, true)] {
            let mut forecast = Forecast {
                converges: true,
                post_copy: true,
                disk_ms: 60_000,
                ..Forecast::default()
            };
            abort_after_late_disks(&mut forecast, deadline_ms, 10_000);
            assert_eq!(
                [forecast.converges, forecast.reason.is_none()],
                [converges; 2],
                "{deadline_ms}"
            );
        }
    }

    #[test]
    fn bandwidth_estimate_prefers_migrations_with_the_same_encryption() {
        assert_eq!(mib_per_s(&[(500, false)], true), Some(500));
        assert_eq!(mib_per_s(&[(500, false), (900, true)], true), Some(900));
    }
}
