//! Tests the leader's task and handlers for Ceph through the API, with a fake agent. The unit tests cover the timers.

use drover_proto::{Code, v1};
use drover_state::State;

use crate::api::serve_console;
use crate::observe::metrics;
use crate::support::callers::{agent, fault, register, user};
use crate::support::ceph::{ADDRESS, FSID, KEY};
use crate::support::{Cluster, patient, soon, until};

async fn joined() -> Cluster {
    joined_with(KEY).await
}

/// A cluster in which host1 has joined with its monitor, and the leader has adopted its OSD.
pub async fn joined_with(maintenance_key: &str) -> Cluster {
    let cluster = Cluster::start(1, &patient()).await;
    let addr = serve_console(&cluster, "host1").await;
    register(&mut agent(&cluster, 0, "host1"), "host1", &addr).await;
    let join = join_request(maintenance_key);
    let identity = join.identity.clone();
    let answer = user(&cluster, 0).join_ceph(join).await.unwrap().into_inner();
    assert_eq!(answer.identity, identity);
    let adopted = |state: &State| state.ceph_disk("host1", "osd.0").is_ok().then_some(());
    until("the OSD is adopted", || cluster.node(0).read(adopted)).await;
    cluster
}

/// Creates the fake agent's Ceph, with its monitor on host1.
pub fn join_request(maintenance_key: &str) -> v1::JoinCephRequest {
    let identity = v1::CephIdentity {
        fsid: FSID.into(),
        network: String::new(),
        monitor_key: KEY.replace('K', "M"),
        admin_key: KEY.replace('K', "A"),
        client_key: KEY.replace('K', "C"),
        maintenance_key: maintenance_key.into(),
    };
    let monitor = v1::CephDaemon {
        kind: v1::CephDaemonKind::Monitor.into(),
        id: "host1".into(),
        phase: v1::CephPhase::Ready.into(),
        address: ADDRESS.into(),
        ..Default::default()
    };
    v1::JoinCephRequest {
        host: "host1".into(),
        identity: Some(identity),
        fsid: FSID.into(),
        daemons: vec![monitor],
        pool_created: true,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_metrics_and_fencing_check_show_the_agents_answers() {
    let cluster = joined().await;
    let mut admin = user(&cluster, 0);
    // On a busy machine, the call's wait for the agent can run out.
    let status = soon("a status with Ceph's answer", async {
        loop {
            let status = admin.get_ceph(v1::GetCephRequest {}).await.unwrap().into_inner();
            if status.clusters[0].health() != v1::CephHealth::Unspecified {
                return status;
            }
        }
    })
    .await;
    assert_eq!(status.clusters[0].problems[0].code, "writes_blocked");
    let text = metrics(&cluster, 0).await;
    for line in [
        format!(r#"drover_ceph_health{{fsid="{FSID}"}} 2"#),
        format!(r#"drover_ceph_problem{{fsid="{FSID}",code="few_monitors"}} 1"#),
        format!(r#"drover_ceph_disk_up{{fsid="{FSID}",host="host1",osd="0",device="",serial="S_1"}} 1"#),
    ] {
        assert!(text.contains(&line), "{line} is missing in {text}");
    }
    let check = |pool: &str| v1::CheckCephFencingRequest {
        pool: pool.into(),
        host: "host1".into(),
    };
    let checked = admin
        .check_ceph_fencing(check("default"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(checked.checks[0].result(), v1::CheckResult::Failed);
    assert_eq!(
        fault(admin.check_ceph_fencing(check("none")).await).code,
        Code::PoolNotFound
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_needed_storage_host_is_neither_drained_nor_removed() {
    let cluster = joined().await;
    let mut admin = user(&cluster, 0);
    let disk = v1::RemoveCephDiskRequest {
        host: "host1".into(),
        disk: "0".into(),
        ..Default::default()
    };
    assert_eq!(fault(admin.remove_ceph_disk(disk).await).code, Code::CephUnsafe);
    let removal = v1::RemoveHostRequest {
        name: "host1".into(),
        ..Default::default()
    };
    assert_eq!(fault(admin.remove_host(removal).await).code, Code::CephUnsafe);
    let drain = v1::DrainHostRequest {
        name: "host1".into(),
        ..Default::default()
    };
    let plan = admin.plan_drain(drain.clone()).await.unwrap().into_inner();
    assert_eq!(plan.ceph_obstacle.unwrap().code, "ceph_unsafe");
    admin.drain_host(drain).await.unwrap();
    let obstacle = |state: &State| state.host("host1")?.drain.as_ref()?.ceph_obstacle.clone();
    let names_cause = |why: &v1::Reason| why.message.contains("Ceph has no manager");
    until("the drain waits for a manager", || {
        cluster.node(0).read(obstacle).filter(names_cause)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_cannot_ask_to_ignore_ceph() {
    let cluster = Cluster::start(1, &patient()).await;
    let mut host = agent(&cluster, 0, "host1");
    register(&mut host, "host1", &serve_console(&cluster, "host1").await).await;
    let request = v1::DrainHostRequest {
        name: "host1".into(),
        ignore_ceph: true,
        ..Default::default()
    };
    let left = host.leave_host(request).await.unwrap().into_inner();
    assert!(!left.drain.unwrap().ignore_ceph);
}
