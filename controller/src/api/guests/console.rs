//! The console of a VM: the leader finds the VM's host and forwards the call to its agent.
//!
//! If the VM migrates while a reader waits, the wait continues on the new host. Offsets stay valid, so the reader does
//! not notice.

use std::time::Duration;

use drover_pki::host_dns;
use drover_proto::codes::CODE_KEY;
use drover_proto::v1::{
    GetVmCrashRequest, GuestCrash, Host, HostState, ReadConsoleRequest, ReadConsoleResponse, Vm,
    WriteConsoleRequest, WriteConsoleResponse,
};
use drover_proto::{ApiError, Code};
use drover_state::State;
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::api::calls::channels::{Agent, agent_at};
use crate::api::calls::on_leader::{Call, is_transport_error, transport_cause};
use crate::api::wait_of;

/// How long an agent may take in addition to the requested wait.
pub(crate) const AGENT_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum bytes of one response.
const READ_BYTES_MAX: u32 = 1 << 20;
/// Maximum bytes of one write.
const WRITE_BYTES_MAX: usize = 64 << 10;

/// The host and epoch of a VM's VMM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VmLocation {
    pub(crate) host: String,
    pub(crate) agent_addr: String,
    pub(crate) epoch: u64,
}

impl VmLocation {
    /// The location of a host's agent, for calls that concern no VM.
    pub(crate) fn of_host(host: &Host) -> Self {
        let spec = host.spec.as_ref();
        Self {
            host: spec.map(|spec| spec.name.clone()).unwrap_or_default(),
            agent_addr: spec.map(|spec| spec.agent_addr.clone()).unwrap_or_default(),
            epoch: 0,
        }
    }
}

pub(crate) async fn read(call: Call, request: ReadConsoleRequest) -> Result<ReadConsoleResponse, ApiError> {
    let call = &call;
    call.linearize().await?;
    let until = Instant::now() + wait_of(request.wait_ms);
    loop {
        let location = locate_vm(call, &request.vm)?;
        let wait = until.saturating_duration_since(Instant::now());
        let asked = ReadConsoleRequest {
            epoch: location.epoch,
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
            max_bytes: request.max_bytes.min(READ_BYTES_MAX),
            ..request.clone()
        };
        let mut agent = agent(call, &location)?;
        let answer = async {
            let answer = timeout(wait + AGENT_TIMEOUT, agent.read_console(asked)).await;
            agent_answer(&location, answer).map(tonic::Response::into_inner)
        };
        let has_moved = |state: &State| (locate(state, &request.vm).as_ref() != Ok(&location)).then_some(());
        let fault = tokio::select! {
            answer = answer => match answer {
                Ok(answer) => return Ok(answer),
                Err(fault) => fault,
            },
            () = call.api.consensus.wait_for(has_moved) => continue,
        };
        call.check_still_leading()?;
        // Retry only if the VM has moved. The loop terminates, because every move needs a log entry.
        if locate_vm(call, &request.vm)? == location {
            return Err(fault);
        }
    }
}

/// The VM's last crash with its console output, which is in the replicated state.
pub(crate) fn last_crash(state: &State, request: &GetVmCrashRequest) -> Result<GuestCrash, ApiError> {
    known_vm(state, &request.vm)?.last_crash.clone().ok_or_else(|| {
        let message = format!("no panic or hang of {} is known", request.vm);
        ApiError::new(Code::VmState, message).field("vm")
    })
}

pub(crate) async fn write(
    call: Call,
    request: WriteConsoleRequest,
) -> Result<WriteConsoleResponse, ApiError> {
    let call = &call;
    call.linearize().await?;
    if request.data.len() > WRITE_BYTES_MAX {
        let message = format!(
            "data has {} bytes, at most {WRITE_BYTES_MAX} are allowed at once",
            request.data.len()
        );
        return Err(ApiError::new(Code::InvalidArgument, message).field("data"));
    }
    let location = locate_vm(call, &request.vm)?;
    let mut agent = agent(call, &location)?;
    let asked = WriteConsoleRequest {
        epoch: location.epoch,
        ..request
    };
    let answer = timeout(AGENT_TIMEOUT, agent.write_console(asked)).await;
    agent_answer(&location, answer).map(tonic::Response::into_inner)
}

pub(crate) fn agent_answer<T>(
    location: &VmLocation,
    answer: Result<Result<T, Status>, tokio::time::error::Elapsed>,
) -> Result<T, ApiError> {
    let unreachable = |why: &str| {
        let message = format!(
            "the agent on {} at {} did not answer: {why}",
            location.host, location.agent_addr
        );
        ApiError::new(Code::HostUnreachable, message)
    };
    match answer {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(status)) if is_transport_error(&status) => Err(unreachable(&transport_cause(&status))),
        Ok(Err(status))
            if status.code() == tonic::Code::Unimplemented && !status.metadata().contains_key(CODE_KEY) =>
        {
            let message = format!(
                "the agent on {} is too old for this request; upgrade it",
                location.host
            );
            Err(ApiError::new(Code::ProtocolVersion, message))
        }
        Ok(Err(status)) => Err(ApiError::from(&status)),
        Err(_) => Err(unreachable("timeout")),
    }
}

pub(crate) fn agent(call: &Call, location: &VmLocation) -> Result<Agent, ApiError> {
    Ok(agent_at(
        call.api
            .channels
            .to(&host_dns(&location.host), &location.agent_addr)?,
    ))
}

pub(crate) fn locate_vm(call: &Call, vm: &str) -> Result<VmLocation, ApiError> {
    call.api.consensus.read(|state| locate(state, vm))
}

fn locate(state: &State, vm: &str) -> Result<VmLocation, ApiError> {
    location_in(state, known_vm(state, vm)?)
}

fn known_vm<'a>(state: &'a State, name: &str) -> Result<&'a Vm, ApiError> {
    state.vm(name).ok_or_else(|| {
        let shown: String = name.chars().take(80).collect();
        ApiError::new(Code::VmNotFound, format!("VM {shown:?} not found")).field("vm")
    })
}

/// The location of `vm`, if its host is up.
pub(crate) fn location_in(state: &State, vm: &Vm) -> Result<VmLocation, ApiError> {
    let shown = vm.spec.as_ref().map_or("", |spec| spec.name.as_str());
    let (name, epoch) = (drover_state::host_of(vm), drover_state::epoch_of(vm));
    let Some(host) = state.host(name) else {
        let why = match name {
            "" => "never ran".to_owned(),
            _ => format!("last ran on {name}, which was removed"),
        };
        let message = format!("{shown} {why}, so it has no console and no guest to connect to");
        return Err(ApiError::new(Code::VmState, message).field("vm"));
    };
    if let Err(fault) = host.check_not_unreachable() {
        return Err(ApiError::new(Code::HostUnreachable, fault.message));
    }
    if host.state() == HostState::Down {
        let message = format!("{shown} is on {name}, which is down");
        return Err(ApiError::new(Code::HostUnreachable, message));
    }
    Ok(VmLocation {
        epoch,
        ..VmLocation::of_host(host)
    })
}
