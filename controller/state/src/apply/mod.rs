//! The one function that changes the state.
//!
//! Every command is checked completely before it changes anything. A refused one changes nothing, except that its
//! response is stored if the request has an id, and that the audit log gets a record if a user asked for it.
//!
//! Each folder has the handlers of one subject, as methods of [`Tx`]. A method is `pub(crate)` only if it handles a command
//! or another subject calls it, and `pub(super)` if only its own subject does. Around each handler, `access` checks the
//! caller and the quotas and writes the audit log, and `side_effects` records what else the command has changed.

mod access;
mod backups;
mod ceph;
mod cluster;
mod dry_run;
mod events;
mod hosts;
mod ids;
mod maintenance;
mod migrations;
mod networks;
mod notifications;
mod operations;
mod recovery;
mod side_effects;
mod storage;
mod trash;
mod vms;

pub use dry_run::{Trial, dry_run};
pub use hosts::bmc::{PowerChange, PowerOrder, power_orders};
pub use hosts::bmc_checks::{BmcAccess, bmc_access};
pub use hosts::bmc_identity::{changed_bmc_system, check_bmc_identity};
pub use side_effects::drain_side_effects;
pub use vms::changes::with_field_of_request;

use std::cell::Cell;

use drover_proto::text::{Messages, Text};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AuditRecord, CertificateInfo, Command, CommandBatch, CommandResponse, Event, Reason, RequestRecord,
};
use drover_proto::{ApiError, Code};
use prost::Message;

use self::vms::{own_host, protection};
use crate::access::Principal;
use crate::desired::touched::{Topic, touched};
use crate::fields::{self, check_size};
use crate::levels::TYPED_REASONS;
use crate::limits::{REASON_BYTES_MAX, REQUEST_ID_BYTES_MAX, REQUESTS_MAX};
use crate::operations::command_conflicts::check_command;
use crate::reasons;
use crate::requests::revision::check_revision;
use crate::requests::subjects::action_and_subject;
use crate::state::State;
use crate::state::digest::digest;
use crate::state::stored_response::StoredResponse;
use crate::vms::cloud::without_secrets;

/// A side effect of a command, for logs and caches. A replica may ignore it.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// An event was added.
    Event(Event),
    /// A user asked for a change, whether it was made or refused.
    Audit(AuditRecord),
    /// A migration has ended; its in-memory progress can be dropped.
    MigrationEnded(String),
    /// This part of the state may have changed.
    Touched(Topic),
}

/// Applies one log entry. Never fails: a refusal is a response (see [`into_result`]).
pub fn apply(state: &mut State, command: &Command) -> (CommandResponse, Vec<Effect>) {
    let before = state.clone();
    let (response, mut effects) = apply_all(state, command);
    for topic in touched(&before, state) {
        state.invalidate(&topic);
        effects.push(Effect::Touched(topic));
    }
    (response, effects)
}

fn apply_all(state: &mut State, command: &Command) -> (CommandResponse, Vec<Effect>) {
    let Some(Kind::Batch(batch)) = &command.kind else {
        return apply_one(state, command);
    };
    let (mut answers, mut effects) = (Vec::new(), Vec::new());
    for command in &batch.commands {
        let (answer, more) = apply_one(state, command);
        answers.push(answer);
        effects.extend(more);
        state.hosts.end_command();
        state.vms.end_command();
        state.volumes.end_command();
        state.networks.end_command();
        state.snapshots.end_command();
        state.removals.end_command();
        state.trash.end_command();
        state.operations.end_command();
        state.backups.tasks.end_command();
    }
    let response = CommandResponse {
        answers,
        ..CommandResponse::default()
    };
    (response, effects)
}

