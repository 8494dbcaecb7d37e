//! The report of a host to a cluster that was restored from a backup.

use drover_proto::v1;
use drover_state::levels::SAFE_RESTORES;

use crate::support::callers::{agent, host_spec, register, user};
use crate::support::{Cluster, patient, until};

#[tokio::test(flavor = "multi_thread")]
async fn volumes_that_a_host_finds_in_its_pool_are_adopted() {
    let cluster = Cluster::start(1, &patient()).await;
    cluster.leader().await;
    let level = || cluster.node(0).read(|state| state.feature_level());
    until("the feature level", || (level() >= SAFE_RESTORES).then_some(())).await;
    let (mut admin, mut host1) = (user(&cluster, 0), agent(&cluster, 0, "host1"));
    register(&mut host1, "host1", "127.0.0.1:1").await;
    let backup = admin.get_backup(v1::GetBackupRequest::default()).await;
    let data = backup.unwrap().into_inner().state;
    let restore = v1::RestoreClusterRequest {
        total: data.len() as u64,
        data,
        ..Default::default()
    };
    admin.restore_cluster(restore).await.unwrap();

    let found = v1::PoolVolume {
        pool: "default".into(),
        name: "db".into(),
        files: vec![v1::PoolFile {
            content_id: 7,
            size_bytes: 8 << 20,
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
