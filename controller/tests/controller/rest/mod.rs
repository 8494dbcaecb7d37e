//! The REST interface as programs and browsers use it: real controllers, HTTPS, tokens. The tests simulate the agents.

mod access;
mod administration;
mod backup;
mod bmc_identity;
mod boot;
mod changes;
mod connect;
mod console;
mod cut_off;
mod display;
mod dry_runs;
mod events;
mod files;
mod guest;
mod guest_agent;
mod image_urls;
mod images;
mod io_limits;
mod load;
mod log;
mod migration_policy;
mod notify;
mod openapi;
mod operations;
mod proxies;
mod refusals;
mod routes;
mod screen;
mod socket;
mod unknown_input;
mod volume_export;
mod volume_lists;

use std::time::Duration;

use drover_proto::v1;
use tokio::task::AbortHandle;

use crate::support::Cluster;
use crate::support::callers::{agent, host_spec};

/// Registers a host with all features, and keeps it up for as long as the test lasts.
async fn host(cluster: &Cluster, at: usize, name: &'static str, agent_addr: &str) {
    let spec = v1::HostSpec {
        pools: vec!["default".into(), "fast".into()],
        supports_volume_moves: true,
        networks: vec!["lan".into()],
        networking: "ok".into(),
        device_model: 10,
        snapshots: true,
        supports_content_ids: true,
        supports_unplugged_nics: true,
        supports_network_options: true,
        ..host_spec(name, agent_addr)
    };
    keep_up(cluster, at, name, spec).await;
}

/// Registers a host, and keeps it up until the test ends or aborts the returned task.
async fn keep_up(cluster: &Cluster, at: usize, name: &'static str, spec: v1::HostSpec) -> AbortHandle {
    let mut host = agent(cluster, at, name);
    let request = v1::RegisterHostRequest {
        spec: Some(spec),
        ..v1::RegisterHostRequest::default()
    };
    host.register_host(request).await.unwrap();
    tokio::spawn(async move {
        loop {
            let request = v1::HeartbeatRequest {
                host: name.into(),
                boot_id: "boot-1".into(),
                ..Default::default()
            };
            // Ignore errors during an election; the next heartbeat follows soon.
            let _ = host.heartbeat(request).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    })
    .abort_handle()
}
