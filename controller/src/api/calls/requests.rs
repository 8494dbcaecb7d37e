//! The three kinds of user requests: reads, single-command changes, and calls with custom handlers.
//!
//! Reads are linearizable: the leader confirms its leadership before it answers. With `allow_stale` any controller
//! answers immediately from its applied state. Callers with a token are served only if that state is recent.

use std::time::Duration;

use drover_proto::levels::{Since, required_by};
use drover_proto::rpc::Rpc;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BackupPolicy, BackupStore, CephDaemon, CephPool, Cluster, CommandResponse, DeletedSilences,
    FirewallPolicy, Host, MaintenanceRun, MaintenanceScheduleChange, Migration, Network, NotifyTargetStatus,
    OperationRecord, Publication, Quota, Silence, Snapshot, Token, TrashChange, User, Vm, Volume,
};
use drover_proto::{ApiError, Code};
use drover_state::State;
use drover_state::access::Scoped;
use futures_util::future::BoxFuture;
use prost::Message;
use tonic::{Request, Response, Status};

use super::dry_run::remove_secrets;
use super::on_leader::Call;
use super::shown::{add_status, cluster_in, operation_record};
use super::side_effects::{Collector, pass_on};
use crate::api::auth::access::{Reader, role_for};
use crate::api::auth::caller::{Caller, Service};
use crate::api::cluster::admission::{AdmissionCheck, Demand, Turn};
use crate::api::{Api, Shared, wait_of};

pub(crate) type Answer<T> = Result<Response<T>, Status>;
/// The future answer of a method. Boxing it keeps the handler's type out of its callers, which then compile faster.
pub(crate) type Reply<'a, R> = BoxFuture<'a, Answer<<R as Rpc>::Response>>;
type Look<R> = fn(&Shared, &<R as Rpc>::Request) -> Result<<R as Rpc>::Response, ApiError>;
type LookBy<R> = fn(&Shared, &<R as Rpc>::Request, &Reader) -> Result<<R as Rpc>::Response, ApiError>;

/// The object that a change returns.
pub(crate) trait Changed: Message + Default + 'static {
    /// The object in the response to a command, as clients see it.
    fn from_response(call: &Call, response: CommandResponse) -> Option<Self>;
}

macro_rules! changed_objects {
    ($($object:ident $field:ident),*; $($large:ident $boxed:ident,)*) => {
        $(impl Changed for $object {
            fn from_response(_: &Call, response: CommandResponse) -> Option<Self> {
                response.$field
            }
        })*
        $(impl Changed for $large {
            fn from_response(_: &Call, response: CommandResponse) -> Option<Self> {
                response.$boxed.map(|object| *object)
            }
        })*
    };
}

changed_objects! {
    CephPool ceph_pool, Network network, Quota quota, Token token, User user, TrashChange trash_change,
    BackupPolicy backup_policy, BackupStore backup_store, CephDaemon ceph_daemon, Publication publication,
    NotifyTargetStatus notify_target, Silence silence, DeletedSilences deleted_silences;
    Host host, MaintenanceRun maintenance_run, MaintenanceScheduleChange maintenance_schedule_change,
    Snapshot snapshot, Vm vm, Volume volume,
}

impl Changed for Migration {
    fn from_response(call: &Call, response: CommandResponse) -> Option<Self> {
        let migration = response.migration?;
        Some(call.api.memory.progress.merge(*migration))
    }
}

impl Changed for FirewallPolicy {
    fn from_response(call: &Call, response: CommandResponse) -> Option<Self> {
        let state = call.read_result(State::clone);
        Some(state.with_firewall_members(response.firewall_policy?))
    }
}

impl Changed for OperationRecord {
    fn from_response(call: &Call, response: CommandResponse) -> Option<Self> {
        let api = &call.api;
        call.read_result(|state| {
            Some(operation_record(
                api,
                state,
                state.operation(&response.operation)?,
            ))
        })
    }
}

impl Changed for Cluster {
    fn from_response(call: &Call, _: CommandResponse) -> Option<Self> {
        Some(cluster_in(&call.api, || call.read_result(State::clone), true))
    }
}

impl Call {
    /// Proposes a command and returns the object that it changed.
    pub(crate) async fn change<T: Changed>(&self, request_id: &str, kind: Kind) -> Result<T, ApiError> {
        let response = self.propose(request_id, kind).await?;
        self.changed(response)
    }

    fn changed<T: Changed>(&self, response: CommandResponse) -> Result<T, ApiError> {
        T::from_response(self, response)
            .ok_or_else(|| ApiError::new(Code::Internal, "the response has no object"))
    }

