//! The reports of a simulated host, and both sides of a migration. Each call is repeated until it is answered.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_node_agent::cluster::contact::RETRY_INTERVAL;
use drover_node_agent::cluster::controllers::REPORT_TIMEOUT;
use drover_node_agent::cluster::lineage_link::LineageLink;
use drover_node_agent::util::clock::boottime_ns;
use drover_proto::v1::fleet_client::FleetClient;
use drover_proto::v1::{
    CommitHandoverRequest, Migration, MigrationPhase, Progress, Receipt, ReportMigrationRequest,
    ReportVmRequest, VmDevices, VmRef, VmState,
};
use tokio::time::sleep;
use tonic::Status;

use super::Host;
use super::loops::note_fault;

/// How long a source pretends to copy memory, ms.
const COPY_MS: u64 = 200;

/// A kind of call, with the agent's timing.
struct Timing {
    what: &'static str,
    attempt: Duration,
    retry: Duration,
}

const REPORT: Timing = Timing {
    what: "report",
    attempt: REPORT_TIMEOUT,
    retry: RETRY_INTERVAL,
};
const COMMIT: Timing = Timing {
    what: "commit",
    attempt: Duration::from_secs(2),
    retry: Duration::from_millis(20),
};

pub enum Job {
    ReportRunning(VmRef, VmDevices),
    ReportStopped(VmRef),
    /// The target reports its address for the migration with this id.
    Listen(String),
    /// The source copies the guest, and then asks the target to take over.
    Send(Box<Migration>),
    /// The target commits the hand-over, and reports the receipt.
    TakeOver(Box<Migration>),
}

pub async fn run(host: Arc<Host>, job: Job) {
    match job {
        Job::ReportRunning(vm, devices) => {
            if report_vm(&host, &vm, VmState::Running, Some(devices)).await {
                host.runs().confirm(&vm);
            }
        }
        Job::ReportStopped(vm) => {
            report_vm(&host, &vm, VmState::Stopped, None).await;
        }
        Job::Listen(id) => {
            let addr = format!("{}:2", host.spec.migration_ip);
            report_migration(&host, &id, |report| report.target_addr = addr).await;
        }
        Job::Send(migration) => send(&host, migration).await,
        Job::TakeOver(migration) => take_over(&host, &migration).await,
    }
}

async fn send(host: &Host, migration: Box<Migration>) {
    let progress = Progress {
        phase: MigrationPhase::PreCopy.into(),
        round: 1,
        ..Progress::default()
    };
    report_migration(host, &migration.id, |report| report.progress = Some(progress)).await;
    sleep(Duration::from_millis(COPY_MS)).await;
    // If the target is lost, the controllers abort the migration.
    let _ = host.peers[&migration.to].send(Job::TakeOver(migration));
}

async fn take_over(host: &Host, migration: &Migration) {
    let began = Instant::now();
    let answer = until_answered(host, COMMIT, |mut client| {
        let request = CommitHandoverRequest {
            host: host.spec.name.clone(),
            migration: migration.id.clone(),
            vm: migration.vm.clone(),
            epoch: migration.epoch,
            vmm: host.spec.vmm.clone(),
            ..CommitHandoverRequest::default()
        };
        let sent_ns = boottime_ns();
        async move { Ok((sent_ns, client.commit_handover(request).await?.into_inner())) }
    });
    let (sent_ns, answer) = answer.await;
    if !answer.committed {
        return;
    }
    host.runs().commits.push(began.elapsed());
    let grant = VmRef {
        vm: migration.vm.clone(),
        epoch: migration.epoch,
        ..VmRef::default()
    };
    host.runs().renew(&grant, sent_ns, answer.lease_ms);
    host.heartbeat_now.notify_one();
    let receipt = Receipt {
        total_ms: COPY_MS,
        rounds: 1,
        ..Receipt::default()
    };
    report_migration(host, &migration.id, |report| report.receipt = Some(receipt)).await;
}

/// Returns whether the epoch is the current one.
async fn report_vm(host: &Host, vm: &VmRef, state: VmState, devices: Option<VmDevices>) -> bool {
    let answer = until_answered(host, REPORT, |mut client| {
        let request = ReportVmRequest {
            host: host.spec.name.clone(),
            vm: vm.vm.clone(),
            epoch: vm.epoch,
            state: state.into(),
            vmm: host.spec.vmm.clone().filter(|_| state == VmState::Running),
            lease_revision: vm.lease_revision,
            devices: devices.clone(),
            ..ReportVmRequest::default()
        };
        async move { Ok(client.report_vm(request).await?.into_inner().current) }
    });
    answer.await
}

async fn report_migration(host: &Host, id: &str, fill: impl FnOnce(&mut ReportMigrationRequest)) {
    let mut request = ReportMigrationRequest {
        host: host.spec.name.clone(),
        migration: id.to_owned(),
        ..ReportMigrationRequest::default()
    };
    fill(&mut request);
    let answer = until_answered(host, REPORT, |mut client| {
        let request = request.clone();
        async move { client.report_migration(request).await.map(drop) }
    });
    answer.await;
}

async fn until_answered<T, A>(host: &Host, timing: Timing, call: impl Fn(FleetClient<LineageLink>) -> A) -> T
where
    A: Future<Output = Result<T, Status>>,
{
    loop {
        match host.controllers.call(timing.what, timing.attempt, &call).await {
            Ok(answer) => return answer,
            Err(fault) => note_fault(host, fault),
        }
        sleep(timing.retry).await;
    }
}
