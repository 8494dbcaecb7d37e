//! Builds messages with typed arguments, and strips the arguments below feature level [`TYPED_REASONS`].
//!
//! `drover_proto::text` has the format. The controller's `api/auth/render.rs` decides what a reader sees.

use drover_proto::text::{Messages, Text, mark_storage_figures};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{ArgumentKind, Command, Obstacle, Reason, Snapshot, Vm};
use drover_proto::{ApiError, Code, text};

use crate::levels::TYPED_REASONS;
use crate::state::{State, host_of, spec_of};
use crate::vms::uuid::uuid_of;

/// The VM's name as a typed argument, for messages whose readers may lack access to this VM.
pub(crate) fn vm_name(vm: &Vm) -> Text {
    Text::vm(&spec_of(vm).name, uuid_of(vm))
}

/// "`name` of VM" as a typed argument, for messages whose readers may lack access to the snapshot's VM.
pub(crate) fn snapshot_name(snapshot: &Snapshot, name: &str) -> Text {
    let uuid = snapshot.spec.as_ref().map_or("", |spec| spec.uuid.as_str());
    Text::about_vm(&format!("{name} of {}", snapshot.vm), &snapshot.vm, uuid)
}

/// Formats a reason for an event: the message, then the code in brackets.
pub(crate) fn with_code(why: &Reason) -> Text {
    text![why, " [", &why.code, "]"]
}

/// Builds the `no_host_fits` error for a single host.
pub(crate) fn unsuitable(cause: Obstacle, explanation: impl Into<Text>) -> ApiError {
    ApiError::typed(Code::NoHostFits, Text::obstacle(cause, explanation))
}

/// Converts a host's placement error to one obstacle. The cause comes from the error's arguments, or else its code.
pub(crate) fn obstacle_of(fault: &ApiError) -> Text {
    let text = Text::from(fault);
    let mut arguments = text.arguments().iter();
    if let Some(named) = arguments.find(|argument| argument.kind() == ArgumentKind::Obstacle) {
        let (cause, is_whole) = (named.obstacle(), named.bytes() == (0..text.full().len()));
        return if is_whole {
            text
        } else {
            Text::obstacle(cause, text)
        };
    }
    let cause = match fault.code {
        Code::FirmwareUnusable => Obstacle::Firmware,
        Code::HostDown => Obstacle::HostDown,
        Code::ImageInvalid | Code::ImageNotFound | Code::ImageUnusable => Obstacle::Image,
        Code::NetworkNotFound | Code::NetworkUnavailable => Obstacle::Network,
        Code::PoolNotFound => Obstacle::Pool,
        Code::ProtocolVersion => Obstacle::OldHost,
        Code::SameHost => Obstacle::CurrentHost,
        Code::VolumeInUse => Obstacle::SharedVolume,
        _ => Obstacle::Unspecified,
    };
    Text::obstacle(cause, text)
}

/// Converts a new reason to its stored form: typed from level [`TYPED_REASONS`] on, even if it has no arguments.
pub(crate) fn stored(feature_level: u32, mut why: Reason) -> Reason {
    if feature_level < TYPED_REASONS {
        why.remove_details();
    } else if why.details.is_empty() {
        why.details = ApiError::reported(&why.code, why.message.as_str())
            .to_reason()
            .details;
    }
    why
}

/// Adapts the command's messages to the feature level. Call it before proposing: older controllers halt on typed arguments.
pub fn prepare_messages(state: &State, command: &mut Command) {
    if state.feature_level() < TYPED_REASONS {
        return command.remove_details();
    }
    let host = match &command.kind {
        Some(Kind::AbortMigration(report)) if !report.host.is_empty() => report.host.clone(),
        Some(Kind::ReportBackupJob(report)) => report.host.clone(),
        Some(Kind::ReportSnapshot(report)) => report.host.clone(),
        Some(Kind::ReportVm(report)) => report.host.clone(),
        Some(Kind::ReportVolume(report)) => report.host.clone(),
        _ => return mark_storage_figures(command),
    };
    type_report(state, &host, command);
}

/// Adds typed arguments to the plain-text messages of an agent and its VMMs: storage figures, and the names of VMs that
/// are on `host` or migrating there. The agent knows no other VMs.
pub fn type_report(state: &State, host: &str, report: &mut impl Messages) {
    let is_there = |vm: &&Vm| {
        host_of(vm) == host
            || state
                .migration(&vm.migration)
                .is_some_and(|migration| migration.to == host)
    };
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '-';
    report.visit_messages(&mut |found| {
        let mut text = Text::default();
        for piece in found.message.split_inclusive(is_separator) {
            let word = piece.trim_end_matches(is_separator);
            text = match state.vm(word).filter(is_there) {
                Some(vm) => text.and(vm_name(vm)).and(&piece[word.len()..]),
                None => text.and(piece),
            };
        }
        *found.details = text.encode().1;
    });
    mark_storage_figures(report);
}
