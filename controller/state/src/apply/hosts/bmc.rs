//! Lost hosts that have a BMC and VMs are switched off. `fencing` says when, and which VMs wait for it.
//!
//! ```text
//!   host down ──> switch-off scheduled ── ordered ──> BMC reports "off" ──> all its VMs may start elsewhere
//!                      │ host returns       └─ result unknown ───────────> as without a BMC: leases or a user decide
//!                      ├──> host is up
//!                      └── all its VMs have failed over ──> cancelled
//! ```
//!
//! The order is a log entry. Only the leader can switch a host off, and only if the host has not returned before that
//! entry; after it, the host cannot return. No order is given during a grace period. A host that was on must be switched on
//! again; this is in the state too, so that a new leader does it.
//!
//! A host that is unreachable for lack of witnesses counts as lost here, and is down once its BMC reports "off". One that
//! witnesses hear is never switched off.

use drover_proto::v1::{
    Bmc, BmcLogin, EndSwitchOff, EndSwitchOn, HostState, OrderSwitchOff, SetHostBmcRequest, VmState,
};
use drover_proto::{ApiError, Code};

use super::bmc_identity::{check_bmc_identity, new_bmc};
use crate::apply::{Applied, Tx, bounded};
use crate::event_kind;
use crate::fields;
use crate::hosts::check_not_switching_off;
use crate::levels::{SELECTIVE_FENCING, SWITCH_ONS};
use crate::limits::TEXT_BYTES_MAX;
use crate::requests::labels::changed_labels;
use crate::scheduling::fencing::{is_lost, is_needed, power_cut};
use crate::state::{State, occupies};
use crate::vms::checks::is_highly_available;

/// The actor name in events when a BMC confirms that a host is off.
const BMC: &str = "its BMC";
/// Maximum size of the PEM certificate of a BMC or its CA, in bytes.
const CERTIFICATE_BYTES_MAX: usize = 64 << 10;

/// A power action that a BMC must perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PowerChange {
    /// Switch the host off.
    Off {
        /// The time at which the switch-off was scheduled, in Unix milliseconds. It identifies the order.
        since_ms: u64,
    },
    /// Switch the host on again.
    On,
}

/// A host that must be switched off or on now.
#[derive(Clone, Debug, PartialEq)]
pub struct PowerOrder {
    /// Whether to switch the host off or on.
    pub change: PowerChange,
    /// The URL of the host's BMC.
    pub url: String,
    /// The credentials, with the host's name.
    pub login: BmcLogin,
    /// Whether the BMC has reported "off" at its last check, while the host was up.
    pub misreports_off: bool,
}

/// All hosts that must be switched off or on, including those for which this is in progress.
pub fn power_orders(state: &State) -> Vec<PowerOrder> {
    let with_login = state.bmc_logins.values().filter_map(|login| {
        let bmc = state.host(&login.host)?.bmc.as_ref()?;
        let change = match bmc.switching_off_ms {
            0 if bmc.switching_on => PowerChange::On,
            0 => return None,
            _ if !bmc.ordered && (state.grace_period().is_some() || state.shutdown().is_some()) => {
                return None;
            }
            since_ms => PowerChange::Off { since_ms },
        };
        Some(PowerOrder {
            change,
            url: bmc.url.clone(),
            login: login.clone(),
            misreports_off: bmc
                .check_problem
                .as_ref()
                .is_some_and(|why| why.code == Code::HostUp.as_str()),
        })
    });
    with_login.collect()
}

