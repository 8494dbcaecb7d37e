//! The one function that changes the state.
//!
//! Every command is checked completely before it changes anything. A refused one changes nothing, except that its
//! response is stored if the request has an id, and that the audit log gets a record if a user asked for it. Handlers by
//! subject: `hosts`, `bmc`, `clock`, `controllers`, `policy`, `drains`, `leases`, `grace_period`, `quarantine`, `vms`,
//! `changes`, `availability`, `devices`, `memory`, `volumes`, `networks`, `snapshots`, `migrations`, `recovery`,
//! `adoption`, `pool_reports`, `conflicts`, `access`, `join_tokens`; `audit` writes the audit log.

mod access;
mod adoption;
mod audit;
mod availability;
mod bmc;
mod changes;
mod clock;
mod conflicts;
mod controllers;
mod devices;
mod drains;
mod grace_period;
mod hosts;
mod join_tokens;
mod leases;
mod memory;
mod migrations;
mod networks;
mod policy;
mod pool_reports;
mod quarantine;
mod recovery;
mod snapshots;
mod vms;
mod volumes;

pub use availability::{is_disk_locked, is_permanent, may_restart, needs_failover};
pub use bmc::{PowerChange, PowerOrder, power_orders};
pub use devices::has_disk_problem;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{AuditRecord, Command, CommandResponse, Event, Reason, RequestRecord};
use drover_proto::{ApiError, Code};
use prost::Message;

use crate::cloud::without_secrets;
use crate::digest::digest;
use crate::fields;
use crate::limits::{EVENTS_MAX, REASON_BYTES_MAX, REQUEST_ID_BYTES_MAX, REQUESTS_MAX};
use crate::revision::check_revision;
use crate::state::State;
use crate::subjects::action_and_subject;

/// What a command means outside the state, for logs and caches. A replica may ignore it.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// An event was added.
    Event(Event),
    /// A user asked for a change, whether it was made or refused.
    Audit(AuditRecord),
    /// A migration has ended; its in-memory progress can be dropped.
    MigrationEnded(String),
}

/// Applies one log entry. Never fails: a refusal is a response (see [`into_result`]).
pub fn apply(state: &mut State, command: &Command) -> (CommandResponse, Vec<Effect>) {
    let Some(Kind::Batch(batch)) = &command.kind else {
        return apply_one(state, command);
    };
    let (mut answers, mut effects) = (Vec::new(), Vec::new());
    for command in &batch.commands {
        let (answer, more) = apply_one(state, command);
        answers.push(answer);
        effects.extend(more);
    }
    let response = CommandResponse {
        answers,
        ..CommandResponse::default()
    };
    (response, effects)
}

fn apply_one(state: &mut State, command: &Command) -> (CommandResponse, Vec<Effect>) {
    let mut tx = Tx {
        now_ms: state.time_at(command.now_ms),
        state,
        caller: &command.caller,
        effects: Vec::new(),
    };
    let response = match known_answer(tx.state, command) {
        Ok(Some(answer)) => return (answer, tx.effects),
        Ok(None) => {
            let response = tx
                .check_unchanged(command)
                .and_then(|()| tx.kind(command.kind.as_ref()))
                .inspect(|_| tx.note_decision(command.kind.as_ref()))
                .unwrap_or_else(|fault| refusal(&fault));
            tx.update_gateways(command.kind.as_ref());
            remember(tx.state, command, &response);
            response
        }
        Err(fault) => refusal(&fault),
    };
    tx.record_audit(command, &response);
    (response, tx.effects)
}

/// A refusal as a response.
pub fn refusal(fault: &ApiError) -> CommandResponse {
    CommandResponse {
        error: Some(fault.clone().into()),
        field: fault.field.clone(),
        ..CommandResponse::default()
    }
}

