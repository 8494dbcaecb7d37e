//! Detects whether the host's own firewall drops Drover's traffic, and suggests a command that allows it. Parses `nft
//! list ruleset`, which also shows the rules of firewalld, ufw, Docker and current versions of iptables.
//!
//! A packet must pass every base chain of its hook, so no rule of the agent can help. A chain is reported if it drops by default
//! and no rule that it leads to could accept the packet. Conditions that are not understood count as met: a wrong report would cost
//! a working cluster its gateway hosts. `ctl host check` also sends real packets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::process::Stdio;
use std::time::Duration;

use drover_proto::VXLAN_PORT;
use nix::ifaddrs::getifaddrs;
use tokio::process::Command;
use tokio::time::timeout;

use super::plan::Names;

/// Timeout for `nft`, which usually takes milliseconds.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Name prefixes of the bridges used by containers and other hypervisors.
const FOREIGN_BRIDGES: [&str; 5] = ["docker", "virbr", "lxc", "lxd", "incus"];

/// A kind of traffic that the host's firewall must allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic<'a> {
    /// Traffic from other hosts to this range of TCP ports.
    Tcp(u16, u16),
    /// Traffic from other hosts to the VXLAN port.
    Tunnels,
    /// Traffic routed by a gateway.
    Nat,
    /// Traffic from outside through a port forward.
    Forwards,
    /// Traffic from guests to this port of their gateway's name server.
    Names(u16),
    /// Traffic forwarded by the named bridge, if the kernel passes bridged packets to the IP rules.
    Bridged(&'a str),
}

/// The rules of the host, without Drover's.
pub struct Firewall {
    /// The prefix of the agent's devices.
    devices: String,
    /// The host's address.
    own: IpAddr,
    /// The lines of each chain, by table (family and name) and chain.
    tables: BTreeMap<String, BTreeMap<String, Vec<String>>>,
}

impl Firewall {
    /// Reads the host's rules for the IP version of its address `own`; `None` if they cannot be listed.
    pub async fn read(names: &Names, own: IpAddr) -> Option<Self> {
        let list = Command::new("nft")
            .args(["--terse", "--stateless", "list", "ruleset"])
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let listed = timeout(LIST_TIMEOUT, list).await.ok()?.ok()?;
        let ruleset = String::from_utf8_lossy(&listed.stdout);
        (listed.status.success()).then(|| Self::parse(&ruleset, names.prefix(), own))
    }

