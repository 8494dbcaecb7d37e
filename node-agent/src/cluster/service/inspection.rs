//! Answers `ctl host check` with the machine's [checks](crate::checks) and those of the running agent.

use std::io;
use std::time::{SystemTime, UNIX_EPOCH};

use drover_proto::v1::{HostCheck, InspectHostResponse};

use crate::cluster::health;
use crate::context::Context;
use crate::network::support::NetworkSupport;

/// Runs all checks of this host, then starts listening for probes.
pub async fn inspect(context: &Context) -> InspectHostResponse {
    let mut checks = context.inspector.inspect(context.storage.pool_statuses()).await;
    let settings = *context.settings.borrow();
    if let Some(settings) = settings {
        checks.extend(context.inspector.check_clock_rate(settings).await);
    }
    checks.push(health::check(context));
    context.networks.update_support(true).await;
    // A single-machine cluster needs no tunnels.
    let lacks_tunnels =
        context.config.networks.vxlan.is_none() && !context.config.advertise.ip().is_loopback();
    checks.extend(networks(lacks_tunnels, &context.networks.support()));
    for problem in context.networks.gateway_problems().await {
        checks.push(HostCheck::failed("nat", problem, ""));
    }
    let probe_port = context.inspector.listen().await.unwrap_or_else(|error| {
        let ip = context.config.migration_ip;
        checks.push(match error.kind() {
            io::ErrorKind::AddrNotAvailable => HostCheck::failed(
                "ports",
                format!("migration_ip is {ip}, but the host has no such address"),
                "correct it in the agent's configuration",
            ),
            _ => HostCheck::warning("ports", format!("not checked: {error}"), "check again"),
        });
        0
    });
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    InspectHostResponse {
        checks,
        now_ms: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
        probe_port: probe_port.into(),
    }
}

/// The network checks. The problem messages in `support` already contain their remedies.
fn networks(lacks_tunnels: bool, support: &NetworkSupport) -> Vec<HostCheck> {
    let mut checks = Vec::new();
    match support.networking.as_str() {
        "" => {}
        "ok" => checks.push(HostCheck::ok("networks", "all configured networks work")),
        problems => checks.push(HostCheck::failed("networks", problems, "")),
    }
    match support.nat.as_str() {
        _ if lacks_tunnels => checks.push(HostCheck::warning(
            "nat",
            "it has no tunnels, so it takes no VMs of networks with NAT or VXLAN",
            "ctl host enable-tunnels",
        )),
        "" => {}
        "ok" => checks.push(HostCheck::ok("nat", "it can be a gateway host")),
        problem => checks.push(HostCheck::failed("nat", problem, "")),
    }
    checks
}
