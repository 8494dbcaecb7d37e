//! Tests the comparison of BMCs with their hosts, from the Redfish client to the REST API.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::Method;
use drover_proto::v1::{self, Role, VmState};
use drover_state::State;
use drover_state::levels::BMC_IDENTITY;
use serde_json::json;

use super::administration::{serve_bmc, serve_bmc_with};
use super::keep_up;
use crate::observe::metrics;
use crate::support::callers::{agent, beat, create, desired, host_spec, report, user};
use crate::support::http::Http;
use crate::support::{Cluster, patient, until, usual};

/// A host whose serial number is its name.
fn spec(name: &str) -> v1::HostSpec {
    v1::HostSpec {
        installation: name.into(),
        hardware_id: Some(v1::HardwareId {
            uuid: String::new(),
            serials: vec![name.into()],
        }),
        ..host_spec(name, "127.0.0.1:1")
    }
}

async fn admin(cluster: &Cluster) -> Http {
    until("the feature level", || {
        (cluster.node(0).read(State::feature_level) >= BMC_IDENTITY).then_some(())
    })
    .await;
    Http::with_role(cluster, 0, Role::Admin).await
}

#[tokio::test(flavor = "multi_thread")]
async fn bmc_is_compared_when_it_is_set() {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = admin(&cluster).await;
    for name in ["host1", "host2"] {
        keep_up(&cluster, 0, name, spec(name)).await;
    }
    let mut other = serve_bmc_with(|_| json!("other")).await;
    assert_eq!(
        admin.post("/hosts/host1/bmc", other.clone()).await.refusal(409).0,
        "bmc_failed"
    );
    other["accept_identity"] = true.into();
    let own = serve_bmc_with(|_| json!("host1")).await;
    for (bmc, result) in [
        (serve_bmc().await, "unverified"),
        (own, "verified"),
        (other, "accepted"),
    ] {
        let set = admin.post("/hosts/host1/bmc", bmc.clone()).await;
        assert_eq!(set.done()["bmc_identity"]["result"], result);
        assert_eq!(
            admin.post("/hosts/host2/bmc", bmc).await.refusal(409).0,
            "bmc_failed",
            "{result}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_power_is_cut_if_the_url_now_leads_to_another_host() {
    let cluster = Cluster::start(1, &usual()).await;
    let admin = admin(&cluster).await;
    let mut host1 = agent(&cluster, 0, "host1");
    let heartbeats = keep_up(&cluster, 0, "host1", spec("host1")).await;
    beat(&mut host1, "host1").await;
    user(&cluster, 0).create_vm(create("vm1")).await.unwrap();
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    assert!(report(&mut host1, "host1", "vm1", 1, VmState::Running).await);
    keep_up(&cluster, 0, "host2", spec("host2")).await;

    // The URL is right for as long as host1 is up, so no regular check can notice the change.
    let (node, was_reset) = (cluster.node(0).clone(), Arc::new(AtomicBool::new(false)));
    let noted = was_reset.clone();
    let bmc = serve_bmc_with(move |method| {
        noted.fetch_or(method == Method::POST, Ordering::Relaxed);
        let is_up = node.read(|state| state.host("host1").unwrap().is_reachable());
        json!(if is_up { "host1" } else { "host2" })
    })
    .await;
    admin.post("/hosts/host1/bmc", bmc).await.done();
    beat(&mut host1, "host1").await;
    heartbeats.abort();

    let problem = until("the power cut is given up", || {
        cluster
            .node(0)
            .read(|state| state.host("host1")?.bmc.as_ref()?.problem.clone())
    })
    .await;
    assert!(problem.message.contains("which is host2"), "{problem:?}");
    assert!(!was_reset.load(Ordering::Relaxed));
    assert_eq!(
        admin.get("/hosts/host1").await.done()["bmc_identity"]["result"],
        "mismatch"
    );
    assert_eq!(admin.get("/vms/vm1").await.done()["state"], "unknown");
    let page = metrics(&cluster, 0).await;
    assert!(
        page.lines()
            .any(|line| line.starts_with("drover_bmc_mismatch{") && line.contains("host1")),
        "{page}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn regular_check_finds_that_a_bmc_is_that_of_another_host() {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = admin(&cluster).await;
    keep_up(&cluster, 0, "host1", spec("host1")).await;
    let node = cluster.node(0).clone();
    let bmc = serve_bmc_with(move |_| {
        let is_set = node.read(|state| state.host("host1").unwrap().bmc.is_some());
        json!(if is_set { "other" } else { "host1" })
    })
    .await;
    admin.post("/hosts/host1/bmc", bmc).await.done();
    let is_reported = |state: &State| {
        state
            .events_after(0, usize::MAX)
            .any(|event| event.kind == "host.bmc_mismatch")
    };
    until("the event", || cluster.node(0).read(is_reported).then_some(())).await;
    assert_eq!(
        admin.get("/hosts/host1").await.done()["bmc_identity"]["result"],
        "mismatch"
    );
}
