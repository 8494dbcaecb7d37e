//! Drains the host before it shuts down: migrates its VMs away and stops those that cannot migrate.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use drover_proto::Code;
use drover_proto::v1::{DrainHostRequest, DrainPhase, OnStuck};
use tokio::time::{Instant, sleep};

use crate::certificate;
use crate::config::Config;
use crate::controllers::Controllers;

/// Time after which another controller is called as well.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After this time, a host that is declared down has no running VMs left to drain.
const LOST_TIMEOUT: Duration = Duration::from_secs(15);
/// The part of the time that guests get to shut down, which they begin at the drain's deadline.
const SHUTDOWN_TIME: Duration = Duration::from_secs(180);

/// Makes the cluster drain this host, and waits until it is empty.
///
/// # Errors
/// The VMs that remain, or why no controller could be reached.
pub async fn leave(config: &Config, within: Duration) -> anyhow::Result<()> {
    let credentials = Arc::new(certificate::load(config)?);
    let controllers = Controllers::with_learned(&config.data_dir, &config.controllers, &credentials)?;
    let deadline = within.saturating_sub(SHUTDOWN_TIME).max(within / 2);
    let mut request = DrainHostRequest {
        name: config.name.clone(),
        reason: "the host is shutting down".to_owned(),
        within_ms: u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX),
        ..DrainHostRequest::default()
    };
    request.set_on_stuck(OnStuck::Stop);
    let until = Instant::now() + within;
    let mut lost_since = None;
    loop {
        let asked = controllers.call("leave", CALL_TIMEOUT, |mut client| {
            let request = request.clone();
            async move { Ok(client.leave_host(request).await?.into_inner()) }
        });
        let drain = match asked.await {
            Ok(host) => {
                lost_since = None;
                host.drain.unwrap_or_default()
            }
            Err(fault) if fault.code == Code::HostDown && is_lost(&mut lost_since) => {
                bail!("cannot drain {}: {fault}", config.name)
            }
            Err(fault) if Instant::now() >= until => bail!("cannot drain {}: {fault}", config.name),
            Err(fault) => {
                tracing::warn!(%fault, "cannot drain this host yet");
                sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        match drain.phase() {
            DrainPhase::Moving => sleep(POLL_INTERVAL).await,
            DrainPhase::Empty => {
                tracing::info!("{} is empty and safe to shut down", config.name);
                return Ok(());
            }
            _ => {
                let why = drain
                    .reason
                    .map_or_else(|| "the drain was cancelled".to_owned(), |why| why.message);
                bail!("{} is not empty: {why}", config.name);
            }
        }
    }
}

/// Whether the host has been down for `LOST_TIMEOUT`.
fn is_lost(since: &mut Option<Instant>) -> bool {
    since.get_or_insert_with(Instant::now).elapsed() >= LOST_TIMEOUT
}
