//! Callers with many incomplete calls must not block other callers.

use crate::support::callers::{agent, beat, channel, credentials, half_a_call, register, user};
use crate::support::{Cluster, patient, soon};
use drover_pki::IdentityKind;
use drover_proto::v1::ListVmsRequest;
use drover_proto::v1::controller_client::ControllerClient;
use tokio::task::JoinSet;
use tonic::Code;

/// More than the per-caller limit of in-flight calls.
const CALLS: usize = 1100;

#[tokio::test(flavor = "multi_thread")]
async fn thousand_incomplete_calls_do_not_block_other_callers() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let mut host = agent(&cluster, leader, "host1");
    register(&mut host, "host1", "127.0.0.1:1").await;
    let slow = channel(
        &cluster,
        leader,
        &credentials(&cluster, IdentityKind::User, "slow"),
    );
    let mut calls = JoinSet::new();
    for _ in 0..CALLS {
        calls.spawn(half_a_call(slow.clone()));
    }
    // The first rejection shows that the caller has reached its limit.
    let refused = soon("a refusal", calls.join_next()).await.unwrap().unwrap();
    assert_eq!(refused, Code::ResourceExhausted);
    let request = ListVmsRequest::default();
    let status = ControllerClient::new(slow.clone())
        .list_vms(request.clone())
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    assert!(status.message().contains("user/slow"), "{status}");
    user(&cluster, leader).list_vms(request.clone()).await.unwrap();
    beat(&mut host, "host1").await;
    calls.shutdown().await;
    let again = async {
        while ControllerClient::new(slow.clone())
            .list_vms(request.clone())
            .await
            .is_err()
        {
            tokio::task::yield_now().await;
        }
    };
    soon("room for further calls", again).await;
}
