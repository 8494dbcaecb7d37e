//! Forces off a guest that does not shut down in time, for a shutdown or a restart.
//!
//! The time is counted by the leader's monotonic clock since it first saw the request. So neither a changed system
//! clock nor a new leader, which starts counting again, shortens the timeout.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{ForceOffVm, VmState};
use drover_state::{State, Topic, epoch_of, host_of};

use super::{Clock, Reconciler};

/// When each request was first seen, by VM, epoch and request number. Each run numbers its requests from 1.
#[derive(Default)]
pub(super) struct Shutdowns(BTreeMap<(String, u64, u64), Instant>);

impl Reconciler for Shutdowns {
    const NAME: &'static str = "shutdowns";
    const PERIOD: Duration = Duration::from_secs(1);
    const TOPIC: Option<Topic> = Some(Topic::Shutdowns);

    fn begin(&mut self, _term: u64) {
        self.0.clear();
    }

    fn is_idle(&self, state: &State) -> bool {
        state.vms_shutting_down().next().is_none()
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        let before = std::mem::take(&mut self.0);
        let mut commands = Vec::new();
        for vm in state.vms_shutting_down() {
            // A VM that is to start again is not forced off while its host is lost; its timeout restarts when the host returns.
            let is_lost = vm.state() == VmState::Unknown || state.check_not_unreachable(host_of(vm)).is_err();
            let waits = vm.state() == VmState::Stopping || (vm.desired_running && is_lost);
            if vm.force_after_ms == 0 || waits {
                continue;
            }
            let Some(spec) = vm.spec.as_ref() else { continue };
            let request = (spec.name.clone(), epoch_of(vm), vm.shutdown);
            // A request that the guest has taken along in a migration keeps its time.
            let is_carried = vm.shutdown == vm.handed_over_shutdown;
            let first = (spec.name.clone(), if is_carried { 0 } else { request.1 }, 0);
            let seen = before
                .range(first..=request.clone())
                .rfind(|((.., number), _)| *number == vm.shutdown);
            let since = seen.map_or(now.instant, |(_, since)| *since);
            if now.instant.saturating_duration_since(since) >= Duration::from_millis(vm.force_after_ms) {
                commands.push(Kind::ForceOffVm(ForceOffVm {
                    vm: spec.name.clone(),
                    epoch: epoch_of(vm),
                    shutdown: vm.shutdown,
                }));
            }
            self.0.insert(request, since);
        }
        commands
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{
        CreateVm, DeleteVm, HostDown, NoteUnreachable, PlaceVm, ReportVmRequest, RestartVmRequest,
        ShutdownVm, StartVm,
    };
    use drover_proto::{ApiError, Code};

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, now, vm_spec};

    fn shutdown(force_after_ms: u64) -> Kind {
        Kind::ShutdownVm(ShutdownVm {
            name: "vm1".into(),
            force_after_ms,
        })
    }

    fn running() -> State {
        let mut state = cluster();
        let spec = Some(vm_spec("vm1", 64));
        apply(&mut state, Kind::CreateVm(CreateVm { spec, start: true }));
        let place = PlaceVm {
            vm: "vm1".into(),
            host: "host1".into(),
            expected_epoch: 0,
        };
        apply(&mut state, Kind::PlaceVm(place));
        let mut report = ReportVmRequest {
            host: "host1".into(),
            vm: "vm1".into(),
            epoch: 1,
            ..Default::default()
        };
        report.set_state(VmState::Running);
        apply(&mut state, Kind::ReportVm(report));
        state
    }

    fn later(now: Clock, ms: u64) -> Clock {
        Clock {
            instant: now.instant + Duration::from_millis(ms),
            ..now
        }
    }

    #[test]
    fn guest_is_forced_off_when_its_shutdown_timeout_expires() {
        let (mut state, begin) = (running(), now());
        let mut task = Shutdowns::default();
        apply(&mut state, shutdown(0));
        assert!(
            task.plan(&state, later(begin, 1_000_000)).is_empty(),
            "as long as it takes"
        );
        apply(&mut state, shutdown(5_000));
        assert!(task.plan(&state, begin).is_empty());
        assert!(task.plan(&state, later(begin, 4_999)).is_empty());
        // A new leader restarts the shutdown timeout, so it plans nothing yet.
        assert!(Shutdowns::default().plan(&state, later(begin, 9_000)).is_empty());
        let commands = task.plan(&state, later(begin, 5_000));
        assert_eq!(commands.len(), 1);
        apply(&mut state, commands[0].clone());
        assert_eq!(state.vm("vm1").unwrap().state(), VmState::Stopping);
        assert!(task.plan(&state, later(begin, 9_000)).is_empty());
    }

