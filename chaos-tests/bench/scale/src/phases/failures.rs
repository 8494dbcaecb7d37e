//! The loss of hosts, of the leader, and of all controllers.

use std::time::{Duration, Instant};

use anyhow::Result;
use drover_node_agent::clock::boottime_ns;
use tokio::time::sleep;

use super::{Bench, until};
use crate::controllers::Controller;
use crate::hosts::AGENT_THREADS;
use crate::process;

const LOST_PERCENT: usize = 4;

pub async fn lose_hosts(bench: &mut Bench) -> Result<()> {
    let count = (usize::from(bench.options.hosts) * LOST_PERCENT / 100).max(1);
    let began = Instant::now();
    let mut waiting = bench.hosts.lose(count);
    bench.report.set("failover_hosts", count);
    bench.report.set("failover_vms", waiting.len());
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
    bench.report.set("failover_s", began.elapsed().as_secs_f64());
    bench.until_all_run().await;
    Ok(())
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
