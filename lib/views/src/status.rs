//! The controller's account of what a VM or a host is doing.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
use crate::reason::ReasonView;

/// What a VM or a host is doing, and what it waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct StatusView {
    /// The state or its most serious condition, such as `being deleted`. Its wording may change.
    pub summary: String,
    /// Seriousness of the summary.
    pub tone: StatusTone,
    /// Stable codes of what applies besides the state, such as `deleting`; empty if the leader is too old to say.
    pub conditions: Vec<String>,
    /// Causes and waits, with their remedies.
    pub notes: Vec<StatusNoteView>,
}

/// A cause or a wait, with its remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct StatusNoteView {
    /// Seriousness of the note.
    pub tone: StatusTone,
    /// Stable error code, or the code of a condition.
    pub code: String,
    /// Human-readable explanation. Its wording may change.
    pub message: String,
}

view_enum! {
    /// Seriousness of a status.
    StatusTone from StatusTone {
        /// In service.
        Good = "good",
        /// Out of service on purpose.
        Off = "off",
        /// A change is in progress.
        Busy = "busy",
        /// Needs attention.
        Warn | Unspecified = "warn",
        /// Does not work.
        Bad = "bad",
    }
}

impl StatusNoteView {
    fn new(tone: StatusTone, ReasonView { code, message }: ReasonView) -> Self {
        Self { tone, code, message }
    }

    /// The note without its tone.
    pub fn reason(&self) -> ReasonView {
        ReasonView {
            code: self.code.clone(),
            message: self.message.clone(),
        }
    }
}

impl StatusView {
    /// The plain state and its reasons, for the answer of a controller that sends no status.
    pub(crate) fn plain(state: &str, tone: StatusTone, reasons: &[&Option<v1::Reason>]) -> Self {
        let reasons = reasons
            .iter()
            .filter_map(|why| ReasonView::from_proto(Option::clone(why)));
        let notes: Vec<_> = reasons
            .map(|why| StatusNoteView::new(StatusTone::Warn, why))
            .collect();
        let is_doubtful = tone == StatusTone::Good && !notes.is_empty();
        Self {
            summary: state.to_owned(),
            tone: if is_doubtful { StatusTone::Warn } else { tone },
            conditions: Vec::new(),
            notes,
        }
    }
}

impl From<v1::ObjectStatus> for StatusView {
    fn from(status: v1::ObjectStatus) -> Self {
        let note = |note: v1::StatusNote| {
            let tone = StatusTone::from(note.tone());
            Some(StatusNoteView::new(tone, ReasonView::from_proto(note.reason)?))
        };
        Self {
            tone: status.tone().into(),
            summary: status.summary,
            conditions: status.conditions,
            notes: status.notes.into_iter().filter_map(note).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::{ApiError, Code};
    use serde_json::json;

    use super::*;
    use crate::VmView;

    #[test]
    fn the_status_from_an_older_controller_is_the_plain_state_with_its_reason() {
        let vm = VmView::from(v1::Vm {
            state: v1::VmState::Running.into(),
            reason: Some(ApiError::new(Code::VmmUnresponsive, "silent").to_reason()),
            ..Default::default()
        });
        let note = json!({"tone": "warn", "code": "vmm_unresponsive", "message": "silent"});
        assert_eq!(
            serde_json::to_value(vm.status).unwrap(),
            json!({"summary": "running", "tone": "warn", "conditions": [], "notes": [note]})
        );
    }
}
