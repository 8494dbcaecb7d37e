//! The steps of the maintenance gate. Only the holder of the one permit has a cleared drain.
//!
//! ```text
//!            TAKE                   CLEAR                    EndDrain           WAIT
//!   MOVING ───────► MOVING, permit ───────► MOVING, cleared ─────────► EMPTY ─────────► FAILED (withdrawn)
//!          ◄───────                ◄───────                                  ◄─────────
//!           RELEASE                  WAIT                                       CLEAR
//! ```
//!
//! The permit outlasts the drain, until the leader has seen the host's daemons return.

use drover_proto::v1::{AdvanceCephGate, CephGateStep, CephPermit, Drain, DrainPhase, StoredCeph};
use drover_proto::{ApiError, Code, text};

use super::records::{check_revision, conflict};
use super::validate;
use crate::apply::{Applied, Tx, bounded, reason};
use crate::event_kind;
use crate::fields::{check_count, invalid, non_empty_or};
use crate::hosts::is_own_drain;
use crate::limits::CEPH_DAEMONS_MAX;
use crate::scheduling::drain_end::{NOT_AGREED, has_vms};

/// Refuses a step unless its precondition `is_met`.
fn need(is_met: bool, host: &str, problem: &str) -> Result<(), ApiError> {
    match is_met {
        true => Ok(()),
        false => Err(conflict("host", format!("{host} {problem}"))),
    }
}

