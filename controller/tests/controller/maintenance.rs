//! Tests admission control, removed hosts and backups, through the API.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use drover_proto::{Code, v1};
use drover_state::State;

use crate::support::callers::{agent, beat, create, desired, fault, register, report, user};
use crate::support::{self, Cluster, patient, until};

/// One controller, with all commands available.
async fn single() -> Cluster {
    let cluster = Cluster::start(1, &patient()).await;
    until("the feature level", || {
        (cluster.node(0).read(State::feature_level) > 0).then_some(())
    })
    .await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn enforced_failover_capacity_blocks_starts_resizes_and_drains() {
    let cluster = single().await;
    let mut admin = user(&cluster, 0);
    let policy = v1::SetPolicyRequest {
        policy: Some(v1::Policy {
            failures_to_tolerate: 1,
            enforce: true,
            balance: false,
        }),
        ..Default::default()
    };
    admin.set_policy(policy).await.unwrap();
    let mut agents = ["host1", "host2"].map(|host| (host, agent(&cluster, 0, host)));
    for (host, agent) in &mut agents {
        register(agent, host, "127.0.0.1:1").await;
        beat(agent, host).await;
    }
    let sized = |name: &str, memory_mib, start| {
        let mut request = create(name);
        let spec = request.spec.as_mut().unwrap();
        spec.memory_mib = memory_mib;
        spec.set_restart(v1::RestartPolicy::OnFailure);
        v1::CreateVmRequest { start, ..request }
    };
    admin.create_vm(sized("a", 600, true)).await.unwrap();
    let refused = fault(admin.create_vm(sized("b", 600, true)).await);
    assert!(refused.message.starts_with("cannot start b"), "{refused}");

    admin.create_vm(sized("c", 64, false)).await.unwrap();
    let resize = |memory_mib| v1::ChangeVmRequest {
        vm: "c".into(),
        memory_mib,
        ..Default::default()
    };
    let refused = fault(admin.change_vm(resize(600)).await);
    assert!(refused.message.starts_with("cannot resize c"), "{refused}");
    let update = v1::UpdateVmRequest {
        vm: "c".into(),
        memory_mib: 600,
        ..Default::default()
    };
    assert_eq!(fault(admin.update_vm(update).await), refused);
    admin.change_vm(resize(300)).await.unwrap();

    let is_placed = |state: &State| state.vm("a").is_some_and(drover_state::occupies);
    until("a is placed", || cluster.node(0).read(is_placed).then_some(())).await;
    let drain = v1::DrainHostRequest {
        name: "host2".into(),
        ..Default::default()
    };
    let refused = fault(admin.drain_host(drain).await);
    assert!(refused.message.starts_with("cannot drain host2"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_host_returns_only_with_a_new_certificate() {
    let cluster = single().await;
    let mut old = agent(&cluster, 0, "host1");
    // Work in whole seconds, which is the resolution of certificate timestamps.
    let now_s = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let issued_s = now_s();
    register(&mut old, "host1", "127.0.0.1:1").await;
    until("the next second", || (now_s() > issued_s).then_some(())).await;
    let remove = v1::RemoveHostRequest {
        name: "host1".into(),
        ..Default::default()
    };
    user(&cluster, 0).remove_host(remove).await.unwrap();
    let again = v1::RegisterHostRequest {
        spec: Some(support::callers::host_spec("host1", "127.0.0.1:1")),
        ..Default::default()
    };
    let refused = fault(old.register_host(again).await);
    assert!(
        refused.code == Code::Denied && refused.message.contains("was removed"),
        "{refused}"
    );
    // `ctl join` learns of the removal by this call.
    let watch = v1::WatchDesiredRequest {
        host: "host1".into(),
        ..Default::default()
    };
    let refused = fault(old.watch_desired(watch).await);
    assert_eq!((refused.code, refused.field.as_str()), (Code::Denied, "host"));
    register(&mut agent(&cluster, 0, "host1"), "host1", "127.0.0.1:1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn get_backup_with_allow_stale_works_without_a_leader() {
    let mut cluster = Cluster::start(3, &patient()).await;
    cluster.propose(support::register("host1")).await;
    let leader = cluster.leader().await;
    let left = (leader + 1) % 3;
    cluster.knows(left, "host1").await;
    cluster.stop((leader + 2) % 3).await;
    cluster.stop(leader).await;
    let stale = v1::GetBackupRequest { allow_stale: true };
    let backup = user(&cluster, left).get_backup(stale).await.unwrap().into_inner();
    assert!(State::decode(&backup.state).unwrap().host("host1").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn host_shutdown_takes_over_a_running_drain_and_shortens_its_deadline() {
    let cluster = single().await;
    let (mut admin, mut host1) = (user(&cluster, 0), agent(&cluster, 0, "host1"));
    register(&mut host1, "host1", "127.0.0.1:1").await;
    beat(&mut host1, "host1").await;
    admin.create_vm(create("vm1")).await.unwrap();
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    report(&mut host1, "host1", "vm1", 1, v1::VmState::Running).await;
    beat(&mut host1, "host1").await;
    let within = |within_ms| v1::DrainHostRequest {
        name: "host1".into(),
        on_stuck: v1::OnStuck::Stop.into(),
        within_ms,
        ..Default::default()
    };
    let deadline_ms = |answer: tonic::Response<v1::Host>| answer.into_inner().drain.unwrap().deadline_ms;
    let of_user = deadline_ms(admin.drain_host(within(1_800_000)).await.unwrap());
    let taken_over = host1.leave_host(within(0)).await.unwrap().into_inner();
    let drain = taken_over.drain.unwrap();
    assert_eq!((&*drain.requested_by, drain.deadline_ms), ("host/host1", of_user));
    let of_host = deadline_ms(host1.leave_host(within(400_000)).await.unwrap());
    assert!(of_host < of_user);
    let polled = deadline_ms(host1.leave_host(within(400_000)).await.unwrap());
    assert_eq!(polled, of_host);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_reports_its_raised_feature_level_to_the_first_caller() {
    support::soon("a first answer with a feature level", async {
        loop {
            let mut cluster = Cluster::start_unformed(1, &patient()).await;
            let mut admin = user(&cluster, 0);
            let began = Instant::now();
            let answer = admin.who_am_i(v1::WhoAmIRequest::default()).await;
            if matches!(&answer, Ok(caller) if caller.get_ref().feature_level != 0) {
                return;
            }
            // On a busy machine the call's wait for the level can run out. Only then may another cluster try.
            assert!(began.elapsed().as_millis() >= 1_500, "{answer:?}");
            cluster.stop_all().await;
        }
    })
    .await;
}
