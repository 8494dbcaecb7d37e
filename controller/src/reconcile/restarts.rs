//! Restarts failed VMs according to their policy: sets them to pending, and `starts` finds a host.
//!
//! The backoff doubles each time, so that a guest that fails immediately does not overload the cluster. Errors that a
//! restart cannot fix, such as an invalid kernel or a damaged snapshot, are not retried.

use std::time::Duration;

use drover_proto::text;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{VmPending, VmState};
use drover_state::{State, Topic};

use super::{Clock, Reconciler};

pub(super) struct Restarts;

impl Reconciler for Restarts {
    const NAME: &'static str = "restarts";
    const PERIOD: Duration = Duration::from_secs(1);
    const TOPIC: Option<Topic> = Some(Topic::Starts);

    fn is_idle(&self, state: &State) -> bool {
        state.waiting_vms().next().is_none()
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        let mut commands = Vec::new();
        for vm in state
            .waiting_vms()
            .filter(|vm| vm.state() == VmState::Failed && drover_state::may_restart(state, vm))
        {
            let Some(spec) = vm.spec.as_ref() else { continue };
            let why = vm.reason.clone().unwrap_or_default();
            if drover_state::is_permanent(&why) || now.unix_ms < vm.next_start_ms {
                continue;
            }
            let message = match drover_state::is_disk_locked(&why) {
                true => text!["waits for its disk: ", &why],
                false => text![format!("restart {}: ", vm.restarts + 1), &why],
            };
            let reason = Some(message.into_reason(&why.code));
            commands.push(Kind::VmPending(VmPending {
                vm: spec.name.clone(),
                reason,
            }));
        }
        commands
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::Code;
    use drover_proto::v1::{CreateVm, PlaceVm, RaiseFeatureLevel, Reason, ReportVmRequest, RestartPolicy};
    use drover_state::levels::FEATURE_LEVEL;

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, now, vm_spec};

    fn failed(policy: RestartPolicy, code: Code) -> State {
        let mut state = cluster();
        let level = FEATURE_LEVEL;
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        let mut spec = vm_spec("vm1", 64);
        spec.set_restart(policy);
        apply(
            &mut state,
            Kind::CreateVm(CreateVm {
                spec: Some(spec),
                start: true,
            }),
        );
        apply(
            &mut state,
            Kind::PlaceVm(PlaceVm {
                vm: "vm1".into(),
                host: "host1".into(),
                expected_epoch: 0,
            }),
        );
        let mut report = ReportVmRequest {
            host: "host1".into(),
            vm: "vm1".into(),
            epoch: 1,
            ..Default::default()
        };
        report.set_state(VmState::Failed);
        report.reason = Some(Reason {
            code: code.as_str().into(),
            message: "it died".into(),
            details: Vec::new(),
        });
        apply(&mut state, Kind::ReportVm(report));
        state
    }

    #[test]
    fn failed_vm_is_restarted_according_to_its_policy() {
        let mut state = failed(RestartPolicy::OnFailure, Code::VmmDied);
        let next_start_ms = state.vm("vm1").unwrap().next_start_ms;
        assert!(next_start_ms > 0);
        let at = |unix_ms| Clock { unix_ms, ..now() };
        assert!(Restarts.plan(&state, at(next_start_ms - 1)).is_empty());
        let commands = Restarts.plan(&state, at(next_start_ms));
        let [Kind::VmPending(pending)] = commands.as_slice() else {
            panic!("not one restart: {commands:?}")
        };
        assert_eq!(pending.reason.as_ref().unwrap().message, "restart 1: it died");
        apply(&mut state, commands[0].clone());
        assert_eq!(state.vm("vm1").unwrap().restarts, 1);
        assert!(Restarts.plan(&state, at(next_start_ms)).is_empty());
    }

    #[test]
    fn disk_lock_failure_does_not_count_as_a_restart_attempt() {
        let mut state = failed(RestartPolicy::OnFailure, Code::DiskLocked);
        let died = failed(RestartPolicy::OnFailure, Code::VmmDied);
        let next_start_ms = |state: &State| state.vm("vm1").unwrap().next_start_ms;
        assert_eq!(next_start_ms(&state) - next_start_ms(&died), 5_000 - 1_000);
        let commands = Restarts.plan(&state, later());
        apply(&mut state, commands[0].clone());
        let vm = state.vm("vm1").unwrap();
        assert_eq!((vm.state(), vm.restarts), (VmState::Pending, 0));
        assert_eq!(vm.reason.as_ref().unwrap().message, "waits for its disk: it died");
    }

    fn later() -> Clock {
        Clock {
            unix_ms: u64::MAX,
            ..now()
        }
    }

    #[test]
    fn vm_is_not_restarted_with_policy_never_or_an_invalid_kernel() {
        assert!(
            Restarts
                .plan(&failed(RestartPolicy::Never, Code::VmmDied), later())
                .is_empty()
        );
        assert!(
            Restarts
                .plan(&failed(RestartPolicy::OnFailure, Code::KernelInvalid), later())
                .is_empty()
        );
    }
}
