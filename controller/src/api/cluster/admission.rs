//! Admission control: whether the cluster's policy allows a request, before it is proposed.
//!
//! Checks are serialized in turns. A turn lasts until its requests are in the log, so that two starts cannot claim the
//! same capacity. Waiting starts share a turn if the policy allows all of them, and are otherwise checked one by one.

use std::collections::BTreeSet;
use std::sync::Arc;

use drover_proto::ApiError;
use drover_proto::v1::{
    ChangeVmRequest, CloneVmRequest, CreateVmRequest, DrainHostRequest, DrainPhase, RestoreVmRequest,
    StartVmRequest, UpdateVmRequest, VmSpec,
};
use drover_state::{State, admission, drain_phase};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::api::calls::turns::Turns;
use crate::threads::compute;

/// Computes the capacity that a request needs. `None` if admission control does not apply.
pub(crate) type AdmissionCheck<Req> = Option<fn(&Req) -> Option<Demand>>;

/// The admission permit, held until the request is in the log.
pub(crate) type Turn = Arc<OwnedSemaphorePermit>;

#[derive(Clone)]
pub(crate) enum Demand {
    Create(VmSpec),
    Start(String),
    Restore(RestoreVmRequest),
    Clone(CloneVmRequest),
    Resize { vm: String, vcpus: u32, memory_mib: u64 },
    Drain(String),
}

pub(crate) struct Admission {
    turns: Turns,
    /// Waiting requests that can be checked together in the next turn.
    waiting: Mutex<Vec<(Demand, oneshot::Sender<Turn>)>>,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            turns: Turns::new(1),
            waiting: Mutex::default(),
        }
    }
}

impl Admission {
    pub(crate) async fn admit(
        &self,
        caller: &str,
        demand: Demand,
        state: impl FnOnce() -> State,
    ) -> Result<Turn, ApiError> {
        let waiting = || self.waiting.lock();
        let (share, shared) = oneshot::channel();
        waiting().push((demand.clone(), share));
        let turn = tokio::select! {
            biased;
            Ok(turn) = shared => return Ok(turn),
            turn = self.turns.take(caller) => Arc::new(turn),
        };
        // This also removes the current request, whose channel is closed by now.
        waiting().retain(|(_, share)| !share.is_closed());
        let state = state();
        compute(|| {
            let Some(own) = demand.started_vm(&state) else {
                return demand.check_other(&state);
            };
            let (others, mut names) = (
                std::mem::take(&mut *waiting()).into_iter(),
                BTreeSet::from([own.name.clone()]),
            );
            let (specs, shares): (Vec<_>, Vec<_>) = others
                .filter_map(|(demand, share)| Some((demand.started_vm(&state)?, share)))
                .filter(|(spec, _)| names.insert(spec.name.clone()))
                .unzip();
            let all: Vec<&VmSpec> = [&own].into_iter().chain(&specs).collect();
            if shares.is_empty() || !admission::admits_all(&state, &all) {
                return admission::admit_start(&state, &own);
            }
            for share in shares {
                // The waiting request may have been cancelled.
                let _ = share.send(turn.clone());
            }
            Ok(())
        })?;
        Ok(turn)
    }
}

impl Demand {
    /// The VM that would start. `None` if the VM should already be running, or is unknown; `apply` reports an unknown VM.
    fn started_vm(&self, state: &State) -> Option<VmSpec> {
        let spec = match self {
            Self::Create(spec) if state.vm(&spec.name).is_none() => spec.clone(),
            Self::Start(vm) => state.vm(vm)?.spec.clone()?,
            Self::Clone(request) => VmSpec {
                name: request.clone.clone(),
                host: String::new(),
                // The clone of a stopped VM does not start.
                ..state
                    .vm(&request.vm)
                    .filter(|vm| vm.desired_running)?
                    .spec
                    .clone()?
            },
            Self::Restore(request) => {
                let mut spec = state
                    .snapshot_of(&request.vm, &request.snapshot, "snapshot")
                    .ok()
                    .filter(|snapshot| !snapshot.disks_only && !request.disks_only)?
                    .spec
                    .clone()?;
                // The restored VM gets the original's current restart policy.
                if let Some(now) = state.vm_with_uuid(&spec.uuid).and_then(|vm| vm.spec.as_ref())
                    && state.feature_level() >= drover_state::levels::COPY_RULES
                {
                    spec.restart = now.restart;
                }
                if !request.clone.is_empty() {
                    spec.name.clone_from(&request.clone);
                }
                spec
            }
            _ => return None,
        };
        state
            .vm(&spec.name)
            .is_none_or(|vm| !vm.desired_running)
            .then_some(spec)
    }

