//! Decides whether moving its local volumes would let a VM start that currently fits no host.
//!
//! The backoff after a failed move is derived from the VM's operations, so it survives a leader change.

use drover_proto::text::Text;
use drover_proto::v1::{Host, OperationState, StoredOperation, Vm};
use drover_proto::{ApiError, Code, text};

use crate::hosts::host_name;
use crate::limits::{OPERATIONS_ACTIVE_MAX, REASON_BYTES_MAX};
use crate::migrations::following::{automatic_moves, gatherable, ready_followers, without};
use crate::operations::kinds::VM_MOVE;
use crate::operations::table::{OperationBy, id_of};
use crate::scheduling::placement::select_host;
use crate::scheduling::vm_moves::nearest_host;
use crate::state::{State, occupies, spec_of};
use crate::storage::volume_moves::group_of;
use crate::vms::purpose::Purpose;
use crate::vms::uuid::uuid_of;

/// Backoff after a failed or cancelled move, in ms. It doubles with each further failure, up to about an hour.
pub const GATHERING_PAUSE_MS: u64 = 60_000;
const DOUBLINGS_MAX: usize = 6;

pub(super) enum Gathering {
    /// The volumes should move to this host.
    Begin(String),
    /// The volumes are moving to this host.
    Running(String),
    /// The volumes do not move. The text, possibly empty, is appended to the VM's reason.
    Stay(Text),
}

/// Decides whether to move the VM's volumes so that it can start. `is_responsive` tests for a recent heartbeat.
pub(super) fn gathering(
    state: &State,
    vm: &Vm,
    now_ms: u64,
    is_responsive: &dyn Fn(&str) -> bool,
) -> Gathering {
    let spec = spec_of(vm);
    if occupies(vm) || vm.restore.is_some() {
        return Gathering::Stay(Text::default());
    }
    let mut groups = (spec.disks.iter()).filter_map(|disk| group_of(state.volume(&disk.volume)?));
    if let Some(group) = groups.find(|group| group.vm_uuid == uuid_of(vm)) {
        return Gathering::Running(group.host.clone());
    }
    let volumes = gatherable(state, spec);
    let has_room = || state.operations.tagged(OperationBy::Active, "").len() < OPERATIONS_ACTIVE_MAX;
    if !volumes.is_empty() && has_room() {
        if let Some(failed) = recent_failure(state, vm, now_ms) {
            return Gathering::Stay(text![format!(
                "; the last move of its volumes did not succeed (see `ctl operation show {}`), and is repeated after a pause, or at once with `ctl migrate {} HOST`",
                id_of(failed),
                spec.name
            )]);
        }
        let moves = |host: &Host| match is_responsive(host_name(host)) {
            true => automatic_moves(state, spec, host, &volumes).ok(),
            false => None,
        };
        if let Ok(Some(host)) = nearest_host(state, spec, &volumes, &moves) {
            return Gathering::Begin(host);
        }
    }
    Gathering::Stay(advice(state, vm))
}

/// The VM's last move, if it did not succeed and its backoff has not expired.
fn recent_failure<'a>(state: &'a State, vm: &Vm, now_ms: u64) -> Option<&'a StoredOperation> {
    let newest_first = state.operations.find(OperationBy::Vm, uuid_of(vm)).rev();
    let mut failures = newest_first
        .filter(|operation| operation.kind == VM_MOVE.name)
        .take_while(|operation| operation.reason.is_some());
    let last = failures.next()?;
    let pause_ms = GATHERING_PAUSE_MS << failures.take(DOUBLINGS_MAX).count();
    // A timestamp can be in the future if an earlier leader's clock was ahead, hence `checked_sub`.
    let is_recent = now_ms
        .checked_sub(last.changed_ms)
        .is_some_and(|since| since < pause_ms);
    (is_recent || last.state() == OperationState::Undoing).then_some(last)
}

/// Names the command that would let the VM start, if its local volumes are the obstacle.
fn advice(state: &State, vm: &Vm) -> Text {
    let volumes = ready_followers(state, spec_of(vm));
    if volumes.is_empty() {
        return Text::default();
    }
    let mut rest = without(spec_of(vm), &volumes);
    rest.host.clear();
    match select_host(state, &rest, Purpose::Start) {
        Ok(_) => text![format!(
            "; `ctl migrate {} HOST` moves its volumes to another host",
            rest.name
        )],
        Err(_) => Text::default(),
    }
}

/// Appends `more` to the error, truncating the original message so that the result fits in a stored reason.
pub(super) fn continued(fault: ApiError, more: Text) -> ApiError {
    if more.full().is_empty() {
        return fault;
    }
    let start = Text::from(&fault).truncated(REASON_BYTES_MAX - more.full().len());
    ApiError::typed(fault.code, start.and(more))
}

/// The wait reason shown for a VM while its volumes move to `host`.
pub(super) fn awaits_volumes(vm: &Vm, host: &str) -> ApiError {
    let message = format!(
        "{0} waits until its volumes have been copied to {host}; see `ctl operation list --vm {0}`",
        spec_of(vm).name
    );
    ApiError::new(Code::VolumeMoving, message)
}
