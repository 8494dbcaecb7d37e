//! Dry runs: a change goes through its usual handler, but its command is applied to a copy of the state.
//!
//! ```text
//!   gRPC `DryRun` ──┐                               ┌─ leads: handler ─> `Call::propose` ─> `DryRun::apply`
//!   REST /dry-run ──┴─> `Caller::dry_run` ─> method ┴─ follows: gRPC `DryRun` at the leader
//! ```
//!
//! Release 0.3.0 ignores unknown fields and metadata, and would make the change. So between processes a dry run always travels as
//! the method `DryRun`, which that release refuses. Only methods with the option `dry_run` in controller.proto have one;
//! `Shared::admit` refuses the others.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use drover_proto::rpc::{self, Rpc};
use drover_proto::unary::Payload;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AuditRecord, ChangeList, Command, CommandResponse, CreatedJoinToken, CreatedToken, DryRunRequest,
    DryRunResponse, FieldChange, Role,
};
use drover_proto::{ApiError, Code};
use drover_state::access::Permissions;
use drover_state::{State, into_result, quoted};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::DecodeError;
use prost::bytes::Bytes;
use tonic::{Request, Response, Status};

use super::on_leader::Call;
use crate::api::auth::caller::{Caller, Service};
use crate::api::{Api, Shared};

/// The kinds of objects whose changes a viewer of the whole cluster sees.
const VIEWERS_KINDS: [&str; 11] = [
    "firewall",
    "host",
    "maintenance",
    "migration",
    "network",
    "operation",
    "silence",
    "snapshot",
    "trash",
    "vm",
    "volume",
];

/// The encoded response of a method.
pub(super) type EncodedReply<'a> = BoxFuture<'a, Result<Vec<u8>, Status>>;
/// The handler of a method, for an encoded request.
pub(super) type Handler = for<'a> fn(&'a Api, Request<Vec<u8>>) -> Result<EncodedReply<'a>, DecodeError>;

/// Marks a caller's change as a dry run, and collects its outcome. All clones share that.
#[derive(Clone, Default)]
pub(crate) struct DryRun(Arc<Mutex<Outcome>>);

#[derive(Default)]
struct Outcome {
    /// The state after the command. Only the leader has it.
    state: Option<State>,
    /// Everything except the method's own response.
    report: DryRunResponse,
}

impl PartialEq for DryRun {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for DryRun {}

impl fmt::Debug for DryRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DryRun")
    }
}

impl DryRun {
    /// The changes that the dry run has found, without the method's own response.
    pub(crate) fn report(&self) -> DryRunResponse {
        self.0.lock().report.clone()
    }

    /// Takes the place of the command's proposal.
    pub(super) fn apply<'a>(
        &'a self,
        call: &'a Call,
        mut command: Command,
    ) -> BoxFuture<'a, Result<CommandResponse, ApiError>> {
        Box::pin(async move {
            call.linearize().await?;
            let (consensus, permissions) = (&call.api.consensus, call.reader()?.permissions);
            consensus.prepare(&mut command)?;
            let work = move || {
                let state = consensus.read(State::clone);
                command.now_ms = state.stamp_at(consensus.now_ms(&state));
                let trial = drover_state::dry_run(&state, &command);
                let response = into_result(trial.response)?;
                // Teams do not learn the capacity of hosts.
                let counts =
                    matches!(command.kind, Some(Kind::CreateVm(_))) && permissions.may(Role::Viewer, None);
                let created = response
                    .vm
                    .as_ref()
                    .and_then(|vm| vm.spec.as_ref())
                    .filter(|_| counts);
                let report = DryRunResponse {
                    response: Vec::new(),
                    changes: trial
                        .audit
                        .and_then(|record| visible_changes(record, &permissions)),
                    headroom: created.and_then(|spec| drover_state::headroom(&trial.state, spec)),
                };
                *self.0.lock() = Outcome {
                    state: Some(trial.state),
                    report,
                };
                Ok(response)
            };
            call.api.overload.read(&call.caller.audit_name(), work).await
        })
    }

    /// The path and the message with which a request for the method at `path` goes to the leader.
    pub(super) fn wrap(path: &str, request: Vec<u8>) -> (&'static str, Vec<u8>) {
        let method = path.rsplit('/').next().unwrap_or(path).to_owned();
        (
            rpc::DryRun::METHOD.path,
            DryRunRequest { method, request }.to_wire(),
        )
    }

    /// Keeps the report in the leader's answer, and returns the method's own response.
    pub(super) fn receive(&self, answer: &[u8]) -> Result<Bytes, DecodeError> {
        let mut report = DryRunResponse::from_wire(answer)?;
        let response = std::mem::take(&mut report.response);
        self.0.lock().report = report;
        Ok(response.into())
    }
}