fn apply_one(state: &mut State, command: &Command) -> (CommandResponse, Vec<Effect>) {
    let ids_taken = Cell::new(0);
    let mut tx = Tx {
        now_ms: state.time_at(command.now_ms),
        state,
        caller: &command.caller,
        token: &command.token,
        in_use: &command.in_use,
        principal: None,
        is_clean_up: false,
        ids_taken: &ids_taken,
        effects: Vec::new(),
    };
    let admitted = match known_answer(tx.state, command) {
        Ok(Some(answer)) => return (answer, tx.effects),
        Ok(None) => tx.authorize(command),
        Err(fault) => Err(fault),
    };
    let mut changes = None;
    // Authorization failures are not stored, so that the caller can retry with new credentials.
    let response = match admitted {
        Ok(()) => {
            let is_of_user = command.caller.starts_with("user/");
            let before = tx.state_before(is_of_user || access::grants_access(command.kind.as_ref()));
            let facts = own_host::ClusterFacts::before(tx.state, command.kind.as_ref());
            let mut response = tx
                .check_unchanged(command)
                .and_then(|()| tx.with_failover_event(command))
                .inspect(|_| tx.note_decision(command.kind.as_ref()))
                .inspect_err(|_| ids_taken.set(0))
                .unwrap_or_else(|fault| refusal(&fault));
            tx.update_gateways(command.kind.as_ref());
            tx.update_own_host_vms(&facts, &mut response);
            if let Some(before) = before.filter(|_| response.error.is_none()) {
                if is_of_user {
                    tx.note_user_effects(&before, command, &mut response);
                }
                if let Some(kind) = &command.kind {
                    changes = crate::audit::changes(&before, tx.state, kind);
                }
            }
            tx.state.last_id += ids_taken.get();
            remember(tx.state, command, &response);
            response
        }
        Err(fault) => refusal(&fault),
    };
    tx.record_audit(command, &response, changes);
    (response, tx.effects)
}

/// Converts an error into a response.
pub fn refusal(fault: &ApiError) -> CommandResponse {
    CommandResponse {
        error: Some(fault.to_reason()),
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
        Some(why) => Err(ApiError::reported(&why.code, why).field(response.field)),
    }
}

/// The stored response to a repeated request.
///
/// # Errors
/// The request id is too long, or was used for another request.
pub fn known_answer(state: &State, command: &Command) -> Result<Option<CommandResponse>, ApiError> {
    let id = command.request_id.as_str();
    check_size("request_id", id.len(), "bytes", REQUEST_ID_BYTES_MAX)?;
    let own = state.requests.by_id.get(&state.request_key(&command.caller, id));
    // A response stored before the feature level was raised may belong to another user.
    let record = own.or_else(|| state.requests.by_id.get(id));
    if let Some(record) = record.filter(|record| record.digest == digest_of(command)) {
        return Ok(Some(record.decode().unwrap_or_default()));
    }
    if own.is_none() {
        return Ok(None);
    }
    let message = format!(
        "request_id {} was used for another request; use a new id",
        fields::quoted(id)
    );
    Err(ApiError::new(Code::RequestIdReused, message).field("request_id"))
}

/// Identifies a request by caller and content. Leaves out the time, the request id and what the leader adds: the phase
/// of a cancelled migration, the forecast, the host of an upgrade, ids and machines of controllers, found data and backups,
/// and the result of a noted action.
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
    if let Some(Kind::AdoptVolume(adopt)) = body.kind.as_mut() {
        (adopt.name, adopt.found) = Default::default();
    }
    if let Some(Kind::NoteAction(note)) = body.kind.as_mut() {
        note.error = None;
        note.field.clear();
        note.hosts.clear();
    }
    match body.kind.as_mut() {
        Some(Kind::StartMaintenance(start)) => {
            (
                start.controller_hosts,
                start.unpatched_controllers,
                start.gone_client,
            ) = Default::default();
        }
        Some(Kind::DeleteVmBackup(delete)) => (delete.backup, delete.remaining) = (None, None),
        Some(Kind::VerifyVmBackups(verify)) => (verify.uuid, verify.store) = Default::default(),
        Some(Kind::PruneVmBackups(prune)) => (prune.uuid, prune.store) = Default::default(),
        Some(Kind::ProtectVmBackup(protect)) => protect.backup = None,
        Some(Kind::RestoreVmBackup(restore)) => restore.source = None,
        Some(Kind::AttachVmBackup(attach)) => attach.source = None,
        _ => {}
    }
    body.remove_details();
    digest(&body.encode_to_vec())
}

