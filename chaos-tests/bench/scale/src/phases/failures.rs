//! The loss of hosts, of the leader, and of all controllers.

use std::collections::HashMap;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::Result;
use drover_node_agent::util::clock::boottime_ns;
use drover_proto::v1::GetVmRequest;
use tokio::time::sleep;

use super::{Bench, until};
use crate::controllers::Controller;
use crate::hosts::AGENT_THREADS;
use crate::process;
use crate::users::Client;

const LOST_PERCENT: usize = 10;
/// Most trials with one dead host. A small cluster has room for fewer.
const TRIALS_MAX: usize = 3;

/// Kills the last hosts one after the other. `dead_host_s` is the median time from a host's last answered heartbeat until all
/// its VMs have grants elsewhere.
pub async fn lose_single_hosts(bench: &mut Bench) -> Result<()> {
    let (hosts, mut times) = (usize::from(bench.options.hosts), Vec::new());
    for at in (0..hosts).rev().take(TRIALS_MAX.min(hosts / 5)) {
        let sent_ns = || bench.hosts.runs().nth(at).map_or(0, |runs| runs.sent_ns);
        // Kill it just after an answer, so that no later heartbeat is under way.
        let earlier_ns = sent_ns();
        until(|| sent_ns() > earlier_ns).await;
        let last_ns = sent_ns();
        let vms = bench.hosts.lose(at..at + 1);
        until_granted_elsewhere(bench, vms).await;
        times.push(Duration::from_nanos(boottime_ns() - last_ns));
        bench.until_all_run().await;
    }
    times.sort_unstable();
    let median = times.get(times.len() / 2).map(Duration::as_secs_f64);
    bench.report.set("dead_host_s", median);
    Ok(())
}

/// Kills the first hosts at once. `failover_placed_s` lasts until their last VM is placed, and `failover_s` until it has a grant.
pub async fn lose_hosts(bench: &mut Bench) -> Result<()> {
    let count = (usize::from(bench.options.hosts) * LOST_PERCENT / 100).max(1);
    let (began, began_unix) = (Instant::now(), UNIX_EPOCH.elapsed()?);
    let vms = bench.hosts.lose(0..count);
    bench.lost_at = Some(began);
    bench.report.set("failover_hosts", count);
    bench.report.set("failover_vms", vms.len());
    until_granted_elsewhere(bench, vms.clone()).await;
    bench.report.set("failover_s", began.elapsed().as_secs_f64());
    bench.until_all_run().await;
    let mut placed_ms = 0;
    for name in vms.into_keys() {
        let request = GetVmRequest {
            name,
            allow_stale: true,
            ..GetVmRequest::default()
        };
        placed_ms = placed_ms.max(bench.users.call(request, Client::get_vm).await?.started_ms);
    }
    let placed = Duration::from_millis(placed_ms).saturating_sub(began_unix);
    bench.report.set("failover_placed_s", placed.as_secs_f64());
    Ok(())
}

/// Waits until each VM has a grant for a higher epoch than in `waiting`.
async fn until_granted_elsewhere(bench: &Bench, mut waiting: HashMap<String, u64>) {
    let all_granted = || {
        for runs in bench.hosts.runs() {
            for grant in &runs.grants {
                if waiting.get(&grant.vm).is_some_and(|lost| grant.epoch > *lost) {
                    waiting.remove(&grant.vm);
                }
            }
        }
        waiting.is_empty()
    };
    until(all_granted).await;
}

/// The result is the phase's `freezes`. The killed controller stays down.
pub async fn kill_leader(bench: &mut Bench) -> Result<()> {
    let began = Instant::now();
    bench.controllers[bench.users.leader()].kill();
    recover(bench, "leader_killed_grants_s", began).await;
    Ok(())
}

pub async fn restart_all(bench: &mut Bench) -> Result<()> {
    let before = bench.hosts.epochs();
    let began = Instant::now();
    bench.controllers.iter_mut().for_each(Controller::kill);
    start_all(bench)?;
    recover(bench, "restart_grants_s", began).await;
    bench.until_all_run().await;
    let after = bench.hosts.epochs();
    let changed = before.iter().filter(|(vm, epoch)| after.get(*vm) != Some(epoch));
    bench.report.set("restart_new_epochs", changed.count());
    Ok(())
}

/// Starts the killed controllers. From now on, they and the agents get only the processor time that the keepers leave.
pub fn start_all(bench: &mut Bench) -> Result<()> {
    let agents = process::threads_named(AGENT_THREADS)?;
    agents.into_iter().for_each(process::yield_to_keepers);
    let mut controllers = bench.controllers.iter_mut();
    controllers.try_for_each(|controller| controller.start(true))
}

/// Reports when all hosts have grants again. Then waits until the new leader could have declared hosts down.
pub async fn recover(bench: &mut Bench, figure: &str, began: Instant) {
    let killed_ns = boottime_ns();
    until(|| bench.hosts.unanswered_since(killed_ns) == 0).await;
    bench.report.set(figure, began.elapsed().as_secs_f64());
    let settings = bench.users.cluster().await.settings.unwrap_or_default();
    sleep(Duration::from_millis(
        settings.lease_ms + settings.drift_margin_ms + settings.heartbeat_ms,
    ))
    .await;
}
