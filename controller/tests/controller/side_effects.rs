//! The path of side effects from `apply` to callers. Deleting a VM deletes its port forward.

use drover_proto::v1::{self, Role, SideEffectKind};
use drover_state::State;
use drover_state::levels::SIDE_EFFECTS;
use serde_json::json;

use crate::support::callers::{agent, create, host_spec, user};
use crate::support::http::Http;
use crate::support::{Cluster, patient, until};

/// Starts a cluster with the NAT network nat0, and returns one of its followers.
async fn start() -> (Cluster, usize) {
    let cluster = Cluster::start(3, &patient()).await;
    for at in 0..3 {
        let level = || cluster.node(at).read(State::feature_level);
        until("the feature level", || (level() >= SIDE_EFFECTS).then_some(())).await;
    }
    let follower = (cluster.leader().await + 1) % 3;
    let spec = v1::HostSpec {
        vxlan: "10.0.0.1".into(),
        networking: "ok".into(),
        nat: "ok".into(),
        device_model: 10,
        supports_network_options: true,
        ..host_spec("host1", "127.0.0.1:7101")
    };
    let request = v1::RegisterHostRequest {
        spec: Some(spec),
        ..Default::default()
    };
    agent(&cluster, follower, "host1")
        .register_host(request)
        .await
        .unwrap();
    let network = v1::Network {
        name: "nat0".into(),
        nat: true,
        // A client may send back an object from a response.
        side_effects: vec![v1::SideEffect::default()],
        ..Default::default()
    };
    let request = v1::CreateNetworkRequest {
        network: Some(network),
        ..Default::default()
    };
    user(&cluster, follower).create_network(request).await.unwrap();
    (cluster, follower)
}

/// Creates a stopped VM of the team web, and forwards `port` to it.
async fn publish(cluster: &Cluster, at: usize, vm: &str, port: u32) {
    let mut request = create(vm);
    request.start = false;
    let spec = request.spec.as_mut().unwrap();
    spec.labels = vec!["team=web".into()];
    spec.nics = vec![v1::VmNic {
        network: "nat0".into(),
        ..Default::default()
    }];
    let mut admin = user(cluster, at);
    admin.create_vm(request).await.unwrap();
    let forward = v1::PortForward {
        port,
        vm: vm.into(),
        vm_port: 443,
        ..Default::default()
    };
    let request = v1::AddPortForwardRequest {
        network: "nat0".into(),
        forward: Some(forward),
        ..Default::default()
    };
    admin.add_port_forward(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn side_effects_reach_a_followers_client_and_its_retry_but_no_record() {
    let (cluster, follower) = start().await;
    publish(&cluster, follower, "web", 8443).await;
    let mut admin = user(&cluster, follower);
    let request = v1::DeleteVmRequest {
        request_id: "delete-web".into(),
        name: "web".into(),
        purge: false,
    };
    let first = admin
        .delete_vm(request.clone())
        .await
        .unwrap()
        .into_inner()
        .side_effects;
    let deleted = first
        .iter()
        .find(|effect| effect.kind() == SideEffectKind::ForwardDeleted);
    assert_eq!(deleted.unwrap().subjects, ["forward/nat0/tcp/8443"]);
    assert_eq!(
        admin.delete_vm(request).await.unwrap().into_inner().side_effects,
        first
    );
    let listed = admin
        .list_networks(v1::ListNetworksRequest::default())
        .await
        .unwrap();
    assert!(listed.into_inner().networks[0].side_effects.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn rest_shows_side_effects_to_administrators_and_to_the_owning_team() {
    let (cluster, follower) = start().await;
    let admin = Http::with_role(&cluster, follower, Role::Admin).await;
    let role = json!({"role": "operator", "vms": "team=web"});
    let created = admin
        .post("/users", json!({"name": "ada", "roles": [role]}))
        .await;
    assert_eq!(created.done().get("side_effects"), None);
    let token = admin.post("/tokens", json!({"user": "ada"})).await.done();
    let ada = Http::with_token(&cluster, follower, token["text"].as_str().unwrap()).await;
    for (caller, vm, port) in [(admin, "web1", 8443), (ada, "web2", 8444)] {
        publish(&cluster, follower, vm, port).await;
        let (caller, path) = (caller.and("idempotency-key", vm), format!("/vms/{vm}"));
        let first = caller.delete(&path).await.done();
        let mut effects = first["side_effects"].as_array().unwrap().iter();
        let effect = effects
            .find(|effect| effect["kind"] == "forward_deleted")
            .unwrap();
        assert_eq!(effect["subjects"], json!([format!("forward/nat0/tcp/{port}")]));
        assert_eq!(effect["subject_count"], 1);
        assert!(
            !effect["message"].as_str().unwrap().contains("(hidden)"),
            "{effect}"
        );
        assert_eq!(
            caller.delete(&path).await.done()["side_effects"],
            first["side_effects"]
        );
    }
}
