//! One caller's link to a VM's screen, which follows the VM between hosts.
//!
//! Each call goes to the VM's VMM according to the local state, and is cancelled if the VM moves. A call that fails
//! during a migration, reboot or failover is retried. [`Link::unless_ended`] decides when the link ends.

use std::sync::Arc;
use std::time::Duration;

use drover_pki::host_dns;
use drover_proto::console::has_ended;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    ConnectScreenRequest, GetVmRequest, ReadScreenRequest, ReadScreenResponse, Vm, VmSpec, VmState,
    WriteScreenRequest,
};
use drover_proto::{ApiError, Code, rpc};
use drover_screen::{InputQueue, InvalidPicture, Picture};
use drover_state::access::Scoped;
use drover_state::{State, uuid_of};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use super::pixel_threads::off_runtime;
use crate::api::auth::caller::{Caller, Service};
use crate::api::calls::channels::{Agent, agent_at};
use crate::api::calls::places::Place;
use crate::api::guests::connect::refused;
use crate::api::guests::console::{AGENT_TIMEOUT, VmLocation, agent_answer, location_in};
use crate::api::{Api, Shared};

/// Time between two attempts while the VM is paused, starts, or does not read its keyboard.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Number of responses needed to cover every tile of the largest screen.
pub(super) const PARTS_MAX: usize = 6;
/// How long this controller's state may lag behind the leader's.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// The outcome of sending input.
#[derive(PartialEq, Eq)]
pub(super) enum Delivery {
    Complete,
    /// The guest has rebooted, so the input is dropped. A password must not be typed into the boot menu.
    Rebooted,
}

/// The newest run of the VM that a link has seen.
#[derive(Default)]
struct Run {
    epoch: u64,
    /// See [`Link::boot`].
    boot: u64,
}

pub(super) struct Link {
    api: Arc<Shared>,
    caller: Caller,
    name: String,
    uuid: String,
    run: Mutex<Run>,
    _place: Place,
}

impl Link {
    /// Checks that the caller of `call` may make the request `asked` for the VM `name`, and that the VM has a screen.
    pub(super) async fn open<R: Scoped>(
        api: &Api,
        call: Request<()>,
        name: &str,
        asked: &R::Request,
    ) -> Result<Self, Status> {
        let caller = Caller::from_request(&call, &api.shared.cluster, Service::Controller)?;
        let get = GetVmRequest {
            name: name.to_owned(),
            ..GetVmRequest::default()
        };
        // Ask the leader, which knows about revoked tokens and about VMs that were just created or started.
        let vm = api.get_vm(call.map(|()| get)).await?.into_inner();
        let link = Self {
            api: api.shared.clone(),
            _place: api.shared.screens.take(caller.audit_name())?,
            caller,
            name: name.to_owned(),
            uuid: uuid_of(&vm).to_owned(),
            run: Mutex::default(),
        };
        let verdict = check_screen(name, &vm);
        let agrees = |state: &State| {
            let known = link.vm(state).ok()?;
            (check_screen(name, known).is_ok() == verdict.is_ok()).then_some(())
        };
        // A timeout means that the VM has changed again. The later checks report that change.
        let _ = timeout(CATCH_UP_TIMEOUT, link.api.consensus.wait_for(agrees)).await;
        api.shared.admit::<R>(&link.caller, asked)?;
        verdict?;
        Ok(link)
    }

    pub(super) fn caller_name(&self) -> String {
        self.caller.audit_name()
    }

