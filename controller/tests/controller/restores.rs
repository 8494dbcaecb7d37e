//! Tests a cluster that was restored from a backup: the report of a host, and the end of the recovery.

use drover_proto::{ApiError, Code, v1};
use drover_state::levels::WITNESSES;

use crate::support::callers::{agent, create, host_spec, register, user};
use crate::support::{Cluster, patient, until};

/// Registers host1, takes a backup, and restores it in the same cluster.
async fn restore_own_backup(cluster: &Cluster) {
    cluster.leader().await;
    let level = || cluster.node(0).read(|state| state.feature_level());
    until("the feature level", || (level() >= WITNESSES).then_some(())).await;
    let (mut admin, mut host1) = (user(cluster, 0), agent(cluster, 0, "host1"));
    register(&mut host1, "host1", "127.0.0.1:1").await;
    let backup = admin.get_backup(v1::GetBackupRequest::default()).await;
    let data = backup.unwrap().into_inner().state;
    let restore = v1::RestoreClusterRequest {
        total: data.len() as u64,
        data,
        ..Default::default()
    };
    admin.restore_cluster(restore).await.unwrap();
}

fn confirmation() -> v1::EndRecoveryRequest {
    v1::EndRecoveryRequest {
        machines_off: true,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_with_a_missing_host_needs_confirmation_but_no_lease_wait() {
    let cluster = Cluster::start(1, &patient()).await;
    restore_own_backup(&cluster).await;
    let mut admin = user(&cluster, 0);
    let refused = admin.end_recovery(v1::EndRecoveryRequest::default()).await;
    let fault = ApiError::from(&refused.unwrap_err());
    assert_eq!(fault.code, Code::Recovering, "{fault}");
    assert!(cluster.node(0).read(|state| state.recovery().is_some()));
    let ended = admin.end_recovery(confirmation()).await.unwrap().into_inner();
    assert_eq!((ended.recovery, ended.awaited_confirmation), (None, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_can_be_confirmed_after_it_has_ended() {
    let cluster = Cluster::start(1, &patient()).await;
    restore_own_backup(&cluster).await;
    let (mut admin, mut host1) = (user(&cluster, 0), agent(&cluster, 0, "host1"));
    let terms = vec![v1::KeeperTerms {
        number: 7,
        lease_ms: 5_000,
        ..Default::default()
    }];
    let report = v1::RegisterHostRequest {
        spec: Some(host_spec("host1", "127.0.0.1:1")),
        runs: Some(v1::HostRuns {
            terms: terms.clone(),
            ..Default::default()
        }),
        ..Default::default()
    };
    host1.register_host(report).await.unwrap();
    let adopted = cluster
        .node(0)
        .read(|state| state.host("host1").unwrap().terms.clone());
    assert_eq!(adopted, terms);
    let ended = admin.end_recovery(v1::EndRecoveryRequest::default()).await;
    let ended = ended.unwrap().into_inner();
    assert!(ended.recovery.is_none() && ended.awaited_confirmation.is_some());
    let confirmed = admin.end_recovery(confirmation()).await.unwrap().into_inner();
    assert_eq!(confirmed.awaited_confirmation, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_that_a_host_finds_in_its_pool_are_adopted() {
    let cluster = Cluster::start(1, &patient()).await;
    restore_own_backup(&cluster).await;
    let (mut admin, mut host1) = (user(&cluster, 0), agent(&cluster, 0, "host1"));
    let found = v1::PoolVolume {
        pool: "default".into(),
        name: "db".into(),
        files: vec![v1::PoolFile {
            content_id: 7,
            size_bytes: 8 << 20,
            ..Default::default()
        }],
        writer_generation: 3,
    };
    let report = v1::RegisterHostRequest {
        spec: Some(host_spec("host1", "127.0.0.1:1")),
        runs: Some(v1::HostRuns {
            volumes: vec![found],
            ..Default::default()
        }),
        ..Default::default()
    };
    host1.register_host(report).await.unwrap();
    let listed = admin.list_volumes(v1::ListVolumesRequest::default()).await;
    let listed = listed.unwrap().into_inner().volumes;
    let listed: Vec<_> = listed
        .iter()
        .map(|volume| (volume.name.as_str(), volume.content_id, volume.size_bytes))
        .collect();
    assert_eq!(listed, [("db", 7, 8 << 20)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_report_with_an_old_epoch_clears_a_stray_vm_run() {
    let cluster = Cluster::start(1, &patient()).await;
    restore_own_backup(&cluster).await;
    let (mut admin, mut host1) = (user(&cluster, 0), agent(&cluster, 0, "host1"));
    let run = |epoch| v1::VmRun {
        vm: "one".into(),
        epoch,
        desired: Some(v1::VmDesired {
            vm: "one".into(),
            epoch,
            spec: create("one").spec,
            ..Default::default()
        }),
        ..Default::default()
    };
    let report = v1::RegisterHostRequest {
        spec: Some(host_spec("host1", "127.0.0.1:1")),
        runs: Some(v1::HostRuns {
            vms: vec![run(2), run(1)],
            ending: vec![run(3)],
            ..Default::default()
        }),
        ..Default::default()
    };
    host1.register_host(report).await.unwrap();
    admin.end_recovery(confirmation()).await.unwrap();
    let is_stray = || {
        cluster
            .node(0)
            .read(|state| state.has_stray_run("host1", "one", 1))
    };
    assert!(is_stray());
    assert!(
        cluster
            .node(0)
            .read(|state| state.has_stray_run("host1", "one", 3))
    );
    let ended = v1::ReportVmRequest {
        host: "host1".into(),
        vm: "one".into(),
        epoch: 1,
        state: v1::VmState::Stopped.into(),
        ..Default::default()
    };
    host1.report_vm(ended).await.unwrap();
    assert!(!is_stray());
}
