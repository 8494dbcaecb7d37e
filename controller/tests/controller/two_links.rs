//! Tests controllers with two addresses. A proxy at each first address simulates the first link.

use std::net::{IpAddr, SocketAddr};

use drover_capabilities::Cable;
use drover_proto::v1::{self, LostLink};
use serde_json::{Value, json};

use crate::support::{Cluster, Files, callers, patient, register, soon, until};

fn second_ip(at: usize) -> IpAddr {
    IpAddr::from([127, 0, 1, u8::try_from(at + 1).unwrap()])
}

/// Starts three controllers that know each other's second addresses. The returned `Cable` can cut all first links.
async fn cluster() -> (Cluster, Cable) {
    let mut timing = patient();
    // Use long election timeouts, so that a slow machine causes no election.
    timing["raft"] = json!({"election_min_ms": 2000, "election_max_ms": 3000});
    let (files, listeners) = Files::new(3, &timing).await;
    let (mut cluster, cable) = (Cluster::outside(files), Cable::default());
    for (at, listener) in listeners.into_iter().enumerate() {
        let behind = SocketAddr::from(([127, 0, 0, 3], cluster.files.addrs[at].port()));
        cable.forward(listener.into_std().unwrap(), behind);
        let file = cluster.files.config_file(at);
        let mut config: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
        config["listen"] = json!(behind);
        config["second_ip"] = json!(second_ip(at));
        std::fs::write(&file, config.to_string()).unwrap();
        cluster.start_again(at).await;
    }
    for at in 0..3 {
        let file = cluster
            .files
            .home(at)
            .join("data")
            .join(drover_pki::SecondIps::FILE);
        until("the second addresses are stored", || {
            let stored: Value = serde_json::from_slice(&std::fs::read(&file).ok()?).ok()?;
            (stored.as_object()?.len() == 3).then_some(())
        })
        .await;
    }
    (cluster, cable)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_loss_of_the_first_network_is_reported_and_causes_no_election() {
    let (mut cluster, cable) = cluster().await;
    let leader = cluster.leader().await;
    let term = cluster.node(leader).status().term;
    cable.set_cut(true);
    cluster.propose(register("host1")).await;

    let follower = (leader + 1) % 3;
    cluster.files.addrs[follower].set_ip(second_ip(follower));
    let mut user = callers::user(&cluster, follower);
    let hosts = soon(
        "a forwarded call",
        user.list_hosts(v1::ListHostsRequest::default()),
    )
    .await;
    assert_eq!(hosts.unwrap().into_inner().hosts.len(), 1);

    let status = until("the loss is recorded", || {
        let status = cluster.node(leader).status();
        let is_recorded = status
            .members
            .iter()
            .all(|member| member.lost_link() == LostLink::First);
        is_recorded.then_some(status)
    })
    .await;
    assert_eq!(status.term, term);
    assert_eq!(
        status.members[follower].second_ip,
        second_ip(follower).to_string()
    );
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn controllers_restart_without_the_first_network() {
    let (mut cluster, cable) = cluster().await;
    cluster.propose(register("host1")).await;
    for at in 0..3 {
        cluster.knows(at, "host1").await;
    }
    cluster.stop_all().await;
    cable.set_cut(true);
    for at in 0..3 {
        cluster.start_again(at).await;
    }
    cluster.propose(register("host2")).await;
    for at in 0..3 {
        cluster.knows(at, "host2").await;
    }
    cluster.stop_all().await;
}
