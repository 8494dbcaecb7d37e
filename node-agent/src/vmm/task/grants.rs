//! Gives a VMM the permission to run: forwards the heartbeats' grants, and commits the hand-over of an incoming VM.
//!
//! A heartbeat grants by VM and epoch. The agent forwards such a grant only to the VMM that owns the epoch: it booted
//! for it, or its hand-over is committed. While an incoming VMM gets its first grant, the file `granted` records that for
//! later agents (see [`crate::host::store`]).

use std::time::Duration;

use drover_proto::v1::{
    CommitHandoverRequest, CommitHandoverResponse, GrantRequest, MigrationPhase, VmmInfo, VmmState,
};
use drover_proto::{ApiError, Code};
use tokio::time::{sleep, timeout};

use super::moving_disks::store_copies;
use super::reporting::{abort, build_of};
use crate::cluster::grants::{LeaseTerms, deadline_ns};
use crate::context::Context;
use crate::host::background::within;
use crate::host::store::{is_restored, note_granted};
use crate::supervisor::events::VmmEvent;
use crate::util::backoff::Backoff;
use crate::util::clock::boottime_ns;
use crate::util::pause::pause_point;
use crate::vmm::handle::{Liveness, VmmHandle, call_vmm, wait_for_info};

/// First pause after a VMM has not accepted a grant.
const GRANT_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Time without a heartbeat's answer after which a VMM is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit of one attempt to commit. The guest is paused meanwhile, so the next controller is tried soon.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts to commit.
const COMMIT_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for writing the `granted` file.
const NOTE_GRANT_TIMEOUT: Duration = Duration::from_millis(250);

pub(super) async fn forward_grants(context: &Context, vmm: &VmmHandle) {
    let mut grants = context.grants.subscribe();
    let mut epoch_confirmed = vmm.epoch_confirmed.subscribe();
    let vm = (vmm.id.vm.clone(), vmm.id.epoch);
    let mut granted_ns = 0;
    // The revision need not be persisted: a restarted agent's heartbeats are newer, so they cannot return older terms.
    let mut highest_revision = 0;
    let mut backoff = Backoff::new(GRANT_RETRY_INTERVAL);
    loop {
        let (sent_ns, deadline_ns, terms) = {
            let grants = grants.borrow_and_update();
            match grants.granted.get(&vm) {
                Some(&terms) => (grants.sent_ns, grants.deadline_ns, terms),
                None => (0, 0, LeaseTerms::default()),
            }
        };
        if *epoch_confirmed.borrow_and_update() && deadline_ns > granted_ns && deadline_ns > boottime_ns() {
            highest_revision = terms.revision.max(highest_revision);
            let request = GrantRequest {
                requested_boottime_ns: Some(sent_ns),
                ..terms.request(vmm.id.epoch, deadline_ns, highest_revision)
            };
            let mut info = vmm.info.subscribe();
            match grant(vmm, request).await {
                Ok(info) => {
                    granted_ns = deadline_ns;
                    if !terms.without_lease && !info.without_lease {
                        vmm.lease_revision.send_if_modified(|lease_revision| {
                            std::mem::replace(lease_revision, terms.revision) != terms.revision
                        });
                    }
                }
                Err(fault) => {
                    tracing::debug!(vmm = %vmm.id, "the VMM did not accept the grant: {fault}");
                    // Back off, then retry with the newest grant.
                    let _ = timeout(backoff.next_pause(), info.changed()).await;
                    continue;
                }
            }
        }
        backoff.reset();
        tokio::select! {
            changed = grants.changed() => if changed.is_err() { std::future::pending::<()>().await },
            _ = epoch_confirmed.changed() => {}
            () = sleep(PROBE_INTERVAL) => probe(context, vmm).await,
        }
    }
}

/// Probes the VMM with an invalid grant while the agent has no valid grants, so that the watchdog can still detect a
/// hang. The watchdog itself accounts for the keeper's lease extensions.
async fn probe(context: &Context, vmm: &VmmHandle) {
    let mut grants = context.grants.subscribe();
    let lease_end_ns = grants.borrow_and_update().deadline_ns;
    if lease_end_ns <= boottime_ns() && *vmm.epoch_confirmed.borrow() {
        tokio::select! {
            // The VMM rejects this grant, because no run has epoch 0.
            _ = send_grant(vmm, GrantRequest::default(), lease_end_ns) => {}
            _ = grants.changed() => {}
        }
    }
}

async fn grant(vmm: &VmmHandle, request: GrantRequest) -> Result<VmmInfo, ApiError> {
    let noted = vmm.grant_noted.get_or_init(|| note_first_grant(vmm));
    let lease_end_ns = request.deadline_boottime_ns;
    if vmm.id.migration().is_some() {
        // Do not wait for the `granted` file first: the guest is paused, and the write can block on the journal.
        return tokio::join!(noted, send_grant(vmm, request, lease_end_ns)).1;
    }
    noted.await;
    send_grant(vmm, request, lease_end_ns).await
}

