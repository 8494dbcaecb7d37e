//! The one account of what a VM, a host or a drain is doing, and what it waits for. Pure.
//!
//! Handlers add it to their responses, so `ctl` and the console only show it. The list of problems uses the same conditions.
//! Nothing is stored, and nothing is computed without a request. Notes are typed reasons, which `api::auth::redact` renders
//! for teams. `docs/reference/states.md` lists the conditions.

pub(crate) mod drains;
pub(crate) mod hosts;
#[cfg(test)]
mod tests;
pub(crate) mod vms;

use drover_proto::text::Text;
use drover_proto::v1::{self, ObjectStatus, Reason, StatusNote};
use drover_views::StatusTone;

/// Something that applies to an object besides its state.
#[derive(Clone, Copy)]
pub(crate) struct Condition {
    /// Stable.
    code: &'static str,
    summary: &'static str,
    tone: StatusTone,
}

impl Condition {
    const fn new(code: &'static str, summary: &'static str, tone: StatusTone) -> Self {
        Self { code, summary, tone }
    }
}

/// A condition that the list of problems reports too.
#[derive(Clone, Copy)]
pub(crate) struct Trouble {
    condition: Condition,
    /// Completes the problem's title, after "VM NAME" or "Host NAME".
    pub(crate) predicate: &'static str,
}

impl Trouble {
    const fn new(
        code: &'static str,
        summary: &'static str,
        tone: StatusTone,
        predicate: &'static str,
    ) -> Self {
        Self {
            condition: Condition::new(code, summary, tone),
            predicate,
        }
    }

    pub(crate) fn is_critical(self) -> bool {
        self.condition.tone == StatusTone::Bad
    }
}

/// Builds a status. Its summary is the most serious condition, the later one of equals, or else the state.
struct Account {
    state: (&'static str, StatusTone),
    headline: Option<(&'static str, StatusTone)>,
    conditions: Vec<String>,
    notes: Vec<StatusNote>,
}

impl Account {
    fn new(state: &'static str, tone: StatusTone) -> Self {
        Self {
            state: (state, tone),
            headline: None,
            conditions: Vec::new(),
            notes: Vec::new(),
        }
    }

    fn add(&mut self, condition: Condition) {
        self.conditions.push(condition.code.to_owned());
        self.raise(condition.summary, condition.tone);
    }

    /// Adds a condition with its note. All notes of one code share the condition.
    fn explain(&mut self, condition: Condition, text: impl Into<Text>) {
        if !self.conditions.iter().any(|code| code == condition.code) {
            self.add(condition);
        }
        let text: Text = text.into();
        self.note(condition.tone, text.into_reason(condition.code));
    }

    fn note(&mut self, tone: StatusTone, reason: Reason) {
        self.notes.push(StatusNote {
            tone: v1::StatusTone::from(tone).into(),
            reason: Some(reason),
        });
    }

    fn raise(&mut self, summary: &'static str, tone: StatusTone) {
        if self.headline.is_none_or(|(_, known)| known <= tone) {
            self.headline = Some((summary, tone));
        }
    }

    /// Keeps the state as the summary, unless a condition is more serious.
    fn raise_state(&mut self) {
        self.raise(self.state.0, self.state.1);
    }

    fn finish(self) -> ObjectStatus {
        let (summary, tone) = self.headline.unwrap_or(self.state);
        ObjectStatus {
            summary: summary.to_owned(),
            tone: v1::StatusTone::from(tone).into(),
            conditions: self.conditions,
            notes: self.notes,
        }
    }
}
