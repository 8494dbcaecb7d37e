//! Builds the report about one Ceph. Without a recent answer, it shows only what the records say, and wrong clocks.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use drover_proto::v1::{
    CephCluster, CephClusterStatus, CephDaemon, CephDaemonStatus, CephHealth, CephProblem,
};
use drover_state::State;

use super::problems;
use super::reading::recorded;
use super::watch::Watch;

pub(super) fn of_cluster(
    state: &State,
    record: &CephCluster,
    watch: &Watch,
    now: Instant,
    now_ms: u64,
    age_max: Duration,
) -> CephClusterStatus {
    let reading = watch.observer.shown(record, now, age_max);
    let mut all = record.daemons.clone();
    if let Some(reading) = reading {
        all.extend(
            reading
                .daemons()
                .filter(|found| recorded(record, found).is_none()),
        );
    }
    all.sort_by_key(|daemon| (daemon.kind, daemon.osd));
    let with_status = |daemon: CephDaemon| CephDaemonStatus {
        up: reading.and_then(|reading| reading.is_up(&daemon)),
        osd: reading.and_then(|reading| reading.osd(&daemon.id)).cloned(),
        problem: problems::of_daemon(state, record, watch, reading, &daemon),
        daemon: Some(daemon),
    };
    let daemons: Vec<CephDaemonStatus> = all.into_iter().map(with_status).collect();

    let mut problems: Vec<CephProblem> = daemons
        .iter()
        .filter_map(|daemon| daemon.problem.clone())
        .collect();
    problems.extend(problems::of_records(state, record, watch, now_ms));
    let health = match reading {
        Some(reading) => {
            problems.extend(problems::of_lost_hosts(state, record, reading));
            problems.extend(problems::of_data(record, reading));
            problems.extend(problems::of_services(record, reading));
            let others = problems::other_checks(record, reading, &problems);
            problems.extend(others);
            problems
                .iter()
                .map(CephProblem::severity)
                .max()
                .unwrap_or(CephHealth::Ok)
        }
        None => {
            problems.extend(problems::of_last_clocks(record, watch, now));
            problems.push(problems::of_silence(watch));
            CephHealth::Unspecified
        }
    };
    problems.sort_by_key(|problem| Reverse(problem.severity));

    let age = watch
        .observer
        .last(record)
        .map(|last| now.saturating_duration_since(last.arrived));
    let identity = state.ceph().identity.as_ref().filter(|_| record.managed);
    CephClusterStatus {
        fsid: reading.map_or(&record.fsid, |reading| &reading.map.fsid).clone(),
        managed: record.managed,
        pools: record.pools.clone(),
        network: identity
            .map(|identity| identity.network.clone())
            .unwrap_or_default(),
        health: health.into(),
        problems,
        observed_ms: age.map_or(0, |age| now_ms.saturating_sub(age.as_millis() as u64)),
        usage: reading.and_then(|reading| reading.map.usage),
        daemons,
    }
}
