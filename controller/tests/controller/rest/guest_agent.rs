//! Tests how the REST API shows a guest agent's report.

use drover_proto::v1::Role;
use serde_json::{Value, json};

use super::guest::running_vm;
use crate::support::http::Http;
use crate::support::{Cluster, patient};

#[tokio::test(flavor = "multi_thread")]
async fn guest_agent_report_appears_in_vm_details_but_not_in_vm_lists() {
    let cluster = Cluster::start(1, &patient()).await;
    let (_guest, _operator) = running_vm(&cluster, 0).await;
    let viewer = Http::with_role(&cluster, 0, Role::Viewer).await;
    let vm = viewer.get("/vms/web").await.done();
    assert_eq!(vm["spec"]["guest_agent"], true);
    assert_eq!(vm["guest"]["agent"], "connected");
    assert_eq!(vm["guest"]["os"]["name"], "Debian in epoch 1");
    assert_eq!(vm["guest"]["addresses"], json!([]));
    let listed = viewer.get("/vms").await.done();
    assert_eq!(listed["items"][0]["name"], "web");
    assert_eq!(listed["items"][0]["guest"], Value::Null);
}
