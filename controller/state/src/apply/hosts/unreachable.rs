//! Hosts that the leader cannot reach but cannot declare down. They stay up, so their runs continue.
//!
//! ```text
//!   up <──> heard_by_witnesses ── fenced, or silent everywhere ────────────────────> down
//!    ^              ^v                                                                 ^
//!    └────> witnesses_missing ─── witnesses return, or a user or BMC confirms "off" ───┘
//! ```
//!
//! The leader decides which of these states a host is in. The host's jobs pass to other hosts as if it was down, because no
//! job relies on a lease.

use drover_proto::v1::{ExpireRuns, FenceHostRequest, Host, HostState, NoteUnreachable};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, bounded};
use crate::event_kind;
use crate::hosts::check_not_switching_off;
use crate::levels::BMC_RETRIES;
use crate::scheduling::fencing::runs_to_end;

impl Tx<'_> {
    pub(crate) fn note_unreachable(&mut self, note: &NoteUnreachable) -> Applied {
        let (now_ms, name, why) = (self.now_ms, &note.host, note.reason.as_ref().map(bounded));
        let host = self.known_host("host", name)?;
        if host.state() != HostState::Up || host.unreachable == why {
            return Ok(self.host_response(name));
        }
        // Reject the change during a switch-off, because the host's power may already be cut.
        check_not_switching_off(host)?;
        let Some(why) = why else {
            self.end_unreachable(name);
            return Ok(self.host_response(name));
        };
        let earlier = host.unreachable.replace(why.clone());
        if earlier.as_ref().is_some_and(|earlier| earlier.code == why.code) {
            return Ok(self.host_response(name));
        }
        withdraw_switch_off(host);
        let lacks_witnesses = host.lacks_witnesses();
        let fault = host
            .check_not_unreachable()
            .expect_err("the host was just made unreachable");
        if earlier.is_none() {
            host.changed_ms = now_ms;
        }
        self.host_event(event_kind!("host.unreachable"), name, fault.message.clone());
        if lacks_witnesses {
            self.schedule_switch_off(name);
        }
        if earlier.is_none() {
            self.end_departure(name);
            for vm in self.vms_on(name) {
                self.fail_snapshot_of(&vm, fault.to_reason());
            }
        }
        Ok(self.host_response(name))
    }

    /// Marks the host as reachable again. Cancels fencing, and a switch-off that has not been ordered yet. A host that is up
    /// again also loses the failure of its last switch-off.
    pub(super) fn end_unreachable(&mut self, name: &str) {
        let bmc = self.state.host(name).and_then(|host| host.bmc.as_ref());
        if bmc.is_some_and(|bmc| bmc.problem.is_some())
            && self.state.feature_level >= BMC_RETRIES
            && self.state.host_is_up(name)
            && let Some(bmc) = self.state.hosts.get_mut(name).and_then(|host| host.bmc.as_mut())
        {
            bmc.problem = None;
        }
        if self
            .state
            .host(name)
            .is_none_or(|host| host.unreachable.is_none())
        {
            return;
        }
        if let Some(host) = self.state.hosts.get_mut(name) {
            (host.unreachable, host.fenced_ms, host.changed_ms) = (None, 0, self.now_ms);
            withdraw_switch_off(host);
        }
        self.host_event(
            event_kind!("host.reachable"),
            name,
            format!("{name} is reachable again"),
        );
        self.announce_kept_data(name);
    }

    pub(crate) fn expire_runs(&mut self, ExpireRuns { host, runs }: &ExpireRuns) -> Applied {
        let because = format!("its lease has expired on {host}, which is unreachable");
        for run in runs_to_end(self.state, host, runs) {
            let name = &run.vm;
            if self.end_lost_run(name, because.clone()) {
                self.vm_event(
                    event_kind!("vm.failover"),
                    name,
                    format!("{name} is restarted: {because}"),
                );
            }
        }
        Ok(self.host_response(host))
    }

    pub(crate) fn fence_host(&mut self, FenceHostRequest { name, .. }: &FenceHostRequest) -> Applied {
        let (now_ms, caller) = (self.now_ms, self.caller);
        let host = self.known_host("name", name)?;
        if host.is_reachable() {
            let message = format!(
                "{name} is up: only an unreachable host can be fenced; `ctl host drain {name}` migrates its VMs"
            );
            return Err(ApiError::new(Code::HostUp, message).field("name"));
        }
        if host.unreachable.is_some() && host.fenced_ms == 0 {
            // Store at least 1, because 0 means "not fenced" and a test's clock can be 0.
            host.fenced_ms = now_ms.max(1);
            let message =
                format!("{caller} fences {name}: its witnesses stop extending the leases of its guests");
            self.host_event(event_kind!("host.fencing"), name, message);
        }
        Ok(self.host_response(name))
    }
}

fn withdraw_switch_off(host: &mut Host) {
    if let Some(bmc) = host.bmc.as_mut().filter(|bmc| !bmc.ordered) {
        bmc.switching_off_ms = 0;
    }
}
