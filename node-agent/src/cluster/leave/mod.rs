//! Prepares the machine for its shutdown (`drover-agent --leave`).
//!
//! ```text
//!   drain by the cluster ── ended ──► stay while the controller or Ceph is needed (`quorum`) ──► exit
//!        │ ▲ a leader answers
//!        ▼ │ no leader, or the drain is overdue
//!   press the power buttons here (`guests`) ── no guest runs ──► stay while Ceph runs (`ceph_hold`) ──► exit
//! ```
//!
//! Each wait has a time limit.

mod ceph_hold;
mod guests;
mod quorum;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use drover_proto::Code;
use drover_proto::v1::{Drain, DrainHostRequest, DrainPhase, OnStuck};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::ceph_hold::CephHold;
use self::guests::Guests;
use super::certificate;
use super::controllers::Controllers;
use crate::config::Config;

/// Time without an answer after which a call is also sent to the next controller.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time without an answer after which the cluster is considered lost; a leader election takes less.
const LOST_TIMEOUT: Duration = Duration::from_secs(15);
/// Time reserved for guests to shut down, starting at the drain's deadline.
const SHUTDOWN_TIME: Duration = Duration::from_secs(180);
/// Time after `SHUTDOWN_TIME` for the drain to force guests off and end. Fits into the timeout of drover-leave.service.
const FORCE_OFF_TIME: Duration = Duration::from_secs(45);
/// The longest drain that controllers accept.
const WITHIN_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Has the cluster drain this host and waits until the machine may shut down. Without a leader, shuts guests down directly.
///
/// # Errors
/// Fails if VMs remain on the host, or if Ceph may still need it.
pub async fn leave(config: &Config, within: Duration) -> anyhow::Result<()> {
    let (name, within) = (&config.name, within.min(WITHIN_MAX));
    let until = Instant::now() + within;
    let deadline = drain_deadline(within);
    let answered = watch::Sender::new(Instant::now());
    let by_cluster = async {
        let controllers = connect(config)
            .inspect_err(|error| tracing::error!("{error:#}"))
            .ok()?;
        Some((drain(&controllers, name, deadline, &answered).await, controllers))
    };
    let (drain, controllers) = tokio::select! {
        Some(drained) = by_cluster => drained,
        outcome = stop_guests_if_needed(config, deadline, until, &answered) => return outcome,
    };
    finish(&controllers, name, drain, within, until, quorum::is_powering_off).await
}

/// The part of [`leave`] that needs only the controllers, for a machine that is being switched off. It waits for a leader
/// without a time limit. The simulator calls it, because its VMMs have no sockets.
///
/// # Errors
/// Fails if VMs remain on the host, or if Ceph still needs it.
pub async fn leave_through(controllers: &Controllers, name: &str, within: Duration) -> anyhow::Result<()> {
    let began = Instant::now();
    let drain = drain(
        controllers,
        name,
        drain_deadline(within),
        &watch::Sender::new(began),
    )
    .await;
    finish(controllers, name, drain, within, began + within, || true).await
}

fn drain_deadline(within: Duration) -> Duration {
    within.saturating_sub(SHUTDOWN_TIME).max(within / 2)
}

/// Keeps this machine up while it is needed, and returns the result of the drain that has ended.
async fn finish(
    controllers: &Controllers,
    name: &str,
    drain: Drain,
    within: Duration,
    until: Instant,
    is_powering_off: fn() -> bool,
) -> anyhow::Result<()> {
    quorum::hold_controller(controllers, name, within, until, is_powering_off).await;
    drain_outcome(name, drain)
}

fn drain_outcome(name: &str, drain: Drain) -> anyhow::Result<()> {
    if drain.phase() != DrainPhase::Empty {
        let Some(why) = drain.reason else {
            bail!("{name} is not empty: the drain was cancelled");
        };
        if why.code == Code::CephUnsafe.as_str() {
            bail!("Ceph still needs {name}: {}", why.message);
        }
        bail!("{name} is not empty: {}", why.message);
    }
    match drain.ignore_ceph {
        true => tracing::info!("{name} is empty, and shuts down without asking Ceph"),
        false => tracing::info!("{name} is empty and safe to shut down"),
    }
    Ok(())
}

fn connect(config: &Config) -> anyhow::Result<Controllers> {
    let credentials = Arc::new(certificate::load(config).context("cannot call the controllers")?);
    Ok(
        Controllers::with_learned(&config.data_dir, &config.controllers, &credentials)?
            .with_second_ip(config.second_ip, &config.data_dir),
    )
}

/// Requests the drain and polls it until it has ended. `answered` gets the time of each answer.
async fn drain(
    controllers: &Controllers,
    name: &str,
    deadline: Duration,
    answered: &watch::Sender<Instant>,
) -> Drain {
    let request = DrainHostRequest {
        name: name.to_owned(),
        reason: "the host is shutting down".to_owned(),
        within_ms: u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX),
        on_stuck: OnStuck::Stop.into(),
        ..DrainHostRequest::default()
    };
    let mut logged = String::new();
    loop {
        let asked = controllers.call("leave", CALL_TIMEOUT, |mut client| {
            let request = request.clone();
            async move { Ok(client.leave_host(request).await?.into_inner()) }
        });
        match asked.await.map(|host| host.drain.unwrap_or_default()) {
            Ok(drain) if drain.phase() == DrainPhase::Moving => {
                answered.send_modify(|at| *at = Instant::now());
                if let Some(obstacle) = drain.ceph_obstacle.filter(|why| why.message != logged) {
                    logged = obstacle.message;
                    tracing::info!("{logged}");
                }
            }
            Ok(drain) => return drain,
            Err(fault) => tracing::warn!(%fault, "cannot drain this host yet"),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Shuts guests down directly if no leader answers or the drain is overdue. Returns when no guest runs and Ceph is not
/// needed, or when time is up.
async fn stop_guests_if_needed(
    config: &Config,
    deadline: Duration,
    until: Instant,
    answered: &watch::Sender<Instant>,
) -> anyhow::Result<()> {
    let patience = (deadline / 2).clamp(CALL_TIMEOUT * 2, LOST_TIMEOUT);
    let due = Instant::now() + deadline;
    let mut guests = Guests::new(&config.data_dir);
    let mut ceph = CephHold::default();
    loop {
        sleep(POLL_INTERVAL).await;
        let (now, lost_at) = (Instant::now(), *answered.borrow() + patience);
        let is_alone = now >= lost_at;
        // Also act on an overdue drain: a cluster shutdown, for example, may reach these guests too late.
        if !is_alone && now < due + patience {
            continue;
        }
        let left = guests.press_power_buttons(is_alone).await?;
        let is_over = match is_alone {
            true => {
                let is_done = left.running.is_empty() && !ceph.should_stay(&config.data_dir).await;
                is_done || now >= until.min(lost_at + SHUTDOWN_TIME)
            }
            false => now >= due + SHUTDOWN_TIME + FORCE_OFF_TIME,
        };
        if is_over {
            return left.outcome(&config.name, ceph.is_holding());
        }
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::ApiError;

    use super::*;

    #[test]
    fn a_drain_that_fails_only_for_ceph_does_not_blame_vms() {
        let message = |code: Code| {
            let drain = Drain {
                phase: DrainPhase::Failed.into(),
                reason: Some(ApiError::new(code, "why").into()),
                ..Drain::default()
            };
            drain_outcome("host1", drain).unwrap_err().to_string()
        };
        assert_eq!(message(Code::CephUnsafe), "Ceph still needs host1: why");
        assert_eq!(message(Code::HostDown), "host1 is not empty: why");
    }
}
