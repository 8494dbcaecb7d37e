//! A fake controller: answers as the test's script says, and records the calls.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_node_agent::cluster::grants::LeaseTerms;
use drover_pki::{ClusterCa, Credentials, IdentityKind};
use drover_proto::lineage::{FORMATION_KEY, LINEAGE_FIELD};
use drover_proto::v1::fleet_server::{Fleet, FleetServer};
use drover_proto::v1::*;
use drover_proto::{ApiError, Code};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::PATIENCE;

/// The controller's answers.
#[derive(Clone, Default)]
pub struct Script {
    /// The desired state, with the revision that a watch returns.
    pub desired: HostDesired,
    /// The revision in heartbeat responses; 0 means the revision of `desired`.
    pub confirmed_revision: u64,
    /// How long the answer to a watch takes to arrive.
    pub watch_delay: Duration,
    /// The VMs that may run.
    pub grants: Vec<(String, u64)>,
    /// The terms of all grants.
    pub terms: LeaseTerms,
    /// The keeper's lease terms in heartbeat responses.
    pub keeper_terms: Option<KeeperTerms>,
    /// The feature level in the answers to registrations and heartbeats.
    pub feature_level: u32,
    /// Overrides the default settings in registration responses.
    pub settings: Option<Settings>,
    /// Overrides [`LEASE_MS`] in heartbeat responses.
    pub lease_ms: Option<u64>,
    /// The leader's address in heartbeat responses.
    pub leader: String,
    /// The controllers' second addresses in heartbeat responses.
    pub second_ips: Vec<ControllerSecondIp>,
    /// Answer every call with "no leader".
    pub mute: bool,
    /// Whether a hand-over is committed; `None` answers with a "no leader" error.
    pub commit: Option<bool>,
    /// Whether a restored VM may run; `None` answers with a "no leader" error.
    pub begin: Option<bool>,
    /// Answer the report of a job with "not current".
    pub rejects_jobs: bool,
    /// Answer heartbeats with "no such host" until the host registers.
    pub unknown_host: bool,
    /// Act as a restored cluster, which asks a registering host to report its running VMs.
    pub restored: bool,
    /// Refuse each report of running VMs, because another machine has the host's name.
    pub name_taken: bool,
    /// The cluster's lineage. If set, registration and heartbeat responses carry the formation header, and heartbeats
    /// with another lineage are rejected.
    pub lineage: Option<Lineage>,
    /// The certificate revocations, sent to agents whose revocation revision differs.
    pub revocations: Revocations,
    /// The CA that renews certificates. Heartbeat responses contain its ID.
    pub issuer: Option<Arc<ClusterCa>>,
    /// Answered heartbeats since the last change of the script.
    heartbeats: u64,
}

/// A recorded call.
#[derive(Clone, Debug)]
pub enum Call {
    Register(HostSpec),
    Runs(HostRuns),
    /// A heartbeat that reports a host problem.
    Problem(Reason),
    /// A heartbeat with the keeper's report.
    Keeper(KeeperReport),
    /// A heartbeat of a host with two addresses.
    Links(LinkReport),
    Vm(ReportVmRequest),
    Migration(ReportMigrationRequest),
    Commit(CommitHandoverRequest),
    Abort(AbortMigrationRequest),
    Snapshot(ReportSnapshotRequest),
    Begin(BeginRestoreRequest),
    Job(ReportJobRequest),
    Updates(ReportUpdatesRequest),
}

/// The fake controller's state, shared by its server and the test.
#[derive(Clone)]
pub struct FakeFleet {
    pub script: watch::Sender<Script>,
    calls: Arc<Mutex<Vec<Call>>>,
    called: watch::Sender<usize>,
}

pub const LEASE_MS: u64 = 60_000;
pub const MAX_DOWNTIME_MS: u32 = 321;