/// Sends a grant and records for the watchdog whether the VMM answers.
async fn send_grant(vmm: &VmmHandle, request: GrantRequest, lease_end_ns: u64) -> Result<VmmInfo, ApiError> {
    vmm.liveness.send_if_modified(|liveness| {
        let is_first = !matches!(liveness, Liveness::Awaited { .. });
        if is_first {
            *liveness = Liveness::Awaited { lease_end_ns };
        }
        is_first
    });
    let answer = call_vmm(vmm.client.clone().grant(request)).await;
    // Only a timeout or a broken connection counts as no answer; a rejection shows that the VMM is responsive.
    let is_silence = |fault: &ApiError| {
        matches!(
            fault.code,
            Code::HostUnreachable | Code::NoLeader | Code::Internal
        )
    };
    if !answer.as_ref().is_err_and(is_silence) {
        vmm.liveness.send_replace(Liveness::Answered);
    }
    answer
}

/// Writes the `granted` file of an incoming or restored VMM. Best effort, so that a full or hung disk cannot block the
/// lease: the epoch is committed, and a later agent also learns that from the VMM's state and the desired state.
async fn note_first_grant(vmm: &VmmHandle) {
    let (is_incoming, folder) = (vmm.id.migration().is_some(), vmm.folder.clone());
    let note = move || match is_incoming || is_restored(&folder) {
        true => note_granted(&folder),
        false => Ok(()),
    };
    if let Some(Err(error)) = within(NOTE_GRANT_TIMEOUT, note).await {
        tracing::warn!(vmm = %vmm.id, "cannot record its first grant: {error}");
    }
}

/// Waits until an incoming VMM is READY, commits the hand-over and sends the first grant. The guest is paused meanwhile.
pub(super) async fn commit_when_ready<F: Future<Output = ()>>(
    context: &Context,
    vmm: &VmmHandle,
    notify: &impl Fn(VmmEvent) -> F,
) {
    if let Some(migration) = vmm.id.migration() {
        wait_for_info(vmm, |info| info.state() == VmmState::Ready).await;
        pause_point("agent.before_commit").await;
        let (sent_ns, answer) = commit(context, vmm, migration).await;
        pause_point("agent.after_commit").await;
        if answer.committed {
            if let Some(parts) = answer.parts {
                vmm.commit_parts.get_or_init(|| parts);
            }
            vmm.epoch_confirmed.send_replace(true);
            let until_ns = deadline_ns(sent_ns, answer.lease_ms);
            // A lease is safe under any policy, so this grant needs no revision.
            let request = GrantRequest {
                epoch: vmm.id.epoch,
                deadline_boottime_ns: until_ns,
                requested_boottime_ns: Some(sent_ns),
                ..GrantRequest::default()
            };
            let mut backoff = Backoff::new(GRANT_RETRY_INTERVAL);
            while let Err(fault) = grant(vmm, request).await {
                tracing::warn!(vmm = %vmm.id, "the VMM did not accept the grant after the commit: {fault}");
                sleep(backoff.next_pause()).await;
                if boottime_ns() >= until_ns {
                    break; // Later grants come from heartbeats.
                }
            }
            context.heartbeat_now.notify_one();
        } else if !*vmm.epoch_confirmed.borrow() {
            // Only for an unconfirmed epoch: otherwise the migration was committed, and the controllers have forgotten it.
            let aborted = || ApiError::new(Code::MigrationEnded, "the migration was aborted").into();
            notify(VmmEvent::CommitRefused(answer.reason.unwrap_or_else(aborted))).await;
        }
    }
    std::future::pending().await
}

/// Asks the controllers to commit the hand-over until one knows the outcome. Also returns when the answered request was sent.
async fn commit(context: &Context, vmm: &VmmHandle, migration: &str) -> (u64, CommitHandoverResponse) {
    let mut request = CommitHandoverRequest {
        host: context.config.name.clone(),
        migration: migration.to_owned(),
        vm: vmm.id.vm.clone(),
        epoch: vmm.id.epoch,
        post_copy: vmm
            .newest_info()
            .and_then(|info| info.migration)
            .is_some_and(|migration| migration.post_copy),
        vmm: build_of(vmm),
        stored_disks: 0,
    };
    loop {
        if request.stored_disks == 0 {
            match store_copies(context, migration).await {
                Ok(stored) => request.stored_disks = stored,
                Err(fault) => {
                    tracing::warn!(vmm = %vmm.id, "cannot store the copies of its disks: {fault}");
                    // Request an abort, because the commit needs the disk copies. The loop retries until the log has an outcome.
                    let phase = MigrationPhase::Ready.into();
                    let _ = abort(context, migration.to_owned(), fault.into(), phase).await;
                }
            }
        }
        let answer = context.controllers.call("commit", COMMIT_TIMEOUT, |mut client| {
            let request = request.clone();
            let sent_ns = boottime_ns();
            async move { Ok((sent_ns, client.commit_handover(request).await?.into_inner())) }
        });
        match answer.await {
            Ok(answer) => return answer,
            Err(fault) => tracing::warn!(vmm = %vmm.id, "no answer to the commit: {fault}; retrying"),
        }
        sleep(COMMIT_RETRY_INTERVAL).await;
    }
}
