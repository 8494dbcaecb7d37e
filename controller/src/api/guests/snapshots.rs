//! Handlers for snapshots, and for agents' reports about snapshots and restores.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BeginRestoreRequest, BeginRestoreResponse, GetSnapshotRequest, ListSnapshotsRequest,
    ListSnapshotsResponse, ReportSnapshotRequest, ReportSnapshotResponse, Snapshot, SnapshotPhase,
    SnapshotUpdate, Vm, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::State;

use crate::api::auth::access::Reader;
use crate::api::auth::visible::Visible;
use crate::api::calls::on_leader::Call;
use crate::api::{Api, Caller, Shared};

impl Api {
    /// For a retried deletion, returns the VM of the snapshot that the original request deleted.
    pub(crate) fn vm_of_deleted(&self, caller: &Caller, snapshot: &str, request_id: &str) -> Option<String> {
        self.shared.consensus.read(|state| {
            let deleted = state
                .answer_to(&caller.audit_name(), request_id)?
                .snapshot
                .as_ref();
            Some(deleted.filter(|deleted| deleted.id == snapshot)?.vm.clone())
        })
    }
}

pub(crate) fn list(
    api: &Shared,
    request: &ListSnapshotsRequest,
    reader: &Reader,
) -> Result<ListSnapshotsResponse, ApiError> {
    let asked = |snapshot: &&Snapshot| request.vm.is_empty() || snapshot.vm == request.vm;
    let snapshots: Vec<Snapshot> = api.consensus.read(|state| {
        let visible = Visible::new(state, &reader.permissions);
        state
            .snapshots()
            .filter(asked)
            .filter(|snapshot| visible.has_snapshot(snapshot))
            .map(|snapshot| state.snapshot_for_client(snapshot))
            .collect()
    });
    let merged = snapshots
        .into_iter()
        .map(|snapshot| api.memory.snapshots.merge(snapshot));
    Ok(ListSnapshotsResponse {
        snapshots: merged.collect(),
    })
}

pub(crate) fn get(api: &Shared, request: &GetSnapshotRequest) -> Result<Snapshot, ApiError> {
    let found = api.consensus.read(|state| {
        state
            .snapshot_of(&request.vm, &request.name, "name")
            .map(|snapshot| state.snapshot_for_client(snapshot))
    });
    Ok(api.memory.snapshots.merge(found?))
}

/// An agent's report about a snapshot. Progress stays in memory, and reports that change nothing get a response without
/// a log entry.
pub(crate) async fn report(
    call: Call,
    request: ReportSnapshotRequest,
) -> Result<ReportSnapshotResponse, ApiError> {
    call.caller.check_speaks_for(&request.host)?;
    let is_taken = |state: &State| {
        state.snapshot(&request.snapshot).is_some_and(|snapshot| {
            let of_run = (&snapshot.host, snapshot.epoch) == (&request.host, request.epoch);
            of_run && snapshot.phase() == SnapshotPhase::Creating
        })
    };
    match request.news() {
        SnapshotUpdate::Progress => {
            let progress = request.progress.unwrap_or_default();
            let (current, id) = match request.restore {
                0 => (call.api.consensus.read(is_taken), request.snapshot),
                restore => (is_restored_by(&call, &request.host, restore), String::new()),
            };
            if current {
                let entry = (id, request.restore);
                call.api.memory.snapshots.note(entry, progress);
            }
            Ok(ReportSnapshotResponse { current })
        }
        SnapshotUpdate::Done | SnapshotUpdate::Failed if !call.needs_report(is_taken).await? => {
            let current = call.api.consensus.read(|state| {
                let snapshot = state.snapshot(&request.snapshot);
                snapshot.is_some_and(|snapshot| snapshot.phase() == SnapshotPhase::Ready)
            });
            Ok(ReportSnapshotResponse { current })
        }
        SnapshotUpdate::Unspecified | SnapshotUpdate::Removed => {
            let message = "news must be PROGRESS, DONE or FAILED";
            Err(ApiError::new(Code::InvalidArgument, message).field("news"))
        }
        _ => {
            let response = call.propose("", Kind::ReportSnapshot(request)).await?;
            Ok(ReportSnapshotResponse {
                current: response.current,
            })
        }
    }
}

/// Whether a VM on `host` is running the restore with the number `restore`.
fn is_restored_by(call: &Call, host: &str, restore: u64) -> bool {
    call.api.consensus.read(|state| {
        let number = |vm: &Vm| vm.restore.as_ref().map(|restore| restore.number);
        state.vms_on(host).any(|vm| number(vm) == Some(restore))
    })
}

/// Handles a restored VMM's request for permission to run.
pub(crate) async fn begin(
    call: Call,
    request: BeginRestoreRequest,
) -> Result<BeginRestoreResponse, ApiError> {
    call.caller.check_speaks_for(&request.host)?;
    let begun = call.api.consensus.read(|state| {
        let vm = state.vm(&request.vm)?;
        let of_run = drover_state::epoch_of(vm) == request.epoch && drover_state::host_of(vm) == request.host;
        match vm.restore {
            // The host is declared down, so deny for now. The agent retries once the host is up.
            Some(_) if of_run && vm.state() == VmState::Unknown => Some(false),
            None if of_run && vm.restored == request.restore => Some(drover_state::occupies(vm)),
            _ => None,
        }
    });
    if let Some(begun) = begun {
        return Ok(BeginRestoreResponse { begun });
    }
    crate::api::reach("controller.before_begin_restore").await;
    let response = call.propose("", Kind::BeginRestore(request)).await?;
    Ok(BeginRestoreResponse {
        begun: response.current,
    })
}
