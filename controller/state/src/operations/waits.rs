//! Queries for waiting operations. `apply` has no clock, so the leader enforces their timeouts.

use drover_proto::v1::{OperationState, StepState, StoredOperation};

use super::kinds::action_of;
use super::steps::created::NewImage;
use super::steps::{Action, Work};
use super::table::{OperationBy, id_of};
use crate::state::State;
use crate::storage::images::is_download;

impl State {
    pub(crate) fn current_work(&self, operation: &StoredOperation) -> Work {
        let running = operation
            .steps
            .iter()
            .find(|step| step.state() == StepState::Running);
        let mut work = running.map_or_else(Work::default, |step| action_of(step).work(self, step));
        if work.waits_for.is_none() {
            work.waits_for = self.check_not_unreachable(&work.host).err().map(Into::into);
        }
        // The step's command was rejected and is being retried, so a timeout applies.
        work.is_limited |= running.is_some_and(|step| step.problem.is_some());
        work
    }

    /// Whether a host that is up must still delete outdated data of the operation's volumes, or a copy of the
    /// operation's snapshot.
    pub(crate) fn awaits_removals(&self, operation: &StoredOperation) -> bool {
        let subjects = operation.subjects.iter();
        subjects
            .filter_map(|subject| match subject.starts_with("snapshot/") {
                true => Some(subject.as_str()),
                false => subject.strip_prefix("volume/"),
            })
            .any(|name| {
                let name = self.volume(name).map_or(name, |volume| volume.stored_as());
                let removals = self.removals.starting_at((name.to_owned(), 0));
                let mut own = removals.take_while(|(key, _)| key.0 == name);
                own.any(|(_, pool)| self.removal_host(pool, "").is_some())
            })
    }

    /// The IDs of the operations that wait for their clients, with their idle timeouts in milliseconds.
    pub fn operations_with_clients(&self) -> Vec<(String, u32)> {
        let all = self.operations.find(OperationBy::Client, "");
        all.filter(|operation| operation.state() == OperationState::Running)
            .map(|operation| (id_of(operation), operation.idle_timeout_ms))
            .collect()
    }

    /// The IDs and revisions of the operations whose current wait has a time limit: for a host to return, or for a clean-up.
    pub fn operations_with_limited_waits(&self) -> Vec<(String, u64)> {
        let all = self.operations.find(OperationBy::Active, "");
        all.filter(|found| found.state() == OperationState::Undoing || self.current_work(found).is_limited)
            .map(|operation| (id_of(operation), operation.revision))
            .collect()
    }

    /// Whether an upload of an image that the operation owns has no result yet, so that hosts may still store the image.
    pub fn awaits_upload(&self, operation: &str, name: &str) -> bool {
        let stored = self.stored_operation(operation);
        let mut steps = stored.into_iter().flat_map(|found| &found.steps);
        // Do not wait for a downloaded CD: a controller uploads it, and deletes it if unused, outside the operation.
        !is_download(name) && steps.any(|step| step.name == name && step.open_uploads > 0 && !step.settled)
    }

    /// The images that the leader must delete from the hosts: the ID of the operation, and the name of the image.
    pub fn images_to_remove(&self) -> Vec<(String, String)> {
        let all = self.operations.find(OperationBy::Client, "");
        all.filter_map(|operation| {
            let mut images = operation
                .steps
                .iter()
                .filter(|step| step.action == NewImage.name());
            let due = images.find(|step| step.undo_begun && !step.settled)?;
            Some((id_of(operation), due.name.clone()))
        })
        .collect()
    }
}
