//! The task that supervises one VMM, from its start or adoption until its process exits.
//!
//! ```text
//!   new: pause point → marker (durable) → config.json → exec ───┐
//!   adopted after an agent restart: its lock is held ───────────┤
//!                                                               ▼
//!        ┌── watches its info ──► supervisor               concurrently, until
//!        ├── forwards grants                               the process exits
//!        ├── watchdog: reports or kills it if it hangs
//!        ├── READY → CommitHandover → Grant
//!        ├── reports: address, state, receipt, failure
//!        ├── keeps a migration's bandwidth limit, the I/O limits and the NICs' links current
//!        └── progress, at most 4 times a second
//! ```
//!
//! The parts share only the newest info and whether the epoch is confirmed, so nothing delays the path from READY to the
//! grant. A heartbeat grants by VM and epoch. The agent forwards such a grant only to the VMM that owns the epoch: it booted
//! for it, or its hand-over is committed. While an incoming VMM gets its first grant, the file `granted` records that for
//! later agents (see [`crate::host::store`]).

mod bandwidth;
mod boot;
mod crashes;
mod devices;
mod io_limits;
mod lifetime;
mod moving_disks;
mod nic_links;
mod setup;
mod tracking;
mod watchdog;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::v1::{
    AbortMigrationRequest, CommitHandoverRequest, CommitHandoverResponse, GrantRequest, MigrationPhase,
    Progress, Reason, ReportMigrationRequest, ReportVmRequest, Settings, VmDesired, VmDevices, VmState,
    VmmBuild, VmmInfo, VmmState, WatchInfoRequest,
};
use drover_proto::{ApiError, Code};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::bandwidth::desired_bandwidth;
use self::bandwidth::follow_bandwidth;
pub(crate) use self::crashes::report_crash;
pub use self::devices::{attach_disk, attach_nic, resize, set_cd};
use self::devices::{reconnect_nbd, refill_tun_fds};
pub(crate) use self::io_limits::note_io_limits;
use self::moving_disks::{discard_copies, received_volumes, store_copies};
pub(crate) use self::nic_links::note_nic_links;
use self::setup::no_longer_desired;
pub(crate) use self::tracking::{flush_timeout, note_destroyed, store_tracking};
use self::watchdog::Watchdog;
pub(crate) use self::watchdog::run_of;
use super::handle::{Liveness, VmmHandle, call_vmm, wait_for_info};
use super::reports::{Report, Reported, add_commit_parts};
use crate::cluster::connections;
use crate::cluster::controllers::REPORT_TIMEOUT;
use crate::cluster::grants::{LeaseTerms, deadline_ns};
use crate::context::Context;
use crate::host::background::within;
use crate::host::store::{is_restored, note_granted};
use crate::storage::jobs::snapshots;
use crate::supervisor::events::{Event, VmmEvent};
use crate::util::backoff::Backoff;
use crate::util::clock::boottime_ns;
use crate::util::pause::pause_point;
use crate::vmm::processes::Exit;