/// Turns a refusal back into an error.
///
/// # Errors
/// The refusal.
pub fn into_result(response: CommandResponse) -> Result<CommandResponse, ApiError> {
    match &response.error {
        None => Ok(response),
        Some(Reason { code, message }) => {
            let code = Code::parse(code).unwrap_or(Code::Internal);
            Err(ApiError::new(code, message.clone()).field(response.field))
        }
    }
}

/// The stored response to a repeated request.
///
/// # Errors
/// The request id is too long, or was used for another request.
pub fn known_answer(state: &State, command: &Command) -> Result<Option<CommandResponse>, ApiError> {
    let id = command.request_id.as_str();
    if id.len() > REQUEST_ID_BYTES_MAX {
        let message = format!(
            "request_id has {} bytes, at most {REQUEST_ID_BYTES_MAX} are allowed",
            id.len()
        );
        return Err(ApiError::new(Code::InvalidArgument, message).field("request_id"));
    }
    let Some(record) = state.requests.by_id.get(id) else {
        return Ok(None);
    };
    if record.digest == digest_of(command) {
        return Ok(Some(record.response.clone().unwrap_or_default()));
    }
    let message = format!(
        "request_id {} was used for another request; use a new id",
        fields::quoted(id)
    );
    Err(ApiError::new(Code::RequestIdReused, message).field("request_id"))
}

/// Identifies a request by caller and content. Leaves out the time, the request id and what the leader adds: the phase
/// of a cancelled migration, the forecast, the host of an upgrade, ids of controllers, and the result of a noted action.
fn digest_of(command: &Command) -> u64 {
    let mut body = Command {
        caller: command.caller.clone(),
        if_match: command.if_match.clone(),
        kind: command.kind.clone(),
        ..Command::default()
    };
    if let Some(Kind::AbortMigration(abort)) = body.kind.as_mut() {
        abort.phase = 0;
    }
    if let Some(Kind::PlanMigration(plan)) = body.kind.as_mut() {
        plan.forecast = None;
        if plan.upgrade {
            plan.to.clear();
        }
    }
    if let Some(Kind::AddController(add)) = body.kind.as_mut() {
        (add.members_to, add.replaces_id) = (0, 0);
    }
    if let Some(Kind::NoteAction(note)) = body.kind.as_mut() {
        note.error = None;
        note.field.clear();
        note.hosts.clear();
    }
    digest(&body.encode_to_vec())
}

fn remember(state: &mut State, command: &Command, response: &CommandResponse) {
    if command.request_id.is_empty() {
        return;
    }
    let record = RequestRecord {
        request_id: command.request_id.clone(),
        response: Some(response.clone()),
        digest: digest_of(command),
    };
    state.requests.order.push_back(record.request_id.clone());
    state.requests.by_id.insert(record.request_id.clone(), record);
    while state.requests.order.len() > REQUESTS_MAX {
        if let Some(oldest) = state.requests.order.pop_front() {
            state.requests.by_id.remove(&oldest);
        }
    }
}

/// One command being applied.
struct Tx<'a> {
    state: &'a mut State,
    now_ms: u64,
    caller: &'a str,
    effects: Vec<Effect>,
}

type Applied = Result<CommandResponse, ApiError>;