    fn parse(ruleset: &str, devices: &str, own: IpAddr) -> Self {
        let own_family = if own.is_ipv6() { "ip6" } else { "ip" };
        let mut tables: BTreeMap<_, BTreeMap<_, Vec<_>>> = BTreeMap::new();
        let (mut table, mut chain) = (None, None);
        for line in ruleset.lines().map(str::trim) {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["table", family, name, "{", ..] => {
                    let counts = (family == "inet" || family == own_family) && !name.starts_with("drover_");
                    table = counts.then(|| format!("{family} {name}"));
                }
                ["chain", name, "{", ..] => chain = Some(name),
                ["}"] => chain = None,
                _ => {
                    if let Some((table, chain)) = table.clone().zip(chain) {
                        let chains = tables.entry(table).or_default();
                        chains.entry(chain.to_owned()).or_default().push(line.to_owned());
                    }
                }
            }
        }
        let devices = devices.to_owned();
        Self { devices, own, tables }
    }

    /// The commands that allow the traffic, if the firewall drops it.
    pub fn remedy(&self, traffic: Traffic<'_>) -> Option<String> {
        let hook = match traffic {
            Traffic::Tcp(..) | Traffic::Tunnels | Traffic::Names(_) => " hook input ",
            Traffic::Nat | Traffic::Forwards | Traffic::Bridged(_) => " hook forward ",
        };
        let mut remedies = Vec::new();
        for (table, chains) in &self.tables {
            for (chain, lines) in chains {
                let head = lines
                    .iter()
                    .find(|line| line.starts_with("type ") && line.contains(hook));
                let drops = |head: &String| {
                    head.contains("policy drop") || lines.last().is_some_and(|last| drops_all(last))
                };
                if head.is_some_and(drops) && !self.may_accept(chains, chain, traffic) {
                    // Detect ufw by a specific chain, because its other chains remain after ufw is disabled.
                    let is_ufw = chains
                        .keys()
                        .any(|name| name.starts_with("ufw") && name.ends_with("-user-input"));
                    remedies.push(self.commands(table, chain, is_ufw, traffic));
                }
            }
        }
        (!remedies.is_empty()).then(|| remedies.join("; "))
    }

    /// Whether a rule of `first`, or of a chain that it leads to, could accept the traffic.
    fn may_accept(&self, chains: &BTreeMap<String, Vec<String>>, first: &str, traffic: Traffic<'_>) -> bool {
        let (mut seen, mut next) = (BTreeSet::from([first]), vec![first]);
        while let Some(chain) = next.pop() {
            let rules = chains.get(chain).into_iter().flatten();
            for rule in rules.filter(|line| !line.starts_with("type ")) {
                let words = words(rule);
                if !self.may_match(&words, traffic) {
                    continue;
                }
                if words.contains(&"accept") {
                    return true;
                }
                let jumps = words.windows(2).filter(|pair| matches!(pair[0], "jump" | "goto"));
                next.extend(jumps.map(|pair| pair[1]).filter(|chain| seen.insert(chain)));
            }
        }
        false
    }

    /// Whether the first packet of a connection could match a rule.
    fn may_match(&self, words: &[&str], traffic: Traffic<'_>) -> bool {
        let has = |wanted: &[&str]| words.iter().any(|word| wanted.contains(word));
        let is_translated = matches!(traffic, Traffic::Forwards | Traffic::Names(_));
        let is_new = has(&["new"]) || is_translated && has(&["dnat"]);
        let is_old = has(&["established", "related", "invalid", "dnat", "conntrack"]) && !is_new;
        let is_other = has(&["icmp", "icmpv6", "ipv6-icmp", "igmp", "sport", "mark"]) && !has(&["th", "set"]);
        let is_physdev = words.iter().any(|word| word.eq_ignore_ascii_case("physdev"));
        if is_old || is_other || is_physdev && !matches!(traffic, Traffic::Bridged(_)) {
            return false;
        }
        let ports = values(words, &["dport"]);
        let allows = |protocol: &str, other: &str, port: u16| {
            let contains = |value: &&str| {
                let (low, high) = value.split_once('-').unwrap_or((value, value));
                (low.parse().unwrap_or(0)..=high.parse().unwrap_or(u16::MAX)).contains(&port)
            };
            (has(&[protocol]) || !has(&[other])) && (ports.is_empty() || ports.iter().any(contains))
        };
        let any_device = |keys: [&str; 2], fits: &dyn Fn(&str) -> bool| {
            let devices = values(words, &keys);
            devices.is_empty() || devices.into_iter().any(fits)
        };
        let comes_by = |fits: &dyn Fn(&str) -> bool| any_device(["iifname", "iif"], fits);
        let leaves_by = |fits: &dyn Fn(&str) -> bool| any_device(["oifname", "oif"], fits);
        let is_own = |pattern: &str| pattern.starts_with(&self.devices) || covers(pattern, &self.devices);
        let is_uplink = |pattern: &str| !pattern.starts_with(&self.devices) && !is_local(pattern);
        match traffic {
            Traffic::Tcp(low, high) => {
                allows("tcp", "udp", low) && allows("tcp", "udp", high) && comes_by(&is_uplink)
            }
            Traffic::Tunnels => allows("udp", "tcp", VXLAN_PORT) && comes_by(&is_uplink),
            Traffic::Nat => ports.is_empty() && comes_by(&is_own) && leaves_by(&is_uplink),
            Traffic::Forwards => comes_by(&is_uplink) && leaves_by(&is_own),
            Traffic::Names(port) => allows("udp", "tcp", port) && comes_by(&is_own),
            Traffic::Bridged(bridge) => {
                let is_it = |pattern: &str| covers(pattern, bridge);
                ports.is_empty() && comes_by(&is_it) && leaves_by(&is_it)
            }
        }
    }

    fn commands(&self, table: &str, chain: &str, is_ufw: bool, traffic: Traffic<'_>) -> String {
        let devices = &self.devices;
        let is_firewalld = table.ends_with(" firewalld");
        let is_iptables = matches!(chain, "INPUT" | "FORWARD");
        let (family, ip, iptables) = match self.own {
            IpAddr::V4(_) => ("ipv4", "ip", "iptables"),
            IpAddr::V6(_) => ("ipv6", "ip6", "ip6tables"),
        };
        let firewalld = |change: String| format!("firewall-cmd --permanent {change}; firewall-cmd --reload");
        let nft = |rule: String| format!("nft insert rule {table} {chain} {rule} accept");
        // Open ports only to the hosts' subnet, because tunnels are not authenticated.
        let hosts = subnet_of(self.own).unwrap_or_else(|| "SUBNET_OF_HOSTS".to_owned());
        let open = |protocol: &str, ports: String| match ports.replace('-', ":") {
            _ if is_firewalld => firewalld(format!(
                "--add-rich-rule='rule family={family} source address={hosts} port port={ports} protocol={protocol} accept'"
            )),
            ports if is_ufw => format!("ufw allow from {hosts} to any port {ports} proto {protocol}"),
            ports if is_iptables => {
                format!("{iptables} -I INPUT -s {hosts} -p {protocol} --dport {ports} -j ACCEPT")
            }
            _ => nft(format!("{ip} saddr {hosts} {protocol} dport {ports}")),
        };
        match traffic {
            Traffic::Tcp(low, high) if low == high => open("tcp", low.to_string()),
            Traffic::Tcp(low, high) => open("tcp", format!("{low}-{high}")),
            Traffic::Tunnels => open("udp", VXLAN_PORT.to_string()),
            Traffic::Nat | Traffic::Forwards | Traffic::Names(_) if is_firewalld => {
                firewalld(format!("--zone=trusted --add-interface={devices}+"))
            }
            Traffic::Nat if is_ufw => format!("ufw route allow in on {devices}+"),
            Traffic::Forwards if is_ufw => format!("ufw route allow out on {devices}+"),
            // Allowing the whole device is safe, because the gateway's own rules drop other guest traffic to the host.
            Traffic::Names(_) if is_ufw => format!("ufw allow in on {devices}g+"),
            Traffic::Names(_) if is_iptables => format!("iptables -I INPUT -i {devices}g+ -j ACCEPT"),
            Traffic::Names(_) => nft(format!("iifname '\"{devices}g*\"'")),
            Traffic::Nat | Traffic::Forwards if is_iptables => {
                format!(
                    "iptables -I FORWARD -i {devices}+ -j ACCEPT; iptables -I FORWARD -o {devices}+ -j ACCEPT"
                )
            }
            Traffic::Nat | Traffic::Forwards => ["iifname", "oifname"]
                .map(|way| nft(format!("{way} '\"{devices}*\"'")))
                .join("; "),
            Traffic::Bridged(_) if is_iptables => {
                "iptables -I FORWARD -m physdev --physdev-is-bridged -j ACCEPT".to_owned()
            }
            Traffic::Bridged(_) => "sysctl net.bridge.bridge-nf-call-iptables=0".to_owned(),
        }
    }
}

