//! The power state of a VM, and the action that changes it.
//!
//! `Off` lets another machine take over, so it is reported only for the leader's [`VmPower::Off`]. `PoweringOff` is
//! never reported, because Ironic treats it as `Off`.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use drover_proto::v1::{
    RestartVmRequest, SendNmiRequest, ShutdownVmRequest, StartVmRequest, StopVmRequest, Vm, VmPower, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::occupies;
use serde_json::{Value, json};

use crate::protocol::call::{Answer, Call};
use crate::protocol::fault::Fault;
use crate::protocol::input::words;
use crate::protocol::resource::status;

const RESET: &str = "ComputerSystem.Reset";

#[derive(Clone, Copy)]
enum Reset {
    Start,
    Stop,
    Shutdown,
    Restart { force: bool },
    Nmi,
}

const RESETS: [(&str, Reset); 7] = [
    ("On", Reset::Start),
    ("ForceOn", Reset::Start),
    ("ForceOff", Reset::Stop),
    ("GracefulShutdown", Reset::Shutdown),
    ("ForceRestart", Reset::Restart { force: true }),
    ("GracefulRestart", Reset::Restart { force: false }),
    ("Nmi", Reset::Nmi),
];

pub(super) fn state(vm: &Vm) -> Result<&'static str, Fault> {
    match vm.power() {
        VmPower::Off => Ok("Off"),
        VmPower::Starting => Ok("PoweringOn"),
        VmPower::On => Ok("On"),
        VmPower::Unspecified if occupies(vm) => Ok("On"),
        VmPower::Unspecified => {
            let message = "the leader is too old to confirm that the VM is off; upgrade it";
            Err(ApiError::new(Code::NoLeader, message).into())
        }
    }
}

/// Whether the VM may be running although the cluster knows of no active run.
fn is_uncertain(vm: &Vm) -> bool {
    vm.power() == VmPower::On && !occupies(vm)
}

pub(super) fn status_of(vm: &Vm) -> Value {
    let (state, health) = match vm.state() {
        _ if is_uncertain(vm) => ("UnavailableOffline", "Critical"),
        VmState::Running
            if vm
                .reason
                .as_ref()
                .is_some_and(|why| drover_views::impairs_guest(&why.code)) =>
        {
            ("Enabled", "Critical")
        }
        VmState::Running if vm.last_crash.as_ref().is_some_and(|crash| crash.current) => {
            ("Enabled", "Critical")
        }
        VmState::Running | VmState::Stopping => ("Enabled", "OK"),
        VmState::Starting => ("Starting", "OK"),
        VmState::Pending => ("Starting", if vm.reason.is_some() { "Warning" } else { "OK" }),
        VmState::Stopped => ("StandbyOffline", "OK"),
        VmState::Failed => ("StandbyOffline", "Critical"),
        VmState::Paused => ("Quiesced", "Critical"),
        VmState::Unknown | VmState::Unspecified => ("UnavailableOffline", "Critical"),
    };
    status(state, health)
}

pub(super) fn reason(vm: &Vm) -> Option<&str> {
    if is_uncertain(vm) {
        return Some(
            "a run cannot be ruled out yet: its host is being switched off, or the cluster was restored and a host has \
             not reported; `ctl host list` shows the hosts that are down",
        );
    }
    vm.reason.as_ref().map(|why| why.message.as_str())
}

pub(super) fn action(system: &str) -> Value {
    json!({"target": format!("{system}/Actions/{RESET}"), "ResetType@Redfish.AllowableValues": words(&RESETS)})
}

/// Returns when the cluster has accepted the command. Clients then read the power state.
pub(super) async fn reset(call: &Call<'_>, vm: &str) -> Answer {
    let mut parameters = call.parameters(RESET)?;
    let reset = parameters.choice("ResetType", &RESETS)?;
    parameters.finish(&Value::Null)?;
    let (api, request_id, name) = (call.api, String::new(), vm.to_owned());
    let sent = match reset.ok_or_else(|| parameters.missing("ResetType"))? {
        Reset::Start => api.start_vm(call.with(StartVmRequest { request_id, name })),
        Reset::Stop => api.stop_vm(call.with(StopVmRequest { request_id, name })),
        Reset::Nmi => api.send_nmi(call.with(SendNmiRequest { request_id, name })),
        Reset::Shutdown => api.shutdown_vm(call.with(ShutdownVmRequest {
            name,
            ..ShutdownVmRequest::default()
        })),
        Reset::Restart { force } => api.restart_vm(call.with(RestartVmRequest {
            name,
            force,
            ..RestartVmRequest::default()
        })),
    };
    sent.await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