    fn check_other(&self, state: &State) -> Result<(), ApiError> {
        match self {
            Self::Resize {
                vm,
                vcpus,
                memory_mib,
            } => admission::admit_resize(state, vm, *vcpus, *memory_mib),
            Self::Drain(name)
                if state
                    .host(name)
                    .is_some_and(|host| drain_phase(host) != DrainPhase::Moving) =>
            {
                drover_state::drain::admit(state, name)
            }
            _ => Ok(()),
        }
    }

    fn resize(vm: &str, vcpus: u32, memory_mib: u64) -> Option<Self> {
        (vcpus != 0 || memory_mib != 0).then(|| Self::Resize {
            vm: vm.to_owned(),
            vcpus,
            memory_mib,
        })
    }
}

pub(crate) fn create(request: &CreateVmRequest) -> Option<Demand> {
    request.spec.clone().filter(|_| request.start).map(Demand::Create)
}

pub(crate) fn start(request: &StartVmRequest) -> Option<Demand> {
    Some(Demand::Start(request.name.clone()))
}

pub(crate) fn restore(request: &RestoreVmRequest) -> Option<Demand> {
    Some(Demand::Restore(request.clone()))
}

pub(crate) fn clone(request: &CloneVmRequest) -> Option<Demand> {
    Some(Demand::Clone(request.clone()))
}

pub(crate) fn resize(request: &ChangeVmRequest) -> Option<Demand> {
    Demand::resize(&request.vm, request.vcpus, request.memory_mib)
}

pub(crate) fn update(request: &UpdateVmRequest) -> Option<Demand> {
    Demand::resize(&request.vm, request.vcpus, request.memory_mib)
}

pub(crate) fn drain(request: &DrainHostRequest) -> Option<Demand> {
    Some(Demand::Drain(request.name.clone()))
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use drover_proto::v1::command::Kind;
    use drover_proto::v1::{CreateVm, Policy, RestartPolicy, SetPolicyRequest};
    use futures_util::future::join_all;

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, vm_spec};

    /// Creates ten VMs at once on three hosts of 1 GiB; returns the number of admitted VMs, and of turns.
    async fn create_ten(memory_mib: u64) -> (usize, usize) {
        let (state, admission, turns) = (RefCell::new(cluster()), Admission::default(), Cell::new(0));
        let policy = Some(Policy {
            enforce: true,
            failures_to_tolerate: 1,
            ..Policy::default()
        });
        apply(
            &mut state.borrow_mut(),
            Kind::SetPolicy(SetPolicyRequest {
                policy,
                ..Default::default()
            }),
        );
        let read = || {
            turns.set(turns.get() + 1);
            state.borrow().clone()
        };
        let create = async |number| {
            let mut spec = vm_spec(&format!("vm{number}"), memory_mib);
            spec.set_restart(RestartPolicy::OnFailure);
            if let Ok(_turn) = admission
                .admit("user/ada", Demand::Create(spec.clone()), read)
                .await
            {
                tokio::task::yield_now().await;
                apply(
                    &mut state.borrow_mut(),
                    Kind::CreateVm(CreateVm {
                        spec: Some(spec),
                        start: true,
                    }),
                );
            }
        };
        join_all((0..10).map(create)).await;
        (state.borrow().vms().count(), turns.get())
    }

    #[tokio::test]
    async fn concurrent_starts_are_batched_without_overcommitting() {
        assert_eq!(create_ten(16).await, (10, 2));
        assert_eq!(create_ten(500).await.0, 4);
    }
}