fn remember(state: &mut State, command: &Command, response: &CommandResponse) {
    if command.request_id.is_empty() {
        return;
    }
    let mut response = response.clone();
    if state.feature_level < TYPED_REASONS {
        response.remove_details();
    }
    let record = RequestRecord {
        request_id: state.request_key(&command.caller, &command.request_id),
        response: Some(response),
        digest: digest_of(command),
    };
    state.requests.order.enqueue_mut(record.request_id.clone());
    state
        .requests
        .by_id
        .insert(record.request_id.clone(), StoredResponse::new(&record));
    while state.requests.order.len() > REQUESTS_MAX {
        if let Some(oldest) = state.requests.order.peek() {
            state.requests.by_id.remove(oldest);
        }
        state.requests.order.dequeue_mut();
    }
}

/// One command being applied.
struct Tx<'a> {
    state: &'a mut State,
    now_ms: u64,
    caller: &'a str,
    /// The id of the caller's token; empty for a certificate.
    token: &'a str,
    in_use: &'a [CertificateInfo],
    /// The caller, if the command requires an access check.
    principal: Option<Principal<'a>>,
    /// Whether an operation removes its own objects, without the credentials of its user.
    is_clean_up: bool,
    /// How many values the command has taken from the counter in `ids`. Checks take them too, so they count only on success.
    ids_taken: &'a Cell<u64>,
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
        kind.map_or(Ok(()), |kind| check_command(self.state, kind))?;
        kind.map_or(Ok(()), |kind| protection::check_unprotected(self.state, kind))?;
        // The entry comes from a newer version. All controllers of this version reject it in the same way.
        let unknown = || ApiError::new(Code::Internal, "the entry has no command that this version knows");
        // Each command is applied by the method that is named like its field in `Command`.
        macro_rules! dispatch {
            ($($variant:ident $method:ident,)*) => {
                match kind.ok_or_else(unknown)? {
                    $(Kind::$variant(command) => self.$method(command),)*
                }
            };
        }
        drover_proto::command_kinds!(dispatch)
    }

    /// Rejects a nested batch. Top-level batches never reach this handler.
    fn batch(&mut self, _: &CommandBatch) -> Applied {
        Err(ApiError::new(
            Code::InvalidArgument,
            "a batch must not contain another batch",
        ))
    }

    /// Converts a reason created by the state machine to its stored form.
    fn stored(&self, why: Reason) -> Reason {
        reasons::stored(self.state.feature_level, why)
    }

    /// Converts a reason from the leader to its stored form. A reason from before the level was raised stays untyped.
    fn proposed(&self, why: &Reason) -> Reason {
        let why = bounded(why);
        self.stored(Text::from(&why).into_reason(&why.code))
    }

    /// A response with the VM's current state.
    fn vm_response(&self, name: &str, current: bool) -> CommandResponse {
        CommandResponse {
            vm: self.state.vm(name).map(without_secrets).map(Box::new),
            current,
            ..CommandResponse::default()
        }
    }
}

/// Truncates a reported reason to the size limit.
fn bounded(reason: &Reason) -> Reason {
    let mut reason = reason.clone();
    if reason.details.is_empty() {
        fields::truncate(&mut reason.message, REASON_BYTES_MAX);
    } else {
        (reason.message, reason.details) = Text::from(&reason).truncated(REASON_BYTES_MAX).encode();
    }
    if Code::parse(&reason.code).is_none() {
        Code::Internal.as_str().clone_into(&mut reason.code);
    }
    reason
}

/// Creates a reason without arguments. [`Tx::stored`] marks it as typed.
fn reason(code: Code, message: impl Into<String>) -> Reason {
    ApiError::new(code, message).into()
}

/// The response to a command that took effect and returns no object.
fn applied() -> CommandResponse {
    CommandResponse {
        current: true,
        ..CommandResponse::default()
    }
}