    /// The original response, if this request is a retry by the same caller.
    pub(crate) fn first_answer<T: Changed>(
        &self,
        request_id: &str,
        kind: Kind,
    ) -> Option<Result<T, ApiError>> {
        let command = self.command(request_id, Some(kind)).ok()?;
        let look = |state: &State| drover_state::known_answer(state, &command);
        let known = self.api.consensus.read(look).ok()??;
        self.collect(&known);
        Some(drover_state::into_result(known).and_then(|response| self.changed(response)))
    }
}

/// A request for the method `R` that has arrived at this controller.
pub(crate) struct Incoming<'a, R: Scoped> {
    api: &'a Api,
    request: Request<R::Request>,
    /// Extra time allowed for this call, beyond the default timeout.
    wait: Duration,
    /// The field or value that needs the highest feature level.
    newest: Option<Since>,
}

impl<'a, R: Scoped> Incoming<'a, R> {
    /// Wraps the request, and assigns a request ID to a change that has none.
    pub(crate) fn new(api: &'a Api, mut request: Request<R::Request>) -> Self {
        if let Some(id) = R::request_id(request.get_mut()) {
            api.shared.ensure_id(id);
        }
        let wait = wait_of(R::wait_ms(request.get_ref()));
        let newest = required_by(request.get_ref());
        Self {
            api,
            request,
            wait,
            newest,
        }
    }

    /// Adds a feature level `rule` for field values that need a higher level than the field itself.
    pub(crate) fn requiring(mut self, rule: fn(&R::Request) -> Option<Since>) -> Self {
        let both = self.newest.into_iter().chain(rule(self.request.get_ref()));
        self.newest = both.max_by_key(|field| field.level);
        self
    }

    /// Extends the timeout for the leader's response by `wait`.
    pub(crate) fn slow(mut self, wait: Duration) -> Self {
        self.wait += wait;
        self
    }

    /// Completes the request before it may be forwarded, so that a retry at the leader is the same request.
    pub(crate) fn prepare(mut self, complete: fn(&Shared, &mut R::Request)) -> Self {
        complete(&self.api.shared, self.request.get_mut());
        self
    }

