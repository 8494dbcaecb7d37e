//! Anti-spoofing rules for guests' frames: an nftables table of the bridge family, applied with `nft`.
//!
//! ```text
//!   frame from a TAP of ours ── its own chain: source MAC; ARP and IPv4 of its own address ──► the bridge learns and forwards
//!                            └─ a TAP without a chain: dropped
//! ```
//!
//! The module `filter` adds the firewall and writes all rules in one transaction, so there is no moment without them. Rules accept
//! known-good frames and drop the rest. If a NIC's address is enforced, frames that cannot be inspected (VLAN tags,
//! other ARP hardware types) are dropped. The rules run in prerouting, before the bridge learns MACs.
//!
//! Frames on the agent's bridges never reach the host itself, which would otherwise answer there for its own addresses.
//!
//! This uses `nft` rather than raw netlink, because rules compile to a complex bytecode and `nft` is better tested.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::FileExt;
use std::process::Stdio;
use std::time::Duration;

use drover_proto::firewall::Cidr;
use nix::sys::memfd::{MFdFlags, memfd_create};
use tokio::process::Command;
use tokio::time::timeout;

use super::plan::{Names, Nic, Vxlan};

/// Timeout for `nft`, which usually takes milliseconds.
const NFT_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest part of an error message of `nft` that is reported, characters.
const MESSAGE_MAX: usize = 200;

/// A tunnel's end on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tunnel {
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The tunnel's UDP port.
    pub port: u16,
    /// The host's address.
    pub local: IpAddr,
    /// The addresses of the tunnel's peers; `None` until the controllers have reported them.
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

    /// The nftables keyword for the tunnel's address family, and the set of `addresses` in that family.
    fn of_kind(&self, addresses: impl Iterator<Item = IpAddr>) -> (&'static str, String) {
        let same = addresses.filter(|ip| ip.is_ipv4() == self.local.is_ipv4());
        let addresses: BTreeSet<IpAddr> = same.collect();
        let addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        let ip = if self.local.is_ipv4() { "ip" } else { "ip6" };
        (ip, addresses.join(", "))
    }

    /// Drops tunnel packets from hosts that are not peers. The VNI is at byte 12 from the UDP header (RFC 7348, 5).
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

    /// Drops a guest's packets to a tunnel endpoint, which could reach a network in which the guest has no NIC.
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
    let removals = removal(names, "bridge") + &removal(names, "inet");
    if nics.clone().next().is_none() && tunnels.is_empty() {
        return removals;
    }
    removals + &tables(names, nics, isolated_ports, tunnels)
}

/// Rejects a device name that cannot be written in an nftables rule.
pub(super) fn check_device(name: &str) -> io::Result<()> {
    if name.contains(['"', '\\', '*']) {
        let message = format!("nftables cannot match the device {name}: rename it without \", \\ and *");
        return Err(io::Error::other(message));
    }
    Ok(())
}

/// The name of the agent's tables.
pub(super) fn table(names: &Names) -> String {
    format!("drover_{}", names.prefix())
}

/// A script that removes the table of a family, if it exists.
pub(super) fn removal(names: &Names, family: &str) -> String {
    format!("table {family} {0}\ndelete table {family} {0}\n", table(names))
}

/// Formats `values` as an nftables set. `nft` rejects an empty set.
pub(super) fn set<T: Display>(values: impl IntoIterator<Item = T>) -> String {
    let values: Vec<String> = values.into_iter().map(|value| value.to_string()).collect();
    format!("{{ {} }}", values.join(", "))
}

/// Like [`set`], but `None` without values, because nftables rejects an empty set.
pub(super) fn nonempty_set<T: Display>(values: impl IntoIterator<Item = T>) -> Option<String> {
    let mut values = values.into_iter().peekable();
    values.peek().is_some().then(|| set(values))
}

pub(super) fn macs(nic: &Nic) -> BTreeSet<String> {
    let all = nic.macs.iter().chain([&nic.mac]);
    all.copied().map(mac_text).collect()
}

