//! Tests a clone of a host's machine, with the same name and certificate but another boot ID.

use std::time::Duration;

use drover_proto::{ApiError, Code, v1};

use crate::support::callers::{agent, beat, host_spec, register, user};
use crate::support::{Cluster, soon, until, usual};

/// Short enough to renew a lease many times before it expires.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);

#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_with_another_boot_id_do_not_keep_a_host_up() {
    let cluster = Cluster::start(1, &usual()).await;
    cluster.leader().await;
    let mut host1 = agent(&cluster, 0, "host1");
    register(&mut host1, "host1", "127.0.0.1:1").await;
    beat(&mut host1, "host1").await;
    let of_copy = v1::HeartbeatRequest {
        host: "host1".into(),
        boot_id: "boot-2".into(),
        ..Default::default()
    };
    soon("the name is free", async {
        loop {
            let fault = ApiError::from(&host1.heartbeat(of_copy.clone()).await.unwrap_err());
            if fault.code == Code::HostNotFound {
                break;
            }
            assert_eq!(fault.code, Code::HostNameTaken, "{fault}");
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    })
    .await;
    let events = user(&cluster, 0)
        .list_events(v1::ListEventsRequest::default())
        .await;
    let events = events.unwrap().into_inner().events;
    assert!(events.iter().any(|event| event.kind == "host.down"), "{events:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn late_messages_of_an_old_boot_do_not_replace_the_current_boot() {
    let cluster = Cluster::start(1, &usual()).await;
    cluster.leader().await;
    let mut host1 = agent(&cluster, 0, "host1");
    register(&mut host1, "host1", "127.0.0.1:1").await;
    let is_down = || cluster.node(0).read(|state| !state.host_is_up("host1"));
    until("the host is down", || is_down().then_some(())).await;
    let mut ask = async |boot_id: &str, known_boot_id: &str| {
        let request = v1::RegisterHostRequest {
            spec: Some(v1::HostSpec {
                boot_id: boot_id.into(),
                ..host_spec("host1", "127.0.0.1:1")
            }),
            known_boot_id: Some(known_boot_id.into()),
            ..Default::default()
        };
        let answer = host1.register_host(request).await.unwrap().into_inner();
        (answer.settings.is_some(), answer.known_boot_id)
    };
    assert_eq!(ask("boot-3", "").await, (false, "boot-1".to_owned()));
    assert_eq!(ask("boot-3", "boot-1").await, (true, String::new()));
    assert_eq!(ask("boot-2", "boot-1").await, (false, "boot-3".to_owned()));

    let heartbeat = |boot_id: &str| v1::HeartbeatRequest {
        host: "host1".into(),
        boot_id: boot_id.into(),
        ..Default::default()
    };
    let refusal = host1.heartbeat(heartbeat("boot-2")).await.unwrap_err();
    assert_eq!(ApiError::from(&refusal).code, Code::HostNotFound);
    host1.heartbeat(heartbeat("boot-3")).await.unwrap();
}
