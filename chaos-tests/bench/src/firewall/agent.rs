//! The configuration of the agent whose code writes the rules.

use anyhow::Result;
use drover_node_agent::Config;
use serde_json::{Value, json};

use crate::beside::Bench;

/// `networks` is the value of the configuration's key of that name.
pub fn config(bench: &Bench<'_>, networks: &Value) -> Result<Config> {
    let file = bench.subfolder("agent")?.join("agent.json");
    let config = json!({
        "cluster_id": "bench", "name": "host1", "data_dir": "data", "listen": "127.0.0.1:0", "advertise": "127.0.0.1:0",
        "migration_ip": "127.0.0.1", "controllers": ["127.0.0.1:7001"], "images_dir": "images", "vmm": "vmm",
        "tls": {"ca": "ca.pem", "cert": "host1.pem", "key": "host1.key"}, "networks": networks,
    });
    std::fs::write(&file, config.to_string())?;
    Ok(Config::read(&file)?)
}
