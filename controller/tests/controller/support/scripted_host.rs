//! A scripted agent: everything that it is asked to do succeeds at once.

use std::collections::BTreeSet;
use std::time::Duration;

use drover_pki::IdentityKind;
use drover_proto::v1::fleet_client::FleetClient;
use drover_proto::v1::{self, MigrationPhase, SnapshotUpdate, VmRole, VmState};
use tonic::transport::Channel;

use crate::support::Files;
use crate::support::callers::{channel_to, credentials_by, host_spec};

/// The pause between two rounds of work.
pub const ROUND: Duration = Duration::from_millis(100);

pub struct Host {
    pub spec: v1::HostSpec,
    pub is_silent: bool,
    /// Whether the host commits migrations and begins restores.
    pub completes: bool,
    /// The status of its pools in each heartbeat.
    pub pools: Vec<v1::PoolStatus>,
    /// The desired state that the host last received.
    pub desired: v1::HostDesired,
    fleet: FleetClient<Channel>,
    /// The runs that were reported as running.
    reported: BTreeSet<(String, u64)>,
}

impl Host {
    pub fn new(files: &Files, number: u8) -> Self {
        let name = format!("host{number}");
        let credentials = credentials_by(files, IdentityKind::Host, &name);
        let spec = v1::HostSpec {
            pools: vec!["default".into()],
            vxlan: format!("10.0.0.{number}"),
            networking: "ok".into(),
            sandbox: "ok".into(),
            snapshots: true,
            supports_content_ids: true,
            installation: format!("{number:032x}"),
            ..host_spec(&name, "127.0.0.1:1")
        };
        Self {
            spec,
            is_silent: false,
            completes: true,
            pools: Vec::new(),
            desired: v1::HostDesired::default(),
            fleet: FleetClient::new(channel_to(files, 0, &credentials)),
            reported: BTreeSet::new(),
        }
    }

    pub async fn register(&mut self) {
        let run = |vm: &v1::VmDesired| v1::VmRun {
            vm: vm.vm.clone(),
            epoch: vm.epoch,
            started_by_migration: vm.started_by_migration.clone(),
            desired: Some(vm.clone()),
            running: None,
        };
        let runs = v1::HostRuns {
            vms: self.desired.vms.iter().map(run).collect(),
            ..Default::default()
        };
        let request = v1::RegisterHostRequest {
            spec: Some(self.spec.clone()),
            runs: Some(runs),
            ..Default::default()
        };
        let _ = self.fleet.register_host(request).await;
    }

    /// One heartbeat, and one step towards the desired state.
    pub async fn work(&mut self) {
        if self.is_silent {
            return;
        }
        let host = self.spec.name.clone();
        let beat = v1::HeartbeatRequest {
            host: host.clone(),
            boot_id: self.spec.boot_id.clone(),
            installation: self.spec.installation.clone(),
            pools: self.pools.clone(),
            ..Default::default()
        };
        let answer = self.fleet.heartbeat(beat).await;
        if !answer.is_ok_and(|answer| !answer.get_ref().register) {
            return self.register().await;
        }
        let watch = v1::WatchDesiredRequest {
            host: host.clone(),
            ..Default::default()
        };
        let Ok(desired) = self.fleet.watch_desired(watch).await else {
            return;
        };
        self.desired = desired.into_inner();
        let desired = self.desired.clone();
        for vm in &desired.stopping {
            self.report(&vm.vm, vm.epoch, VmState::Stopped, "").await;
        }
        for vm in &desired.vms {
            self.migrate(vm).await;
            if vm.role() == VmRole::Run {
                self.run(vm).await;
            }
        }
        for job in desired.jobs {
            if let Some(v1::job::Work::Removal(_)) = job.work {
                let removed = v1::ReportJobRequest {
                    host: host.clone(),
                    id: job.id,
                    update: v1::JobUpdate::Done.into(),
                    ..Default::default()
                };
                let _ = self.fleet.report_job(removed).await;
            }
        }
    }

    async fn run(&mut self, vm: &v1::VmDesired) {
        let (host, epoch) = (self.spec.name.clone(), vm.epoch);
        if let Some(restore) = &vm.restore {
            let begin = v1::BeginRestoreRequest {
                host: host.clone(),
                vm: vm.vm.clone(),
                epoch,
                restore: restore.number,
            };
            if self.completes {
                let _ = self.fleet.begin_restore(begin).await;
            }
        } else if vm.shutdown != 0 && self.completes {
            self.report(&vm.vm, epoch, VmState::Stopped, "").await;
        } else if self.reported.insert((vm.vm.clone(), epoch)) {
            self.report(&vm.vm, epoch, VmState::Running, "").await;
        }
        if let Some(snapshot) = &vm.snapshot {
            let done = v1::ReportSnapshotRequest {
                host,
                snapshot: snapshot.id.clone(),
                epoch,
                news: SnapshotUpdate::Done.into(),
                ..Default::default()
            };
            let _ = self.fleet.report_snapshot(done).await;
        }
    }

    /// Performs the target host's next step of a migration.
    async fn migrate(&mut self, vm: &v1::VmDesired) {
        let host = self.spec.name.clone();
        let Some(migration) = vm.migration.as_ref().filter(|migration| migration.to == host) else {
            return;
        };
        let mut report = v1::ReportMigrationRequest {
            host: host.clone(),
            migration: migration.id.clone(),
            ..Default::default()
        };
        match migration.phase() {
            MigrationPhase::Preparing => report.target_addr = "127.0.0.1:9".into(),
            MigrationPhase::PreCopy if self.completes => {
                let commit = v1::CommitHandoverRequest {
                    host,
                    migration: migration.id.clone(),
                    vm: vm.vm.clone(),
                    epoch: vm.epoch,
                    ..Default::default()
                };
                let _ = self.fleet.commit_handover(commit).await;
                return;
            }
            MigrationPhase::Committed => report.receipt = Some(v1::Receipt::default()),
            _ => return,
        }
        let _ = self.fleet.report_migration(report).await;
    }

    /// Reports that all of the host's jobs are done.
    pub async fn finish_jobs(&mut self) {
        for job in &self.desired.jobs {
            let backup = v1::BackupJobResult {
                backup: Some(v1::VmBackup {
                    id: "b".repeat(64),
                    generation: 1,
                    ..Default::default()
                }),
                ..Default::default()
            };
            let done = v1::ReportJobRequest {
                host: self.spec.name.clone(),
                id: job.id.clone(),
                update: v1::JobUpdate::Done.into(),
                backup: matches!(job.work, Some(v1::job::Work::Backup(_))).then_some(backup),
                ..Default::default()
            };
            let _ = self.fleet.report_job(done).await;
        }
    }

    /// Reports that the VM has failed, if it runs here.
    pub async fn fail(&mut self, vm: &str, code: &str) {
        let run = self.desired.vms.iter().find(|run| run.vm == vm);
        if let Some(epoch) = run.map(|run| run.epoch) {
            self.report(vm, epoch, VmState::Failed, code).await;
        }
    }

    async fn report(&mut self, vm: &str, epoch: u64, state: VmState, code: &str) {
        let reason = v1::Reason {
            code: code.into(),
            message: "scripted".into(),
            details: Vec::new(),
        };
        let report = v1::ReportVmRequest {
            host: self.spec.name.clone(),
            vm: vm.into(),
            epoch,
            state: state.into(),
            reason: (!code.is_empty()).then_some(reason),
            ..Default::default()
        };
        let _ = self.fleet.report_vm(report).await;
    }
}