pub(super) fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Renders the tables of [`script`], even if there are no NICs or tunnels.
pub(super) fn tables<'a>(
    names: &Names,
    nics: impl Iterator<Item = &'a Nic> + Clone,
    isolated_ports: &BTreeSet<String>,
    tunnels: &[Tunnel],
) -> String {
    let table = table(names);
    let chains: String = nics.clone().map(chain).collect();
    // Match port names, because some kernels cannot match bridge names.
    let isolated = nonempty_set(isolated_ports.iter().map(|port| format!("\"{port}\"")));
    let to_host = isolated.map_or_else(String::new, |ports| {
        format!(
            "\tchain to_host {{\n\
             \t\ttype filter hook input priority -300; policy accept;\n\
             \t\tether daddr {SWITCHES} accept\n\
             \t\tiifname {ports} drop\n\
             \t}}\n"
        )
    });
    // Only these NICs may receive the tagged frames that a trunk's bridge floods.
    let with_tags = nics
        .clone()
        .filter(|nic| nic.allow_spoofing || may_tag(nic) || !nic.guarded);
    let with_tags = nonempty_set(with_tags.map(|nic| format!("\"{}\"", nic.tap)));
    let with_tags = with_tags.map_or_else(String::new, |taps| format!("\t\toifname {taps} accept\n"));
    let withheld: String = nics.clone().map(withheld).collect();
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
    let jumps = nonempty_set(nics.map(|nic| format!("\"{0}\" : jump {0}", nic.tap)));
    let jumps = jumps.map_or_else(String::new, |jumps| format!("\t\tiifname vmap {jumps}\n"));
    format!(
        "table bridge {table} {{\n{chains}\tchain to_tunnels {{\n{by_guests}\t}}\n\
         \tchain from_guests {{\n\
         \t\ttype filter hook prerouting priority -300; policy accept;\n\
         \t\tiifname \"{taps}*\" jump to_tunnels\n{jumps}\
         \t\tiifname \"{taps}*\" drop\n\
         \t}}\n\
         \tchain to_guests {{\n\
         \t\ttype filter hook postrouting priority -300; policy accept;\n{withheld}{with_tags}\
         \t\toifname \"{taps}*\" ether type {{ 8021q, 8021ad }} drop\n\
         \t}}\n{to_host}}}\n{to_tunnels}",
        taps = names.tap_prefix()
    )
}

/// The addresses of switch protocols (IEEE 802.1Q, table 8-1). A guest that takes part in the spanning tree could make a switch disable the host's port.
const SWITCHES: &str = "01:80:c2:00:00:00-01:80:c2:00:00:0f";

/// Matches DHCP server replies (RFC 2131, 4.1; RFC 8415, 7.2), with which a guest could redirect other guests' traffic.
const SERVERS: &str = "ether type ip udp dport 68 drop\n\
     \t\tether type ip6 udp dport 546 drop";

/// Messages that only routers send (RFC 4861, 4.2 and 4.5). A guest could capture the IPv6 packets of others with them.
const ROUTERS: &str = "icmpv6 type { nd-router-advert, nd-redirect } drop";

fn may_tag(nic: &Nic) -> bool {
    nic.allow_vlan_tags || !nic.vlans.is_empty()
}

/// Drops the frames that the guest must not receive.
fn withheld(nic: &Nic) -> String {
    let port = format!("oifname \"{}\" ", nic.tap);
    if nic.unplugged {
        return format!("\t\t{port}drop\n");
    }
    drop_other_vlans(nic, &port)
}

/// Drops the frames that match `condition` and belong to a VLAN outside the NIC's list, if it has one.
fn drop_other_vlans(nic: &Nic, condition: &str) -> String {
    if nic.vlans.is_empty() {
        return String::new();
    }
    let ranges = set(nic.vlans.iter().map(|(first, last)| {
        if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        }
    }));
    format!(
        "\t\t{condition}ether type 8021ad drop\n\t\t{condition}ether type 8021q vlan id != {ranges} drop\n"
    )
}

/// If the NIC has IPv6 addresses, drops packets from other addresses, and neighbour advertisements for them.
fn drop_other_ipv6(nic: &Nic) -> String {
    let own = Cidr::disjoint(nic.addresses.iter().copied().filter(Cidr::is_ipv6));
    if own.is_empty() || nic.allow_spoofing {
        return String::new();
    }
    // Duplicate address detection has the unspecified source (RFC 4862, 5.4.2).
    let always = ["fe80::/10", "::"]
        .into_iter()
        .filter_map(|text| text.parse::<Cidr>().ok());
    let allowed = Cidr::disjoint(own.into_iter().chain(always));
    let other_target = other_target(&allowed);
    format!(
        "\t\tether type ip6 ip6 saddr != {} drop\n\
         \t\tether type ip6 icmpv6 type nd-neighbor-advert {other_target}drop\n",
        set(&allowed)
    )
}

