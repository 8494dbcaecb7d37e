//! Switches lost hosts off and on again through their BMC, as `apply/hosts/bmc` in `drover_state` decides.
//!
//! Only the leader switches power. A new leader restarts the power orders that are pending in the state.
//!
//! | file | what |
//! | --- | --- |
//! | `switch`, `evidence` | switch one host; decide when it is off |
//! | `delay` | whether the host has had its time to return |
//! | `hearing` | whether this leader is in contact with enough hosts to switch one off |
//! | `quorum` | whether the controllers can do without the host's machine |
//! | `identity` | verify that each reading is from the host's own system |
//! | `checks` | check regularly that each BMC can switch its host off |
//! | `logins`, `leader` | when a refused login is tried again; what checks and power orders share |
//! | `driver`, `redfish` | the BMC interface; its Redfish implementation |

mod checks;
mod delay;
mod driver;
mod evidence;
mod hearing;
mod identity;
mod leader;
mod logins;
mod quorum;
mod redfish;
mod switch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{EndSwitchOff, EndSwitchOn, OrderSwitchOff};
use drover_proto::{ApiError, Code};
use drover_state::fencing::power_cut;
use drover_state::levels::{BMC_CHECKS, SWITCH_ONS};
use drover_state::{PowerChange, PowerOrder, State};
use futures_util::future::join;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

pub(crate) use self::checks::check;
use self::delay::Delay;
pub use self::driver::{Bmc, BmcError, Bmcs, CONNECT_TIMEOUT, Power, REQUEST_TIMEOUT, Reset};
use self::evidence::Evidence;
use self::hearing::Heard;
use self::identity::Verifier;
use self::leader::Leader;
pub use self::redfish::{Redfish, RedfishBmcs};
use self::switch::{POLL_INTERVAL, Switch};
use crate::consensus::Consensus;
use crate::leader::memory::LeaderMemory;

/// How often a delayed switch-off checks whether it is due, and still needed.
const DELAY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the BMCs and executes the power orders whenever this controller is the leader.
pub(crate) async fn run(consensus: Consensus, bmcs: Arc<dyn Bmcs>, memory: Arc<LeaderMemory>) {
    let mut leadership = consensus.leadership();
    loop {
        let Ok(term) = leadership.wait_for(Option::is_some).await.map(|term| *term) else {
            return;
        };
        let leader = Arc::new(Leader::new(consensus.clone(), bmcs.clone(), memory.clone()));
        let deposed = async { leadership.wait_for(|now| *now != term).await.is_ok() };
        tokio::select! {
            is_alive = deposed => if !is_alive { return },
            _ = join(checks::check_regularly(&leader), execute_orders(&leader)) => {}
        }
    }
}

/// Executes pending power orders. Never returns.
async fn execute_orders(leader: &Arc<Leader>) {
    let consensus = &leader.consensus;
    let mut orders = JoinSet::new();
    let mut in_progress: BTreeMap<(String, String, PowerChange), AbortHandle> = BTreeMap::new();
    loop {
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
            in_progress
                .entry(key(&order))
                .or_insert_with(|| orders.spawn(execute(leader.clone(), order)));
        }
        tokio::select! {
            () = change.wait() => {}
            Some(_) = orders.join_next() => {}
        }
    }
}

async fn execute(leader: Arc<Leader>, order: PowerOrder) {
    let (consensus, host) = (&leader.consensus, &order.login.host);
    let recorded = match order.change {
        PowerChange::Off { since_ms } => execute_off(&leader, &order, since_ms).await,
        PowerChange::On => match switch_on(&leader, &order).await {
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
async fn execute_off(leader: &Leader, order: &PowerOrder, since_ms: u64) -> Result<(), ApiError> {
    let (consensus, host) = (&leader.consensus, &order.login.host);
    let was_ordered = consensus.read(|state| {
        state
            .host(host)
            .and_then(|host| host.bmc.as_ref())
            .is_some_and(|bmc| bmc.ordered)
    });
    let verifier = Verifier::new(leader, order);
    let result = match open(leader, order) {
        Ok(bmc) => {
            let mut switch = Switch::new(bmc, &verifier);
            if was_ordered {
                switch.expect_late_command();
            }
            let result = match switch_off(leader, &mut switch, order, since_ms, was_ordered).await {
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
            switch.await_late_commands().await;
            result
        }
        Err(fault) => Err(fault),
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
    if switches_on && let Err(fault) = switch_on(leader, order).await {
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
    leader: &Leader,
    switch: &mut Switch<'_>,
    order: &PowerOrder,
    since_ms: u64,
    was_ordered: bool,
) -> Result<Power, ApiError> {
    let (consensus, host, began) = (&leader.consensus, order.login.host.as_str(), Instant::now());
    let host_timeout = Duration::from_millis(consensus.read(State::host_timeout_ms));
    let cut = || consensus.read(|state| power_cut(state, host, since_ms));
    let mut delay = Delay::new(host_timeout, leader.since.elapsed());
    let (leases, heartbeat_timeout) = (&leader.memory.leases, delay.heartbeat_timeout());
    let mut is_due = || -> Result<bool, ApiError> {
        let (cut, now) = (cut()?, std::time::Instant::now());
        let is_returning = leases.awaits_heartbeat(host, heartbeat_timeout, now)
            || leases.is_responsive(host, host_timeout, now);
        // After the order the host cannot return.
        Ok(was_ordered || delay.is_over(began.elapsed(), cut, is_returning)?)
    };
    // Wait two heartbeats first, because the host may reconnect or more hosts may fail.
    let heartbeat_ms = consensus.read(|state| state.settings().heartbeat_ms);
    sleep(Duration::from_millis(heartbeat_ms * 2)).await;
    // Allow twice the host timeout. After one timeout, silent hosts are marked down or unreachable and `cut` decides.
    let count = || cut().map(|_| consensus.read(|state| Heard::count(state, leases)));
    hearing::wait_for_half(host_timeout * 2, count).await?;
    // Read the power state before the delay, so that VMs do not wait out the delay if the BMC died with its host.
    let mut before = switch.first_reading().await?;
    // The host may register during any reading.
    while !is_due()? {
        while !is_due()? {
            sleep(DELAY_CHECK_INTERVAL).await;
        }
        before = switch.first_reading().await?;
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
    switch
        .switch_off(&before, Evidence::new(order.misreports_off), confirm)
        .await?;
    Ok(before)
}

/// Switches the host on, so that it can run VMs if it is intact.
async fn switch_on(leader: &Leader, order: &PowerOrder) -> Result<(), ApiError> {
    let verifier = Verifier::new(leader, order);
    let mut switch = Switch::new(open(leader, order)?, &verifier);
    switch.switch_on().await
}

fn open(leader: &Leader, order: &PowerOrder) -> Result<Box<dyn Bmc>, ApiError> {
    leader
        .bmcs
        .open(&order.url, &order.login)
        .map_err(|fault| ApiError::new(Code::BmcFailed, fault.message))
}
