//! The list of problems, as clients and Prometheus read it.

use std::time::Duration;

use drover_proto::v1;

use crate::observe::metrics;
use crate::support::callers::{agent, register, user};
use crate::support::{Cluster, soon, usual};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until the controller `at` lists a problem of this kind, and returns the whole list.
pub async fn listing(
    cluster: &Cluster,
    at: usize,
    allow_stale: bool,
    kind: &str,
) -> v1::ListProblemsResponse {
    let mut client = user(cluster, at);
    soon(kind, async {
        loop {
            let answer = client
                .list_problems(v1::ListProblemsRequest { allow_stale })
                .await;
            let list = answer.unwrap().into_inner();
            if list.problems.iter().any(|problem| problem.kind == kind) {
                return list;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_host_is_listed_until_the_last_controller_reports_the_lost_quorum() {
    let mut cluster = Cluster::start(3, &usual()).await;
    let leader = cluster.leader().await;
    let (follower, third) = ((leader + 1) % 3, (leader + 2) % 3);
    // The host never sends a heartbeat.
    register(&mut agent(&cluster, leader, "host1"), "host1", "127.0.0.1:1").await;
    let list = listing(&cluster, follower, false, "host_down").await;
    assert_eq!(
        (list.problems[0].subject.as_str(), list.incomplete.as_str()),
        ("host/host1", "")
    );
    assert!(list.kinds.iter().any(|kind| kind.plural == "hosts are down"));
    let series = r#"drover_problem{kind="host_down",subject="host/host1",severity="critical",planned="false",silenced="false"} 1"#;
    let scraped = metrics(&cluster, cluster.leader().await).await;
    assert!(scraped.contains(series), "{scraped}");
    assert_ne!(
        listing(&cluster, follower, true, "host_down").await.incomplete,
        ""
    );

    cluster.stop(third).await;
    cluster.stop(leader).await;
    let list = listing(&cluster, follower, false, "no_quorum").await;
    assert!(list.problems.iter().any(|problem| problem.kind == "host_down"));
    assert_ne!(list.incomplete, "");
    let request = v1::GetClusterRequest {
        allow_stale: true,
        with_spare: false,
    };
    let status = user(&cluster, follower)
        .get_cluster(request)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(status.leader, "");
    assert!(status.members.iter().all(|member| member.role != "leader"));
}