impl Tx<'_> {
    pub(crate) fn advance_ceph_gate(&mut self, advance: &AdvanceCephGate) -> Applied {
        let host = &advance.host;
        check_revision(self.state, advance.revision)?;
        let drain = self.known_host("host", host)?.drain.clone().unwrap_or_default();
        if drain.started_ms != advance.drain_started_ms {
            let message = format!("the drain of {host} has begun or ended in the meantime");
            return Err(ApiError::new(Code::Changed, message).field("drain_started_ms"));
        }
        let decision = advance.decision.clone().unwrap_or_default();
        match decision.step() {
            CephGateStep::Wait => self.wait_for_ceph(host, &drain, &decision.obstacle)?,
            CephGateStep::Take => self.take_permit(host, &drain, decision.awaited)?,
            CephGateStep::Clear => self.clear_drain(host, &drain)?,
            CephGateStep::Waive => {
                let is_own = drain.phase() == DrainPhase::Moving && is_own_drain(host, &drain);
                need(is_own, host, "is not draining itself")?;
                self.skip_ceph_gate(host);
            }
            CephGateStep::Release => self.release_permit(host, &drain)?,
            CephGateStep::Unspecified => {
                let message = format!("decision.step must be between 1 and 5, got {}", decision.step);
                return Err(invalid("decision.step", message));
            }
        }
        Ok(self.host_response(host))
    }

    /// Whether the drain waits for Ceph's agreement: it is in progress, or withdrawn.
    fn awaits_clearance(&self, host: &str, drain: &Drain) -> bool {
        let is_withdrawn = drain.phase() == DrainPhase::Failed
            && drain
                .reason
                .iter()
                .any(|why| why.code == Code::CephUnsafe.as_str())
            && self.state.ceph.has_permit(host);
        !drain.ignore_ceph && (is_withdrawn || drain.phase() == DrainPhase::Moving)
    }

    fn gated_drain(&mut self, host: &str) -> &mut Drain {
        self.drain_mut(host)
            .expect("the caller has checked the drain's phase")
    }

    fn wait_for_ceph(&mut self, host: &str, known: &Drain, obstacle: &str) -> Result<(), ApiError> {
        let is_empty = known.phase() == DrainPhase::Empty && !known.ignore_ceph;
        need(
            is_empty || self.awaits_clearance(host, known),
            host,
            "has no drain that depends on Ceph",
        )?;
        let why = self.stored(bounded(&reason(
            Code::CephUnsafe,
            non_empty_or(obstacle, NOT_AGREED),
        )));
        let (now_ms, subject) = (self.now_ms, format!("host/{host}"));
        let drain = self.gated_drain(host);
        drain.ceph_cleared = false;
        match known.phase() {
            DrainPhase::Moving => {
                if drain.ceph_obstacle.replace(why.clone()).is_none() {
                    self.event(
                        event_kind!("ceph.drain_waits"),
                        subject,
                        text!["the drain of ", host, " cannot end yet: ", &why],
                    );
                }
                // Guests that the drain has shut down must not stay off for as long as Ceph needs the host.
                if self.state.drain_awaits_only_ceph(host) {
                    self.restart_stopped_vms(host);
                }
            }
            DrainPhase::Empty => {
                drain.set_phase(DrainPhase::Failed);
                (drain.reason, drain.changed_ms) = (Some(why.clone()), now_ms);
                self.event(
                    event_kind!("ceph.drain_unsafe"),
                    subject,
                    text![host, " is no longer safe to reboot: ", &why],
                );
            }
            _ => drain.reason = Some(why),
        }
        Ok(())
    }

    /// Withdraws a restored backup's "safe to reboot". The leader takes no steps until the recovery has ended.
    pub(crate) fn withdraw_restored_clearance(&mut self) {
        let Some(CephPermit { host, .. }) = self.state.ceph.permit.clone() else {
            return;
        };
        let drain = self.drain_mut(&host).cloned().unwrap_or_default();
        // Ignore the error: the step is refused only if the drain does not depend on Ceph.
        let _ = self.wait_for_ceph(
            &host,
            &drain,
            "Ceph has not agreed since the cluster was restored",
        );
    }

    fn take_permit(&mut self, host: &str, drain: &Drain, awaited: Vec<String>) -> Result<(), ApiError> {
        check_count("decision.awaited", awaited.len(), CEPH_DAEMONS_MAX)?;
        (awaited.iter()).try_for_each(|id| validate::id("decision.awaited", id))?;
        let is_free = self.state.ceph.permit.is_none() || drover_failpoints::seeded_bug("ceph-permit-shared");
        need(
            is_free,
            host,
            "cannot take the maintenance permit, which is not free",
        )?;
        let is_due = !drain.ignore_ceph && self.state.drain_awaits_only_ceph(host);
        need(is_due, host, "has no drain that waits only for Ceph")?;
        let mut ceph = self.state.ceph().clone();
        ceph.permit = Some(CephPermit {
            host: host.to_owned(),
            since_ms: self.now_ms,
            was_cleared: false,
            awaited,
        });
        self.store_ceph(ceph);
        self.host_event(
            event_kind!("ceph.permit_taken"),
            host,
            format!("{host} took the maintenance permit"),
        );
        Ok(())
    }

    fn check_holds_permit(&self, host: &str) -> Result<(), ApiError> {
        need(
            self.state.ceph.has_permit(host),
            host,
            "does not hold the maintenance permit",
        )
    }

    fn clear_drain(&mut self, host: &str, known: &Drain) -> Result<(), ApiError> {
        self.check_holds_permit(host)?;
        need(
            self.awaits_clearance(host, known),
            host,
            "has no drain that waits for Ceph",
        )?;
        if known.phase() == DrainPhase::Failed {
            need(!has_vms(self.state, host), host, "has VMs again")?;
            self.record_drain_end(host, None);
        }
        let drain = self.gated_drain(host);
        (drain.ceph_cleared, drain.ceph_obstacle) = (true, None);
        let mut ceph = self.state.ceph().clone();
        if let Some(permit) = &mut ceph.permit {
            permit.was_cleared = true;
        }
        self.store_ceph(ceph);
        Ok(())
    }

    fn release_permit(&mut self, host: &str, drain: &Drain) -> Result<(), ApiError> {
        self.check_holds_permit(host)?;
        let may_go_down = drain.ceph_cleared && self.state.is_gated_by_ceph(host);
        need(
            !may_go_down,
            host,
            "needs the maintenance permit, because its drain is cleared",
        )?;
        let mut ceph = self.state.ceph().clone();
        self.return_permit(&mut ceph);
        self.store_ceph(ceph);
        Ok(())
    }

    /// Frees the permit in a copy of the records, if it is held.
    pub(super) fn return_permit(&mut self, ceph: &mut StoredCeph) {
        let Some(CephPermit { host, .. }) = ceph.permit.take() else {
            return;
        };
        if let Some(drain) = self.drain_mut(&host) {
            drain.ceph_cleared = false;
        }
        self.host_event(
            event_kind!("ceph.permit_returned"),
            &host,
            format!("{host} returned the maintenance permit"),
        );
    }

    /// Lets the host's drain end without Ceph. It loses its clearance, which the leader would no longer withdraw.
    pub(crate) fn skip_ceph_gate(&mut self, host: &str) {
        let drain = self.gated_drain(host);
        (drain.ignore_ceph, drain.ceph_cleared, drain.ceph_obstacle) = (true, false, None);
    }
}
