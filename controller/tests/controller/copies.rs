//! A copy of a host's machine: the same name and certificate, another boot.

use std::time::Duration;

use drover_proto::{ApiError, Code, v1};

use crate::support::callers::{agent, beat, register, user};
use crate::support::{Cluster, soon, usual};

/// Far more often than a lease needs.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);

#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_of_a_copy_do_not_keep_a_lost_host_up() {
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
        while let Err(refusal) = host1.heartbeat(of_copy.clone()).await {
            let fault = ApiError::from(&refusal);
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
