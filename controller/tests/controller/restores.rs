//! A cluster that was restored from a backup: the report of a host, and the end of the recovery.

use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code, v1};
use drover_state::levels::SAFE_RESTORES;

use crate::support::callers::{agent, host_spec, register, user};
use crate::support::{Cluster, LEASE_MS, patient, until, usual};

/// Registers host1, and restores a backup of that.
async fn restore_own_backup(cluster: &Cluster) {
    cluster.leader().await;
    let level = || cluster.node(0).read(|state| state.feature_level());
    until("the feature level", || (level() >= SAFE_RESTORES).then_some(())).await;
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

#[tokio::test(flavor = "multi_thread")]
async fn ending_a_recovery_waits_for_the_leases_of_the_lost_controllers() {
    let cluster = Cluster::start(1, &usual()).await;
    let before_restore = Instant::now();
    restore_own_backup(&cluster).await;
    let request = v1::EndRecoveryRequest::default();
    let ended = user(&cluster, 0).end_recovery(request).await.unwrap();
    assert_eq!(ended.into_inner().recovery, None);
    assert!(before_restore.elapsed() > Duration::from_millis(LEASE_MS));
}

#[tokio::test(flavor = "multi_thread")]
async fn ending_a_recovery_is_refused_while_long_leases_last() {
    let cluster = Cluster::start(1, &patient()).await;
    restore_own_backup(&cluster).await;
    let request = v1::EndRecoveryRequest::default();
    let fault = ApiError::from(&user(&cluster, 0).end_recovery(request).await.unwrap_err());
    assert_eq!(fault.code, Code::Recovering, "{fault}");
    assert!(cluster.node(0).read(|state| state.recovery().is_some()));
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
            identity: None,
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
