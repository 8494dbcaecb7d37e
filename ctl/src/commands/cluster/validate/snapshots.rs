//! Takes a snapshot of the writing probe, lets the guest overwrite its disk, and restores the snapshot.
//!
//! The restored guest knows what each block held at the snapshot's instant, and compares the blocks that it reads.

use drover_proto::{Code, rpc, v1};

use super::objects::VM;
use super::probe::{Probe, skip_if_not_admitted};
use super::report::{Figures, Finding, fault, skipped};
use super::{Run, cleanup};
use crate::commands::vm::{Goal, await_goal, snapshot};
use crate::failure::Result;

/// Also deletes the snapshot, because below feature level 3 a volume that is part of one cannot move.
pub async fn check(run: &Run, probe: &mut Probe<'_>) -> Result<Finding> {
    let restored = match take_and_restore(run, probe).await {
        Err(failure) if failure.code == Code::SnapshotUnavailable.as_str() => Err(skipped(failure.message)),
        restored => restored,
    };
    let removed = cleanup::remove_snapshots(run).await;
    restored.and_then(|finding| removed.map(|()| finding))
}

async fn take_and_restore(run: &Run, probe: &mut Probe<'_>) -> Result<Finding> {
    let session = &run.session;
    let before = probe.await_report().await?.last;
    let begun = snapshot::create(session, VM, String::new(), false, None).await?;
    let taken = snapshot::taken(session, &begun, run.deadline(), "it was cancelled").await?;
    probe.await_writes().await?;

    let request = v1::StopVmRequest {
        request_id: String::new(),
        name: VM.to_owned(),
    };
    session.client.ask::<rpc::StopVm>(request).await?;
    await_goal(session, VM, run.timeout, Goal::Stopped).await?;
    let request = v1::RestoreVmRequest {
        vm: VM.to_owned(),
        snapshot: taken.id.clone(),
        ..v1::RestoreVmRequest::default()
    };
    let accepted = snapshot::restore(session, request).await;
    let accepted = accepted.map_err(|failure| skip_if_not_admitted(run, failure))?;
    let restored = snapshot::restored(session, &accepted, run.deadline()).await?;
    probe.epoch = restored.placement.epoch;
    if probe.await_writes().await?.first.t_s < before.t_s {
        return Err(fault(
            "the guest has booted instead of continuing from the snapshot",
        ));
    }
    let duration_ms = taken.changed_ms.saturating_sub(taken.created_ms);
    let figures = Figures::of_copy(taken.bytes_stored, duration_ms, taken.paused_us);
    Ok(Finding::passed("taken and restored").with(figures))
}