impl Call {
    /// Whether the call must change nothing, and contact nobody.
    pub(crate) fn is_dry_run(&self) -> bool {
        self.caller.dry_run.is_some()
    }

    /// Reads the state that this call's change has led to. For a dry run, that is its copy.
    pub(crate) fn read_result<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        self.api.read_for(&self.caller, look)
    }
}

impl Shared {
    /// Reads the state, or the copy to which the caller's dry run has applied its command.
    pub(crate) fn read_for<T>(&self, caller: &Caller, look: impl FnOnce(&State) -> T) -> T {
        let dry_run = caller.dry_run.as_ref();
        match dry_run.and_then(|dry_run| dry_run.0.lock().state.clone()) {
            Some(state) => look(&state),
            None => self.consensus.read(look),
        }
    }
}

/// The error for a request that has no dry run.
pub(crate) fn no_dry_run(what: &str) -> ApiError {
    let message = format!("{what} has no dry run; nothing was changed");
    ApiError::new(Code::NoDryRun, message)
}

/// Removes the secret of a new token, which would never become valid.
pub(super) fn remove_secrets(response: &mut dyn Any) {
    if let Some(created) = response.downcast_mut::<CreatedToken>() {
        created.text.clear();
    }
    if let Some(created) = response.downcast_mut::<CreatedJoinToken>() {
        created.text.clear();
    }
}

/// The changes of the objects that the caller may read. A team gets only those of the VM that its request names.
fn visible_changes(record: AuditRecord, permissions: &Permissions) -> Option<ChangeList> {
    let mut changes = record.changes?;
    if permissions.may(Role::Admin, None) {
        return Some(changes);
    }
    let is_viewer = permissions.may(Role::Viewer, None);
    changes.fields.retain(|change: &FieldChange| {
        let kind = change.subject.split('/').next().unwrap_or_default();
        match is_viewer {
            true => VIEWERS_KINDS.contains(&kind),
            false => kind == "vm" && change.subject == record.subject,
        }
    });
    if !is_viewer {
        changes.omitted = 0;
    }
    Some(changes)
}

/// Handles the method `DryRun`. `handler` is that of the named method, if it has a dry run.
pub(super) async fn run(
    api: &Api,
    request: Request<DryRunRequest>,
    handler: Option<Handler>,
) -> Result<Response<DryRunResponse>, Status> {
    let dry_run = DryRun::default();
    let caller = Caller {
        dry_run: Some(dry_run.clone()),
        ..Caller::from_request(&request, &api.shared.cluster, Service::Controller)?
    };
    let (metadata, mut extensions, asked) = request.into_parts();
    let Some(handler) = handler else {
        return Err(no_dry_run(&format!("method {}", quoted(&asked.method)))
            .field("method")
            .into());
    };
    extensions.insert(caller);
    let reply = handler(api, Request::from_parts(metadata, extensions, asked.request)).map_err(|error| {
        let message = format!("request is not a valid request of {}: {error}", asked.method);
        ApiError::new(Code::InvalidArgument, message).field("request")
    })?;
    let response = reply.await?;
    Ok(Response::new(DryRunResponse {
        response,
        ..dry_run.report()
    }))
}
