//! Admission control: whether the cluster's policy allows a request, before it is proposed.
//!
//! The leader checks this on a copy of the state, because it is slow with many VMs and must not block others. Requests
//! are checked one after the other, so that two starts do not count on the same capacity.

use drover_proto::ApiError;
use drover_proto::v1::{
    ChangeVmRequest, CreateVmRequest, DrainHostRequest, DrainPhase, RestoreVmRequest, StartVmRequest,
    UpdateVmRequest,
};
use drover_state::{State, admission, drain_phase};
use tokio::sync::MutexGuard;

use crate::api::calls::on_leader::Call;

/// Checks a request against the policy; `None` if the policy does not concern it.
pub(crate) type AdmissionCheck<Req> = Option<fn(&State, &Req) -> Result<(), ApiError>>;

/// Held until the request is in the log.
pub(crate) struct AdmissionGuard<'a>(#[allow(dead_code, reason = "held")] Option<MutexGuard<'a, ()>>);

/// Runs `question`, if the policy is enforced, while no other request is being checked.
pub(crate) async fn check_admission<'a, Req>(
    call: &'a Call,
    request: &Req,
    question: AdmissionCheck<Req>,
) -> Result<AdmissionGuard<'a>, ApiError> {
    let is_enforced = |state: &State| state.policy().enforce;
    let Some(question) = question.filter(|_| call.api.consensus.read(is_enforced)) else {
        return Ok(AdmissionGuard(None));
    };
    let turn = call.api.admission.lock().await;
    let state = call.api.consensus.read(Clone::clone);
    question(&state, request)?;
    Ok(AdmissionGuard(Some(turn)))
}

/// Whether the VM already counts because it should be running.
fn is_desired(state: &State, vm: &str) -> bool {
    state.vm(vm).is_some_and(|vm| vm.desired_running)
}

pub(crate) fn create(state: &State, request: &CreateVmRequest) -> Result<(), ApiError> {
    match &request.spec {
        Some(spec) if request.start && state.vm(&spec.name).is_none() => admission::admit_start(state, spec),
        _ => Ok(()),
    }
}

pub(crate) fn start(state: &State, request: &StartVmRequest) -> Result<(), ApiError> {
    let spec = state.vm(&request.name).and_then(|vm| vm.spec.as_ref());
    match spec.filter(|_| !is_desired(state, &request.name)) {
        Some(spec) => admission::admit_start(state, spec),
        None => Ok(()),
    }
}

pub(crate) fn restore(state: &State, request: &RestoreVmRequest) -> Result<(), ApiError> {
    let snapshot = state.snapshot_of(&request.vm, &request.snapshot, "snapshot");
    let Some(mut spec) = snapshot.ok().and_then(|snapshot| snapshot.spec.clone()) else {
        // The proposal reports the error.
        return Ok(());
    };
    if !request.clone.is_empty() {
        spec.name.clone_from(&request.clone);
    }
    if is_desired(state, &spec.name) {
        return Ok(());
    }
    admission::admit_start(state, &spec)
}

pub(crate) fn resize(state: &State, request: &ChangeVmRequest) -> Result<(), ApiError> {
    admission::admit_resize(state, &request.vm, request.vcpus, request.memory_mib)
}

pub(crate) fn update(state: &State, request: &UpdateVmRequest) -> Result<(), ApiError> {
    admission::admit_resize(state, &request.vm, request.vcpus, request.memory_mib)
}

pub(crate) fn drain(state: &State, request: &DrainHostRequest) -> Result<(), ApiError> {
    match state.host(&request.name) {
        Some(host) if drain_phase(host) != DrainPhase::Moving => {
            drover_state::drain::admit(state, &request.name)
        }
        _ => Ok(()),
    }
}
