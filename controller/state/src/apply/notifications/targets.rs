//! Adds, changes and removes notification targets.

use drover_proto::v1::{
    CommandResponse, RemoveNotifyTargetRequest, SetNotifyTargetRequest, StoredNotifyTarget,
};

use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::levels::UNCHANGED_TARGETS;
use crate::notifications::EventKind;
use crate::notifications::targets::{check_enabled, checked_target, shown_target};

impl Tx<'_> {
    /// The leader has already sent the target a test message, if the request needs one.
    pub(crate) fn set_notify_target(&mut self, request: &SetNotifyTargetRequest) -> Applied {
        let mut stored = checked_target(self.state, request)?;
        let name = &request.name;
        let is_tested = self.state.needs_notify_test(request, &stored);
        // A failing target still has to get what it has missed. A heartbeat misses nothing.
        let catches_up = self.state.notify_failure(name).is_some()
            && self.state.notify_target(name).is_ok_and(gets_messages)
            && gets_messages(&stored);
        let is_unchanged =
            self.state.feature_level >= UNCHANGED_TARGETS && self.state.has_notify_target(&stored);
        if request.replace {
            if !catches_up && !is_unchanged {
                self.state.forget_deliveries(name);
            } else if is_tested {
                self.state.forget_notify_failure(name);
            }
            self.target_event(event_kind!("notify.target_changed"), name, "changed");
        } else {
            stored.created_ms = self.now_ms;
            self.target_event(event_kind!("notify.target_added"), name, "added");
        }
        let response = target_response(&stored);
        self.state.notify_targets.insert(name.clone(), stored);
        if catches_up {
            self.advance_deliveries();
        }
        Ok(response)
    }

    pub(crate) fn remove_notify_target(&mut self, request: &RemoveNotifyTargetRequest) -> Applied {
        check_enabled(self.state)?;
        let name = &request.name;
        let response = target_response(self.state.notify_target(name)?);
        self.state.notify_targets.remove(name);
        self.state.forget_deliveries(name);
        self.target_event(event_kind!("notify.target_removed"), name, "removed");
        Ok(response)
    }

    fn target_event(&mut self, kind: EventKind, name: &str, done: &str) {
        let message = format!("{} {done} the notification target {name}", self.caller);
        self.event(kind, format!("notify/{name}"), message);
    }
}

fn gets_messages(stored: &StoredNotifyTarget) -> bool {
    (stored.target.as_ref()).is_some_and(|target| target.heartbeat_ms == 0)
}

fn target_response(stored: &StoredNotifyTarget) -> CommandResponse {
    CommandResponse {
        notify_target: Some(shown_target(stored)),
        ..applied()
    }
}
