//! Tests joining the cluster with only a join token.

use drover_pki::{ClusterCa, JoinText, SigningRequest, controller_dns, dial, tls_fault};
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::{Code, v1};
use tonic::transport::{Channel, Endpoint};

use crate::certificates::entrusted;
use crate::support::callers::{fault, user};
use crate::support::{CLUSTER, Cluster, name, patient, until};

/// Starts a cluster, and creates a join token with a follower's address.
async fn cluster_and_token(controller: bool) -> (Cluster, JoinText) {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    until("the feature level is raised", || {
        (cluster.node(leader).read(drover_state::State::feature_level) > 0).then_some(())
    })
    .await;
    let mut admin = user(&cluster, (leader + 1) % 3);
    admin.set_authority(entrusted(&cluster.files.ca)).await.unwrap();
    let request = v1::CreateJoinTokenRequest {
        controller,
        ..Default::default()
    };
    let created = admin.create_join_token(request).await.unwrap().into_inner();
    (cluster, created.text.parse().unwrap())
}

fn newcomer(token: &JoinText) -> ControllerClient<Channel> {
    let addr = token.addr;
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
    let channel = token
        .servers()
        .channel(&endpoint, &controller_dns(None), move || dial(addr.to_string()));
    ControllerClient::new(channel.unwrap())
}

fn request(token: &JoinText, name: &str) -> v1::JoinClusterRequest {
    let key = || SigningRequest::new().unwrap().der().to_vec();
    v1::JoinClusterRequest {
        token_id: token.id.clone(),
        secret: token.secret.clone(),
        name: name.into(),
        host_request: key(),
        controller_request: key(),
        admin_request: key(),
        controller_addr: "127.0.0.1:1".into(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn host_join_token_grants_only_one_host_certificate() {
    let (_cluster, token) = cluster_and_token(false).await;
    let (mut client, asked) = (newcomer(&token), request(&token, "new"));
    assert_eq!(
        fault(client.list_vms(v1::ListVmsRequest::default()).await).code,
        Code::Unauthenticated
    );
    let guessed = v1::JoinClusterRequest {
        secret: "x".repeat(43),
        ..asked.clone()
    };
    assert_eq!(
        fault(client.join_cluster(guessed).await).code,
        Code::Unauthenticated
    );
    let damaged = v1::JoinClusterRequest {
        host_request: vec![1],
        ..asked.clone()
    };
    assert_eq!(
        fault(client.join_cluster(damaged).await).code,
        Code::InvalidArgument
    );
    // The second call is a retry after a lost response.
    for _ in 0..2 {
        let joined = client.join_cluster(asked.clone()).await.unwrap().into_inner();
        assert!(token.is_of(&joined.authorities) && !joined.host_certificate.is_empty());
        assert_eq!(
            (
                &*joined.controller_certificate,
                &*joined.admin_certificate,
                joined.controllers.len()
            ),
            ("", "", 3)
        );
    }
    assert_eq!(
        fault(client.join_cluster(request(&token, "new")).await).code,
        Code::Unauthenticated
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_join_rejects_a_wrong_cluster_or_a_duplicate_name() {
    let (_cluster, token) = cluster_and_token(true).await;
    let other = ClusterCa::create(CLUSTER).unwrap();
    let misled = JoinText::new(
        token.id.clone(),
        token.secret.clone(),
        token.addr,
        other.cert_pem(),
    )
    .unwrap();
    let refused = newcomer(&misled)
        .join_cluster(request(&token, "new"))
        .await
        .unwrap_err();
    assert!(tls_fault(&refused).unwrap().message.contains("another cluster"));

    let (mut client, asked) = (newcomer(&token), request(&token, "new"));
    assert_eq!(
        fault(client.join_cluster(request(&token, &name(0))).await).field,
        "name"
    );
    for _ in 0..2 {
        let joined = client.join_cluster(asked.clone()).await.unwrap().into_inner();
        let last = joined.controllers.last().unwrap();
        assert_eq!((last.id, &*last.name), (4, "new"));
        assert!(!joined.controller_certificate.is_empty() && !joined.admin_certificate.is_empty());
    }
}
