//! Tests a controller that is cut off from the other controllers.

use axum::http::Method;
use drover_proto::v1::{self, Role};
use serde_json::json;
use tokio_stream::StreamExt;

use super::events::follow;
use super::guest::running_vm;
use super::socket::{closed, open};
use crate::support::callers::user;
use crate::support::http::{Http, token_of};
use crate::support::{Cluster, patient, soon};

async fn status(http: &Http, path: &str) -> u16 {
    http.call(Method::GET, path, "").await.status.as_u16()
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_without_a_quorum_rejects_tokens_and_closes_streams() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let (alone, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let (_guest, program) = running_vm(&cluster, alone).await;
    let balancer = Http::anonymous(&cluster, alone);
    assert_eq!(status(&balancer, "/readyz").await, 200);
    let mut events = follow(&program, "").await.into_body().into_data_stream();
    let mut console = open(&program, "/vms/web/console").await.unwrap();

    cluster.stop(other).await;
    cluster.stop(leader).await;
    let (_, reason) = closed(&mut console).await;
    assert!(reason.contains("cut off"), "{reason}");
    soon("the stream's end", async {
        while events.next().await.is_some() {}
    })
    .await;
    assert_eq!(program.get("/vms").await.refusal(503).0, "no_leader");
    assert_eq!(status(&program, "/redfish/v1/Systems").await, 503);
    let grpc = program
        .call(Method::POST, "/drover.v1.Controller/ListVms", "")
        .await;
    assert_eq!(grpc.headers["drover-code"], "no_leader");
    assert_eq!(status(&balancer, "/readyz").await, 503);
    assert_eq!(status(&balancer, "/healthz").await, 200);
    let stale = v1::GetClusterRequest {
        allow_stale: true,
        ..Default::default()
    };
    let seen = user(&cluster, alone).get_cluster(stale).await.unwrap();
    assert_eq!(seen.into_inner().members.len(), 3);

    // The state still counts as stale after a restart.
    cluster.stop(alone).await;
    cluster.start_again(alone).await;
    let program = Http {
        addr: cluster.api_addr(alone),
        ..program
    };
    assert_eq!(program.get("/vms").await.refusal(503).0, "no_leader");
    cluster.start_again(other).await;
    soon("readiness", async {
        while status(&program, "/readyz").await != 200 {}
    })
    .await;
    assert_eq!(program.get("/vms").await.done()["items"][0]["name"], "web");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_controller_refuses_a_read_during_an_election() {
    let cluster = Cluster::start(3, &patient()).await;
    let token = token_of(&cluster, 0, Role::Admin).await;
    let mut programs = Vec::new();
    for at in 0..3 {
        programs.push(Http::with_token(&cluster, at, &token).await);
    }
    let reading = async {
        for program in programs.iter().cycle() {
            program.get("/vms").await.done();
            assert_eq!(status(program, "/readyz").await, 200);
        }
    };
    tokio::select! {
        () = reading => unreachable!(),
        elected = programs[0].post("/cluster/step-down", json!({})) => elected.done(),
    };
}