/// How long a VMM may delay its answer to a watch, ms.
const WATCH_WAIT_MS: u32 = 10_000;
/// Time added to `WATCH_WAIT_MS` for the answer to arrive.
const WATCH_MARGIN: Duration = Duration::from_secs(5);
/// First pause after a VMM has not accepted a grant.
const GRANT_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// First pause for a VMM that has no socket yet. It usually opens one within a few milliseconds, and a migration waits for that.
const SOCKET_RETRY_INTERVAL: Duration = Duration::from_micros(500);
/// Time without a heartbeat's answer after which a VMM is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a report that no controller accepted.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit of one attempt to commit. The guest is paused meanwhile, so the next controller is tried soon.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts to commit.
const COMMIT_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Shortest time between two progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Ratio of the progress report interval to the duration of the last report.
const PROGRESS_TIME_PARTS: u32 = 20;
/// Delay of the progress report at the start of a blackout. Usually the VM runs again by then, and until then the switchover
/// needs the CPUs.
const BLACKOUT_REPORT_DELAY: Duration = Duration::from_millis(50);
/// Time limit of a progress report; after that it is outdated.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for writing the `granted` file.
const NOTE_GRANT_TIMEOUT: Duration = Duration::from_millis(250);
/// The feature level from which controllers accept reports of hung VMMs (`drover_state::levels::UNRESPONSIVE_VMMS`).
const UNRESPONSIVE_VMMS_LEVEL: u32 = 3;
/// The feature level from which controllers know panics and hangs of guests (`drover_state::levels::GUEST_CRASHES`).
const GUEST_CRASHES_LEVEL: u32 = 3;
/// The feature level from which the log records that the source of a post-copy has ended.
const ENDED_SOURCES_LEVEL: u32 = 3;
/// Pause after a liveness report, so that the desired state has time to reflect it.
const LIVENESS_REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Supervises the VMM until it exits. `fresh`: start it first, for this desired state.
pub async fn supervise(
    context: Arc<Context>,
    vmm: Arc<VmmHandle>,
    fresh: Option<VmDesired>,
    events: mpsc::Sender<Event>,
) {
    let notify = |event| {
        let event = Event::Vmm {
            id: vmm.id.clone(),
            event,
        };
        let events = events.clone();
        async move {
            // This fails only if the supervisor has ended.
            let _ = events.send(event).await;
        }
    };
    let received = fresh.as_ref().map(received_volumes).unwrap_or_default();
    let (is_fresh, exists, watchdog) = (fresh.is_some(), watch::Sender::new(false), Watchdog::default());
    let mut process = pin!(lifetime::run(&context, &vmm, fresh, &exists));
    let grants = async {
        if is_fresh {
            // Send no grant before the VMM's first answer, because until then the start can be abandoned.
            wait_for_info(&vmm, |_| true).await;
        }
        forward_grants(&context, &vmm).await;
    };
    let tasks = async {
        lifetime::wait_for_process(&exists).await;
        tokio::join!(
            watch_info_forever(&context, &vmm, &notify),
            grants,
            watchdog.run(&context, &vmm),
            report_liveness(&context, &vmm, &watchdog),
            commit_when_ready(&context, &vmm, &notify),
            report(&context, &vmm),
            report_progress(&context, &vmm),
            crashes::watch_for_crash(&context, &vmm),
            refill_tun_fds(&context, &vmm),
            follow_bandwidth(&vmm),
            io_limits::follow(&vmm),
            nic_links::follow(&vmm),
            reconnect_nbd(&context, &vmm),
            snapshots::report_progress(&context, &vmm),
        )
    };
    let (mut exit, is_abandoned) = tokio::select! {
        exit = &mut process => (exit, false),
        () = lifetime::wait_until_abandoned(&vmm), if is_fresh => {
            tracing::warn!(vmm = %vmm.id, "its start was cancelled but does not end; abandoning it");
            (Exit { reason: no_longer_desired().into(), lock: None }, true)
        }
        _ = tasks => unreachable!("these tasks never end"),
    };
    if watchdog.has_killed.load(Ordering::SeqCst) {
        let code = if knows_hung_vmms(&context) {
            Code::VmmUnresponsive
        } else {
            Code::VmmDied
        };
        exit.reason = ApiError::new(code, "the VMM did not answer and was killed").into();
    }
    vmm.exited.store(true, Ordering::SeqCst);
    tracking::note_exit(&vmm);
    let forget_connections = connections::forget_ended(&context, &vmm.id);
    context.networks.detach(&vmm.id);
    notify(VmmEvent::Exited(exit)).await;
    let clean_up = async {
        if is_abandoned {
            tokio::select! {
                _ = process => context.networks.detach(&vmm.id),
                () = lifetime::kill_abandoned(&context, &vmm, &exists) => {}
            }
        }
        discard_copies(&context, &received).await;
    };
    tokio::join!(forget_connections, clean_up);
}

/// Whether all controllers know the reports and the error code for hung VMMs.
fn knows_hung_vmms(context: &Context) -> bool {
    // The level is `u32::MAX` before the registration.
    (UNRESPONSIVE_VMMS_LEVEL..u32::MAX).contains(&context.registered_level.load(Ordering::Relaxed))
}

/// Whether all controllers know the reports and the error codes for panics and hangs of guests.
pub(crate) fn knows_guest_crashes(context: &Context) -> bool {
    (GUEST_CRASHES_LEVEL..u32::MAX).contains(&context.registered_level.load(Ordering::Relaxed))
}

/// Whether the controllers accept the report that the source of a post-copy has ended.
pub(crate) fn knows_ended_sources(context: &Context) -> bool {
    context.registered_level.load(Ordering::Relaxed) >= ENDED_SOURCES_LEVEL
}

