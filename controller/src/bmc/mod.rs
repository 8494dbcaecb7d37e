//! Switches lost hosts off and on again through their BMC, as `apply/hosts/bmc` in `drover_state` decides.
//!
//! Only the leader switches power. A new leader restarts the power orders that are pending in the state.
//!
//! | file | what |
//! | --- | --- |
//! | `switch`, `evidence` | switch one host; decide when it is off |
//! | `hearing` | whether this leader is in contact with enough hosts to switch one off |
//! | `quorum` | whether the controllers can do without the host's machine |
//! | `identity` | verify that each reading is from the host's own system |
//! | `checks` | check regularly that each BMC can switch its host off |
//! | `driver`, `redfish` | the BMC interface; its Redfish implementation |

mod checks;
mod driver;
mod evidence;
mod hearing;
mod identity;
mod quorum;
mod redfish;
mod switch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{EndSwitchOff, EndSwitchOn, OrderSwitchOff};
use drover_proto::{ApiError, Code};
use drover_state::fencing::{POWER_CUT_DELAY_MS, PowerCut, power_cut};
use drover_state::levels::{BMC_CHECKS, SWITCH_ONS};
use drover_state::{PowerChange, PowerOrder, State};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

pub(crate) use self::checks::{check, check_regularly};
pub use self::driver::{Bmc, BmcError, Bmcs, Power, Reset};
use self::evidence::Evidence;
use self::hearing::{Heard, Hears};
use self::identity::Verifier;
pub use self::redfish::{Redfish, RedfishBmcs};
use self::switch::POLL_INTERVAL;
use crate::consensus::Consensus;

/// How often a delayed switch-off checks whether it is due, and still needed.
const DELAY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Executes pending power orders whenever this controller is the leader. Never returns.
pub(crate) async fn switch_off_lost_hosts(consensus: Consensus, bmcs: Arc<dyn Bmcs>, hears: Hears) {
    let mut leadership = consensus.leadership();
    let mut orders = JoinSet::new();
    let mut in_progress: BTreeMap<(String, String, PowerChange), AbortHandle> = BTreeMap::new();
    loop {
        if leadership.borrow_and_update().is_none() {
            orders.abort_all();
            in_progress.clear();
            if leadership.wait_for(Option::is_some).await.is_err() {
                return;
            }
        }
        let change = consensus.next_change([drover_state::Topic::Cluster]);
        let wanted = consensus.read(drover_state::power_orders);
        let key = |order: &PowerOrder| (order.login.host.clone(), order.url.clone(), order.change);
        in_progress.retain(|running, task| {
            // Abort only switch-ons. An obsolete switch-off stops when its next log entry is rejected.
            if running.2 == PowerChange::On && wanted.iter().all(|order| key(order) != *running) {
                task.abort();
            }
            !task.is_finished()
        });
        for order in wanted {
            in_progress.entry(key(&order)).or_insert_with(|| {
                orders.spawn(execute(consensus.clone(), bmcs.clone(), hears.clone(), order))
            });
        }
        tokio::select! {
            () = change.wait() => {}
            alive = leadership.changed() => if alive.is_err() { return },
            Some(_) = orders.join_next() => {}
        }
    }
}