impl FakeFleet {
    pub async fn start(credentials: &Credentials) -> (Self, SocketAddr) {
        // Start at revision 1, so that the state differs from a new agent's revision 0.
        let desired = HostDesired {
            revision: 1,
            ..HostDesired::default()
        };
        let script = watch::Sender::new(Script {
            desired,
            ..Script::default()
        });
        let fleet = Self {
            script,
            calls: Arc::default(),
            called: watch::Sender::default(),
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let server = Server::builder()
            .tls_config(credentials.tonic_server())
            .unwrap()
            .add_service(FleetServer::new(fleet.clone()))
            .serve_with_incoming(TcpIncoming::from(listener));
        tokio::spawn(server);
        (fleet, addr)
    }

    /// Changes the script; a changed desired state gets the next revision.
    pub fn say(&self, change: impl FnOnce(&mut Script)) {
        self.script.send_modify(|script| {
            let before = script.desired.clone();
            change(script);
            if script.desired != before {
                script.desired.revision = before.revision + 1;
            }
            script.heartbeats = 0;
        });
    }

    /// Waits for a call for which `wanted` returns a value.
    pub async fn until<T>(&self, what: &str, wanted: impl Fn(&Call) -> Option<T>) -> T {
        let mut called = self.called.subscribe();
        let found = async {
            loop {
                if let Some(found) = self.calls.lock().unwrap().iter().find_map(&wanted) {
                    return found;
                }
                called.changed().await.unwrap();
            }
        };
        match tokio::time::timeout(PATIENCE, found).await {
            Ok(found) => found,
            Err(_) => panic!("no call: {what}; got {:#?}", self.calls()),
        }
    }

    pub async fn until_calls(&self, what: &str, enough: impl Fn(&[Call]) -> bool) {
        let mut called = self.called.subscribe();
        let found = async {
            while !enough(&self.calls()) {
                called.changed().await.unwrap();
            }
        };
        if tokio::time::timeout(PATIENCE, found).await.is_err() {
            panic!("not called: {what}; got {:#?}", self.calls());
        }
    }

    pub async fn until_vm(&self, state: VmState, epoch: u64) -> ReportVmRequest {
        self.until(&format!("{state:?} of epoch {epoch}"), |call| match call {
            Call::Vm(report) if report.state() == state && report.epoch == epoch => Some(report.clone()),
            _ => None,
        })
        .await
    }

    /// Waits for heartbeats that were answered after the last change of the script.
    pub async fn until_heartbeats(&self, count: u64) {
        let mut script = self.script.subscribe();
        let beaten = script.wait_for(|script| script.heartbeats >= count);
        tokio::time::timeout(PATIENCE, beaten)
            .await
            .expect("no heartbeats")
            .unwrap();
    }

    pub fn calls(&self) -> Vec<Call> {
        self.calls.lock().unwrap().clone()
    }

    pub fn forget_calls(&self) {
        self.calls.lock().unwrap().clear();
    }

    fn answer<T>(&self, answer: Result<T, Status>) -> Result<Response<T>, Status> {
        let mut answer = answer.map(Response::new);
        if self.script.borrow().lineage.is_some() {
            let metadata = answer
                .as_mut()
                .map_or_else(Status::metadata_mut, Response::metadata_mut);
            metadata.insert(FORMATION_KEY, 7.into());
        }
        answer
    }

    fn note(&self, call: Call) -> Result<(), Status> {
        if self.script.borrow().mute {
            return Err(no_leader());
        }
        self.calls.lock().unwrap().push(call);
        self.called.send_modify(|count| *count += 1);
        Ok(())
    }
}

fn no_leader() -> Status {
    ApiError::new(Code::NoLeader, "no leader is known").into()
}

#[tonic::async_trait]
impl Fleet for FakeFleet {
    async fn register_host(
        &self,
        request: Request<RegisterHostRequest>,
    ) -> Result<Response<RegisterHostResponse>, Status> {
        if self.script.borrow().unknown_host && !request.get_ref().known_boot_id().is_empty() {
            let fault = ApiError::new(Code::HostNotFound, "no such host");
            return self.answer(Err(fault.field("known_boot_id").into()));
        }
        self.script.send_modify(|script| script.unknown_host = false);
        let (named, own) = (
            Lineage::from_metadata(request.metadata()),
            self.script.borrow().lineage,
        );
        let request = request.into_inner();
        if request.runs.is_some() && own.is_some() && named != own {
            return Err(ApiError::new(Code::Denied, "the host still obeys the lost controllers").into());
        }
        self.note(Call::Register(request.spec.unwrap()))?;
        let tell_runs = self.script.borrow().restored && request.runs.is_none();
        if let Some(runs) = request.runs {
            self.note(Call::Runs(runs))?;
            if self.script.borrow().name_taken {
                return self.answer(Err(ApiError::new(Code::HostNameTaken, "another machine").into()));
            }
        }
        let settings = Settings {
            lease_ms: LEASE_MS,
            heartbeat_ms: 20,
            max_downtime_ms: MAX_DOWNTIME_MS,
            ..Settings::default()
        };
        let settings = self.script.borrow().settings.unwrap_or(settings);
        let lineage = self.script.borrow().lineage;
        let feature_level = self.script.borrow().feature_level;
        self.answer(Ok(RegisterHostResponse {
            lineage,
            settings: Some(settings),
            cluster_id: "test".into(),
            tell_runs,
            feature_level,
            ..RegisterHostResponse::default()
        }))
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        let script = self.script.borrow().clone();
        if script.mute {
            return Err(no_leader());
        }
        if script.lineage.is_some() && script.lineage != Lineage::from_metadata(request.metadata()) {
            return self.answer(Err(ApiError::new(Code::Denied, "another cluster")
                .field(LINEAGE_FIELD)
                .into()));
        }
        if script.unknown_host {
            return self.answer(Err(ApiError::new(Code::HostNotFound, "no such host").into()));
        }
        if let Some(problem) = request.get_ref().problem.clone() {
            self.note(Call::Problem(problem))?;
        }
        if let Some(report) = request.get_ref().keeper.clone() {
            self.note(Call::Keeper(report))?;
        }
        if let Some(links) = request.get_ref().links.clone() {
            self.note(Call::Links(links))?;
        }
        self.script.send_modify(|script| script.heartbeats += 1);
        let grants = script
            .grants
            .into_iter()
            .map(|(vm, epoch)| VmRef {
                vm,
                epoch,
                without_lease: script.terms.without_lease,
                restarts_without_lease: false,
                lease_revision: script.terms.revision,
            })
            .collect();
        let revision = if script.confirmed_revision > 0 {
            script.confirmed_revision
        } else {
            script.desired.revision
        };
        let known = request.get_ref().known_revocations();
        self.answer(Ok(HeartbeatResponse {
            revocations: Some(script.revocations).filter(|list| list.daemon_revision != known),
            lease_ms: script.lease_ms.unwrap_or(LEASE_MS),
            grants,
            revision,
            feature_level: script.feature_level,
            leader: script.leader,
            terms: script.keeper_terms,
            controllers: script.second_ips.iter().map(|one| one.addr.clone()).collect(),
            second_ips: script.second_ips,
            authority: script.issuer.map(|ca| ca.key_id().unwrap()).unwrap_or_default(),
            ..HeartbeatResponse::default()
        }))
    }

