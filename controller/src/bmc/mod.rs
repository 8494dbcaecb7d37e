//! Switches lost hosts off and on again through their BMC, as `apply/bmc` in `drover_state` decides.
//!
//! Only the leader does this. A new leader starts over with the orders in the state; a host that is already off is
//! found off.

mod driver;
mod redfish;
mod tls;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{EndSwitchOff, EndSwitchOn, OrderSwitchOff};
use drover_proto::{ApiError, Code};
use drover_state::levels::SWITCH_ONS;
use drover_state::{PowerChange, PowerOrder, State};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

pub use self::driver::{Bmc, Bmcs, Power, Reset};
pub use self::redfish::{Redfish, RedfishBmcs};
use crate::consensus::Consensus;

/// BMCs take seconds to answer and hosts to switch off. After this the result is unknown.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between two reads of the power state.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Never returns.
pub(crate) async fn switch_off_lost_hosts(consensus: Consensus, bmcs: Arc<dyn Bmcs>) {
    let mut leadership = consensus.leadership();
    let mut changed = consensus.changed();
    let mut orders = JoinSet::new();
    let mut in_progress: BTreeMap<(String, PowerChange), AbortHandle> = BTreeMap::new();
    loop {
        if leadership.borrow_and_update().is_none() {
            orders.abort_all();
            in_progress.clear();
            if leadership.wait_for(Option::is_some).await.is_err() {
                return;
            }
        }
        changed.borrow_and_update();
        let wanted = consensus.read(drover_state::power_orders);
        in_progress.retain(|_, order| !order.is_finished());
        for order in wanted {
            let key = (order.login.host.clone(), order.change);
            in_progress
                .entry(key)
                .or_insert_with(|| orders.spawn(execute(consensus.clone(), bmcs.clone(), order)));
        }
        tokio::select! {
            alive = changed.changed() => if alive.is_err() { return },
            alive = leadership.changed() => if alive.is_err() { return },
            Some(_) = orders.join_next() => {}
        }
    }
}

async fn execute(consensus: Consensus, bmcs: Arc<dyn Bmcs>, order: PowerOrder) {
    let host = &order.login.host;
    let recorded = match order.change {
        PowerChange::Off { since_ms } => execute_off(&consensus, &*bmcs, &order, since_ms).await,
        PowerChange::On => {
            let end = EndSwitchOn {
                host: host.clone(),
                reason: switch_on(&*bmcs, &order).await.err().map(Into::into),
            };
            consensus.propose_as_leader(Kind::EndSwitchOn(end)).await
        }
    };
    if let Err(fault) = recorded {
        // If the order is still in the state, it is started again.
        tracing::info!(host, change = ?order.change, %fault, "power order was interrupted");
        sleep(POLL_INTERVAL).await;
    }
}

/// Switches the host off and records the result.
async fn execute_off(
    consensus: &Consensus,
    bmcs: &dyn Bmcs,
    order: &PowerOrder,
    since_ms: u64,
) -> Result<(), ApiError> {
    let host = &order.login.host;
    tracing::warn!(host, url = order.url, "host is lost with VMs, switching it off");
    let failure = match switch_off(consensus, bmcs, order, since_ms).await {
        Err(fault) if fault.code != Code::BmcFailed => return Err(fault),
        off => off.err(),
    };
    // Below this level the state does not record that the host must be switched on again.
    let switches_on = failure.is_none() && consensus.read(State::feature_level) < SWITCH_ONS;
    let end = EndSwitchOff {
        host: host.clone(),
        since_ms,
        reason: failure.map(Into::into),
    };
    consensus.propose_as_leader(Kind::EndSwitchOff(end)).await?;
    if switches_on && let Err(fault) = switch_on(bmcs, order).await {
        tracing::warn!(host, %fault, "host was switched off, but could not be switched on again");
    }
    Ok(())
}

/// Returns when the BMC reports that the host is off.
///
/// # Errors
/// `bmc_failed`: the power state is unknown. Others: the order is not valid now, or this controller does not lead.
async fn switch_off(
    consensus: &Consensus,
    bmcs: &dyn Bmcs,
    order: &PowerOrder,
    since_ms: u64,
) -> Result<(), ApiError> {
    let bmc = open(bmcs, order)?;
    // The host may be about to return, or other hosts about to be lost.
    let heartbeat_ms = consensus.read(|state| state.settings().heartbeat_ms);
    sleep(Duration::from_millis(heartbeat_ms * 2)).await;
    let until = Instant::now() + SWITCH_TIMEOUT;
    let mut is_ordered = false;
    loop {
        let polled = match bmc.power().await {
            Ok(Power::Off) => return Ok(()),
            Ok(Power::Other(_)) if !is_ordered => {
                let host = order.login.host.clone();
                let order = OrderSwitchOff { host, since_ms };
                consensus.propose_as_leader(Kind::OrderSwitchOff(order)).await?;
                bmc.reset(Reset::ForceOff).await.map(|()| is_ordered = true)
            }
            Ok(Power::Other(word)) => {
                let message = format!("the BMC still reports {word:?} after it was told to switch off");
                Err(ApiError::new(Code::BmcFailed, message))
            }
            Err(fault) => Err(fault),
        };
        match polled {
            Err(fault) if Instant::now() >= until => return Err(fault),
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Switches the host on, so that it can run VMs if it is intact. A previous leader may have done so already.
async fn switch_on(bmcs: &dyn Bmcs, order: &PowerOrder) -> Result<(), ApiError> {
    let bmc = open(bmcs, order)?;
    let until = Instant::now() + SWITCH_TIMEOUT;
    loop {
        let switched = match bmc.power().await {
            Ok(Power::Off) => bmc.reset(Reset::On).await,
            on_or_unknown => on_or_unknown.map(drop),
        };
        if switched.is_ok() || Instant::now() >= until {
            return switched;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn open(bmcs: &dyn Bmcs, order: &PowerOrder) -> Result<Box<dyn Bmc>, ApiError> {
    bmcs.open(&order.url, &order.login)
        .map_err(|fault| ApiError::new(Code::BmcFailed, fault.message))
}
