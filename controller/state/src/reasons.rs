//! Makes the messages of this crate typed, and keeps their details out of the log and the state below [`TYPED_REASONS`].
//!
//! `drover_proto::text` has the format. The controller's `api/auth/render.rs` decides what a reader sees.

use drover_proto::text::{Messages, Text, mark_storage_figures};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{ArgumentKind, Command, Obstacle, Reason, Snapshot, Vm};
use drover_proto::{ApiError, Code, text};

use crate::levels::TYPED_REASONS;
use crate::state::{State, host_of, spec_of};
use crate::vms::uuid::uuid_of;

/// The VM's name, for a message that is not only about this VM.
pub(crate) fn vm_name(vm: &Vm) -> Text {
    Text::vm(&spec_of(vm).name, uuid_of(vm))
}

/// "`name` of VM", for a message that is not only about the snapshot's VM.
pub(crate) fn snapshot_name(snapshot: &Snapshot, name: &str) -> Text {
    let uuid = snapshot.spec.as_ref().map_or("", |spec| spec.uuid.as_str());
    Text::about_vm(&format!("{name} of {}", snapshot.vm), &snapshot.vm, uuid)
}

/// "message [code]", as events quote a reason.
pub(crate) fn with_code(why: &Reason) -> Text {
    text![why, " [", &why.code, "]"]
}

/// `no_host_fits` for one host.
pub(crate) fn unsuitable(cause: Obstacle, explanation: impl Into<Text>) -> ApiError {
    ApiError::typed(Code::NoHostFits, Text::obstacle(cause, explanation))
}

/// Any refusal of a host as one obstacle. Its cause is the one that it names, or else follows from its code.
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

/// A new reason as the state stores it: typed from [`TYPED_REASONS`] on, even if it has no arguments.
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

/// Makes the command's messages fit for the log. Call it before proposing: older controllers stop at an entry with details.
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

/// Gives arguments to the plain texts of an agent and its VMMs: each word that is the name of a VM on `host`, or of one that
/// migrates there. No other VM is known to them. Figures about storage become arguments too.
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
