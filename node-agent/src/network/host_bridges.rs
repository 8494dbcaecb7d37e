//! Adds the bridges of `ctl host set --bridge` to the agent's configuration, if their interfaces are available. Pure.

use drover_proto::v1::HostBridge;

use super::config::{BridgeConfig, NetworksConfig};
use super::support::HostDevices;

/// Returns the configuration plus the usable `bridges`, and errors for the unusable ones. Configured networks take precedence.
pub(super) fn merge(
    config: &NetworksConfig,
    bridges: &[HostBridge],
    devices: &HostDevices<'_>,
) -> (NetworksConfig, Vec<String>) {
    let (mut merged, mut problems) = (config.clone(), Vec::new());
    for bridge in bridges
        .iter()
        .filter(|bridge| !config.bridges.contains_key(&bridge.network))
    {
        match with_bridge(merged.clone(), bridge, devices) {
            Ok(more) => merged = more,
            Err(why) => problems.push(format!("{}: {why}", bridge.network)),
        }
    }
    (merged, problems)
}

fn with_bridge(
    mut config: NetworksConfig,
    bridge: &HostBridge,
    devices: &HostDevices<'_>,
) -> Result<NetworksConfig, String> {
    let name = &bridge.interface;
    // Validate the name, because it is inserted into nftables rules.
    if !name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    {
        return Err(format!(
            "{name:?} may only contain letters, digits, dots, underscores and hyphens"
        ));
    }
    let link = devices.links.iter().find(|link| link.name == *name);
    let link = link.ok_or_else(|| format!("no interface is named {name}"))?;
    let carries_tunnels = config
        .vxlan
        .as_ref()
        .is_some_and(|vxlan| vxlan.dev.as_ref() == Some(name));
    if devices.names.owns(name) || (carries_tunnels && !link.is_bridge) {
        return Err(format!("the agent already uses {name}: choose another interface"));
    }
    let mut added = BridgeConfig::default();
    if link.is_bridge {
        added.bridge = Some(name.clone());
    } else if let Some((_, ip)) = devices.addresses.iter().find(|(index, _)| *index == link.index) {
        return Err(format!(
            "{name} has the host's address {ip}: choose a bridge, or an interface without addresses"
        ));
    } else {
        added.uplink = Some(name.clone());
    }
    config.bridges.insert(bridge.network.clone(), added);
    config.check()?;
    Ok(config)
}
