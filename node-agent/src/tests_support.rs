//! An agent's context for unit tests.

use std::fs;
use std::sync::Arc;

use drover_pki::{ClusterCa, Credentials, IdentityKind};
use drover_proto::v1::HostDesired;
use serde_json::json;
use tempfile::TempDir;
use tokio::net::TcpListener;

use crate::context::Context;
use crate::host::machine::Machine;
use crate::host::store::Store;

/// The context of an agent whose tasks do not run, with its folder and a controller that never answers.
pub(crate) async fn idle_agent() -> (Context, (TempDir, TcpListener)) {
    drover_pki::install_provider();
    let folder = tempfile::tempdir().unwrap();
    let controller = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dir = folder.path();
    let ca = ClusterCa::create("test").unwrap();
    let tls = ca
        .issue_to(&dir.join("tls"), IdentityKind::Host, "host1")
        .unwrap();
    let credentials = Arc::new(Credentials::load(&tls, "test").unwrap());
    for name in ["data", "images", "default"] {
        fs::create_dir(dir.join(name)).unwrap();
    }
    let config = json!({
        "cluster_id": "test", "name": "host1", "data_dir": dir.join("data"), "listen": "127.0.0.1:0",
        "advertise": "127.0.0.1:0", "migration_ip": "127.0.0.1", "controllers": [controller.local_addr().unwrap()],
        "images_dir": dir.join("images"), "vmm": dir.join("drover-vmm"), "tls": tls, "sandbox": "off",
        "pools": {"default": dir.join("default")},
    });
    let config = serde_json::from_value(config).unwrap();
    let (store, _) = Store::open(&dir.join("data")).unwrap();
    let machine = Machine::linux(&config, || Ok(Vec::new())).await.unwrap();
    let context = Context::new(
        config,
        credentials,
        store,
        String::new(),
        HostDesired::default(),
        machine,
    );
    (context.unwrap(), (folder, controller))
}