async fn execute(consensus: Consensus, bmcs: Arc<dyn Bmcs>, hears: Hears, order: PowerOrder) {
    let host = &order.login.host;
    let recorded = match order.change {
        PowerChange::Off { since_ms } => execute_off(&consensus, &*bmcs, &hears, &order, since_ms).await,
        PowerChange::On => match switch_on(&consensus, &*bmcs, &order).await {
            Err(fault) if fault.code != Code::BmcFailed => Err(fault),
            result => {
                let end = EndSwitchOn {
                    host: host.clone(),
                    reason: result.err().map(Into::into),
                };
                consensus.propose_as_leader(Kind::EndSwitchOn(end)).await
            }
        },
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
    hears: &Hears,
    order: &PowerOrder,
    since_ms: u64,
) -> Result<(), ApiError> {
    let host = &order.login.host;
    let was_ordered = consensus.read(|state| {
        state
            .host(host)
            .and_then(|host| host.bmc.as_ref())
            .is_some_and(|bmc| bmc.ordered)
    });
    let result = match switch_off(consensus, bmcs, hears, order, since_ms).await {
        Err(fault)
            if !matches!(
                fault.code,
                Code::BmcFailed | Code::ControllerNeeded | Code::Cancelled
            ) =>
        {
            return Err(fault);
        }
        result => result,
    };
    // Older feature levels do not record in the state that the host must be switched on again.
    let switches_on = result
        .as_ref()
        .is_ok_and(|before| was_ordered || *before != Power::Off)
        && consensus.read(State::feature_level) < SWITCH_ONS;
    let end = EndSwitchOff {
        host: host.clone(),
        since_ms,
        reason: result.err().map(Into::into),
    };
    consensus.propose_as_leader(Kind::EndSwitchOff(end)).await?;
    if switches_on && let Err(fault) = switch_on(consensus, bmcs, order).await {
        tracing::warn!(host, %fault, "host was switched off, but could not be switched on again");
    }
    Ok(())
}

/// Switches the host off and returns its previous power state.
///
/// # Errors
/// `bmc_failed`: the power state is unknown. `controller_needed`: the machine must stay on. `cancelled`: no VM needs the
/// switch-off now. Otherwise the order is invalid, or this controller does not lead.
async fn switch_off(
    consensus: &Consensus,
    bmcs: &dyn Bmcs,
    hears: &Hears,
    order: &PowerOrder,
    since_ms: u64,
) -> Result<Power, ApiError> {
    let host = &order.login.host;
    let delayed_until = Instant::now() + Duration::from_millis(POWER_CUT_DELAY_MS);
    let is_due = || {
        let cut = consensus.read(|state| power_cut(state, host, since_ms));
        cut.map(|cut| cut == PowerCut::Prompt || Instant::now() >= delayed_until)
    };
    let bmc = open(bmcs, order)?;
    let verifier = Verifier::new(consensus, order);
    // Wait two heartbeats first, because the host may reconnect or more hosts may fail.
    let heartbeat_ms = consensus.read(|state| state.settings().heartbeat_ms);
    sleep(Duration::from_millis(heartbeat_ms * 2)).await;
    // Allow twice the host timeout. After one timeout, silent hosts are marked down or unreachable and `is_due` decides.
    let limit = Duration::from_millis(consensus.read(State::host_timeout_ms) * 2);
    let count = || is_due().map(|_| consensus.read(|state| Heard::count(state, hears)));
    hearing::wait_for_half(limit, count).await?;
    // Read the power state before the delay, so that VMs do not wait out the delay if the BMC died with its host.
    let mut before = switch::first_reading(&*bmc, &verifier).await?;
    if !is_due()? {
        while !is_due()? {
            sleep(DELAY_CHECK_INTERVAL).await;
        }
        before = switch::first_reading(&*bmc, &verifier).await?;
    }
    let members = consensus.status().members;
    consensus.read(|state| quorum::check(&members, state.hosts(), host))?;
    tracing::warn!(host, url = order.url, "host is lost with VMs, switching it off");
    let entry = Kind::OrderSwitchOff(OrderSwitchOff {
        host: order.login.host.clone(),
        since_ms,
        found_off: before == Power::Off && consensus.read(State::feature_level) >= BMC_CHECKS,
    });
    let confirm = || consensus.propose_as_leader(entry.clone());
    switch::switch_off(
        &*bmc,
        &verifier,
        &before,
        Evidence::new(order.misreports_off),
        confirm,
    )
    .await?;
    Ok(before)
}

/// Switches the host on, so that it can run VMs if it is intact.
async fn switch_on(consensus: &Consensus, bmcs: &dyn Bmcs, order: &PowerOrder) -> Result<(), ApiError> {
    let bmc = open(bmcs, order)?;
    switch::switch_on(&*bmc, &Verifier::new(consensus, order)).await
}

fn open(bmcs: &dyn Bmcs, order: &PowerOrder) -> Result<Box<dyn Bmc>, ApiError> {
    bmcs.open(&order.url, &order.login)
        .map_err(|fault| ApiError::new(Code::BmcFailed, fault.message))
}
