//! Tests replacing, adding and removing controllers, and transferring leadership, while the cluster runs.

use std::collections::BTreeSet;

use crate::support::callers::{agent, fault, host_spec, user};
use crate::support::{Cluster, name, patient, register, soon, until};
use drover_proto::Code;
use drover_proto::v1::{
    AddControllerRequest, Cluster as Shown, HeartbeatRequest, MoveControllerRequest, RemoveControllerRequest,
    StepDownRequest,
};

fn add(name: &str, addr: impl ToString, replaces: &str) -> AddControllerRequest {
    AddControllerRequest {
        name: name.to_owned(),
        addr: addr.to_string(),
        replaces: replaces.to_owned(),
        ..AddControllerRequest::default()
    }
}

/// Adds the controller `name` as a replacement for `replaces`.
pub async fn let_in(cluster: &Cluster, at: usize, name: &str, replaces: &str) -> Shown {
    let request = add(name, cluster.files.addrs[at], replaces);
    let through = cluster.running().find(|running| *running != at).unwrap();
    let shown = user(cluster, through).add_controller(request).await;
    shown.unwrap().into_inner()
}

/// Waits until the members are exactly the voters with these IDs, and no controller is waiting to join.
pub async fn settled(cluster: &Cluster, voters: &[u64]) {
    let expected: BTreeSet<u64> = voters.iter().copied().collect();
    until("the membership is as it is wanted", || {
        let leader = cluster.running().find(|at| cluster.node(*at).is_leader())?;
        let members = cluster.node(leader).status().members;
        let settled = members
            .iter()
            .all(|member| ["leader", "follower"].contains(&&*member.role));
        let ids: BTreeSet<u64> = members.iter().map(|member| member.id).collect();
        let awaited = cluster
            .node(leader)
            .read(|state| state.awaited_controllers().count());
        (settled && ids == expected && awaited == 0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_that_lost_its_disk_votes_again_after_being_re_added() {
    let mut cluster = Cluster::start(3, &patient()).await;
    cluster.propose(register("host1")).await;
    let lost = (cluster.leader().await + 1) % 3;
    cluster.stop(lost).await;
    std::fs::remove_dir_all(cluster.files.home(lost).join("data/raft")).unwrap();
    cluster.start_again(lost).await;
    cluster.propose(register("host2")).await;
    assert_eq!(
        cluster.node(lost).read(|state| state.hosts().count()),
        0,
        "it takes no part before"
    );

    let shown = let_in(&cluster, lost, &name(lost), &name(lost)).await;
    assert!(
        shown.members.iter().any(|member| member.role == "awaited"),
        "{shown:?}"
    );
    cluster.join(lost).await;
    cluster.knows(lost, "host2").await;
    let others = (1..=3).filter(|id| *id != lost as u64 + 1);
    settled(&cluster, &others.chain([4]).collect::<Vec<_>>()).await;
    // Stop another member, so that the quorum depends on the re-added controller.
    cluster.stop((lost + 1) % 3).await;
    cluster.propose(register("host3")).await;
    cluster.knows(lost, "host3").await;

    // After a restart, the controller reads its new ID from its data folder.
    cluster.stop(lost).await;
    cluster.start_again(lost).await;
    cluster.propose(register("host4")).await;
    assert_eq!(cluster.node(lost).me().id, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_controller_cannot_act_as_its_successor() {
    let mut cluster = Cluster::start(3, &patient()).await;
    cluster.propose(register("host1")).await;
    let replaced = (cluster.leader().await + 1) % 3;
    cluster.knows(replaced, "host1").await;
    cluster.stop(replaced).await;
    let [data, old, new] = ["data", "old", "new"].map(|name| cluster.files.home(replaced).join(name));
    std::fs::rename(&data, &old).unwrap();
    cluster.start_again(replaced).await;
    let_in(&cluster, replaced, &name(replaced), &name(replaced)).await;
    cluster.join(replaced).await;
    let others = (1..=3).filter(|id| *id != replaced as u64 + 1);
    settled(&cluster, &others.chain([4]).collect::<Vec<_>>()).await;

    // The old controller returns with its old data, at the address of its replacement.
    cluster.stop(replaced).await;
    std::fs::rename(&data, &new).unwrap();
    std::fs::rename(&old, &data).unwrap();
    cluster.start_again(replaced).await;
    cluster.propose(register("host2")).await;
    let fault = soon("it ends", cluster.node(replaced).failed()).await;
    assert!(fault.message.contains("was removed from the cluster"), "{fault}");
    assert!(
        cluster.node(replaced).read(|state| state.host("host2").is_none()),
        "it took an entry that was meant for another"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn new_controller_replaces_the_leader_and_agents_learn_its_address() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let mut host = agent(&cluster, (leader + 1) % 3, "host1");
    let spec = Some(host_spec("host1", "127.0.0.1:1"));
    host.register_host(drover_proto::v1::RegisterHostRequest {
        spec,
        ..Default::default()
    })
    .await
    .unwrap();
    let new = cluster.files.add(&patient(), leader).await;
    cluster.start_again(new).await;
    let_in(&cluster, new, &name(new), &name(leader)).await;
    cluster.join(new).await;
    let others = (1..=3).filter(|id| *id != leader as u64 + 1);
    settled(&cluster, &others.chain([4]).collect::<Vec<_>>()).await;
    let beat = HeartbeatRequest {
        host: "host1".into(),
        ..HeartbeatRequest::default()
    };
    let answer = soon("a leader answers", async {
        loop {
            if let Ok(answer) = host.heartbeat(beat.clone()).await {
                return answer.into_inner();
            }
        }
    })
    .await;
    let addrs = cluster
        .files
        .addrs
        .iter()
        .enumerate()
        .filter(|(at, _)| *at != leader);
    let expected: BTreeSet<String> = addrs.map(|(_, addr)| addr.to_string()).collect();
    assert_eq!(answer.controllers.into_iter().collect::<BTreeSet<_>>(), expected);

    let is_revoked = |state: &drover_state::State| {
        state
            .revocations()
            .get(&format!("controller/{}", name(leader)))
            .map(drop)
    };
    until("its certificate is revoked", || {
        cluster.node(new).read(is_revoked)
    })
    .await;
    let fault = soon("who was replaced ends", cluster.node(leader).failed()).await;
    assert!(fault.message.contains("was removed from the cluster"), "{fault}");
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_removal_keeps_a_quorum_and_the_last_member() {
    let mut cluster = Cluster::start(3, &patient()).await;
    cluster.propose(register("host1")).await;
    let leader = cluster.leader().await;
    let (second, third) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.stop(third).await;
    until("the others miss it", || {
        (!cluster.node(leader).answers(&name(third))).then_some(())
    })
    .await;
    let remove = |name: String| RemoveControllerRequest {
        name,
        ..RemoveControllerRequest::default()
    };
    let mut admin = user(&cluster, leader);
    let refused = fault(admin.remove_controller(remove(name(second))).await);
    assert_eq!(refused.code, Code::ControllerNeeded, "{refused}");
    let refused = fault(admin.remove_controller(remove("c9".into())).await);
    assert_eq!(refused.code, Code::ControllerNotFound, "{refused}");
    admin.remove_controller(remove(name(third))).await.unwrap();
    // Removing the leader transfers leadership first; the new leader then removes it.
    admin.remove_controller(remove(name(leader))).await.unwrap();
    settled(&cluster, &[second as u64 + 1]).await;
    let refused = fault(
        user(&cluster, second)
            .remove_controller(remove(name(second)))
            .await,
    );
    assert_eq!(refused.code, Code::ControllerNeeded, "{refused}");
    cluster.node(second).propose(register("host2")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_steps_down_and_a_controller_moves_to_another_address() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let shown = user(&cluster, (leader + 1) % 3)
        .step_down(StepDownRequest::default())
        .await;
    let shown = shown.unwrap().into_inner();
    assert!(
        !shown.leader.is_empty() && shown.leader != name(leader),
        "{shown:?}"
    );
    cluster.propose(register("host1")).await;

    let next = cluster.leader().await;
    let moved = (next + 1) % 3;
    cluster.stop(moved).await;
    let (old, new) = (cluster.files.addrs[moved], drover_capabilities::reserved_addr());
    let config = std::fs::read_to_string(cluster.files.config_file(moved)).unwrap();
    let config = config.replace(&old.to_string(), &new.to_string());
    std::fs::write(cluster.files.config_file(moved), config).unwrap();
    cluster.start_again(moved).await;
    let request = MoveControllerRequest {
        request_id: "move".into(),
        name: name(moved),
        addr: new.to_string(),
    };
    user(&cluster, next).move_controller(request).await.unwrap();
    cluster.propose(register("host2")).await;
    cluster.knows(moved, "host2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn add_controller_validates_its_arguments() {
    let cluster = Cluster::start(1, &patient()).await;
    cluster.leader().await;
    let mut admin = user(&cluster, 0);
    let taken = cluster.files.addrs[0];
    for (request, field) in [
        (add("c1", "127.0.0.1:9", ""), "name"),
        (add("C4", "127.0.0.1:9", ""), "name"),
        (add("c4", "0.0.0.0:9", ""), "addr"),
        (add("c4", "somewhere", ""), "addr"),
        (add("c4", taken, ""), "addr"),
        (add("c4", "127.0.0.1:9", "c7"), "replaces"),
        (add("c1", "127.0.0.1:9", "c1"), "replaces"),
    ] {
        let refused = fault(admin.add_controller(request.clone()).await);
        assert_eq!(refused.field, field, "{request:?}: {refused}");
    }
    admin.add_controller(add("c4", "127.0.0.1:9", "")).await.unwrap();
    let again = admin
        .add_controller(add("c4", "127.0.0.1:8", ""))
        .await
        .unwrap()
        .into_inner();
    let awaited: Vec<_> = again
        .members
        .iter()
        .filter(|member| member.role == "awaited")
        .collect();
    assert_eq!((awaited.len(), awaited[0].addr.as_str()), (1, "127.0.0.1:8"));
    let request = RemoveControllerRequest {
        name: "c4".into(),
        ..RemoveControllerRequest::default()
    };
    let left = admin.remove_controller(request).await.unwrap().into_inner();
    assert_eq!(left.members.len(), 1);
}