/// Reports whether the VMM hangs, whenever the desired state's `unresponsive` flag disagrees with the watchdog.
async fn report_liveness(context: &Context, vmm: &VmmHandle, watchdog: &Watchdog) {
    let (mut hangs, mut shown) = (watchdog.hangs.subscribe(), vmm.shown_unresponsive.subscribe());
    loop {
        let unresponsive = *hangs.borrow_and_update();
        let is_current = unresponsive
            .zip(*shown.borrow_and_update())
            .is_none_or(|(hangs, shown)| hangs == shown);
        if is_current {
            tokio::select! {
                _ = hangs.changed() => continue,
                _ = shown.changed() => continue,
            }
        }
        if knows_hung_vmms(context) {
            let request = ReportVmRequest {
                vm: vmm.id.vm.clone(),
                epoch: vmm.id.epoch,
                unresponsive,
                ..ReportVmRequest::default()
            };
            if let Err(fault) = report_vm(context, request).await {
                tracing::debug!(vmm = %vmm.id, "no controller accepted the report: {fault}");
            }
        }
        sleep(LIVENESS_REPORT_INTERVAL).await;
    }
}

/// Reports that the VMM was sent SIGKILL. An evacuation can then give up on a process that is stuck in the kernel.
pub(crate) async fn report_killed(context: &Context, vmm: &VmmHandle) -> Result<(), ApiError> {
    // The target of an aborted migration may share its epoch with a later run.
    let is_run = *vmm.epoch_confirmed.borrow();
    if !is_run || !knows_hung_vmms(context) {
        return Ok(());
    }
    let request = ReportVmRequest {
        vm: vmm.id.vm.clone(),
        epoch: vmm.id.epoch,
        killed: true,
        ..ReportVmRequest::default()
    };
    report_vm(context, request).await
}

/// Reports the devices of a running VMM.
pub async fn report_devices(context: &Context, vmm: &VmmHandle, devices: VmDevices) -> Result<(), ApiError> {
    let request = ReportVmRequest {
        vm: vmm.id.vm.clone(),
        epoch: vmm.id.epoch,
        state: VmState::Running.into(),
        vmm: build_of(vmm),
        devices: Some(devices),
        ..ReportVmRequest::default()
    };
    report_vm(context, request).await
}

async fn watch_info_forever<F: Future<Output = ()>>(
    context: &Context,
    vmm: &VmmHandle,
    notify: &impl Fn(VmmEvent) -> F,
) {
    // This sequence number never matches, so the VMM answers the first call at once.
    let mut seen_seq = u64::MAX;
    let mut backoff = Backoff::new(SOCKET_RETRY_INTERVAL);
    loop {
        let request = WatchInfoRequest {
            seen_seq,
            wait_ms: WATCH_WAIT_MS,
        };
        let bound = Duration::from_millis(WATCH_WAIT_MS.into()) + WATCH_MARGIN;
        let info = match timeout(bound, vmm.client.clone().watch_info(request)).await {
            Ok(Ok(answer)) => answer.into_inner(),
            Ok(Err(status)) => {
                tracing::debug!(vmm = %vmm.id, "no info: {}", status.message());
                sleep(backoff.next_pause()).await;
                continue;
            }
            Err(_) => {
                tracing::warn!(vmm = %vmm.id, "the VMM is running but does not answer");
                continue;
            }
        };
        backoff.reset();
        if info.vm != vmm.id.vm || info.epoch != vmm.id.epoch {
            tracing::error!(vmm = %vmm.id, "its socket answers for {} epoch {}", info.vm, info.epoch);
            sleep(WATCH_MARGIN).await;
            continue;
        }
        if info.seq == seen_seq {
            continue;
        }
        seen_seq = info.seq;
        // These states prove an earlier grant, and an agent sends grants only to the VMM that owns the epoch.
        if matches!(
            info.state(),
            VmmState::Running | VmmState::Frozen | VmmState::HandedOver | VmmState::PostCopySource
        ) {
            vmm.epoch_confirmed
                .send_if_modified(|had| !std::mem::replace(had, true));
        }
        if info.rebooting {
            context.heartbeat_now.notify_one(); // The answer tells the VMM that the cluster can reboot its guest.
        }
        vmm.note_info(info);
        notify(VmmEvent::Changed).await;
    }
}

