//! What guests may send: an nftables table of family bridge, by the program `nft`.
//!
//! ```text
//!   frame from a TAP of ours ── its own chain: source MAC; ARP and IPv4 of its own address ──► the bridge learns and forwards
//!                            └─ a TAP that has none: dropped
//! ```
//!
//! The whole table is written anew in one transaction, so there is nothing to compare and no moment without rules. Rules accept what
//! is known to be right and drop the rest: what cannot be looked into (a VLAN tag, another hardware type of ARP) does not pass where
//! an address is to be kept. They stand before the bridge learns where a MAC is (prerouting).
//!
//! The host itself receives nothing from the bridges that the agent makes: it would answer for its own addresses there.
//!
//! `nft` and not netlink by hand: what it compiles a rule to is a language of its own, and it is tested by more people.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

use super::plan::{Names, Nic, Vxlan};

/// The longest run of `nft`; usually it takes milliseconds.
const NFT_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest part of an error message of `nft` that is reported, characters.
const MESSAGE_MAX: usize = 200;

/// A tunnel's end on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tunnel {
    /// Its network's number.
    pub vni: u32,
    /// Its UDP port.
    pub port: u16,
    /// The host's address.
    pub local: IpAddr,
    /// The addresses of the other ends; `None`: the controllers have not reported them yet.
    pub peers: Option<BTreeSet<IpAddr>>,
}

impl Tunnel {
    /// The tunnel of a desired device; `peers` are the other ends of each network.
    pub fn from_vxlan(vxlan: &Vxlan, peers: Option<&BTreeMap<String, BTreeSet<IpAddr>>>) -> Self {
        Self {
            vni: vxlan.vni,
            port: vxlan.port,
            local: vxlan.local,
            peers: peers.map(|peers| peers.get(&vxlan.network).cloned().unwrap_or_default()),
        }
    }

    /// IP's word for its kind of address, and the addresses as a set.
    fn of_kind(&self, addresses: impl Iterator<Item = IpAddr>) -> (&'static str, String) {
        let same = addresses.filter(|ip| ip.is_ipv4() == self.local.is_ipv4());
        let addresses: BTreeSet<IpAddr> = same.collect();
        let addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        let ip = if self.local.is_ipv4() { "ip" } else { "ip6" };
        (ip, addresses.join(", "))
    }

    /// Drops what comes from hosts that do not belong to the tunnel's network. The number stands 12 bytes behind the UDP header's beginning (RFC 7348, 5).
    fn drop_strangers(&self) -> String {
        let Some(peers) = &self.peers else {
            return String::new();
        };
        let (ip, peers) = self.of_kind(peers.iter().copied());
        let stranger = if peers.is_empty() {
            String::new()
        } else {
            format!("{ip} saddr != {{ {peers} }} ")
        };
        format!(
            "\t\t{ip} daddr {} udp dport {} @th,96,24 {} {stranger}drop\n",
            self.local, self.port, self.vni
        )
    }

    /// Drops what a guest sends to an end of the tunnel: it would reach a network in which it has no NIC.
    fn drop_guests(&self) -> String {
        let ends = self.peers.iter().flatten().copied().chain([self.local]);
        let (ip, ends) = self.of_kind(ends);
        format!(
            "\t\tether type {ip} {ip} daddr {{ {ends} }} udp dport {} drop\n",
            self.port
        )
    }
}

/// The tables for these NICs and tunnels, as a script that replaces the earlier ones; without NICs and tunnels it removes them.
///
/// The host itself receives nothing from `isolated_ports`.
pub fn script<'a>(
    names: &Names,
    nics: impl Iterator<Item = &'a Nic> + Clone,
    isolated_ports: &BTreeSet<String>,
    tunnels: &[Tunnel],
) -> String {
    let table = format!("drover_{}", names.prefix());
    let remove = format!(
        "table bridge {table}\ndelete table bridge {table}\ntable inet {table}\ndelete table inet {table}\n"
    );
    let chains: String = nics.clone().map(chain).collect();
    if chains.is_empty() && tunnels.is_empty() {
        return remove;
    }
    // By the ports' names, and not the bridges': for those a kernel may have no word.
    let isolated: Vec<String> = isolated_ports.iter().map(|port| format!("\"{port}\"")).collect();
    let to_host = if isolated.is_empty() {
        String::new()
    } else {
        format!(
            "\tchain to_host {{\n\
             \t\ttype filter hook input priority -300; policy accept;\n\
             \t\tether daddr {SWITCHES} accept\n\
             \t\tiifname {{ {} }} drop\n\
             \t}}\n",
            isolated.join(", ")
        )
    };
    // Only these NICs may receive the tagged frames that a trunk's bridge floods.
    let with_tags = nics
        .clone()
        .filter(|nic| nic.allow_spoofing || nic.allow_vlan_tags || !nic.guarded);
    let with_tags: Vec<String> = with_tags.map(|nic| format!("\"{}\"", nic.tap)).collect();
    let with_tags = if with_tags.is_empty() {
        String::new()
    } else {
        format!("\t\toifname {{ {} }} accept\n", with_tags.join(", "))
    };
    let strangers: String = tunnels.iter().map(Tunnel::drop_strangers).collect();
    let to_tunnels = if strangers.is_empty() {
        String::new()
    } else {
        format!(
            "table inet {table} {{\n\tchain to_tunnels {{\n\
             \t\ttype filter hook input priority -300; policy accept;\n{strangers}\t}}\n}}\n"
        )
    };
    let by_guests: String = tunnels.iter().map(Tunnel::drop_guests).collect();
    let jumps: Vec<String> = nics.map(|nic| format!("\"{0}\" : jump {0}", nic.tap)).collect();
    let jumps = if jumps.is_empty() {
        String::new()
    } else {
        format!("\t\tiifname vmap {{ {} }}\n", jumps.join(", "))
    };
    format!(
        "{remove}table bridge {table} {{\n{chains}\tchain to_tunnels {{\n{by_guests}\t}}\n\
         \tchain from_guests {{\n\
         \t\ttype filter hook prerouting priority -300; policy accept;\n\
         \t\tiifname \"{taps}*\" jump to_tunnels\n{jumps}\
         \t\tiifname \"{taps}*\" drop\n\
         \t}}\n\
         \tchain to_guests {{\n\
         \t\ttype filter hook postrouting priority -300; policy accept;\n{with_tags}\
         \t\toifname \"{taps}*\" ether type {{ 8021q, 8021ad }} drop\n\
         \t}}\n{to_host}}}\n{to_tunnels}",
        taps = names.tap_prefix()
    )
}