    async fn watch_desired(
        &self,
        request: Request<WatchDesiredRequest>,
    ) -> Result<Response<HostDesired>, Status> {
        let lineage = Lineage::from_metadata(request.metadata());
        let is_refused =
            |script: &Script| script.mute || script.lineage.is_some() && script.lineage != lineage;
        let request = request.into_inner();
        let mut script = self.script.subscribe();
        let changed =
            script.wait_for(|script| is_refused(script) || script.desired.revision != request.seen_revision);
        let _ = tokio::time::timeout(Duration::from_millis(request.wait_ms.into()), changed).await;
        let script = self.script.borrow().clone();
        if is_refused(&script) {
            Err(no_leader())
        } else {
            if !script.watch_delay.is_zero() {
                tokio::time::sleep(script.watch_delay).await;
            }
            assert!(request.knows_jobs);
            self.answer(Ok(script.desired))
        }
    }

    async fn report_vm(
        &self,
        request: Request<ReportVmRequest>,
    ) -> Result<Response<ReportVmResponse>, Status> {
        self.note(Call::Vm(request.into_inner()))?;
        Ok(Response::new(ReportVmResponse { current: true }))
    }

    async fn report_migration(
        &self,
        request: Request<ReportMigrationRequest>,
    ) -> Result<Response<ReportMigrationResponse>, Status> {
        self.note(Call::Migration(request.into_inner()))?;
        Ok(Response::new(ReportMigrationResponse::default()))
    }