impl Tx<'_> {
    /// Schedules the switch-off of a lost host. A host without VMs is skipped, because it may just be rebooting.
    pub(super) fn schedule_switch_off(&mut self, name: &str) {
        let now_ms = self.now_ms;
        if !self.state.vms_on(name).any(occupies) {
            return;
        }
        if let Some(bmc) = self.state.hosts.get_mut(name).and_then(|host| host.bmc.as_mut()) {
            // Store at least 1, because 0 means "not scheduled" and a test's clock can be 0.
            bmc.switching_off_ms = now_ms.max(1);
        }
    }

    pub(crate) fn set_host_bmc(&mut self, asked: &SetHostBmcRequest) -> Applied {
        let (now_ms, caller, name) = (self.now_ms, self.caller, &asked.name);
        let texts = [
            ("url", &asked.url, TEXT_BYTES_MAX),
            ("user", &asked.user, TEXT_BYTES_MAX),
            ("password", &asked.password, TEXT_BYTES_MAX),
            ("certificate", &asked.certificate, CERTIFICATE_BYTES_MAX),
        ];
        if let Some((field, text, most)) = texts.into_iter().find(|(_, text, most)| text.len() > *most) {
            let message = format!("{field} has {} bytes, at most {most} are allowed", text.len());
            return Err(ApiError::new(Code::InvalidArgument, message).field(field));
        }
        let bmc = new_bmc(self.state, asked)?;
        let host = self.known_host("name", name)?;
        check_not_switching_off(host)?;
        let labels = changed_labels(
            &host.labels,
            ("set_labels", &asked.set_labels),
            ("remove_labels", &asked.remove_labels),
        )?;
        host.changed_ms = now_ms;
        let (is_down, may_be_dead) = (host.state() == HostState::Down, is_lost(host));
        let message = if asked.url.is_empty() {
            host.bmc = None;
            self.state.bmc_logins.remove(name);
            format!("{caller} removed the BMC of {name}: the cluster cannot switch the host off any more")
        } else {
            host.bmc = Some(Bmc {
                switching_on: host.bmc.as_ref().is_some_and(|bmc| bmc.switching_on),
                ..bmc
            });
            let login = BmcLogin {
                host: name.clone(),
                user: asked.user.clone(),
                password: asked.password.clone(),
                certificate: asked.certificate.clone(),
            };
            self.state.bmc_logins.insert(name.clone(), login);
            let url = fields::quoted(&asked.url);
            format!(
                "{caller} set the BMC of {name} to {url}: the cluster switches the host off when it is lost"
            )
        };
        self.host_event(event_kind!("host.bmc"), name, message);
        self.compare_bmcs();
        self.store_host_labels(name, labels);
        if is_down && asked.url.is_empty() {
            self.finish_leased_stops(name);
        } else if may_be_dead {
            self.schedule_switch_off(name);
        }
        Ok(self.host_response(name))
    }

    /// Commits the order to switch a host off. The leader has already waited as long as [`power_cut`] requires.
    pub(crate) fn order_switch_off(&mut self, order: &OrderSwitchOff) -> Applied {
        let name = &order.host;
        let allowed = power_cut(self.state, name, order.since_ms);
        let bmc = self.pending_switch_off(name, order.since_ms)?;
        allowed?;
        check_bmc_identity(bmc)?;
        if !std::mem::replace(&mut bmc.ordered, true) {
            // Keep the first reading: a later leader repeats the order, and may find the host already switched off.
            bmc.found_off = order.found_off;
            let message = format!("{name} is lost with VMs: its BMC switches it off");
            self.host_event(event_kind!("host.switching_off"), name, message);
        }
        Ok(self.host_response(name))
    }

    /// The host's BMC, if the switch-off scheduled at `since_ms` is still pending.
    fn pending_switch_off(&mut self, name: &str, since_ms: u64) -> Result<&mut Bmc, ApiError> {
        let host = self.known_host("host", name)?;
        let may_be_dead = is_lost(host);
        let bmc = host.bmc.as_mut().filter(|bmc| bmc.switching_off_ms == since_ms);
        bmc.filter(|_| may_be_dead && since_ms > 0).ok_or_else(|| {
            let message = format!("{name} need not be switched off any more");
            ApiError::new(Code::HostUp, message).field("host")
        })
    }

    pub(crate) fn end_switch_off(&mut self, end: &EndSwitchOff) -> Applied {
        let name = &end.host;
        let is_cancelled = end
            .reason
            .as_ref()
            .is_some_and(|why| why.code == Code::Cancelled.as_str());
        if is_cancelled && self.state.feature_level >= SELECTIVE_FENCING {
            return self.cancel_switch_off(name, end.since_ms);
        }
        let records_switch_on = self.state.feature_level >= SWITCH_ONS;
        let bmc = self.pending_switch_off(name, end.since_ms)?;
        if end.reason.is_none() {
            check_bmc_identity(bmc)?;
        }
        let found_off = std::mem::take(&mut bmc.found_off);
        // Keep a pending switch-on: it means that the cluster itself switched the host off.
        bmc.switching_on = records_switch_on && end.reason.is_none() && (bmc.switching_on || !found_off);
        let stays_off = found_off && !bmc.switching_on;
        (bmc.switching_off_ms, bmc.ordered) = (0, false);
        bmc.problem = end.reason.as_ref().map(bounded);
        if let Some(why) = &end.reason {
            let mut message = format!("{name} could not be switched off: {}", bounded(why).message);
            let must_stay_on = why.code == Code::ControllerNeeded.as_str();
            if !must_stay_on {
                message = format!("{message}. After it is off, run `ctl host confirm-off {name}`");
            }
            self.host_event(event_kind!("host.not_switched_off"), name, message);
            self.finish_leased_stops(name);
            return Ok(self.host_response(name));
        }
        self.set_down_if_unreachable(name);
        self.on_host_off(name, BMC);
        if stays_off {
            let message = format!(
                "{name} stays off, because its BMC reported it off before the cluster acted. Switch it on by hand"
            );
            self.host_event(event_kind!("host.left_off"), name, message);
        }
        for vm in self.unreachable_vms_on(name) {
            let about = self.vm_mut(&vm);
            // VMs with an expired lease are restarted by the normal failover.
            let has_lease = !about.without_lease && about.state() != VmState::Stopping;
            if !(has_lease && is_highly_available(about) || self.block_if_suspect(&vm)) {
                self.release_lost_run(&vm, name, BMC);
            }
        }
        Ok(self.host_response(name))
    }

    fn cancel_switch_off(&mut self, name: &str, since_ms: u64) -> Applied {
        let is_needed = is_needed(self.state, name);
        let bmc = self.pending_switch_off(name, since_ms)?;
        if is_needed || bmc.ordered {
            let message = format!("{name} must still be switched off");
            return Err(ApiError::new(Code::HostDown, message).field("host"));
        }
        bmc.switching_off_ms = 0;
        let message = format!("{name} is not switched off, because no VM depends on it any more");
        self.host_event(event_kind!("host.left_on"), name, message);
        Ok(self.host_response(name))
    }

    /// No BMC will switch the lost host off, so the runs that were stopping there have ended with their leases. The
    /// leases of an unreachable host may still be valid.
    fn finish_leased_stops(&mut self, host: &str) {
        if self.state.feature_level < SELECTIVE_FENCING || self.state.host_is_up(host) {
            return;
        }
        for name in self.vms_on(host) {
            let vm = self.vm_mut(&name);
            if vm.state() == VmState::Stopping && !vm.without_lease {
                self.finish_run(&name, "its host is down");
            }
        }
    }

    pub(crate) fn end_switch_on(&mut self, end: &EndSwitchOn) -> Applied {
        let name = &end.host;
        let bmc = self.known_host("host", name)?.bmc.as_mut();
        if !bmc.is_some_and(|bmc| std::mem::take(&mut bmc.switching_on)) {
            return Ok(self.host_response(name));
        }
        if let Some(why) = &end.reason {
            let message = format!(
                "{name} could not be switched on again: {}. Switch it on by hand",
                bounded(why).message
            );
            self.host_event(event_kind!("host.not_switched_on"), name, message);
        } else {
            self.host_event(
                event_kind!("host.switched_on"),
                name,
                format!("{name} was switched on again"),
            );
        }
        Ok(self.host_response(name))
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::command::Kind;
    use drover_proto::v1::{
        Command, CreateVm, HostCapacity, HostDown, HostSpec, HostUp, Image, PlaceVm, RaiseFeatureLevel,
        ReportVmRequest, RestartPolicy, VmSpec,
    };

    use super::*;
    use crate::levels::FEATURE_LEVEL;
    use crate::{apply, into_result, needs_failover};

    fn change(state: &mut State, kind: Kind) -> Result<(), ApiError> {
        let command = Command {
            now_ms: 7,
            kind: Some(kind),
            ..Command::default()
        };
        into_result(apply(state, &command).0).map(drop)
    }

    /// `a` (highly available) and `b` (without a lease) run on host1, which has a BMC and is lost.
    fn host1_is_lost() -> State {
        let mut state = State::default();
        change(
            &mut state,
            Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: FEATURE_LEVEL }),
        )
        .unwrap();
        for host in ["host1", "host2"] {
            let spec = HostSpec {
                name: host.into(),
                agent_addr: "10.0.0.1:1".into(),
                migration_ip: "10.0.0.1".into(),
                installation: host.into(),
                capacity: Some(HostCapacity {
                    cpus: 4,
                    memory_mib: 1_024,
                }),
                images: vec![Image {
                    name: "probe".into(),
                    kind: "elf-pvh".into(),
                    ..Image::default()
                }],
                ..HostSpec::default()
            };
            change(&mut state, Kind::RegisterHost(spec)).unwrap();
        }
        for (vm, restart) in [("a", RestartPolicy::OnFailure), ("b", RestartPolicy::Never)] {
            let mut spec = VmSpec {
                name: vm.into(),
                vcpus: 1,
                memory_mib: 64,
                kernel: "probe".into(),
                ..VmSpec::default()
            };
            spec.set_restart(restart);
            change(
                &mut state,
                Kind::CreateVm(CreateVm {
                    spec: Some(spec),
                    start: true,
                }),
            )
            .unwrap();
            let place = PlaceVm {
                vm: vm.into(),
                host: "host1".into(),
                expected_epoch: 0,
            };
            change(&mut state, Kind::PlaceVm(place)).unwrap();
            let mut report = ReportVmRequest {
                host: "host1".into(),
                vm: vm.into(),
                epoch: 1,
                ..Default::default()
            };
            report.set_state(VmState::Running);
            change(&mut state, Kind::ReportVm(report)).unwrap();
        }
        for host in ["host1", "host2"] {
            let bmc = SetHostBmcRequest {
                name: host.into(),
                url: format!("http://bmc-{host}"),
                password: "secret".into(),
                ..SetHostBmcRequest::default()
            };
            change(&mut state, Kind::SetHostBmc(bmc)).unwrap();
        }
        assert_eq!(power_orders(&state), []);
        change(&mut state, Kind::HostDown(HostDown { host: "host1".into() })).unwrap();
        state
    }

    fn order() -> Kind {
        Kind::OrderSwitchOff(OrderSwitchOff {
            host: "host1".into(),
            since_ms: 7,
            found_off: false,
        })
    }

    fn order_for_a_host_that_is_off() -> Kind {
        Kind::OrderSwitchOff(OrderSwitchOff {
            host: "host1".into(),
            since_ms: 7,
            found_off: true,
        })
    }

    fn end(why: Option<&str>) -> Kind {
        Kind::EndSwitchOff(EndSwitchOff {
            host: "host1".into(),
            since_ms: 7,
            reason: why.map(|why| ApiError::new(Code::BmcFailed, why).into()),
        })
    }

    #[test]
    fn vm_without_lease_is_rescheduled_only_after_bmc_power_off() {
        let mut state = host1_is_lost();
        let orders = power_orders(&state);
        assert_eq!(
            (orders.len(), orders[0].change, orders[0].login.password.as_str()),
            (1, PowerChange::Off { since_ms: 7 }, "secret")
        );
        assert!(needs_failover(&state, state.vm("a").unwrap()), "it has no disk");
        assert_eq!(state.vm("b").unwrap().state(), VmState::Unknown);
        let back = HostUp {
            host: "host1".into(),
            ..HostUp::default()
        };
        let mut returned = state.clone();
        change(&mut returned, Kind::HostUp(back.clone())).unwrap();
        assert!(
            change(&mut returned, order()).is_err(),
            "it has come back before its power was cut"
        );
        assert_eq!(returned.vm("b").unwrap().state(), VmState::Running);

        change(&mut state, order()).unwrap();
        change(&mut state, order()).expect("the next leader says it again");
        assert_eq!(
            change(&mut state, Kind::HostUp(back.clone())).unwrap_err().code,
            Code::HostDown
        );
        change(&mut state, end(None)).unwrap();
        assert!(
            needs_failover(&state, state.vm("a").unwrap()),
            "as after any loss"
        );
        assert_eq!(state.vm("b").unwrap().state(), VmState::Pending);
        assert!(change(&mut state, end(None)).is_err(), "it is over");
        change(&mut state, Kind::HostUp(back)).unwrap();
        assert_eq!(State::decode(&state.encode()).unwrap(), state);
    }

    #[test]
    fn bmc_powers_host_back_on_only_if_it_was_initially_on() {
        let (on, off) = (order(), order_for_a_host_that_is_off());
        for (orders, is_switched_on) in [([&on, &off], true), ([&off, &on], false)] {
            let mut state = host1_is_lost();
            for order in orders {
                change(&mut state, order.clone()).unwrap();
            }
            change(&mut state, end(None)).unwrap();
            assert_eq!(power_orders(&state).len(), usize::from(is_switched_on));
            let is_left_off = state.events.values().any(|event| event.kind == "host.left_off");
            assert_eq!(is_left_off, !is_switched_on);
        }
    }

    #[test]
    fn bmc_check_applies_only_to_the_credentials_it_used() {
        let mut state = host1_is_lost();
        let rejected = |state: &State| {
            let access = crate::bmc_access(state, "host2").unwrap();
            let problem = ApiError::new(Code::BmcFailed, "wrong password");
            Kind::NoteBmcCheck(access.note(Some(problem), true))
        };
        let bmc = |state: &State| state.host("host2").unwrap().bmc.clone().unwrap();
        let first = rejected(&state);
        change(&mut state, first.clone()).unwrap();
        assert!(bmc(&state).login_rejected);
        assert_eq!(state.events.last().unwrap().kind, "host.bmc_unusable");
        let set = SetHostBmcRequest {
            name: "host2".into(),
            url: "http://bmc1".into(),
            password: "another".into(),
            ..SetHostBmcRequest::default()
        };
        change(&mut state, Kind::SetHostBmc(set)).unwrap();
        change(&mut state, first).unwrap();
        assert_eq!(
            (bmc(&state).login_rejected, bmc(&state).check_problem),
            (false, None)
        );
    }

    #[test]
    fn failed_switch_off_is_repeated_when_the_login_works_again() {
        let mut state = host1_is_lost();
        let access = crate::bmc_access(&state, "host1").unwrap();
        let note = |login_rejected| Kind::NoteBmcCheck(access.note(None, login_rejected));
        change(&mut state, end(Some("refused"))).unwrap();
        for login_rejected in [false, true] {
            change(&mut state, note(login_rejected)).unwrap();
            assert_eq!(power_orders(&state), []);
        }
        change(&mut state, note(false)).unwrap();
        assert_eq!(power_orders(&state).len(), 1);
        assert_eq!(state.host("host1").unwrap().bmc.as_ref().unwrap().problem, None);
    }

    #[test]
    fn bmc_does_not_switch_off_an_empty_host_or_a_majority_of_hosts() {
        let mut state = host1_is_lost();
        change(&mut state, Kind::HostDown(HostDown { host: "host2".into() })).unwrap();
        assert_eq!(power_orders(&state).len(), 1);
        let refused = change(&mut state, order()).unwrap_err();
        assert!(refused.message.contains("2 of 2 hosts are lost"), "{refused}");
    }

    #[test]
    fn only_leased_vms_fail_over_if_bmc_power_off_fails() {
        let mut state = host1_is_lost();
        change(&mut state, end(Some("no route"))).unwrap();
        assert!(needs_failover(&state, state.vm("a").unwrap()));
        assert_eq!(state.vm("b").unwrap().state(), VmState::Unknown);
        let problem = state.host("host1").unwrap().bmc.as_ref().unwrap().problem.clone();
        assert_eq!(problem.unwrap().message, "no route");
        assert_eq!(power_orders(&state), []);
    }
}