    #[test]
    fn restart_is_forced_once_after_its_timeout() {
        let (mut state, begin) = (running(), now());
        let mut task = Shutdowns::default();
        let restart = RestartVmRequest {
            name: "vm1".into(),
            force_after_ms: 10,
            ..Default::default()
        };
        apply(&mut state, Kind::RestartVm(restart));
        assert!(task.plan(&state, begin).is_empty());
        let force = task.plan(&state, later(begin, 10)).remove(0);
        apply(&mut state, force);
        let vm = state.vm("vm1").unwrap();
        assert!(vm.state() == VmState::Stopping && vm.desired_running && vm.restarting);
        assert!(task.plan(&state, later(begin, 20)).is_empty());
    }

    #[test]
    fn a_restart_is_not_forced_while_its_host_is_lost() {
        let (mut state, begin) = (running(), now());
        let mut task = Shutdowns::default();
        let restart = RestartVmRequest {
            name: "vm1".into(),
            force_after_ms: 10,
            ..Default::default()
        };
        apply(&mut state, Kind::RestartVm(restart));
        task.plan(&state, begin);
        apply(&mut state, Kind::HostDown(HostDown { host: "host1".into() }));
        assert!(task.plan(&state, later(begin, 10)).is_empty());
    }

    #[test]
    fn a_restart_is_not_forced_while_its_host_is_unreachable() {
        let (mut state, begin) = (running(), now());
        let mut task = Shutdowns::default();
        let restart = RestartVmRequest {
            name: "vm1".into(),
            force_after_ms: 10,
            ..Default::default()
        };
        apply(&mut state, Kind::RestartVm(restart));
        task.plan(&state, begin);
        let note = NoteUnreachable {
            host: "host1".into(),
            reason: Some(ApiError::new(Code::HeardByWitnesses, "for the test").into()),
        };
        apply(&mut state, Kind::NoteUnreachable(note));
        assert!(task.plan(&state, later(begin, 10)).is_empty());
    }

    #[test]
    fn a_new_vm_does_not_inherit_the_timer_of_a_deleted_one() {
        let (mut state, begin) = (running(), now());
        let mut task = Shutdowns::default();
        apply(&mut state, shutdown(10));
        task.plan(&state, begin);
        apply(
            &mut state,
            Kind::DeleteVm(DeleteVm {
                name: "vm1".into(),
                purge: false,
            }),
        );
        let stopped = ReportVmRequest {
            host: "host1".into(),
            vm: "vm1".into(),
            epoch: 1,
            state: VmState::Stopped.into(),
            ..Default::default()
        };
        apply(&mut state, Kind::ReportVm(stopped));
        let spec = Some(vm_spec("vm1", 64));
        apply(&mut state, Kind::CreateVm(CreateVm { spec, start: true }));
        let place = PlaceVm {
            vm: "vm1".into(),
            host: "host1".into(),
            expected_epoch: 1,
        };
        apply(&mut state, Kind::PlaceVm(place));
        apply(&mut state, shutdown(10));
        assert!(task.plan(&state, later(begin, 10)).is_empty());
        assert_eq!(task.plan(&state, later(begin, 20)).len(), 1);
    }

    #[test]
    fn stale_force_off_is_rejected_after_the_vm_is_started_again() {
        let (mut state, begin) = (running(), now());
        let mut task = Shutdowns::default();
        apply(&mut state, shutdown(10));
        task.plan(&state, begin);
        let late = task.plan(&state, later(begin, 10)).remove(0);
        apply(&mut state, Kind::StartVm(StartVm { name: "vm1".into() }));
        // The next request has its own timeout.
        apply(&mut state, shutdown(10));
        let command = drover_proto::v1::Command {
            kind: Some(late),
            ..Default::default()
        };
        let fault = drover_state::into_result(drover_state::apply(&mut state, &command).0).unwrap_err();
        assert_eq!(fault.code, Code::VmState);
        assert_eq!(state.vm("vm1").unwrap().state(), VmState::Running);
        assert!(task.plan(&state, later(begin, 15)).is_empty());
    }
}
