//! An event.

use drover_proto::codes::shown_message;
use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::wire::some;

/// An event in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct EventView {
    /// Sequence number; increases by one with each event in the cluster.
    pub seq: u64,
    /// Time of the event, in Unix milliseconds.
    pub time_ms: u64,
    /// Kind of the event, such as `vm.running` or `migration.planned`. New kinds may be added.
    pub kind: String,
    /// Object of the event, such as `vm/vm1`, `host/host1` or `migration/m1`.
    pub subject: String,
    /// UUID of the VM that is the subject; null if the subject is not a VM, or the VM had none.
    pub vm_uuid: Option<String>,
    /// Human-readable description of the event.
    pub message: String,
}

impl From<v1::Event> for EventView {
    fn from(event: v1::Event) -> Self {
        let v1::Event {
            seq,
            time_ms,
            kind,
            subject,
            message,
            vm_uuid,
            details: _,
            volume_uuid: _,
        } = event;
        Self {
            seq,
            time_ms,
            kind,
            subject,
            vm_uuid: some(vm_uuid),
            message: shown_message(&message),
        }
    }
}