    /// Handles a read. Uses the local state if the request allows stale data, and otherwise the leader's state after the leader
    /// has confirmed its leadership.
    pub(crate) fn read(self, look: Look<R>) -> Reply<'a, R> {
        self.read_by(move |api, message, _| look(api, message))
    }

    /// Handles a read whose response depends on the caller's permissions.
    pub(crate) fn read_by(
        mut self,
        look: impl Fn(&Shared, &R::Request, &Reader) -> Result<R::Response, ApiError> + Copy + Send + Sync + 'a,
    ) -> Reply<'a, R> {
        // A REST handler may read before the change of its dry run.
        if let Some(caller) = self.request.extensions_mut().get_mut::<Caller>() {
            caller.dry_run = None;
        }
        if R::allows_stale(self.request.get_ref()) {
            return Box::pin(async move {
                let (shared, message) = (&self.api.shared, self.request.get_ref());
                let caller = Caller::from_request(&self.request, &shared.cluster, Service::Controller)?;
                read_locally::<R>(shared, &caller, message, look).await
            });
        }
        self.call(move |call, message| async move {
            call.linearize().await?;
            let (api, reader) = (&call.api, call.reader()?);
            api.overload
                .read(&call.caller.audit_name(), move || look(api, &message, &reader))
                .await
        })
    }

    /// Like [`Self::read_by`], but answers from the local state if there is no leader.
    pub(crate) fn read_anywhere(self, look: LookBy<R>) -> Reply<'a, R> {
        let (api, message) = (self.api, self.request.get_ref().clone());
        Box::pin(async move {
            let shared = &api.shared;
            let caller = Caller::from_request(&self.request, &shared.cluster, Service::Controller)?;
            let expects_leader =
                shared.consensus.leader().is_some() || shared.consensus.check_fresh().is_ok();
            if caller.forwarded || expects_leader {
                let answer = self.read_by(look).await;
                let code = answer.as_ref().err().map(|status| ApiError::from(status).code);
                if caller.forwarded || code != Some(Code::NoLeader) {
                    return answer;
                }
            }
            read_locally::<R>(shared, &caller, &message, look).await
        })
    }

    /// Handles a change by proposing one command, built from the request with its request ID removed.
    pub(crate) fn change(self, command: fn(R::Request) -> Kind) -> Reply<'a, R>
    where
        R::Response: Changed,
    {
        self.change_if(None, command)
    }

    /// Handles a change that is subject to admission control.
    pub(crate) fn change_if(
        self,
        admission: AdmissionCheck<R::Request>,
        command: fn(R::Request) -> Kind,
    ) -> Reply<'a, R>
    where
        R::Response: Changed,
    {
        let split = move |mut message: R::Request| {
            let id = R::request_id(&mut message).map(std::mem::take);
            (id.unwrap_or_default(), command(message))
        };
        let propose = move |call: Call, message: R::Request| async move {
            let _guard = check_admission(&call, &message, admission).await?;
            let (id, kind) = split(message);
            call.change(&id, kind).await
        };
        // A deleted VM is no longer visible to the caller, so a retry needs the stored response.
        let repeated = move |call: &Call, message: R::Request| {
            let (id, kind) = split(message);
            call.first_answer(&id, kind)
        };
        self.call_again(repeated, propose)
    }

    /// Handles the call on the leader with the custom handler `local`.
    pub(crate) fn call<Fut>(self, local: impl Fn(Call, R::Request) -> Fut + Send + Sync + 'a) -> Reply<'a, R>
    where
        Fut: Future<Output = Result<R::Response, ApiError>> + Send + 'a,
    {
        self.call_again(|_, _| None, local)
    }

    /// Checks access for every call that the leader handles. `repeated` returns the stored response for a retry whose
    /// caller has lost access since the original request.
    fn call_again<Fut>(
        self,
        repeated: impl Fn(&Call, R::Request) -> Option<Result<R::Response, ApiError>> + Send + Sync + 'a,
        local: impl Fn(Call, R::Request) -> Fut + Send + Sync + 'a,
    ) -> Reply<'a, R>
    where
        Fut: Future<Output = Result<R::Response, ApiError>> + Send + 'a,
    {
        let Self {
            api,
            request,
            wait,
            newest,
        } = self;
        let shared = &api.shared;
        Box::pin(async move {
            let (repeated, local) = (&repeated, &local);
            let admitted = move |mut call: Call, message: R::Request| async move {
                let collector = R::METHOD.is_change.then(Collector::default);
                call.side_effects.clone_from(&collector);
                let is_dry_run = call.is_dry_run();
                let completed = move |reader: &Reader, mut answer: Result<R::Response, ApiError>| {
                    if R::METHOD.is_change
                        && let Ok(response) = &mut answer
                    {
                        add_status(shared, &reader.caller, response);
                    }
                    if is_dry_run && let Ok(response) = &mut answer {
                        remove_secrets(response);
                    }
                    let list = answer.as_mut().ok().and_then(R::side_effects);
                    if let (Some(list), Some(collector)) = (list, collector) {
                        *list = collector.take();
                    }
                    shared.redact(reader, answer)
                };
                match shared.admit::<R>(&call.caller, &message) {
                    Ok(reader) => {
                        call.needs = role_for::<R>(&message).map(|role| (R::METHOD.name, role));
                        // Box the handler's future, which can exceed 100 KiB, so that the calling futures do not each embed it.
                        let handler: BoxFuture<_> = Box::pin(local(call, message));
                        let answer = handler.await;
                        completed(&reader, answer)
                    }
                    Err(fault) if fault.code == Code::Unauthenticated => Err(fault),
                    Err(fault) => match repeated(&call, message) {
                        Some(first) => completed(&call.reader()?, first),
                        None => Err(fault),
                    },
                }
            };
            let caller = Caller::from_request(&request, &shared.cluster, Service::Controller)?.audit_name();
            let _counted = shared.overload.begin(&R::METHOD, &caller)?;
            if let Some(field) = newest {
                super::levels::check(&shared.consensus, field).await?;
            }
            let mut response = shared
                .on_leader(Service::Controller, R::METHOD.path, request, wait, admitted)
                .await?;
            if let Some(effects) = R::side_effects(response.get_mut()) {
                pass_on(effects);
            }
            Ok(response)
        })
    }
}

/// Answers a read from this controller's state, with only what the caller may see.
async fn read_locally<R: Scoped>(
    shared: &Shared,
    caller: &Caller,
    message: &R::Request,
    look: impl Fn(&Shared, &R::Request, &Reader) -> Result<R::Response, ApiError> + Send,
) -> Answer<R::Response> {
    let reader = shared.admit::<R>(caller, message)?;
    let redacted = move || shared.redact(&reader, look(shared, message, &reader));
    Ok(Response::new(
        shared.overload.read(&caller.audit_name(), redacted).await?,
    ))
}

/// Runs admission control for the request, if the cluster's policy is enforced.
pub(crate) async fn check_admission<Req>(
    call: &Call,
    request: &Req,
    check: AdmissionCheck<Req>,
) -> Result<Option<Turn>, ApiError> {
    let consensus = &call.api.consensus;
    let check = check.filter(|_| consensus.read(|state| state.policy().enforce));
    match check.and_then(|demand| demand(request)) {
        Some(demand) => admit(call, demand).await.map(Some),
        None => Ok(None),
    }
}

fn admit(call: &Call, demand: Demand) -> BoxFuture<'_, Result<Turn, ApiError>> {
    let state = || call.api.consensus.read(State::clone);
    let admission = match call.is_dry_run() {
        true => &call.api.dry_run_admission,
        false => &call.api.admission,
    };
    Box::pin(async move { admission.admit(&call.caller.audit_name(), demand, state).await })
}
