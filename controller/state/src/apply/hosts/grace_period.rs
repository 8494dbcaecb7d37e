//! The grace period after most hosts were lost together. The cause is then probably the controllers' network, and the
//! frozen guests can continue where they are. During the period no VM fails over, no host is switched off, and no loss counts
//! towards a quarantine.
//!
//! ```text
//!   most hosts are silent ──> grace period ── first host returns ──> last grace period ── elapsed ──> normal operation
//!                                  │ elapsed                                ^
//!                                  └──> failover to the remaining hosts ────┘ first host returns while most are down
//! ```
//!
//! This module measures no time. The leader does, and ends each period with an entry.

use drover_proto::Code;
use drover_proto::v1::{BeginGracePeriod, CommandResponse, EndGracePeriod, MassLoss, Vm, VmState};

use crate::apply::{Applied, Tx, applied, reason};
use crate::event_kind;
use crate::scheduling::fencing::explain_wait;
use crate::state::{State, host_of};
use crate::vms::checks::fails_over;

impl State {
    /// The length of a grace period, ms. It elapses only while the leader hears of some host. Longer than the host timeout, so
    /// that all silent hosts are declared down within it, also by a new leader.
    pub fn grace_period_ms(&self) -> u64 {
        self.host_timeout_ms().saturating_mul(2)
    }
}

impl Tx<'_> {
    pub(crate) fn begin_grace_period(&mut self, begin: &BeginGracePeriod) -> Applied {
        let cause = format!("{} of {} hosts were lost together", begin.lost, begin.hosts);
        self.start_grace_period(&cause, false);
        Ok(applied())
    }

    /// Restarts the grace period when the first host returns, because the other hosts are likely to follow.
    pub(super) fn extend_grace_period(&mut self, returned: &str) {
        let Some(loss) = self.state.mass_loss.filter(|loss| !loss.host_returned) else {
            return;
        };
        let most_were_down = (self.state.hosts_down() + 1) * 2 > self.state.hosts.len();
        if loss.grace_period != 0 || most_were_down {
            self.start_grace_period(&format!("{returned} is the first host to return"), true);
        } else {
            self.state.mass_loss = None;
        }
    }

    fn start_grace_period(&mut self, cause: &str, host_returned: bool) {
        self.state.mass_loss = Some(MassLoss {
            grace_period: self.take_id(),
            host_returned,
        });
        let message = format!(
            "{cause}: failover waits {} s for lost hosts to return, and longer while no host answers",
            self.state.grace_period_ms().div_ceil(1_000)
        );
        self.cluster_event(event_kind!("cluster.failover_paused"), message);
        self.explain_waiting_vms();
    }

    pub(crate) fn end_grace_period(&mut self, end: &EndGracePeriod) -> Applied {
        if self.state.grace_period() != Some(end.id) {
            return Ok(CommandResponse::default());
        }
        let (down, all) = (self.state.hosts_down(), self.state.hosts.len());
        let none_returned = self.state.mass_loss.is_some_and(|loss| !loss.host_returned);
        self.state.mass_loss = (none_returned && down * 2 > all).then(MassLoss::default);
        let message = format!("the grace period is over: {down} of {all} hosts are down");
        self.cluster_event(event_kind!("cluster.failover_resumed"), message);
        self.explain_waiting_vms();
        Ok(applied())
    }

    fn explain_waiting_vms(&mut self) {
        let state = &*self.state;
        let waiting = state.vms.iter().filter(|(_, vm)| {
            vm.state() == VmState::Unknown && fails_over(vm) && !state.host_is_up(host_of(vm))
        });
        let messages: Vec<(String, String)> = waiting
            .map(|(name, vm)| (name.clone(), host_down_message(state, vm)))
            .collect();
        for (name, message) in messages {
            let why = self.stored(reason(Code::HostDown, message));
            self.vm_mut(&name).reason = Some(why);
        }
    }
}

/// Explains the state of a VM with a lease whose host is down.
pub(super) fn host_down_message(state: &State, vm: &Vm) -> String {
    let host = host_of(vm);
    if state.grace_period().is_none() || !fails_over(vm) {
        return explain_wait(state, vm).unwrap_or_else(|| format!("{host} is down"));
    }
    format!(
        "{host} is down, and most hosts were lost together: the VM continues if {host} returns, or starts elsewhere {} s after the first host is back",
        state.grace_period_ms().div_ceil(1_000)
    )
}
