//! The service `Fleet`, for agents.
//!
//! Reports are level-triggered and can arrive twice, late, or at a former leader. Each names an epoch, and `apply`
//! decides whether it is current. Reports that change nothing get a response without a log entry.

use std::time::{Duration, Instant};

use drover_proto::levels::Leveled;
use drover_proto::rpc::fleet as paths;
use drover_proto::text::Messages;
use drover_proto::unary::Payload;
use drover_proto::v1::command::Kind;
use drover_proto::v1::fleet_server::Fleet;
use drover_proto::v1::{
    AbortMigrationRequest, AbortMigrationResponse, AdvanceMigration, BeginRestoreRequest,
    BeginRestoreResponse, CheckHostRequest, CommitHandoverRequest, CommitHandoverResponse, DrainHostRequest,
    FinishMigration, HeartbeatRequest, HeartbeatResponse, Host, HostChecks, HostDesired, HostState, HostUp,
    Lineage, Migration, MigrationPhase, RegisterHostRequest, RegisterHostResponse, ReleaseControllerRequest,
    ReleaseControllerResponse, RenewCertificateRequest, RenewCertificateResponse, ReportJobRequest,
    ReportJobResponse, ReportMigrationRequest, ReportMigrationResponse, ReportSnapshotRequest,
    ReportSnapshotResponse, ReportUpdatesRequest, ReportUpdatesResponse, ReportVmRequest, ReportVmResponse,
    VmState, WatchDesiredRequest,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::GUEST_CRASHES;
use drover_state::terms::has_keeper;
use drover_state::{HostView, State};
use tonic::{Request, Response, Status};

use super::identity::{is_known_as, known_host, lacks_installation, refuse_removed};
use super::jobs::report_job;
use super::leave::{leave_host, release_controller};
use super::lineage::check_call;
use super::registration::register_host;
use super::sanitize;
use super::updates::report_updates;
use super::watch::watch_desired;
use crate::api::auth::caller::{Caller, Service};
use crate::api::calls::on_leader::Call;
use crate::api::cluster::{authority, host_checks};
use crate::api::guests::snapshots;
use crate::api::{Api, reach, wait_of};
use crate::leader::progress::Side;

type Answer<T> = Result<Response<T>, Status>;

impl Api {
    /// Handles an agent's call on the leader. `wait` is the timeout of a long poll.
    async fn agent_call<Req, Resp, Local, Fut>(
        &self,
        path: &'static str,
        request: Request<Req>,
        wait: Duration,
        local: Local,
    ) -> Answer<Resp>
    where
        Req: Payload + Clone,
        Resp: Payload,
        Local: Fn(Call, Req) -> Fut,
        Fut: Future<Output = Result<Resp, ApiError>>,
    {
        let shared = &self.shared;
        let caller = Caller::from_request(&request, &shared.cluster, Service::Fleet)?;
        shared.consensus.read(|state| refuse_removed(state, &caller))?;
        // Registration has its own lineage check.
        let known = Lineage::from_metadata(request.metadata()).filter(|_| path != paths::REGISTER_HOST);
        let check = || check_call(shared.consensus.read(State::lineage), known);
        check()?;
        let answer = shared.on_leader(Service::Fleet, path, request, wait, local).await;
        // Check the lineage again, because a backup may have been restored during the call.
        check()?;
        answer
    }
}

#[tonic::async_trait]
impl Fleet for Api {
    async fn register_host(&self, request: Request<RegisterHostRequest>) -> Answer<RegisterHostResponse> {
        self.agent_call(paths::REGISTER_HOST, request, Duration::ZERO, register_host)
            .await
    }

    async fn heartbeat(&self, request: Request<HeartbeatRequest>) -> Answer<HeartbeatResponse> {
        let known = Lineage::from_metadata(request.metadata());
        let mut answer = self
            .agent_call(paths::HEARTBEAT, request, Duration::ZERO, heartbeat)
            .await?;
        // Make the agent register again if its lineage differs; it may have registered before the cluster had one.
        let own = self.shared.consensus.read(State::lineage);
        answer.get_mut().register |= known.is_some_and(|known| known != own);
        Ok(answer)
    }

    async fn watch_desired(&self, request: Request<WatchDesiredRequest>) -> Answer<HostDesired> {
        let wait = wait_of(request.get_ref().wait_ms);
        self.agent_call(paths::WATCH_DESIRED, request, wait, watch_desired)
            .await
    }

    async fn report_vm(&self, request: Request<ReportVmRequest>) -> Answer<ReportVmResponse> {
        self.agent_call(paths::REPORT_VM, request, Duration::ZERO, report_vm)
            .await
    }

    async fn report_migration(
        &self,
        request: Request<ReportMigrationRequest>,
    ) -> Answer<ReportMigrationResponse> {
        self.agent_call(paths::REPORT_MIGRATION, request, Duration::ZERO, report_migration)
            .await
    }

    async fn commit_handover(
        &self,
        request: Request<CommitHandoverRequest>,
    ) -> Answer<CommitHandoverResponse> {
        self.agent_call(paths::COMMIT_HANDOVER, request, Duration::ZERO, commit_handover)
            .await
    }

    async fn abort_migration(
        &self,
        request: Request<AbortMigrationRequest>,
    ) -> Answer<AbortMigrationResponse> {
        self.agent_call(paths::ABORT_MIGRATION, request, Duration::ZERO, abort_migration)
            .await
    }

    async fn report_job(&self, request: Request<ReportJobRequest>) -> Answer<ReportJobResponse> {
        self.agent_call(paths::REPORT_JOB, request, Duration::ZERO, report_job)
            .await
    }

    async fn report_updates(&self, request: Request<ReportUpdatesRequest>) -> Answer<ReportUpdatesResponse> {
        self.agent_call(paths::REPORT_UPDATES, request, Duration::ZERO, report_updates)
            .await
    }

    async fn report_snapshot(
        &self,
        request: Request<ReportSnapshotRequest>,
    ) -> Answer<ReportSnapshotResponse> {
        self.agent_call(paths::REPORT_SNAPSHOT, request, Duration::ZERO, report_snapshot)
            .await
    }

    async fn begin_restore(&self, request: Request<BeginRestoreRequest>) -> Answer<BeginRestoreResponse> {
        self.agent_call(paths::BEGIN_RESTORE, request, Duration::ZERO, snapshots::begin)
            .await
    }

    async fn leave_host(&self, request: Request<DrainHostRequest>) -> Answer<Host> {
        self.agent_call(paths::LEAVE_HOST, request, Duration::ZERO, leave_host)
            .await
    }

    async fn release_controller(
        &self,
        request: Request<ReleaseControllerRequest>,
    ) -> Answer<ReleaseControllerResponse> {
        self.agent_call(
            paths::RELEASE_CONTROLLER,
            request,
            Duration::ZERO,
            release_controller,
        )
        .await
    }

    async fn check_own_host(&self, request: Request<CheckHostRequest>) -> Answer<HostChecks> {
        self.agent_call(
            paths::CHECK_OWN_HOST,
            request,
            host_checks::CHECK_TIME,
            |call, request| async move {
                call.caller.check_speaks_for(&request.name)?;
                host_checks::check(call, request).await
            },
        )
        .await
    }

    async fn renew_certificate(
        &self,
        request: Request<RenewCertificateRequest>,
    ) -> Answer<RenewCertificateResponse> {
        self.agent_call(
            paths::RENEW_CERTIFICATE,
            request,
            Duration::ZERO,
            authority::renew,
        )
        .await
    }
}

async fn report_snapshot(
    call: Call,
    mut request: ReportSnapshotRequest,
) -> Result<ReportSnapshotResponse, ApiError> {
    sanitize::sanitize(request.reason.as_mut());
    snapshots::report(call, request).await
}

/// Renews a host's lease. `leases` explains the order of the steps.
async fn heartbeat(call: Call, mut request: HeartbeatRequest) -> Result<HeartbeatResponse, ApiError> {
    let host = request.host.as_str();
    call.caller.check_speaks_for(host)?;
    known_host(&call, host)?;
    // Check the identity first: another machine must not renew the host's lease.
    let is_known = |state: &State| is_known_as(state, host, &request.boot_id, &request.installation);
    call.api.consensus.read(is_known)?;
    sanitize::sanitize(request.problem.as_mut());
    call.api.memory.host_problems.note(host, request.problem.take());
    let second_ips = request.links.as_ref().map(|_| call.api.consensus.second_ips());
    call.api.memory.host_links.note(host, request.links.take());
    let lease_ms_max = note_contact(&call, host);
    let leases = &call.api.memory.leases;
    leases.note_pools(call.term, host, &request.pools);
    leases.note_stalled_starts(call.term, host, &request.stalled_starts);
    let terms_number = request.keeper.as_ref().map_or(0, |keeper| keeper.terms_number);
    let witnesses = &call.api.memory.witnesses;
    witnesses.note_report(host, request.keeper.take(), Instant::now());
    let consensus = &call.api.consensus;
    call.api.pacing.next_round(consensus).await;
    let committed = consensus.confirm_lead().await?;
    may_answer(&call, host)?;
    let (down, boot_id) = consensus.read(|state| {
        let host = state.host(host);
        let down = host.is_some_and(|host| host.state() == HostState::Down);
        let boot_id = host
            .and_then(|host| host.spec.as_ref())
            .map(|spec| spec.boot_id.clone());
        (down, boot_id.unwrap_or_default())
    });
    if down || (!request.boot_id.is_empty() && boot_id != request.boot_id) {
        // The host retries for half a minute, so reject it here without a log entry.
        call.api.consensus.read(|state| {
            state
                .host(host)
                .map_or(Ok(()), drover_state::check_not_switching_off)
        })?;
        let up = HostUp {
            host: host.to_owned(),
            boot_id: request.boot_id.clone(),
            installation: request.installation.clone(),
        };
        call.propose("", Kind::HostUp(up)).await?;
        may_answer(&call, host)?;
    }
    let answer = |state: &State| {
        call.check_still_leading()?;
        // Another agent may have registered under this host name since the first check.
        if !drover_failpoints::seeded_bug("no-takeover-check") {
            is_known(state)?;
        }
        if let Some(report) = &request.load {
            call.api.memory.loads.note(state, host, report, Instant::now());
        }
        let view = HostView::new(state, host);
        let outdated = request
            .known_revocations
            .filter(|known| *known != state.revocations().daemon_revision);
        let with_keeper = state
            .host(host)
            .filter(|host| has_keeper(host) && state.recovery().is_none());
        let terms = with_keeper.and_then(|host| host.terms.last());
        Ok(HeartbeatResponse {
            revocations: outdated.map(|_| state.revocations().of_daemons()),
            controllers: consensus.peers().into_iter().map(|peer| peer.addr).collect(),
            second_ips: second_ips.unwrap_or_default(),
            lease_ms: state.settings().lease_ms.min(lease_ms_max),
            grants: if has_unknown_terms(state, host, terms_number) {
                Vec::new()
            } else {
                view.grants()
            },
            terms: terms.filter(|terms| terms.number != terms_number).cloned(),
            shared_stalls: leases.shared_stalls(&request.pools, Instant::now()),
            survey: with_keeper.and_then(|_| witnesses.survey()),
            revision: view.revision(),
            base_revision: view.base_revision(),
            leader: call.api.consensus.me().addr.clone(),
            register: !request.installation.is_empty() && lacks_installation(state, host),
            authority: state.authority_id().to_vec(),
            feature_level: state.feature_level(),
        })
    };
    consensus.read_for_host(host, committed, answer).await
}

/// Whether the keeper's terms `number` is unknown, so the leader would not query its witnesses. The keeper then needs new terms.
fn has_unknown_terms(state: &State, host: &str, number: u64) -> bool {
    let mut known = state.host(host).into_iter().flat_map(|host| &host.terms);
    number != 0 && !known.any(|terms| terms.number == number)
}

/// Records contact with the host. Returns the longest lease that the response may grant, in ms.
fn note_contact(call: &Call, host: &str) -> u64 {
    let lease_ms = call.api.consensus.read(|state| state.settings().lease_ms);
    call.api.memory.leases.note(call.term, host, Instant::now());
    lease_ms
}

/// Fails while the host is being declared down, so that it gets no grants.
fn may_answer(call: &Call, host: &str) -> Result<(), ApiError> {
    if call.api.memory.leases.may_answer(call.term, host) {
        return Ok(());
    }
    Err(ApiError::new(
        Code::NoLeader,
        format!("{host} is being declared down; its next heartbeat brings it back"),
    ))
}

async fn report_vm(call: Call, mut request: ReportVmRequest) -> Result<ReportVmResponse, ApiError> {
    call.caller.check_speaks_for(&request.host)?;
    // Refuse the report if the cluster does not know the host, so that the agent keeps it.
    known_host(&call, &request.host)?;
    sanitize::sanitize(request.reason.as_mut());
    sanitize::sanitize_devices(request.devices.as_mut());
    if let Some(devices) = &mut request.devices {
        // Strip fields above the feature level, because the devices are compared with the stored devices.
        devices.strip_to(call.api.consensus.read(State::feature_level));
    }
    // Below this level, crash, hang and kill reports would lose their fields and be mistaken for state reports.
    if (request.crash.is_some() || request.unresponsive.is_some() || request.killed)
        && call.api.consensus.read(State::feature_level) < GUEST_CRASHES
    {
        return Ok(ReportVmResponse { current: true });
    }
    if let Some(crash) = &mut request.crash {
        let excess = crash
            .console
            .len()
            .saturating_sub(drover_proto::crash::CONSOLE_BYTES_MAX);
        crash.console.drain(..excess);
    }
    // Record a kill only once, because the agent repeats the report as long as the VMM process exists.
    let needs_kill_report = |state: &State| {
        state.vm(&request.vm).is_some_and(|vm| {
            drover_state::epoch_of(vm) == request.epoch && vm.state() == VmState::Stopping && !vm.vmm_killed
        })
    };
    if request.killed && !call.api.consensus.read(needs_kill_report) {
        return Ok(ReportVmResponse { current: true });
    }
    if request.unresponsive.is_some() || request.killed || request.crash.is_some() {
        let current = call.propose("", Kind::ReportVm(request)).await?.current;
        return Ok(ReportVmResponse { current });
    }
    let freezes = &call.api.memory.freezes;
    // Only the leader uses the sequence number, so it is left out of the log.
    let at = (request.epoch, std::mem::take(&mut request.seq));
    if request.state() != VmState::Paused {
        freezes.note(call.term, &request.vm, at, false, None);
    }
    let known = call.api.consensus.read(|state| {
        let has_ended = matches!(request.state(), VmState::Stopped | VmState::Failed);
        if has_ended && state.has_stray_run(&request.host, &request.vm, request.epoch) {
            return None;
        }
        let vm = state.vm(&request.vm)?;
        let epoch = drover_state::epoch_of(vm);
        if epoch > request.epoch {
            return Some(false); // epochs only rise: whatever came since, it is stale
        }
        let is_its = epoch == request.epoch && drover_state::host_of(vm) == request.host;
        if is_its && request.state() == VmState::Paused && drover_state::occupies(vm) {
            let mut why = request.reason.clone();
            drover_state::type_report(state, &request.host, &mut why);
            freezes.note(call.term, &request.vm, at, true, why);
            return Some(true);
        }
        let gets_lease = vm.without_lease && !vm.left_alone && request.lease_revision == vm.lease_revision;
        let same = is_its
            && !gets_lease
            && vm.state() == request.state()
            && drover_state::occupies(vm)
            && vm.seen_epoch == epoch
            && (request.vmm.is_none() || vm.vmm == request.vmm);
        same.then_some(true)
    });
    // The devices can revert to an earlier value, which a deposed leader would mistake for no change.
    let devices_differ = |state: &State| {
        state.vm(&request.vm).is_some_and(|vm| {
            let mut known = vm.devices.clone();
            known.remove_details();
            known != request.devices
        })
    };
    if let Some(current) = known {
        let has_new_devices =
            current && request.devices.is_some() && call.needs_report(devices_differ).await?;
        if !has_new_devices {
            return Ok(ReportVmResponse { current });
        }
    }
    let response = call.propose("", Kind::ReportVm(request)).await?;
    Ok(ReportVmResponse {
        current: response.current,
    })
}

async fn report_migration(
    call: Call,
    request: ReportMigrationRequest,
) -> Result<ReportMigrationResponse, ApiError> {
    call.caller.check_speaks_for(&request.host)?;
    if request.receipt.is_some() || !request.target_addr.is_empty() {
        // The agent stops sending these fields after a response, so a deposed leader must not ignore them.
        call.linearize().await?;
    }
    let migration = migration(&call, &request.migration)?;
    let side = side_of(&migration, &request.host, request.epoch)?;
    if let Some(progress) = &request.progress {
        call.api
            .memory
            .progress
            .report(&migration, side, progress, Instant::now());
    }
    let mut phase = migration.phase();
    if side == Side::Target && phase == MigrationPhase::Preparing && !request.target_addr.is_empty() {
        let advance = AdvanceMigration {
            id: request.migration.clone(),
            phase: MigrationPhase::PreCopy.into(),
            target_addr: request.target_addr,
        };
        reach("controller.before_precopy").await;
        phase = phase_after(&call, &request.migration, Kind::AdvanceMigration(advance)).await?;
    }
    if side == Side::Target && request.receipt.is_some() && drover_state::is_committed(&migration) {
        let known = migration.phase() == MigrationPhase::Done && migration.receipt.is_some();
        if !known {
            let finish = FinishMigration {
                id: request.migration.clone(),
                receipt: request.receipt,
            };
            reach("controller.before_finish").await;
            phase = phase_after(&call, &request.migration, Kind::FinishMigration(finish)).await?;
        }
    }
    Ok(ReportMigrationResponse { phase: phase.into() })
}

/// Proposes a step of the migration. Returns its phase, also if it has ended in the meantime.
async fn phase_after(call: &Call, id: &str, kind: Kind) -> Result<MigrationPhase, ApiError> {
    match call.propose("", kind).await {
        Ok(_) => {}
        Err(fault) if fault.code == Code::MigrationEnded => {}
        Err(fault) => return Err(fault),
    }
    migration(call, id).map(|migration| migration.phase())
}

/// Commits the hand-over once the target has verified all data. If it races with an abort, the first log entry wins.
async fn commit_handover(
    call: Call,
    request: CommitHandoverRequest,
) -> Result<CommitHandoverResponse, ApiError> {
    call.caller.check_speaks_for(&request.host)?;
    // Record the contact as for a heartbeat, because the response grants a lease.
    let lease_ms_max = note_contact(&call, &request.host);
    // Reject while the target's HostDown is pending: the hand-over could overtake it and fail a guest that the source can resume.
    may_answer(&call, &request.host)?;
    reach("controller.before_commit_propose").await;
    let (vm, epoch) = (request.vm.clone(), request.epoch);
    let host = request.host.clone();
    let command = call.command("", Some(Kind::CommitHandover(request)))?;
    let (response, parts) = call.api.consensus.propose_timed(command).await?;
    reach("controller.after_commit").await;
    if !response.current {
        let reason = response.migration.and_then(|migration| migration.reason);
        return Ok(CommitHandoverResponse {
            committed: false,
            reason,
            lease_ms: 0,
            parts: None,
        });
    }
    call.check_still_leading()?;
    may_answer(&call, &host)?;
    let report = call.api.memory.witnesses.report(&host);
    let terms_number = report.map_or(0, |report| report.terms_number);
    // On a late retry the epoch may have ended. The response is then "committed", but has no lease.
    let lease_ms = call.api.consensus.read(|state| {
        let grants = drover_state::grants(state, &host);
        let is_granted = grants.iter().any(|grant| grant.vm == vm && grant.epoch == epoch);
        if is_granted && !has_unknown_terms(state, &host, terms_number) {
            state.settings().lease_ms.min(lease_ms_max)
        } else {
            0
        }
    });
    Ok(CommitHandoverResponse {
        committed: true,
        reason: None,
        lease_ms,
        parts,
    })
}

async fn abort_migration(
    call: Call,
    mut request: AbortMigrationRequest,
) -> Result<AbortMigrationResponse, ApiError> {
    call.caller.check_speaks_for(&request.host)?;
    sanitize::sanitize(request.reason.as_mut());
    let id = request.migration.clone();
    let known = migration(&call, &id)?;
    side_of(&known, &request.host, 0)?;
    let furthest = request.phase().max(call.api.memory.progress.phase(&known));
    request.set_phase(furthest);
    reach("controller.before_abort").await;
    let phase = phase_after(&call, &id, Kind::AbortMigration(request)).await?;
    Ok(AbortMigrationResponse {
        aborted: phase == MigrationPhase::Aborted,
    })
}

fn migration(call: &Call, id: &str) -> Result<Migration, ApiError> {
    call.api
        .consensus
        .read(|state| state.migration(id).cloned())
        .ok_or_else(|| {
            let shown: String = id.chars().take(80).collect();
            let message = format!("migration {shown:?} not found, or it ended long ago");
            ApiError::new(Code::MigrationNotFound, message).field("migration")
        })
}

/// Which side sent the report: identified by its host, or by the VMM's epoch if both are on the same host.
fn side_of(migration: &Migration, host: &str, epoch: u64) -> Result<Side, ApiError> {
    let is_target = migration.is_upgrade() && epoch == migration.epoch;
    if host == migration.from && !is_target {
        return Ok(Side::Source);
    }
    if host == migration.to {
        return Ok(Side::Target);
    }
    let message = format!(
        "host {host:?} is not part of migration {}, which goes from {} to {}",
        migration.id, migration.from, migration.to
    );
    Err(ApiError::new(Code::InvalidArgument, message).field("host"))
}