/// Whether a device's name matches a pattern of a rule.
fn covers(pattern: &str, name: &str) -> bool {
    pattern == name
        || pattern
            .strip_suffix('*')
            .is_some_and(|start| name.starts_with(start))
}

/// Whether a device leads only to this machine, its containers or other hypervisors' guests.
fn is_local(device: &str) -> bool {
    // Docker names its bridges `br-` plus a 12-character ID.
    let id = device.strip_prefix("br-").filter(|id| id.len() == 12);
    device == "lo"
        || FOREIGN_BRIDGES.iter().any(|start| device.starts_with(start))
        || id.is_some_and(|id| id.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// The subnet of one of the host's addresses, if it has room for other hosts.
fn subnet_of(own: IpAddr) -> Option<String> {
    getifaddrs().ok()?.find_map(|interface| {
        let (address, mask) = (interface.address?, interface.netmask?);
        let (network, prefix, longest): (IpAddr, _, _) = match own {
            IpAddr::V4(own) => {
                address.as_sockaddr_in().filter(|address| address.ip() == own)?;
                let mask = mask.as_sockaddr_in()?.ip().to_bits();
                (
                    Ipv4Addr::from_bits(own.to_bits() & mask).into(),
                    mask.count_ones(),
                    30,
                )
            }
            IpAddr::V6(own) => {
                address.as_sockaddr_in6().filter(|address| address.ip() == own)?;
                let mask = mask.as_sockaddr_in6()?.ip().to_bits();
                (
                    Ipv6Addr::from_bits(own.to_bits() & mask).into(),
                    mask.count_ones(),
                    126,
                )
            }
        };
        (prefix <= longest).then(|| format!("{network}/{prefix}"))
    })
}

/// Splits a rule into tokens, without its comment. Braces are tokens too.
fn words(rule: &str) -> Vec<&str> {
    let rule = rule.split_once(" comment ").map_or(rule, |(rule, _)| rule);
    let words = rule.split([' ', ',', '"']);
    words.filter(|word| !word.is_empty()).collect()
}

/// The value or set elements following one of `keys`. Empty if the match is absent, negated or a named set.
fn values<'a>(words: &[&'a str], keys: &[&str]) -> Vec<&'a str> {
    let mut after = words
        .iter()
        .copied()
        .skip_while(|word| !keys.contains(word))
        .skip(1);
    match after.next() {
        None | Some("!=" | "vmap") => Vec::new(),
        Some(set) if set.starts_with('@') => Vec::new(),
        Some("{") => after.take_while(|word| *word != "}").collect(),
        Some(value) => vec![value],
    }
}

/// Whether a rule drops or rejects every packet.
fn drops_all(rule: &str) -> bool {
    let words = words(rule);
    let verdict = words.iter().position(|word| matches!(*word, "drop" | "reject"));
    verdict.is_some_and(|at| at == 0 || matches!(words[0], "counter" | "log"))
}

#[cfg(test)]
mod tests;
