//! The three kinds of users' requests: reads, changes by one command, and calls with steps of their own.
//!
//! Reads are linearizable: the leader confirms its leadership before it answers. With `allow_stale` any controller
//! answers immediately from its applied state.

use std::future::ready;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AbortDrainRequest, AddControllerRequest, AttachDiskToVmRequest, AttachNicToVmRequest,
    CancelMigrationRequest, ChangeUserRequest, ChangeVmRequest, Cluster, CommandResponse,
    ConfirmHostOffRequest, CordonHostRequest, CreateJoinTokenRequest, CreateNetworkRequest,
    CreateSnapshotRequest, CreateTokenRequest, CreateUserRequest, CreateVmRequest, CreateVolumeRequest,
    DeleteImageRequest, DeleteNetworkRequest, DeleteSnapshotRequest, DeleteUserRequest, DeleteVmRequest,
    DeleteVolumeRequest, DetachDiskFromVmRequest, DetachNicFromVmRequest, DrainHostRequest,
    EndRecoveryRequest, Host, LogInRequest, MigrateVmRequest, Migration, MoveControllerRequest, Network,
    PostcopyMigrationRequest, ReleaseHostRequest, RemoveHostRequest, ResizeVolumeRequest,
    RestoreClusterRequest, RestoreHostRequest, RestoreVmRequest, RevokeTokenRequest, SetAuthorityRequest,
    SetHostBmcRequest, SetHostLabelsRequest, SetNetworkRequest, SetPolicyRequest, SetVmAvailabilityRequest,
    SetVmMemoryRequest, ShutdownVmRequest, Snapshot, StartVmRequest, StepDownRequest, StopVmRequest, Token,
    UncordonHostRequest, User, Vm, Volume,
};
use drover_proto::{ApiError, Code};
use drover_state::State;
use futures_util::future::Either;
use prost::Message;
use tonic::{Request, Response, Status};

use super::access::Reader;
use super::admission::{AdmissionCheck, check_admission};
use super::caller::{Caller, Service};
use super::on_leader::Call;
use super::scope::Scoped;
use super::shown::cluster;
use super::{Api, Shared};

pub(super) type Answer<T> = Result<Response<T>, Status>;

/// A request that changes something. Its id goes into the command, so that a repetition gets the first answer again.
pub(super) trait ChangeRequest: Message + Clone + Scoped + 'static {
    fn request_id(&mut self) -> &mut String;
}

macro_rules! change_requests {
    ($($request:ident)*) => {
        $(impl ChangeRequest for $request {
            fn request_id(&mut self) -> &mut String {
                &mut self.request_id
            }
        })*
    };
}

change_requests! {
    AbortDrainRequest AddControllerRequest AttachDiskToVmRequest AttachNicToVmRequest CancelMigrationRequest
    ChangeUserRequest ChangeVmRequest ConfirmHostOffRequest CordonHostRequest CreateJoinTokenRequest
    CreateNetworkRequest CreateSnapshotRequest CreateTokenRequest CreateUserRequest CreateVmRequest
    CreateVolumeRequest DeleteNetworkRequest DeleteSnapshotRequest DeleteUserRequest DeleteVmRequest
    DeleteVolumeRequest DetachDiskFromVmRequest DetachNicFromVmRequest DrainHostRequest EndRecoveryRequest
    LogInRequest MigrateVmRequest PostcopyMigrationRequest ReleaseHostRequest RemoveHostRequest
    ResizeVolumeRequest RestoreClusterRequest RestoreHostRequest RestoreVmRequest RevokeTokenRequest
    SetAuthorityRequest SetHostBmcRequest SetHostLabelsRequest SetNetworkRequest SetPolicyRequest
    SetVmAvailabilityRequest SetVmMemoryRequest ShutdownVmRequest StartVmRequest StopVmRequest
    UncordonHostRequest DeleteImageRequest MoveControllerRequest StepDownRequest
}

/// The object that a change returns.
pub(super) trait Changed: Message + Default + 'static {
    /// The object in the response to a command, as clients see it.
    fn from_response(call: &Call, response: CommandResponse) -> Option<Self>;
}

macro_rules! changed_objects {
    ($($object:ident $field:ident,)*) => {
        $(impl Changed for $object {
            fn from_response(_: &Call, response: CommandResponse) -> Option<Self> {
                response.$field
            }
        })*
    };
}

changed_objects! {
    Host host, Network network, Snapshot snapshot, Token token, User user, Vm vm, Volume volume,
}

impl Changed for Migration {
    fn from_response(call: &Call, response: CommandResponse) -> Option<Self> {
        let migration = response.migration?;
        Some(call.api.memory.progress.merge(migration))
    }
}

impl Changed for Cluster {
    fn from_response(call: &Call, _: CommandResponse) -> Option<Self> {
        Some(cluster(&call.api, true))
    }
}

impl Call {
    /// Proposes a command and returns the object that it changed.
    pub(super) async fn change<T: Changed>(&self, request_id: &str, kind: Kind) -> Result<T, ApiError> {
        let response = self.propose(request_id, kind).await?;
        self.changed(response)
    }

    fn changed<T: Changed>(&self, response: CommandResponse) -> Result<T, ApiError> {
        T::from_response(self, response)
            .ok_or_else(|| ApiError::new(Code::Internal, "the response has no object"))
    }

