//! The network `nat0` of a development cluster, by which VMs reach the outside.
//!
//! Its hosts are one machine, and tunnels of one number cannot end twice there: so it is a bridge that they share, named like the
//! cluster. It is created where the agents run, by root with iproute2 and nftables; without them the cluster has no network.

use std::fs;
use std::process::{Command, Stdio};

use drover_emulated_host::command;
use drover_proto::rpc;
use drover_views::NetworkKind;
use drover_views::requests::NewNetwork;

use super::folder::{Folder, dev};
use super::retry::while_cluster_is_new;
use crate::client::Client;
use crate::failure::Result;

/// The network's name.
pub const NETWORK: &str = "nat0";
/// The program that writes agents' rules.
pub const NFT: &str = "nft";

/// Whether the cluster's hosts can have networks.
pub fn is_possible(emulated: bool) -> bool {
    missing_here(emulated).is_empty()
}

fn missing_here(emulated: bool) -> Vec<&'static str> {
    let is_installed = |program: &str| command::find(program).is_some();
    missing(emulated, nix::unistd::geteuid().is_root(), is_installed)
}

/// The requirements of networks that are not met. Emulated hosts run as root, have busybox's `ip`, and get this machine's `nft`.
fn missing(emulated: bool, is_root: bool, is_installed: impl Fn(&str) -> bool) -> Vec<&'static str> {
    let requirements = [
        (is_installed(NFT), "the package nftables"),
        (emulated || is_installed("ip"), "the package iproute2"),
        (emulated || is_root, "root privileges"),
    ];
    let unmet = requirements.into_iter().filter(|(is_met, _)| !is_met);
    unmet.map(|(_, requirement)| requirement).collect()
}

/// The hosts' bridge.
pub fn bridge(folder: &Folder) -> &str {
    &folder.plan.cluster_id
}

/// Creates the bridge on this machine, unless it exists.
pub fn create_bridge(folder: &Folder) {
    let name = bridge(folder);
    ip(&["link", "add", "name", name, "type", "bridge"]);
    // The machine has other addresses, and guests shall not take it for their gateway.
    let _ = fs::write(format!("/proc/sys/net/ipv4/conf/{name}/arp_ignore"), "1");
    let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1");
    ip(&["link", "set", name, "up"]);
}

/// Deletes the bridge, and what agents that were killed have left of its ports and rules.
pub fn delete_bridge(folder: &Folder) {
    let name = bridge(folder);
    // /sys may show the devices of another network namespace.
    let list = |ip| command::text(Command::new(ip).args(["-brief", "link", "show", "master", name])).ok();
    let ports = command::find("ip").and_then(list).unwrap_or_default();
    let ports = ports.lines().filter_map(|line| line.split([' ', '@']).next());
    for port in ports.filter(|port| port.starts_with("dv")) {
        ip(&["link", "del", port]);
        // Agents name devices and tables by the same six characters.
        if let Some(agent) = port.get(..6) {
            for table in [
                ["bridge", &format!("drover_{agent}")],
                ["inet", &format!("drover_{agent}")],
                ["ip", &format!("drover_{agent}_nat")],
                ["ip", &format!("drover_{agent}_nat_limits")],
                ["netdev", &format!("drover_{agent}_nat")],
            ] {
                run(NFT, &["delete", "table", table[0], table[1]]);
            }
        }
    }
    ip(&["link", "del", name]);
}

/// Creates the network unless the cluster has it. An error says why it has none.
pub async fn create(folder: &Folder, client: &Client) -> Result<()> {
    let missing = missing_here(folder.plan.emulated);
    if !missing.is_empty() {
        return Err(dev(format!(
            "it needs {}; the hosts get it at their next start (`ctl dev down`, `ctl dev up`)",
            missing.join(" and ")
        )));
    }
    while_cluster_is_new(async || {
        let answer = client.ask::<rpc::ListNetworks>(Default::default()).await?;
        if answer.networks.iter().any(|network| network.name == NETWORK) {
            return Ok(());
        }
        let new = NewNetwork {
            name: NETWORK.to_owned(),
            kind: Some(NetworkKind::Bridge),
            nat: true,
            ..NewNetwork::default()
        };
        client.ask::<rpc::CreateNetwork>(new.into()).await.map(drop)
    })
    .await
}

fn ip(arguments: &[&str]) {
    run("ip", arguments);
}

/// Whether it worked the agents find out: they say what they cannot offer.
fn run(program: &str, arguments: &[&str]) {
    let Some(program) = command::find(program) else {
        return;
    };
    let mut command = Command::new(program);
    let quiet = command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null());
    let _ = quiet.stderr(Stdio::null()).status();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_missing_requirement_is_named() {
        assert!(missing(false, true, |_| true).is_empty());
        assert_eq!(
            missing(false, true, |program| program != NFT),
            ["the package nftables"]
        );
        assert_eq!(
            missing(false, false, |program| program == NFT),
            ["the package iproute2", "root privileges"]
        );
    }

    #[test]
    fn emulated_hosts_need_only_nftables() {
        assert_eq!(missing(true, false, |_| false), ["the package nftables"]);
    }
}