    fn vm<'a>(&self, state: &'a State) -> Result<&'a Vm, ApiError> {
        let known = state.vm(&self.name).filter(|vm| uuid_of(vm) == self.uuid);
        known.ok_or_else(|| ApiError::new(Code::VmNotFound, format!("{} was deleted", self.name)).field("vm"))
    }

    /// Runs `work` until the VM is stopped or deleted, the caller loses its access, or this controller stops.
    pub(super) async fn unless_ended<T>(
        &self,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let asked = ConnectScreenRequest {
            vm: self.name.clone(),
            ..ConnectScreenRequest::default()
        };
        let has_no_screen = |state: &State| {
            // Track every run, or two consecutive migrations would look like a reboot.
            self.boot_in(state);
            self.vm(state).and_then(|vm| check_screen(&self.name, vm)).err()
        };
        tokio::select! {
            biased;
            status = refused::<rpc::ConnectScreen>(self.api.clone(), self.caller.clone(), asked) => Err(ApiError::from(&status)),
            fault = self.api.consensus.wait_for(has_no_screen) => Err(fault),
            _ = self.api.consensus.failed() => {
                Err(ApiError::new(Code::NoLeader, "this controller stops; connect to another one"))
            }
            done = work => done,
        }
    }

    /// A number that identifies the current or last boot of the guest. A migration keeps it, any other new run changes it.
    pub(super) fn boot(&self) -> u64 {
        self.api.consensus.read(|state| self.boot_in(state))
    }

    fn boot_in(&self, state: &State) -> u64 {
        let mut run = self.run.lock();
        if let Some(now) = self.vm(state).ok().and_then(|vm| vm.placement.as_ref()) {
            // The state records only how the latest run began, so a skipped epoch counts as a reboot.
            let has_migrated = now.epoch == run.epoch + 1 && !now.started_by_migration.is_empty();
            if now.epoch != run.epoch && !has_migrated {
                run.boot = now.epoch;
            }
            run.epoch = now.epoch;
        }
        run.boot
    }

    /// Waits until the VM has started with firmware, and returns the boot number.
    pub(super) async fn wait_until_running(&self) -> u64 {
        let started = |state: &State| {
            let vm = self.vm(state).ok()?;
            (!matches!(vm.state(), VmState::Pending | VmState::Starting | VmState::Failed))
                .then(|| self.boot_in(state))
        };
        self.api.consensus.wait_for(started).await
    }

    /// Returns the location of the VM's VMM and the guest's boot number.
    fn locate(&self, state: &State) -> Result<(VmLocation, u64), ApiError> {
        Ok((location_in(state, self.vm(state)?)?, self.boot_in(state)))
    }

    /// Calls the agent at `location` once. `wait` extends the timeout.
    async fn call<T, Fut>(
        &self,
        location: &VmLocation,
        wait: Duration,
        ask: impl FnOnce(Agent) -> Fut,
    ) -> Result<T, ApiError>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let agent = agent_at(
            self.api
                .channels
                .to(&host_dns(&location.host), &location.agent_addr)?,
        );
        let has_moved =
            |state: &State| (!self.locate(state).is_ok_and(|(now, _)| now == *location)).then_some(());
        tokio::select! {
            biased;
            answer = timeout(wait + AGENT_TIMEOUT, ask(agent)) => agent_answer(location, answer).map(Response::into_inner),
            () = self.api.consensus.wait_for(has_moved) => Err(ApiError::new(Code::StaleEpoch, format!("{} has left {}", self.name, location.host))),
        }
    }

    /// Reads screen changes once, waiting up to `wait` for them. Also returns the guest's boot number.
    pub(super) async fn read(
        &self,
        seen: ReadScreenRequest,
        wait: Duration,
    ) -> Result<(ReadScreenResponse, u64), ApiError> {
        let (location, boot) = self.api.consensus.read(|state| self.locate(state))?;
        let request = ReadScreenRequest {
            vm: self.name.clone(),
            epoch: location.epoch,
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
            ..seen
        };
        let ask = |mut agent: Agent| async move { agent.read_screen(request).await };
        Ok((self.call(&location, wait, ask).await?, boot))
    }

    /// One attempt to read the whole picture.
    pub(super) async fn read_all(&self) -> Result<Picture, ApiError> {
        let mut picture = Picture::default();
        for _ in 0..PARTS_MAX {
            let (response, _) = self.read(picture.request(), Duration::ZERO).await?;
            let has_more = response.more;
            let applied = off_runtime(move || picture.apply(&response).map(|()| picture)).await?;
            picture = applied.map_err(invalid_picture)?;
            if !has_more {
                break;
            }
        }
        Ok(picture)
    }

    /// Sends `input`, even if empty, until the VM has accepted all of it. Stops if the boot number is no longer `boot`.
    pub(super) async fn deliver(&self, input: &Mutex<InputQueue>, boot: u64) -> Result<Delivery, ApiError> {
        loop {
            let Ok((location, current)) = self.api.consensus.read(|state| self.locate(state)) else {
                sleep(RETRY_INTERVAL).await;
                continue;
            };
            if current != boot {
                return Ok(Delivery::Rebooted);
            }
            let request = WriteScreenRequest {
                vm: self.name.clone(),
                epoch: location.epoch,
                ..input.lock().offer()
            };
            let offered = request.events.len();
            let ask = |mut agent: Agent| async move { agent.write_screen(request).await };
            let is_all_accepted = match self.call(&location, Duration::ZERO, ask).await {
                // After a reboot, remove nothing from the queue, which may already hold input for the new boot.
                Ok(_) if self.boot() != boot => return Ok(Delivery::Rebooted),
                Ok(answer) => {
                    input.lock().accept(offered.min(answer.accepted as usize));
                    answer.accepted as usize >= offered
                }
                Err(fault) if is_passing(&fault) => false,
                Err(fault) => return Err(fault),
            };
            if input.lock().is_empty() {
                return Ok(Delivery::Complete);
            }
            if !is_all_accepted {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Rejects a VM that has no screen because it is stopped or boots a kernel directly.
fn check_screen(name: &str, vm: &Vm) -> Result<(), ApiError> {
    let (code, message) = if vm.spec.as_ref().is_none_or(VmSpec::boots_directly) {
        let remedy = "use its serial console, or stop it and set its boot mode to uefi or bios";
        (
            Code::DeviceMissing,
            format!("{name} has no screen, because it boots without firmware; {remedy}"),
        )
    } else if has_ended(vm) {
        let state = drover_views::VmState::from(vm.state());
        (
            Code::VmState,
            format!("{name} is {state}; start it to use its screen"),
        )
    } else {
        return Ok(());
    };
    Err(ApiError::new(code, message).field("vm"))
}

/// Whether an error is transient. A missing screen is transient while the VM's boot mode is undecided.
pub(super) fn is_passing(fault: &ApiError) -> bool {
    drover_proto::console::is_passing(fault.code) || fault.code == Code::DeviceMissing
}

pub(super) fn invalid_picture(error: InvalidPicture) -> ApiError {
    ApiError::new(
        Code::Internal,
        format!("the VMM has sent an invalid picture: {error}"),
    )
}