    /// The first answer, if the same caller has made this change before.
    pub(super) fn first_answer<T: Changed>(
        &self,
        request_id: &str,
        kind: Kind,
    ) -> Option<Result<T, ApiError>> {
        let command = self.command(request_id, Some(kind)).ok()?;
        let look = |state: &State| drover_state::known_answer(state, &command);
        let known = self.api.consensus.read(look).ok()??;
        Some(drover_state::into_result(known).and_then(|response| self.changed(response)))
    }
}

impl Api {
    /// A read: from this member's state if it may be stale, otherwise from the leader's after it has confirmed its
    /// leadership.
    pub(super) async fn read<Req, Resp>(
        &self,
        path: &'static str,
        request: Request<Req>,
        allow_stale: bool,
        look: fn(&Shared, &Req) -> Result<Resp, ApiError>,
    ) -> Answer<Resp>
    where
        Req: Message + Clone + Scoped + 'static,
        Resp: Message + Default + 'static,
    {
        let look = move |api: &Shared, message: &Req, _: &Reader| look(api, message);
        self.read_by(path, request, allow_stale, look).await
    }

    /// [`Api::read`] whose answer depends on who reads.
    pub(super) async fn read_by<Req, Resp, Look>(
        &self,
        path: &'static str,
        request: Request<Req>,
        allow_stale: bool,
        look: Look,
    ) -> Answer<Resp>
    where
        Req: Message + Clone + Scoped + 'static,
        Resp: Message + Default + 'static,
        Look: Fn(&Shared, &Req, &Reader) -> Result<Resp, ApiError> + Copy,
    {
        if allow_stale {
            let caller = Caller::from_request(&request, &self.shared.cluster, Service::Controller)?;
            let reader = self.shared.admit(&caller, path, request.get_ref())?;
            return Ok(Response::new(look(&self.shared, request.get_ref(), &reader)?));
        }
        self.call(path, request, Duration::ZERO, move |call, message| async move {
            call.linearize().await?;
            look(&call.api, &message, &call.reader()?)
        })
        .await
    }

    /// A change by one command, which is made from the request without its id.
    pub(super) async fn change<Req: ChangeRequest, Resp: Changed>(
        &self,
        path: &'static str,
        request: Request<Req>,
        command: fn(Req) -> Kind,
    ) -> Answer<Resp> {
        self.change_if(path, request, None, command).await
    }

    /// [`Api::change`] for requests that the policy may refuse.
    pub(super) async fn change_if<Req: ChangeRequest, Resp: Changed>(
        &self,
        path: &'static str,
        mut request: Request<Req>,
        admission: AdmissionCheck<Req>,
        command: fn(Req) -> Kind,
    ) -> Answer<Resp> {
        self.shared.ensure_id(request.get_mut().request_id());
        let propose = move |call: Call, mut message: Req| async move {
            let _guard = check_admission(&call, &message, admission).await?;
            let request_id = std::mem::take(message.request_id());
            call.change(&request_id, command(message)).await
        };
        // A VM that was deleted is out of the sight of whoever deleted it.
        let repeated = move |call: &Call, mut message: Req| {
            let request_id = std::mem::take(message.request_id());
            call.first_answer(&request_id, command(message))
        };
        self.call_again(path, request, Duration::ZERO, repeated, propose)
            .await
    }

    /// A change whose handler has more steps than a command. It may take `wait` longer than other calls.
    pub(super) async fn change_by<Req, Resp, Local, Fut>(
        &self,
        path: &'static str,
        mut request: Request<Req>,
        wait: Duration,
        local: Local,
    ) -> Answer<Resp>
    where
        Req: ChangeRequest,
        Resp: Message + Default + 'static,
        Local: Fn(Call, Req) -> Fut,
        Fut: Future<Output = Result<Resp, ApiError>>,
    {
        self.shared.ensure_id(request.get_mut().request_id());
        self.call(path, request, wait, local).await
    }

    /// Any other call.
    pub(super) async fn call<Req, Resp, Local, Fut>(
        &self,
        path: &'static str,
        request: Request<Req>,
        wait: Duration,
        local: Local,
    ) -> Answer<Resp>
    where
        Req: Message + Clone + Scoped + 'static,
        Resp: Message + Default + 'static,
        Local: Fn(Call, Req) -> Fut,
        Fut: Future<Output = Result<Resp, ApiError>>,
    {
        self.call_again(path, request, wait, |_, _| None, local).await
    }

    /// All calls that the leader answers go through here: it checks who may make them. `repeated` has the answer for somebody
    /// who may not make the call any more, but has made it before.
    async fn call_again<Req, Resp, Repeated, Local, Fut>(
        &self,
        path: &'static str,
        request: Request<Req>,
        wait: Duration,
        repeated: Repeated,
        local: Local,
    ) -> Answer<Resp>
    where
        Req: Message + Clone + Scoped + 'static,
        Resp: Message + Default + 'static,
        Repeated: Fn(&Call, Req) -> Option<Result<Resp, ApiError>>,
        Local: Fn(Call, Req) -> Fut,
        Fut: Future<Output = Result<Resp, ApiError>>,
    {
        let admitted = move |call: Call, message: Req| match call.api.admit(&call.caller, path, &message) {
            Ok(_) => Either::Left(local(call, message)),
            Err(fault) if fault.code == Code::Unauthenticated => Either::Right(ready(Err(fault))),
            Err(fault) => Either::Right(ready(repeated(&call, message).unwrap_or(Err(fault)))),
        };
        self.shared
            .on_leader(Service::Controller, path, request, wait, admitted)
            .await
    }
}
