//! The leader's cost without changes, for one change, and under a steady load.

use std::mem::take;
use std::time::Duration;

use anyhow::{Result, ensure};
use drover_proto::load::REPORT_INTERVAL_MAX;
use drover_proto::v1::{ListVmLoadsRequest, MigrateVmRequest};
use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Bench, until};
use crate::specs;
use crate::users::{Client, Users};

/// Each host reports its load once in this time.
const IDLE_TIME: Duration = REPORT_INTERVAL_MAX;
/// Measurements without and with load reports alternate, so that a drift of the machine affects both.
const IDLE_ROUNDS: u32 = 2;
const CHANGE_TIME: Duration = Duration::from_secs(5);
/// Time for work that follows the last change, such as waking hosts.
const SETTLE_TIME: Duration = Duration::from_secs(1);
const CHANGES_PER_S: u32 = 50;
const CHANGES_PER_MIGRATION: u32 = 25;
/// Most changes of the steady load that wait for an answer.
const PENDING_MAX: usize = 512;
/// How long the last migrations may take.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(20);
/// A prime, so that successive changes visit all VMs and spread over the networks.
const VM_STRIDE: usize = 7_919;
/// The controllers' default. They do not report their snapshots, so the number is derived from the log's growth.
const ENTRIES_PER_SNAPSHOT: u64 = 5_000;

pub async fn idle(bench: &mut Bench) -> Result<()> {
    while measured_vms(&bench.users).await? < bench.vms {
        sleep(SETTLE_TIME).await;
    }
    let (mut without, mut cores) = (0.0, 0.0);
    for _ in 0..IDLE_ROUNDS {
        without += idle_cores(bench, false).await / f64::from(IDLE_ROUNDS);
        cores += idle_cores(bench, true).await / f64::from(IDLE_ROUNDS);
    }
    ensure!(
        measured_vms(&bench.users).await? == bench.vms,
        "load reports were lost"
    );
    check_same_leader(bench).await?;
    bench.idle_cores = cores;
    bench.report.set("idle_cores", cores);
    bench.report.set("idle_cores_no_reports", without);
    bench.report.set("load_reports_ratio", cores / without);
    bench.report.set("idle_leader_mib", bench.leader().rss_mib());
    Ok(())
}

async fn measured_vms(users: &Users) -> Result<usize> {
    let answer = users
        .call(ListVmLoadsRequest::default(), Client::list_vm_loads)
        .await?;
    Ok(answer.loads.len())
}

async fn idle_cores(bench: &Bench, with_reports: bool) -> f64 {
    bench.hosts.set_load_reports(with_reports);
    sleep(SETTLE_TIME).await;
    let (began, cpu_s) = (Instant::now(), bench.leader().cpu_s());
    sleep(IDLE_TIME).await;
    (bench.leader().cpu_s() - cpu_s) / began.elapsed().as_secs_f64()
}

pub async fn change(bench: &mut Bench) -> Result<()> {
    let (began, cpu_s) = (Instant::now(), bench.leader().cpu_s());
    let mut changes = 0;
    while began.elapsed() < CHANGE_TIME {
        bench.users.change_label(changes * VM_STRIDE % bench.vms).await?;
        changes += 1;
    }
    sleep(SETTLE_TIME).await;
    let extra_s = bench.leader().cpu_s() - cpu_s - bench.idle_cores * began.elapsed().as_secs_f64();
    check_same_leader(bench).await?;
    bench.report.set("change_count", changes);
    bench.report.set("change_cpu_ms", extra_s * 1e3 / changes as f64);
    Ok(())
}

async fn check_same_leader(bench: &Bench) -> Result<()> {
    ensure!(
        bench.users.cluster().await.term == bench.term,
        "an election interrupted the measurement"
    );
    Ok(())
}

/// Changes start on schedule, whether or not earlier ones were answered. Their latency counts from the scheduled time.
pub async fn steady(bench: &mut Bench) -> Result<()> {
    let (users, vms) = (&bench.users, bench.vms);
    let applied = users.cluster().await.applied;
    let began = Instant::now();
    let changes = stream::iter(0..bench.options.seconds * CHANGES_PER_S).map(|number| async move {
        let due = began + Duration::from_secs(number.into()) / CHANGES_PER_S;
        sleep_until(due).await;
        steady_change(users, number, vms)
            .await
            .map(|migrates| (migrates, due.elapsed()))
    });
    let answers: Vec<_> = changes.buffer_unordered(PENDING_MAX).collect().await;
    let migrations = answers.iter().flatten().filter(|(migrates, _)| *migrates).count();
    let committed = || bench.hosts.runs().map(|runs| runs.commits.len()).sum::<usize>() >= migrations;
    let all_committed = timeout(MIGRATION_TIMEOUT, until(committed)).await.is_ok();
    let commits: Vec<_> = bench
        .hosts
        .runs()
        .flat_map(|mut runs| take(&mut runs.commits))
        .collect();
    let latencies: Vec<_> = answers.iter().flatten().map(|(_, latency)| *latency).collect();
    let report = &mut bench.report;
    report.set("steady_changes", latencies.len());
    report.set("steady_refused", answers.len() - latencies.len());
    report.set_percentiles("steady_change", latencies);
    report.set("handovers", commits.len());
    report.set_percentiles("handover", commits);
    let entries = users.cluster().await.applied.saturating_sub(applied);
    report.set("steady_log_entries", entries);
    report.set("steady_snapshots_due", entries / ENTRIES_PER_SNAPSHOT);
    answers.into_iter().try_for_each(|answer| answer.map(drop))?;
    ensure!(all_committed, "not all of {migrations} migrations were committed");
    sleep(SETTLE_TIME).await;
    Ok(())
}

/// Returns whether the change is a migration. The controllers choose its target.
async fn steady_change(users: &Users, number: u32, vms: usize) -> Result<bool> {
    let vm = |number: u32| number as usize * VM_STRIDE % vms;
    if !number.is_multiple_of(CHANGES_PER_MIGRATION) {
        return users.change_label(vm(number)).await.map(|()| false);
    }
    let request = MigrateVmRequest {
        request_id: users.request_id(),
        vm: specs::vm_name(vm(number / CHANGES_PER_MIGRATION)),
        ..MigrateVmRequest::default()
    };
    users.call(request, Client::migrate_vm).await.map(|_| true)
}