/// The addresses of switch protocols (IEEE 802.1Q, table 8-1). A guest that takes part in the spanning tree could make a switch disable the host's port.
const SWITCHES: &str = "01:80:c2:00:00:00-01:80:c2:00:00:0f";

/// Answers of DHCP servers (RFC 2131, 4.1; RFC 8415, 7.2). A guest could redirect the traffic of others with them.
const SERVERS: &str = "ether type ip udp dport 68 drop\n\
     \t\tether type ip6 udp dport 546 drop";

/// Messages that only routers send (RFC 4861, 4.2 and 4.5). A guest could capture the IPv6 packets of others with them.
const ROUTERS: &str = "icmpv6 type { nd-router-advert, nd-redirect } drop";

fn chain(nic: &Nic) -> String {
    let mac = nic.mac_text();
    let rules = match (nic.allow_spoofing, nic.ip) {
        // Its TAP is on no bridge. If a user connects it to one, the guest still sends nothing.
        _ if nic.unplugged => "drop".to_owned(),
        (true, _) => "accept".to_owned(),
        (false, None) => format!(
            "ether saddr != {mac} drop\n\
             \t\tether daddr {SWITCHES} drop\n\
             \t\t{}{}{ROUTERS}\n\
             \t\tether type arp arp saddr ether {mac} accept\n\
             \t\tether type arp drop\n\
             \t\taccept",
            unless(
                nic.allow_vlan_tags || !nic.guarded,
                "ether type { 8021q, 8021ad } drop"
            ),
            unless(nic.allow_dhcp_server || !nic.guarded, SERVERS),
        ),
        // An ARP probe and a DHCP client have no address yet (RFC 5227, 1.1; RFC 2131, 4.1). 0x8035 is reverse ARP, by which a VMM announces
        // where a MAC is now. The cluster assigns no IPv6 addresses.
        (false, Some(ip)) => format!(
            "ether saddr != {mac} drop\n\
             \t\tether daddr {SWITCHES} drop\n\
             \t\t{}{ROUTERS}\n\
             \t\tether type arp arp saddr ether {mac} arp saddr ip {{ {ip}, 0.0.0.0 }} accept\n\
             \t\tether type ip ip saddr {ip} accept\n\
             \t\tether type ip ip saddr 0.0.0.0 udp sport 68 udp dport 67 accept\n\
             \t\tether type {{ ip6, 0x8035{} }} accept\n\
             \t\tdrop",
            unless(nic.allow_dhcp_server || !nic.guarded, SERVERS),
            if nic.allow_vlan_tags {
                ", 8021q, 8021ad"
            } else {
                ""
            },
        ),
    };
    format!("\tchain {} {{\n\t\t{rules}\n\t}}\n", nic.tap)
}

/// The rule, where it holds.
fn unless(allowed: bool, rule: &str) -> String {
    if allowed {
        String::new()
    } else {
        format!("{rule}\n\t\t")
    }
}

/// Applies the script with `nft`; with `check` only tests whether `nft` accepts it.
///
/// # Errors
/// The program is missing, hangs, or refuses the script; the error has its message.
pub async fn apply(script: &str, check: bool) -> io::Result<()> {
    let mut nft = Command::new("nft")
        .args(check.then_some("--check"))
        .args(["--file", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("the program nft (package nftables): {error}"),
            )
        })?;
    let mut stdin = nft.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let run = async {
        // If `nft` ends before it has read all, its own error says why.
        let _ = stdin.write_all(script.as_bytes()).await;
        drop(stdin);
        nft.wait_with_output().await
    };
    let ended = timeout(NFT_TIMEOUT, run)
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "nft does not end"))??;
    if ended.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&ended.stderr);
    let message: String = errors
        .lines()
        .next()
        .unwrap_or_default()
        .chars()
        .take(MESSAGE_MAX)
        .collect();
    Err(io::Error::other(format!("nft: {} ({message})", ended.status)))
}