/// The target address of a neighbour advertisement. `nft` has a name for it only from version 1.0.9 on.
pub(super) const TARGET: &str = "@th,64,128";

/// An nftables match for a [`TARGET`] address outside all `blocks`.
pub(super) fn other_target(blocks: &[Cidr]) -> String {
    let mut conditions = String::new();
    for block in blocks {
        if let IpAddr::V6(address) = block.address() {
            let mask = !u128::MAX.checked_shr(block.prefix().into()).unwrap_or(0);
            conditions += &format!("{TARGET} & {mask:#x} != {:#x} ", address.to_bits());
        }
    }
    conditions
}

/// The set of the NIC's further IPv4 addresses and `others`.
fn ipv4_sources(nic: &Nic, others: &[Ipv4Addr]) -> String {
    let others = others.iter().map(|ip| Cidr::from(IpAddr::V4(*ip)));
    set(Cidr::disjoint(
        nic.addresses.iter().copied().filter(Cidr::is_ipv4).chain(others),
    ))
}

fn chain(nic: &Nic) -> String {
    // A set costs nothing for a single MAC, because `nft` turns it into a comparison.
    let mac = set(macs(nic));
    let rules = match (nic.allow_spoofing, nic.ip) {
        // An unplugged TAP is on no bridge. Drop its frames anyway, in case a user attaches it to a bridge.
        _ if nic.unplugged => "drop".to_owned(),
        (true, _) => "accept".to_owned(),
        (false, None) => format!(
            "ether saddr != {mac} drop\n\
             \t\tether daddr {SWITCHES} drop\n\
             \t\t{}{}{ROUTERS}\n\
             \t\tether type arp arp saddr ether {mac} accept\n\
             \t\tether type arp drop\n\
             \t\taccept",
            unless(may_tag(nic) || !nic.guarded, "ether type { 8021q, 8021ad } drop"),
            unless(nic.allow_dhcp_server || !nic.guarded, SERVERS),
        ),
        // An ARP probe and a DHCP client have no address yet (RFC 5227, 1.1; RFC 2131, 4.1). 0x8035 is reverse ARP, by which a VMM announces
        // where a MAC is now. The cluster assigns no IPv6 addresses.
        (false, Some(ip)) => format!(
            "ether saddr != {mac} drop\n\
             \t\tether daddr {SWITCHES} drop\n\
             \t\t{}{ROUTERS}\n\
             \t\tether type arp arp saddr ether {mac} arp saddr ip {in_arp} accept\n\
             \t\tether type ip ip saddr {sources} accept\n\
             \t\tether type ip ip saddr 0.0.0.0 udp sport 68 udp dport 67 accept\n\
             \t\tether type {{ ip6, 0x8035{} }} accept\n\
             \t\tdrop",
            unless(nic.allow_dhcp_server || !nic.guarded, SERVERS),
            if may_tag(nic) { ", 8021q, 8021ad" } else { "" },
            in_arp = ipv4_sources(nic, &[ip, Ipv4Addr::UNSPECIFIED]),
            sources = ipv4_sources(nic, &[ip]),
        ),
    };
    let first = drop_other_vlans(nic, "") + &drop_other_ipv6(nic);
    format!("\tchain {} {{\n{first}\t\t{rules}\n\t}}\n", nic.tap)
}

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
    let arguments: &[&str] = if check {
        &["--check", "--file", "-"]
    } else {
        &["--file", "-"]
    };
    nft(arguments, script).await.map(drop)
}

/// Runs `nft` with `script` as its input, and returns its output. Errors are those of [`apply`].
pub(super) async fn nft(arguments: &[&str], script: &str) -> io::Result<String> {
    // Use a memfd: with a pipe, `nft` would apply a partial script if the agent were killed while writing.
    let input = File::from(memfd_create("nft", MFdFlags::MFD_CLOEXEC)?);
    input.write_all_at(script.as_bytes(), 0)?;
    let nft = Command::new("nft")
        .args(arguments)
        .stdin(input)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("the program nft (package nftables): {error}"),
            )
        })?;
    let ended = timeout(NFT_TIMEOUT, nft.wait_with_output())
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "nft does not end"))??;
    if ended.status.success() {
        return Ok(String::from_utf8_lossy(&ended.stdout).into_owned());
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