impl Tx<'_> {
    /// Refuses a command whose subject was changed since its caller read it.
    fn check_unchanged(&self, command: &Command) -> Result<(), ApiError> {
        match &command.kind {
            Some(kind) if !command.if_match.is_empty() => {
                let (_, subject) = action_and_subject(kind);
                check_revision(self.state, &subject, &command.if_match)
            }
            _ => Ok(()),
        }
    }

    fn kind(&mut self, kind: Option<&Kind>) -> Applied {
        self.refuse_in_recovery(kind)?;
        match kind {
            Some(Kind::InitCluster(init)) => self.init_cluster(init),
            Some(Kind::RegisterHost(spec)) => self.register_host(spec),
            Some(Kind::UpdateHost(update)) => self.update_host(update),
            Some(Kind::SetClock(set)) => self.set_clock(set),
            Some(Kind::HostDown(down)) => self.host_down(down),
            Some(Kind::HostUp(up)) => self.host_up(up),
            Some(Kind::RaiseFeatureLevel(raise)) => self.raise_feature_level(raise.level),
            Some(Kind::ConfirmHostOff(confirm)) => self.confirm_host_off(confirm),
            Some(Kind::ReleaseHost(release)) => self.release_host(release),
            Some(Kind::CordonHost(cordon)) => self.cordon_host(cordon),
            Some(Kind::UncordonHost(uncordon)) => self.uncordon_host(uncordon),
            Some(Kind::DrainHost(drain)) => self.drain_host(drain),
            Some(Kind::AbortDrain(abort)) => self.abort_drain(abort),
            Some(Kind::RestoreHost(restore)) => self.restore_host(restore),
            Some(Kind::NoteDrain(note)) => self.note_drain(note),
            Some(Kind::EndDrain(end)) => self.end_drain(end),
            Some(Kind::SetHostLabels(set)) => self.set_host_labels(set),
            Some(Kind::RemoveHost(remove)) => self.remove_host(remove),
            Some(Kind::SetPolicy(set)) => self.set_policy(set),
            Some(Kind::SetAuthority(set)) => self.set_authority(set),
            Some(Kind::SetHostBmc(set)) => self.set_host_bmc(set),
            Some(Kind::OrderSwitchOff(order)) => self.order_switch_off(order),
            Some(Kind::EndSwitchOff(end)) => self.end_switch_off(end),
            Some(Kind::EndSwitchOn(end)) => self.end_switch_on(end),
            Some(Kind::BeginGracePeriod(begin)) => Ok(self.begin_grace_period(*begin)),
            Some(Kind::EndGracePeriod(end)) => Ok(self.end_grace_period(*end)),
            Some(Kind::RestoreCluster(piece)) => self.restore_cluster(piece),
            Some(Kind::AdoptHost(report)) => self.adopt_host(report),
            Some(Kind::EndRecovery(end)) => self.end_recovery(end),
            Some(Kind::AddController(add)) => self.add_controller(add),
            Some(Kind::AdmitController(admit)) => self.admit_controller(admit),
            Some(Kind::ForgetController(forget)) => self.forget_controller(forget),
            Some(Kind::Batch(_)) => Err(ApiError::new(
                Code::InvalidArgument,
                "a batch must not contain another batch",
            )),
            Some(Kind::CreateVm(create)) => self.create_vm(create),
            Some(Kind::StartVm(start)) => self.start_vm(&start.name),
            Some(Kind::StopVm(stop)) => self.stop_for_user(&stop.name, |tx| tx.stop_vm(&stop.name)),
            Some(Kind::DeleteVm(delete)) => self.delete_vm(&delete.name),
            Some(Kind::PlaceVm(place)) => self.place_vm(place),
            Some(Kind::VmPending(pending)) => self.vm_pending(pending),
            Some(Kind::ReportVm(report)) => self.report_vm(report),
            Some(Kind::FailOverVm(fail_over)) => self.fail_over_vm(fail_over),
            Some(Kind::SetVmAvailability(set)) => self.set_vm_availability(set),
            Some(Kind::ChangeVm(change)) => self.change_vm(change),
            Some(Kind::PlanMigration(plan)) => self.plan_migration(plan),
            Some(Kind::AdvanceMigration(advance)) => self.advance_migration(advance),
            Some(Kind::CommitHandover(commit)) => self.commit_handover(commit),
            Some(Kind::AbortMigration(abort)) => self.abort_migration(abort),
            Some(Kind::FinishMigration(finish)) => self.finish_migration(finish),
            Some(Kind::RequestPostCopy(want)) => self.want_post_copy(want),
            Some(Kind::CreateVolume(create)) => self.create_volume(create),
            Some(Kind::DeleteVolume(delete)) => self.delete_volume(delete),
            Some(Kind::CreateNetwork(create)) => self.create_network(create),
            Some(Kind::DeleteNetwork(delete)) => self.delete_network(&delete.name),
            Some(Kind::SetNetwork(set)) => self.set_network(set),
            Some(Kind::NoteControllers(note)) => self.note_controllers(note),
            Some(Kind::ResizeVolume(resize)) => self.resize_volume(resize),
            Some(Kind::AttachDisk(attach)) => self.attach_disk(attach),
            Some(Kind::DetachDisk(detach)) => self.detach_disk(detach),
            Some(Kind::AttachNic(attach)) => self.attach_nic(attach),
            Some(Kind::DetachNic(detach)) => self.detach_nic(detach),
            Some(Kind::ShutdownVm(shutdown)) => {
                self.stop_for_user(&shutdown.name, |tx| tx.shutdown_vm(shutdown))
            }
            Some(Kind::ForceOffVm(force)) => self.force_off_vm(force),
            Some(Kind::SetVmMemory(set)) => self.set_vm_memory(set),
            Some(Kind::CreateSnapshot(create)) => self.create_snapshot(create),
            Some(Kind::DeleteSnapshot(delete)) => self.delete_snapshot(delete),
            Some(Kind::RestoreVm(restore)) => self.restore_vm(restore),
            Some(Kind::ReportSnapshot(report)) => self.report_snapshot(report),
            Some(Kind::BeginRestore(begin)) => self.begin_restore(begin),
            Some(Kind::ReportVolume(report)) => self.report_volume(report),
            Some(Kind::CreateUser(create)) => self.create_user(create),
            Some(Kind::ChangeUser(change)) => self.change_user(change),
            Some(Kind::DeleteUser(delete)) => self.delete_user(delete),
            Some(Kind::CreateToken(create)) => self.create_token(create),
            Some(Kind::RevokeToken(revoke)) => self.revoke_token(revoke),
            Some(Kind::CreateJoinToken(create)) => self.create_join_token(create),
            Some(Kind::UseJoinToken(used)) => self.use_join_token(used),
            Some(Kind::NoteAction(note)) => Ok(audit::noted_result(note)),
            // An entry of a newer version: all controllers of this version refuse it in the same way.
            None => Err(ApiError::new(
                Code::Internal,
                "the entry has no command that this version knows",
            )),
        }
    }

    fn event(&mut self, kind: &str, subject: String, message: String) {
        let event = Event {
            seq: self.state.next_event,
            time_ms: self.now_ms,
            kind: kind.to_owned(),
            subject,
            message,
        };
        self.state.next_event += 1;
        self.state.events.push_back(event.clone());
        while self.state.events.len() > EVENTS_MAX {
            self.state.events.pop_front();
        }
        self.effects.push(Effect::Event(event));
    }

    fn vm_event(&mut self, kind: &str, vm: &str, message: String) {
        self.event(kind, format!("vm/{vm}"), message);
    }

    fn host_event(&mut self, kind: &str, host: &str, message: String) {
        self.event(kind, format!("host/{host}"), message);
    }

    /// A response with the VM's current state.
    fn vm_response(&self, name: &str, current: bool) -> CommandResponse {
        CommandResponse {
            vm: self.state.vm(name).map(without_secrets),
            current,
            ..CommandResponse::default()
        }
    }
}

/// Limits the size of a reason from outside.
fn bounded(reason: &Reason) -> Reason {
    let mut reason = reason.clone();
    fields::truncate(&mut reason.message, REASON_BYTES_MAX);
    if Code::parse(&reason.code).is_none() {
        Code::Internal.as_str().clone_into(&mut reason.code);
    }
    reason
}

/// A reason that is made here.
fn reason(code: Code, message: impl Into<String>) -> Reason {
    ApiError::new(code, message).into()
}
