//! Whether a guest with many short connections costs its neighbour or its host any, under the agent's rules and limits.
//!
//! ```text
//!   busy guest ─┬─ bridge ── NAT gateway ── host ── outside
//!   neighbour ──┘
//! ```
//!
//! The outside connects to the busy guest through port forwards. The neighbour and the host connect to the outside.

use std::net::{Ipv4Addr, SocketAddr};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use drover_node_agent::network::Networks;
use drover_node_agent::network::conntrack::limits;
use drover_node_agent::vmm::id::VmmId;
use drover_proto::v1::{
    FirewallRule, FirewallRules, Network, NetworkKind, PortForward, VmDesired, VmFirewall, VmNic, VmSpec,
};
use serde::Serialize;
use serde_json::json;
use tokio::runtime::Runtime;

use super::agent::config;
use super::churn::{self, Counts, Server};
use super::namespace::{Namespace, join};
use super::stream::{End, connected};
use crate::beside::Bench;
use crate::interrupt;
use crate::net::ip;

/// A path of the connections.
pub struct Row {
    pub name: &'static str,
    /// Whether both guests have a policy, so that the bridge tracks and limits their connections too.
    pub has_policies: bool,
}

pub const ROWS: [Row; 2] = [
    Row {
        name: "connections",
        has_policies: false,
    },
    Row {
        name: "connections-policy",
        has_policies: true,
    },
];

/// Longer than the 120 s for which the kernel keeps a closed connection by default.
const LENGTH: Duration = Duration::from_secs(150);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Connections per second of the busy guest, and of each of the others.
const BUSY_RATE: u32 = 5000;
const OTHERS_RATE: u32 = 50;
/// Threads that share the busy guest's connections.
const THREADS: u16 = 8;
/// With few forwards, clients would reuse their ports, and so replace entries before the table could fill.
const FORWARDS: u16 = 8 * THREADS;
const FIRST_PORT: u16 = 8000;
const NETWORK: &str = "nat0";
const MTU: u32 = 1400;
const HOST: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 70, 0, 1);
const BUSY: Ipv4Addr = Ipv4Addr::new(10, 70, 0, 5);
const NEIGHBOUR: Ipv4Addr = Ipv4Addr::new(10, 70, 0, 6);

/// The result of a row.
#[derive(Serialize)]
pub struct Figures {
    offered_per_s: u32,
    achieved_per_s: f64,
    entries_peak: u32,
    entries_max: u32,
    busy: Counts,
    neighbour: Counts,
    host: Counts,
}

impl Figures {
    pub fn print(&self, row: &str) {
        let fill = f64::from(self.entries_peak) / f64::from(self.entries_max);
        println!(
            "{row:<16} {:.0} of {} connections/s; table {} / {} = {fill:.3}",
            self.achieved_per_s, self.offered_per_s, self.entries_peak, self.entries_max
        );
        for (who, counts) in [
            ("busy guest", self.busy),
            ("neighbour", self.neighbour),
            ("host", self.host),
        ] {
            let all = counts.completed + counts.failed;
            println!("{:<16} {who}: {} of {all} failed", "", counts.failed);
        }
        if self.achieved_per_s < 0.99 * f64::from(self.offered_per_s) {
            println!("The offered rate was not reached, so this run says nothing about it.");
        }
    }

    /// Fails if the neighbour or the host has lost a connection.
    pub fn check(&self) -> Result<()> {
        let (neighbour, host) = (self.neighbour.failed, self.host.failed);
        ensure!(
            neighbour + host == 0,
            "beside the busy guest, {neighbour} connections of the neighbour and {host} of the host have failed"
        );
        Ok(())
    }
}

fn ports() -> impl Iterator<Item = u16> {
    FIRST_PORT..FIRST_PORT + FORWARDS
}

fn network() -> Network {
    let forward = |port: u16| PortForward {
        port: port.into(),
        vm: "busy".to_owned(),
        vm_port: port.into(),
        vm_address: BUSY.to_string(),
        ..PortForward::default()
    };
    Network {
        name: NETWORK.to_owned(),
        kind: NetworkKind::Vxlan.into(),
        nat: true,
        vni: 8,
        port: 4789,
        mtu: MTU,
        subnet: "10.70.0.0/16".to_owned(),
        gateway: GATEWAY.to_string(),
        guarded: true,
        forwards: ports().map(forward).collect(),
        ..Network::default()
    }
}

/// Admits only the forwarded ports.
fn policy() -> VmFirewall {
    let rule = FirewallRule {
        service: format!("tcp/{FIRST_PORT}-{}", FIRST_PORT + FORWARDS - 1),
        peers: Vec::new(),
    };
    VmFirewall {
        inbound: Some(FirewallRules { rules: vec![rule] }),
        outbound: None,
        revision: 1,
    }
}