    async fn commit_handover(
        &self,
        request: Request<CommitHandoverRequest>,
    ) -> Result<Response<CommitHandoverResponse>, Status> {
        self.note(Call::Commit(request.into_inner()))?;
        let Some(committed) = self.script.borrow().commit else {
            return Err(no_leader());
        };
        let reason = (!committed).then(|| ApiError::new(Code::Cancelled, "cancelled").into());
        let lease_ms = if committed { LEASE_MS } else { 0 };
        Ok(Response::new(CommitHandoverResponse {
            committed,
            reason,
            lease_ms,
            parts: Some(CommitParts {
                queue: 100,
                log: 3_000,
                leader_sync: 1_000,
                delivery: 0,
            }),
        }))
    }

    async fn abort_migration(
        &self,
        request: Request<AbortMigrationRequest>,
    ) -> Result<Response<AbortMigrationResponse>, Status> {
        self.note(Call::Abort(request.into_inner()))?;
        Ok(Response::new(AbortMigrationResponse { aborted: true }))
    }

    async fn report_job(
        &self,
        request: Request<ReportJobRequest>,
    ) -> Result<Response<ReportJobResponse>, Status> {
        self.note(Call::Job(request.into_inner()))?;
        let current = !self.script.borrow().rejects_jobs;
        Ok(Response::new(ReportJobResponse { current }))
    }

    async fn report_updates(
        &self,
        request: Request<ReportUpdatesRequest>,
    ) -> Result<Response<ReportUpdatesResponse>, Status> {
        self.note(Call::Updates(request.into_inner()))?;
        Ok(Response::new(ReportUpdatesResponse {}))
    }

    async fn report_snapshot(
        &self,
        request: Request<ReportSnapshotRequest>,
    ) -> Result<Response<ReportSnapshotResponse>, Status> {
        self.note(Call::Snapshot(request.into_inner()))?;
        Ok(Response::new(ReportSnapshotResponse { current: true }))
    }

    async fn begin_restore(
        &self,
        request: Request<BeginRestoreRequest>,
    ) -> Result<Response<BeginRestoreResponse>, Status> {
        self.note(Call::Begin(request.into_inner()))?;
        let begun = self.script.borrow().begin.ok_or_else(no_leader)?;
        Ok(Response::new(BeginRestoreResponse { begun }))
    }

    async fn renew_certificate(
        &self,
        request: Request<RenewCertificateRequest>,
    ) -> Result<Response<RenewCertificateResponse>, Status> {
        let issuer = self.script.borrow().issuer.clone();
        let ca = issuer.ok_or_else(|| Status::unimplemented("the script has no issuer"))?;
        let request = request.into_inner();
        let certificate = ca.sign(IdentityKind::Host, &request.host, &request.signing_request);
        self.answer(Ok(RenewCertificateResponse {
            certificate: certificate.unwrap(),
            authorities: ca.cert_pem().to_owned(),
        }))
    }

    async fn check_own_host(
        &self,
        _: Request<drover_proto::v1::CheckHostRequest>,
    ) -> Result<Response<drover_proto::v1::HostChecks>, Status> {
        Err(Status::unimplemented("no test asks for it"))
    }

    async fn release_controller(
        &self,
        _: Request<drover_proto::v1::ReleaseControllerRequest>,
    ) -> Result<Response<drover_proto::v1::ReleaseControllerResponse>, Status> {
        Err(Status::unimplemented("no test asks for it"))
    }

    async fn leave_host(&self, _: Request<DrainHostRequest>) -> Result<Response<Host>, Status> {
        Err(Status::unimplemented("no test asks for it"))
    }
}