async fn forward_grants(context: &Context, vmm: &VmmHandle) {
    let mut grants = context.grants.subscribe();
    let mut epoch_confirmed = vmm.epoch_confirmed.subscribe();
    let vm = (vmm.id.vm.clone(), vmm.id.epoch);
    let mut granted_ns = 0;
    // Not persisted: a restarted agent sends its heartbeats later, so it cannot receive older terms.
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
                    // Use a newer grant if there is one.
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

/// While the agent has no valid grants, sends an invalid grant, so that the watchdog can still detect a hang. The
/// watchdog adds the keeper's extensions to the end of the lease.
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
    // A refusal is an answer, too. These codes stand for a timeout or a broken connection.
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
async fn commit_when_ready<F: Future<Output = ()>>(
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
            // With a confirmed epoch, a refusal only means that the controllers have forgotten a committed migration.
            let aborted = || ApiError::new(Code::MigrationEnded, "the migration was aborted").into();
            notify(VmmEvent::CommitRefused(answer.reason.unwrap_or_else(aborted))).await;
        }
    }
    std::future::pending().await
}

/// The VMM's version and build.
fn build_of(vmm: &VmmHandle) -> Option<VmmBuild> {
    vmm.newest_info().and_then(|info| info.build)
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
                    // The commit is refused without the copies. Storing and committing are retried until the log has an outcome.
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

async fn report(context: &Context, vmm: &VmmHandle) {
    let mut reported = Reported::default();
    let mut info = vmm.info.subscribe();
    let mut epoch_confirmed = vmm.epoch_confirmed.subscribe();
    let mut lease_revision = vmm.lease_revision.subscribe();
    loop {
        let due = {
            let (right, lease_revision) = (
                *epoch_confirmed.borrow_and_update(),
                *lease_revision.borrow_and_update(),
            );
            info.borrow_and_update()
                .as_ref()
                .and_then(|info| reported.due(&vmm.id, info, right, lease_revision))
        };
        if let Some(report) = due {
            match send(context, vmm, &report).await {
                Ok(()) => reported.answered(&report),
                Err(fault) => {
                    tracing::debug!(vmm = %vmm.id, "no controller accepted the report: {fault}");
                    reported.unanswered(&report);
                    sleep(REPORT_RETRY_INTERVAL).await;
                }
            }
            continue;
        }
        tokio::select! {
            changed = info.changed() => if changed.is_err() { std::future::pending::<()>().await },
            _ = epoch_confirmed.changed() => {}
            _ = lease_revision.changed() => {}
        }
    }
}

async fn send(context: &Context, vmm: &VmmHandle, report: &Report) -> Result<(), ApiError> {
    match report.clone() {
        Report::Abort {
            migration,
            reason,
            phase,
        } => {
            tracing::warn!(vmm = %vmm.id, migration, "cannot continue the migration: {}", reason.message);
            abort(context, migration, reason, phase as i32).await
        }
        Report::Target { migration, addr } => {
            connections::await_first_pull(context, &migration).await;
            let request = ReportMigrationRequest {
                migration,
                epoch: vmm.id.epoch,
                target_addr: addr,
                ..Default::default()
            };
            report_migration(context, request, REPORT_TIMEOUT).await
        }
        Report::Receipt {
            migration,
            mut receipt,
        } => {
            if let Some(parts) = vmm.commit_parts.get() {
                add_commit_parts(&mut receipt, *parts);
            }
            let request = ReportMigrationRequest {
                migration,
                epoch: vmm.id.epoch,
                receipt: Some(receipt),
                ..Default::default()
            };
            report_migration(context, request, REPORT_TIMEOUT).await
        }
        Report::Vm {
            state,
            reason,
            lease_revision,
            seq,
        } => {
            let _guard = vmm.reporting.lock().await;
            let request = ReportVmRequest {
                vm: vmm.id.vm.clone(),
                epoch: vmm.id.epoch,
                state: state.into(),
                reason,
                vmm: build_of(vmm),
                lease_revision,
                seq,
                ..ReportVmRequest::default()
            };
            report_vm(context, request).await
        }
    }
}

/// Asks the controllers to abort a migration. Any answer is enough: the desired state shows the outcome.
pub async fn abort(context: &Context, migration: String, reason: Reason, phase: i32) -> Result<(), ApiError> {
    let host = context.config.name.clone();
    let request = AbortMigrationRequest {
        host,
        migration,
        reason: Some(reason),
        phase,
    };
    let call = context.controllers.call("abort", REPORT_TIMEOUT, |mut client| {
        let request = request.clone();
        async move { client.abort_migration(request).await }
    });
    ignore_ended(call.await.map(drop))
}

/// Reports a VM's state for this host.
pub async fn report_vm(context: &Context, mut request: ReportVmRequest) -> Result<(), ApiError> {
    request.host = context.config.name.clone();
    let call = context.controllers.call("report", REPORT_TIMEOUT, |mut client| {
        let request = request.clone();
        async move { client.report_vm(request).await }
    });
    ignore_ended(call.await.map(drop))
}

async fn report_migration(
    context: &Context,
    mut request: ReportMigrationRequest,
    attempt: Duration,
) -> Result<(), ApiError> {
    request.host = context.config.name.clone();
    let call = context.controllers.call("report", attempt, |mut client| {
        let request = request.clone();
        async move { client.report_migration(request).await }
    });
    ignore_ended(call.await.map(drop))
}

/// Treats errors for a migration or run that has ended as success: there is nothing left to report.
fn ignore_ended(outcome: Result<(), ApiError>) -> Result<(), ApiError> {
    match outcome {
        Err(fault)
            if matches!(
                fault.code,
                Code::MigrationEnded | Code::MigrationNotFound | Code::VmNotFound | Code::StaleEpoch
            ) =>
        {
            tracing::debug!("a report came too late: {fault}");
            Ok(())
        }
        other => other,
    }
}

async fn report_progress(context: &Context, vmm: &VmmHandle) {
    let mut last: Option<(String, Progress)> = None;
    let newest = |info: &VmmInfo| {
        info.migration
            .as_ref()
            .and_then(|m| Some((m.id.clone(), m.progress.clone()?)))
    };
    loop {
        let info = wait_for_info(vmm, |info| {
            newest(info).is_some_and(|newest| Some(newest) != last)
        })
        .await;
        let is_switchover = |progress: &Progress| progress.phase() >= MigrationPhase::Switchover;
        let known = last.as_ref().is_some_and(|(_, progress)| is_switchover(progress));
        let mut latest = newest(&info);
        if !known
            && latest
                .as_ref()
                .is_some_and(|(_, progress)| is_switchover(progress))
        {
            sleep(BLACKOUT_REPORT_DELAY).await;
            latest = vmm.newest_info().as_ref().and_then(newest);
        }
        let Some((migration, progress)) = latest else {
            continue;
        };
        let sent = Instant::now();
        let request = ReportMigrationRequest {
            migration: migration.clone(),
            epoch: vmm.id.epoch,
            progress: Some(progress.clone()),
            ..ReportMigrationRequest::default()
        };
        // A lost progress report does not matter, the next one replaces it.
        let _ = report_migration(context, request, PROGRESS_TIMEOUT).await;
        let interval = progress_interval(sent.elapsed(), &context.settings.borrow().unwrap_or_default());
        // Report a new phase at once, but figures of the same phase only at intervals.
        let phase = progress.phase;
        last = Some((migration, progress));
        let other_phase = wait_for_info(vmm, |info| {
            newest(info).is_some_and(|(_, now)| now.phase != phase)
        });
        tokio::select! {
            _ = other_phase => {}
            () = tokio::time::sleep_until(sent + interval) => {}
        }
    }
}

/// The interval between progress reports. It grows if reports are slow (a busy host or leader), to leave the CPU to the
/// migration. It is capped by the heartbeat interval, and stays short enough that the migration does not seem stalled.
fn progress_interval(last_report: Duration, settings: &Settings) -> Duration {
    let longest = Duration::from_millis(
        settings
            .heartbeat_ms
            .min(settings.stall_timeout_ms.min(settings.lease_ms) / 4),
    );
    (last_report * PROGRESS_TIME_PARTS)
        .min(longest)
        .max(PROGRESS_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_interval_is_capped_by_heartbeat_lease_and_stall_timeout() {
        for (report_ms, stall_timeout_ms, lease_ms, expected_ms) in [
            (2, 60_000, 30_000, 250),
            (50, 60_000, 30_000, 1_000),
            (900, 60_000, 30_000, 2_000),
            (900, 2_000, 30_000, 500),
            (900, 60_000, 2_000, 500),
        ] {
            let settings = Settings {
                heartbeat_ms: 2_000,
                stall_timeout_ms,
                lease_ms,
                ..Settings::default()
            };
            assert_eq!(
                progress_interval(Duration::from_millis(report_ms), &settings).as_millis(),
                expected_ms
            );
        }
    }
}
