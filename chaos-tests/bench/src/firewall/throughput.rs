//! The rate of a TCP [stream](super::stream) between two NICs of one host, under the rules that the agent's code writes.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use drover_node_agent::network::Networks;
use drover_node_agent::vmm::id::VmmId;
use drover_proto::v1::{
    FirewallRule, FirewallRules, Network, NetworkPeers, VmDesired, VmFirewall, VmNic, VmSpec,
};
use serde_json::json;

use super::agent::config;
use super::namespace::Namespace;
use super::stream::{End, connected};
use crate::beside::Bench;

/// A kind of stream.
pub struct Row {
    pub name: &'static str,
    mtu: u32,
    has_offloads: bool,
}

pub const ROWS: [Row; 3] = [
    Row {
        name: "tcp",
        mtu: 1500,
        has_offloads: true,
    },
    Row {
        name: "tcp-no-offload",
        mtu: 1500,
        has_offloads: false,
    },
    Row {
        name: "tcp-small",
        mtu: 128,
        has_offloads: false,
    },
];

const NETWORK: &str = "lan";
const GROUP: &str = "tier=web";
const MEMBERS: u32 = 1000;
/// The rules of each direction.
const SINGLE_PORTS: u16 = 80;
const RANGES: u16 = 20;
/// It is in the last range.
const PORT: u16 = range_start(RANGES - 1) + 1;
const FORBIDDEN_PORT: u16 = 22;

const fn range_start(number: u16) -> u16 {
    6000 + 100 * number
}

/// The group's members have every third address, so that they form no blocks.
fn member(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 1, 0, 1).to_bits() + 3 * number)
}

/// Filters both directions.
fn policy() -> VmFirewall {
    let ports = (0..SINGLE_PORTS).map(|number| format!("tcp/{}", 5000 + 2 * number));
    let ranges = (0..RANGES)
        .map(range_start)
        .map(|first| format!("tcp/{first}-{}", first + 9));
    let rules = ports.chain(ranges).map(|service| FirewallRule {
        service,
        peers: vec![GROUP.to_owned()],
    });
    let rules = Some(FirewallRules {
        rules: rules.collect(),
    });
    VmFirewall {
        inbound: rules.clone(),
        outbound: rules,
        revision: 1,
    }
}

fn desired(number: u32, is_filtered: bool) -> VmDesired {
    let nic = VmNic {
        network: NETWORK.to_owned(),
        mac: format!("52:54:00:00:00:{number:02x}"),
        ip: member(number).to_string(),
        ..VmNic::default()
    };
    VmDesired {
        spec: Some(VmSpec {
            nics: vec![nic],
            ..VmSpec::default()
        }),
        networks: vec![Network {
            name: NETWORK.to_owned(),
            mtu: 1500,
            guarded: true,
            ..Network::default()
        }],
        firewall: is_filtered.then(policy),
        ..VmDesired::default()
    }
}

/// One run. With `is_filtered`, both NICs have the policy.
pub fn mbit_per_s(bench: &Bench<'_>, row: &Row, is_filtered: bool) -> Result<f64> {
    let config = config(bench, &json!({"bridges": {NETWORK: {}}}))?;
    Namespace::new()?.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let networks = runtime.block_on(Networks::new(&config));
        networks.set_peers(&[NetworkPeers {
            network: NETWORK.to_owned(),
            selector: GROUP.to_owned(),
            addresses: (0..MEMBERS).map(|number| member(number).to_string()).collect(),
            ..NetworkPeers::default()
        }]);
        let attach = |number| {
            let (vmm, desired) = (VmmId::start(&format!("vm{number}"), 1), desired(number, is_filtered));
            let nics = runtime.block_on(networks.attach(&vmm, &desired, false))?;
            End::new(&nics[0], row.mtu, row.has_offloads)
        };
        let ends = [attach(1)?, attach(2)?];
        let [client, server] = &ends;
        connected(&ends, || {
            let rate = client.mbit_per_s(server, PORT)?;
            let is_dropped = client.is_dropped(server, FORBIDDEN_PORT)?;
            ensure!(
                is_dropped == is_filtered,
                "the rules are wrong: with a policy: {is_filtered}, port {FORBIDDEN_PORT} is dropped: {is_dropped}"
            );
            Ok(rate)
        })
    })
}
