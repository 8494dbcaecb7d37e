//! Tests desired-state watches in a cluster large enough for their responses to be rate-limited.

use drover_proto::v1;

use crate::support::callers::{WAIT_MS, agent, beat, create, desired, granted, host_spec, user};
use crate::support::register;

#[tokio::test(flavor = "multi_thread")]
async fn peer_change_is_sent_as_a_delta() {
    let (cluster, leader) = crate::vms::start().await;
    for number in 0..50 {
        cluster.propose(register(&format!("idle{number}"))).await;
    }
    let network = v1::Network {
        name: "net".into(),
        kind: v1::NetworkKind::Vxlan.into(),
        vni: 1,
        ..Default::default()
    };
    let request = v1::CreateNetworkRequest {
        network: Some(network),
        ..Default::default()
    };
    user(&cluster, leader).create_network(request).await.unwrap();
    let join = async |host: &str, vxlan: &str| {
        let mut fleet = agent(&cluster, (leader + 1) % 3, host);
        let spec = Some(v1::HostSpec {
            vxlan: vxlan.into(),
            ..host_spec(host, "127.0.0.1:1")
        });
        fleet
            .register_host(v1::RegisterHostRequest {
                spec,
                ..Default::default()
            })
            .await
            .unwrap();
        let mut request = create(host);
        let spec = request.spec.as_mut().unwrap();
        spec.host = host.into();
        spec.nics.push(v1::VmNic {
            network: "net".into(),
            ..Default::default()
        });
        user(&cluster, leader).create_vm(request).await.unwrap();
        (
            desired(&mut fleet, host, |desired| !desired.vms.is_empty()).await,
            fleet,
        )
    };
    let (mut known, mut fleet) = join("a", "127.0.0.2").await;
    let request = v1::WatchDesiredRequest {
        host: "a".into(),
        wait_ms: WAIT_MS,
        ..known.next_request()
    };
    let began = std::time::Instant::now();
    let (answer, _) = tokio::join!(fleet.watch_desired(request), join("b", "127.0.0.3"));
    assert!(
        began.elapsed().as_millis() < u128::from(WAIT_MS),
        "the watch was not woken"
    );
    let answer = answer.unwrap().into_inner();
    assert!(answer.vms.is_empty());
    assert_eq!(answer.peers[0].addresses, ["127.0.0.3"]);
    known.update(answer);
    assert_eq!(known, desired(&mut fleet, "a", |_| true).await);
    let heartbeat = beat(&mut fleet, "a").await;
    assert_eq!(
        (heartbeat.revision, granted(&heartbeat)),
        (known.revision, vec![("a", 1)])
    );
}