fn desired(address: Ipv4Addr, row: &Row) -> VmDesired {
    let nic = VmNic {
        network: NETWORK.to_owned(),
        mac: format!("52:54:00:00:00:{:02x}", address.octets()[3]),
        ip: address.to_string(),
        ..VmNic::default()
    };
    VmDesired {
        spec: Some(VmSpec {
            nics: vec![nic],
            ..VmSpec::default()
        }),
        networks: vec![network()],
        firewall: row.has_policies.then(policy),
        ..VmDesired::default()
    }
}

/// Call it in the host's namespace.
fn connect_outside() -> Result<Namespace> {
    let outside = Namespace::new()?;
    ip("link set lo up")?;
    ip(&format!(
        "link add eth0 type veth peer name eth0 netns {}",
        outside.path()
    ))?;
    let configure = |address: Ipv4Addr| {
        ip(&format!("address add {address}/24 dev eth0"))?;
        ip("link set eth0 up")
    };
    configure(HOST)?;
    outside.run(|| configure(OUTSIDE))?;
    ip(&format!("route add default via {OUTSIDE}"))?;
    Ok(outside)
}

/// Runs the row once.
pub fn measure(bench: &Bench<'_>, row: &Row) -> Result<Figures> {
    let config = config(bench, &json!({"vxlan": {"address": HOST.to_string()}}))?;
    let host = Namespace::new()?;
    host.run(|| {
        let outside = connect_outside()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let networks = runtime.block_on(Networks::new(&config));
        networks.set_gateways(&[network()]);
        let attach = |name: &str, address: Ipv4Addr| -> Result<End> {
            let (vmm, desired) = (VmmId::start(name, 1), desired(address, row));
            let nics = runtime.block_on(networks.attach(&vmm, &desired, false))?;
            let end = End::new(&nics[0], MTU, false)?;
            end.namespace()
                .run(|| ip(&format!("route add default via {GATEWAY}")))?;
            Ok(end)
        };
        let ends = [attach("busy", BUSY)?, attach("neighbour", NEIGHBOUR)?];
        let places = Places {
            busy: ends[0].namespace(),
            neighbour: ends[1].namespace(),
            host: &host,
            outside: &outside,
        };
        connected(&ends, || places.load(&runtime, &networks))
    })
}

/// The namespace of each party.
struct Places<'a> {
    busy: &'a Namespace,
    neighbour: &'a Namespace,
    host: &'a Namespace,
    outside: &'a Namespace,
}

impl Places<'_> {
    /// Call it in the host's namespace.
    fn load(&self, runtime: &Runtime, networks: &Networks) -> Result<Figures> {
        let forwarded = |port: u16| Server::new(self.busy, (BUSY, port).into(), (HOST, port).into());
        let forwarded = ports().map(forwarded).collect::<Result<Vec<_>>>()?;
        let external = |port: u16| {
            let address = SocketAddr::from((OUTSIDE, port));
            Server::new(self.outside, address, address)
        };
        let (of_neighbour, of_host) = ([external(80)?], [external(81)?]);
        let mut clients: Vec<(&Namespace, &[Server], u32)> = vec![
            (self.neighbour, of_neighbour.as_slice(), OTHERS_RATE),
            (self.host, of_host.as_slice(), OTHERS_RATE),
        ];
        for servers in forwarded.chunks(usize::from(FORWARDS / THREADS)) {
            clients.push((self.outside, servers, BUSY_RATE / u32::from(THREADS)));
        }
        for (place, servers, _) in &clients {
            place.run(|| servers[0].await_reachable())?;
        }
        let end = Instant::now() + LENGTH;
        let (table, counts) = thread::scope(|scope| {
            let mut threads = Vec::new();
            for (place, servers, per_s) in clients {
                threads.push(scope.spawn(move || place.run(|| churn::run(servers, per_s, end))));
            }
            // The agent's loop runs too, because it rewrites a gateway's rules.
            let table = runtime.block_on(async {
                tokio::select! {
                    () = networks.run() => None,
                    table = watch_table(end) => Some(table),
                }
            });
            (table, threads.into_iter().map(join).collect::<Result<Vec<_>>>())
        });
        let (entries_peak, entries_max) = table.context("the agent's loop has ended")??;
        let counts = counts?;
        let [neighbour, host, busy @ ..] = counts.as_slice() else {
            bail!("a client has no result");
        };
        let busy = busy.iter().copied().fold(Counts::default(), Counts::plus);
        Ok(Figures {
            offered_per_s: BUSY_RATE,
            achieved_per_s: f64::from(busy.completed) / LENGTH.as_secs_f64(),
            entries_peak,
            entries_max,
            busy,
            neighbour: *neighbour,
            host: *host,
        })
    }
}

/// The most entries that this namespace's connection table has until `end`, and its size.
async fn watch_table(end: Instant) -> Result<(u32, u32)> {
    let mut peak = 0;
    loop {
        interrupt::check()?;
        let table = limits::usage().context("the kernel reports no connection table")?;
        peak = table.entries.max(peak);
        if Instant::now() >= end {
            return Ok((peak, table.entries_max));
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}
