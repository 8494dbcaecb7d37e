//! Validation and allocation of the MAC and IP addresses of NICs.
//!
//! An allocation is not stored separately: an address is taken as long as a VM's specification names it, so deleting
//! the VM or detaching the NIC frees it. A MAC is derived from cluster, VM and slot: VMs of two clusters on one segment
//! differ, and a VM that is created again keeps its MAC. If it is in use, the next free one is taken. An IP address is
//! the first free one in the network's range, and never that of a host or controller, a floating address, or
//! one that a NIC has declared. A declared block that covers the whole subnet, as that of a router, reserves nothing.
//! An address that a firewall rule names carries rights, so a NIC gets it only on request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use drover_proto::firewall::{Cidr, NIC_LIST_MAX, VlanRange};
use drover_proto::text::Text;
use drover_proto::v1::{Host, Network, NetworkKind, Vm, VmNic, VmSpec};
use drover_proto::{ApiError, Code, text};

use crate::fields::{check_size, invalid, name, normalize_list, quoted};
use crate::levels::{ADDRESS_CHANGES, NAMED_ADDRESSES, NETWORKS};
use crate::limits::{NICS_MAX, SUBNET_PREFIXES};
use crate::state::digest::digest;
use crate::state::index::{By, VmBy};
use crate::state::{State, spec_of, specs_of};

/// First bytes of an allocated MAC: locally administered, unicast (IEEE 802, 8.2).
const MAC_PREFIX: [u8; 2] = [0x52, 0x54];

/// An IPv4 network: its first address and the length of its prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Subnet {
    first: u32,
    prefix: u32,
}

impl Subnet {
    /// Reads "10.1.0.0/24". The prefix has 8 to 30 bits; host bits must be 0.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (first, prefix) = text.split_once('/')?;
        let first = u32::from(first.parse::<Ipv4Addr>().ok()?);
        let digits = !prefix.is_empty() && prefix.bytes().all(|byte| byte.is_ascii_digit());
        let prefix: u32 = prefix.parse().ok().filter(|_| digits)?;
        let subnet = Self { first, prefix };
        (SUBNET_PREFIXES.contains(&prefix) && first & subnet.mask() == 0).then_some(subnet)
    }

    /// The bit mask of the host part of an address.
    fn mask(self) -> u32 {
        u32::MAX >> self.prefix
    }

    /// All addresses except the network address and the broadcast address (RFC 1122, 3.2.1.3).
    fn hosts(self) -> std::ops::Range<u32> {
        self.first + 1..self.first + self.mask()
    }

    pub(crate) fn contains(self, address: Ipv4Addr) -> bool {
        self.hosts().contains(&u32::from(address))
    }

    /// Whether the two subnets share an address.
    pub(crate) fn overlaps(self, other: Self) -> bool {
        let shared = !(self.mask() | other.mask());
        self.first & shared == other.first & shared
    }

    pub(crate) fn first_host(self) -> Ipv4Addr {
        self.hosts().start.into()
    }
}

/// An inclusive range of IPv4 addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Range {
    first: u32,
    last: u32,
}

impl Range {
    /// Reads "10.1.0.7", "10.1.0.100-10.1.0.199" or "10.1.0.64/26".
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let address = |text: &str| text.trim().parse::<Ipv4Addr>().ok().map(u32::from);
        if let Some((first, prefix)) = text.split_once('/') {
            let (first, prefix) = (address(first)?, prefix.trim().parse::<u32>().ok()?);
            let others = u32::MAX.checked_shr(prefix).unwrap_or(0);
            return (prefix <= 32 && first & others == 0).then_some(Self {
                first,
                last: first | others,
            });
        }
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let range = Self {
            first: address(first)?,
            last: address(last)?,
        };
        (range.first <= range.last).then_some(range)
    }

    /// The host addresses of a subnet.
    fn from_subnet(subnet: Subnet) -> Self {
        let hosts = subnet.hosts();
        Self {
            first: hosts.start,
            last: hosts.end - 1,
        }
    }

    fn contains(self, address: u32) -> bool {
        (self.first..=self.last).contains(&address)
    }

    fn covers(self, other: Self) -> bool {
        self.contains(other.first) && self.contains(other.last)
    }

    /// The usable host addresses in the range, or `None` if part of it is outside the subnet.
    pub(crate) fn within(self, subnet: Subnet) -> Option<Self> {
        let all = Self::from_subnet(subnet);
        // The range may include the network address and the broadcast address, for example as a CIDR block.
        let is_within = all.first - 1 <= self.first && self.last <= all.last + 1;
        let range = Self {
            first: self.first.max(all.first),
            last: self.last.min(all.last),
        };
        (is_within && range.first <= range.last).then_some(range)
    }

    /// The canonical form.
    pub(crate) fn text(self) -> String {
        let [first, last] = [self.first, self.last].map(Ipv4Addr::from);
        if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        }
    }
}

/// The addresses that a network assigns.
struct AddressPool {
    subnet: Subnet,
    range: Range,
    excluded: Vec<Range>,
}

impl AddressPool {
    fn new(network: &Network) -> Option<Self> {
        let subnet = Subnet::parse(&network.subnet)?;
        Some(Self {
            subnet,
            range: Range::parse(&network.range).unwrap_or(Range::from_subnet(subnet)),
            excluded: network
                .excluded
                .iter()
                .filter_map(|text| Range::parse(text))
                .collect(),
        })
    }

    fn excludes(&self, address: u32) -> Option<Range> {
        self.excluded
            .iter()
            .find(|range| range.contains(address))
            .copied()
    }

    /// The addresses of `block` in the subnet, unless it has the whole range.
    fn singled_out_by(&self, block: Cidr) -> Option<Range> {
        let range = Range::parse(&block.to_string())?.within(self.subnet)?;
        (!range.covers(self.range)).then_some(range)
    }

    /// Whether each address that the pool assigns is in one of the ranges.
    fn is_covered_by<'a>(&'a self, ranges: impl Iterator<Item = &'a Range>) -> bool {
        let rest = Self {
            excluded: ranges.chain(&self.excluded).copied().collect(),
            ..*self
        };
        rest.first_free(|_| false).is_none()
    }

    /// The first address that is neither excluded nor `is_taken`.
    fn first_free(&self, is_taken: impl Fn(Ipv4Addr) -> bool) -> Option<Ipv4Addr> {
        let mut address = self.range.first;
        loop {
            if !self.range.contains(address) {
                return None;
            }
            let next = match self.excludes(address) {
                Some(range) => range.last,
                None if is_taken(address.into()) => address,
                None => return Some(address.into()),
            };
            address = next.checked_add(1)?;
        }
    }
}

/// Whether the address is in the network's range, and not excluded.
pub(crate) fn is_assignable(network: &Network, ip: Ipv4Addr) -> bool {
    let address = ip.to_bits();
    AddressPool::new(network)
        .is_some_and(|pool| pool.range.contains(address) && pool.excludes(address).is_none())
}

/// The IPv4 addresses of all hosts and controllers.
pub(crate) fn machine_addresses(state: &State) -> Vec<Ipv4Addr> {
    let controllers = state.controllers.iter().filter_map(|ip| ip.parse().ok());
    let all = host_addresses(state).into_keys().chain(controllers);
    all.filter(|_| state.feature_level() >= NETWORKS).collect()
}

/// The host, controller or NAT gateway that has this address.
pub(crate) fn machine_at(state: &State, ip: Ipv4Addr) -> Option<String> {
    // Older controllers skip this check.
    if state.feature_level() < NETWORKS {
        return None;
    }
    let facts = state.hosts.totals();
    let host = facts.addresses.get_or_init(|| host_addresses(state)).get(&ip);
    let is_controller = state.controllers.iter().any(|text| text.parse() == Ok(ip));
    let floating = state.networks.find(By::FloatingAddress, &ip.to_string()).next();
    host.cloned()
        .or(is_controller.then(|| "a controller".to_owned()))
        .or(floating.map(|network| format!("the gateway of network {}", network.name)))
}

fn host_addresses(state: &State) -> BTreeMap<Ipv4Addr, String> {
    let of_host = |host: &Host| {
        let spec = host.spec.as_ref()?;
        let agent = spec.agent_addr.parse::<SocketAddr>().map(|address| address.ip());
        let others =
            [&spec.second_ip, &spec.migration_ip, &spec.vxlan, &host.tunnel].map(|ip| ip.parse::<IpAddr>());
        Some([agent].into_iter().chain(others).flatten().collect::<Vec<_>>())
    };
    let hosts = state.hosts.iter().flat_map(|(name, host)| {
        let addresses = of_host(host).unwrap_or_default();
        addresses.into_iter().map(move |ip| (ip, name.clone()))
    });
    let of_ipv4 = |(ip, name)| match ip {
        IpAddr::V4(ip) => Some((ip, name)),
        IpAddr::V6(_) => None,
    };
    hosts.filter_map(of_ipv4).collect()
}

/// The IPv4 addresses of `network` that the NIC's declarations reserve.
fn reserved_by(nic: &VmNic, network: &Network) -> Vec<Range> {
    if nic.network != network.name || nic.addresses.is_empty() {
        return Vec::new();
    }
    let all = Subnet::parse(&network.subnet).map(Range::from_subnet);
    let is_route = |range: &Range| all.map_or(range.first != range.last, |all| range.covers(all));
    nic.addresses
        .iter()
        .filter_map(|text| Range::parse(text))
        .filter(|range| !is_route(range))
        .collect()
}

/// The addresses of `network` that VMs other than `vm` have reserved.
fn reserved_by_others(state: &State, network: &Network, vm: &str) -> Vec<Range> {
    let specs = state.vms.find(VmBy::Declares, &network.name).flat_map(specs_of);
    let nics = specs.filter(|spec| spec.name != vm).flat_map(|spec| &spec.nics);
    nics.flat_map(|nic| reserved_by(nic, network)).collect()
}

/// The pool addresses that firewall rules single out. A VM with such an address would gain its access.
fn named_by_rules(state: &State, pool: &AddressPool, is_team: bool) -> Vec<Range> {
    if !is_team && state.feature_level < NAMED_ADDRESSES {
        return Vec::new();
    }
    let blocks = state.firewall_policies.peer_blocks().iter();
    let mut named: Vec<Range> = blocks.filter_map(|block| pool.singled_out_by(*block)).collect();
    if !is_team && pool.is_covered_by(named.iter().filter(|range| range.first != range.last)) {
        // Rules divide the whole network into blocks, so avoiding those would leave no address.
        named.retain(|range| range.first == range.last);
    }
    named
}

/// Whether a rule with the peer `block` gives the NIC's address rights that other addresses of its network lack.
pub(crate) fn is_singled_out(state: &State, nic: &VmNic, block: Cidr) -> bool {
    let pool = state.network(&nic.network).and_then(AddressPool::new);
    let range = pool.and_then(|pool| pool.singled_out_by(block));
    range
        .zip(Range::parse(&nic.ip))
        .is_some_and(|(range, own)| range.covers(own))
}

/// Whether the address is assigned to a NIC in the network, or reserved by one.
pub(crate) fn is_used_by_nic(state: &State, network: &Network, ip: Ipv4Addr) -> bool {
    let assigned = state.vms.tagged(VmBy::Address, &network.name);
    assigned.keys().any(|(has, _)| *has == u64::from(ip.to_bits()))
        || reserved_by_others(state, network, "")
            .iter()
            .any(|range| range.contains(ip.to_bits()))
}

/// Rejects newly declared addresses that belong to another VM or a NAT gateway. `taken`: the other VMs' addresses.
fn check_declared(
    state: &State,
    vm: &str,
    nic: &VmNic,
    network: &Network,
    taken: &[u64],
) -> Result<(), ApiError> {
    let before = || {
        state
            .vm(vm)
            .into_iter()
            .flat_map(specs_of)
            .flat_map(|spec| &spec.nics)
    };
    let in_use = |field: &str, value: String, owner: &str| {
        let message = format!("{value} is assigned to {owner}; declare one that is free");
        Err(ApiError::new(Code::AddressInUse, message).field(field))
    };
    let gateway = network.gateway.parse::<Ipv4Addr>().ok().filter(|_| network.nat);
    for range in reserved_by(nic, network) {
        if before().any(|old| reserved_by(old, network).contains(&range)) {
            continue;
        }
        if let Some(ip) = gateway.filter(|ip| range.contains(ip.to_bits())) {
            return in_use("spec.nics.addresses", format!("address {ip}"), "the gateway");
        }
        if let Some(ip) = taken
            .iter()
            .filter_map(|ip| u32::try_from(*ip).ok())
            .find(|ip| range.contains(*ip))
        {
            return in_use(
                "spec.nics.addresses",
                format!("address {}", Ipv4Addr::from(ip)),
                "another VM",
            );
        }
    }
    for mac in nic
        .macs
        .iter()
        .filter(|mac| !before().any(|old| old.macs.contains(mac)))
    {
        let owns = |other: &Vm| {
            specs_of(other).any(|spec| spec.name != vm && spec.nics.iter().any(|has| has.mac == *mac))
        };
        if state.vms.find(VmBy::Mac, mac).any(owns) {
            return in_use("spec.nics.macs", format!("MAC {mac}"), "another VM");
        }
    }
    Ok(())
}

/// The NIC's network and its address there, for events.
pub(crate) fn place_of(nic: &VmNic) -> String {
    match nic.ip.as_str() {
        "" => nic.network.clone(),
        ip => format!("{ip} in {}", nic.network),
    }
}

/// The prefix length of a network's subnet, if it has one.
pub(crate) fn prefix(network: &Network) -> Option<u32> {
    Subnet::parse(&network.subnet).map(|subnet| subnet.prefix)
}

/// Checks the format of a spec's NICs and normalizes MACs and IP addresses. References are checked elsewhere.
///
/// # Errors
/// `invalid_argument`, naming the field.
pub(crate) fn check_nics(level: u32, spec: &mut VmSpec) -> Result<(), ApiError> {
    let plugged = spec.nics.iter().filter(|nic| !nic.unplugged).count();
    check_size("spec.nics", plugged, "NICs", NICS_MAX)?;
    for nic in &mut spec.nics {
        name("spec.nics.network", &nic.network)?;
        if !nic.mac.is_empty() {
            nic.mac = normalize_mac("spec.nics.mac", &nic.mac)?;
        }
        if !nic.ip.is_empty() {
            let ip = nic.ip.parse::<Ipv4Addr>().map_err(|_| {
                let message = format!("spec.nics.ip must be an IPv4 address, got {}", quoted(&nic.ip));
                invalid("spec.nics.ip", message)
            })?;
            nic.ip = ip.to_string();
        }
        normalize_list("spec.nics.addresses", &mut nic.addresses, NIC_LIST_MAX, |text| {
            declared_address(level, text)
        })?;
        normalize_list("spec.nics.macs", &mut nic.macs, NIC_LIST_MAX, |text| {
            normalize_mac("macs", text)
        })?;
        normalize_list(
            "spec.nics.vlans",
            &mut nic.vlans,
            NIC_LIST_MAX,
            str::parse::<VlanRange>,
        )?;
    }
    Ok(())
}

/// Parses a further address of a NIC. Users who write ADDRESS/24, as in a guest's configuration, mean one address.
fn declared_address(level: u32, text: &str) -> Result<Cidr, ApiError> {
    let with_prefix = || {
        let (address, prefix) = text.split_once('/')?;
        let address: IpAddr = address.parse().ok()?;
        let block = Cidr::new(address, prefix.parse().ok()?)?;
        (block.address() != address).then_some((address, block))
    };
    match with_prefix().filter(|_| level >= ADDRESS_CHANGES) {
        None => text.parse(),
        Some((address, block)) => {
            let message = format!(
                "invalid address {}: write {address} for this address; {block} would let the guest use every address of that block",
                quoted(text)
            );
            Err(ApiError::new(Code::InvalidArgument, message))
        }
    }
}

/// Normalizes a MAC.
///
/// # Errors
/// `invalid_argument`.
pub(crate) fn normalize_mac(field: &str, text: &str) -> Result<String, ApiError> {
    parse_mac(text).map(mac_text).ok_or_else(|| {
        let message = format!(
            "invalid MAC {} in {field}: expected a unicast address such as 52:54:00:12:34:56 (first byte even)",
            quoted(text)
        );
        invalid(field, message)
    })
}

/// Parses the MAC of an interface: unicast, not all zeros.
fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let mut mac = [0; 6];
    let mut parts = text.split(':');
    for byte in &mut mac {
        let part = parts.next()?;
        let is_byte = part.len() == 2 && part.bytes().all(|digit| digit.is_ascii_hexdigit());
        *byte = u8::from_str_radix(part, 16).ok().filter(|_| is_byte)?;
    }
    (parts.next().is_none() && mac[0] & 1 == 0 && mac != [0; 6]).then_some(mac)
}

fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Assigns the missing MACs and IP addresses of a VM's NICs. Only an operator of the whole cluster gets an address
/// that a firewall rule names, and only by asking for it.
///
/// # Errors
/// `network_not_found`; `invalid_argument` for an address outside the network; `address_in_use` for one that another
/// NIC has, or if none is free.
pub(crate) fn assign_addresses(state: &State, spec: &mut VmSpec, is_team: bool) -> Result<(), ApiError> {
    assign_addresses_from(state, spec, is_team, false)
}

/// Like [`assign_addresses`]. With `of_snapshot` the addresses come from a snapshot: its guest keeps using them, even
/// if the network excludes them by now.
pub(crate) fn assign_addresses_from(
    state: &State,
    spec: &mut VmSpec,
    is_team: bool,
    of_snapshot: bool,
) -> Result<(), ApiError> {
    if spec.nics.is_empty() {
        return Ok(());
    }
    let vm = spec.name.clone();
    // The addresses of other VMs by network, sorted.
    let taken_in = |network: &String| {
        let all = state.vms.tagged(VmBy::Address, network);
        (
            network.clone(),
            all.keys()
                .filter(|(_, user)| *user != vm)
                .map(|(ip, _)| *ip)
                .collect(),
        )
    };
    let taken: BTreeMap<String, Vec<u64>> = spec.nics.iter().map(|nic| taken_in(&nic.network)).collect();
    let is_taken = |network: &str, ip: Ipv4Addr| {
        taken
            .get(network)
            .is_some_and(|ips| ips.binary_search(&ip.to_bits().into()).is_ok())
    };
    let mut ips: BTreeSet<(&str, Ipv4Addr)> = BTreeSet::new();
    // Requested addresses are reserved before any is chosen.
    let mut given = requested_macs(state, spec, of_snapshot)?;
    let mut pools = Vec::new();
    // A VM keeps the addresses it has, even if a host or the network's rules claim them later.
    let had: BTreeSet<(&str, &str)> = state
        .vm(&spec.name)
        .into_iter()
        .flat_map(|vm| &spec_of(vm).nics)
        .map(|nic| (nic.network.as_str(), nic.ip.as_str()))
        .collect();
    for nic in &spec.nics {
        let Some(network) = state.network(&nic.network) else {
            let message = format!("network {} not found; create it first", quoted(&nic.network));
            return Err(ApiError::new(Code::NetworkNotFound, message).field("spec.nics.network"));
        };
        check_declared(state, &vm, nic, network, &taken[&nic.network])?;
        let reserved = reserved_by_others(state, network, &vm);
        let mut pool = AddressPool::new(network);
        let named = (pool.as_ref()).map_or_else(Vec::new, |pool| named_by_rules(state, pool, is_team));
        let gateway = network.gateway.parse().ok();
        if let Ok(ip) = nic.ip.parse::<Ipv4Addr>() {
            let within = pool.as_ref().is_some_and(|pool| pool.subnet.contains(ip));
            if !within || Some(ip) == gateway {
                return Err(outside_subnet(network, ip));
            }
            let excluded = pool.as_ref().and_then(|pool| pool.excludes(ip.into()));
            let whose = excluded.map(|range| format!("network {} excludes {}", network.name, range.text()));
            let machine = machine_at(state, ip).map(|name| format!("it is the address of {name}"));
            // Hosts and controllers are not in a VXLAN network.
            let machine = machine.filter(|_| network.kind() != NetworkKind::Vxlan);
            let is_kept = had.contains(&(nic.network.as_str(), nic.ip.as_str()));
            let is_new = !of_snapshot && !nic.unplugged && !is_kept;
            if let Some(whose) = whose.or(machine).filter(|_| is_new) {
                let message = format!("spec.nics.ip is {ip}, but {whose}; omit it to get a free address");
                return Err(ApiError::new(Code::AddressInUse, message).field("spec.nics.ip"));
            }
            let is_reserved = !is_kept && reserved.iter().any(|range| range.contains(ip.to_bits()));
            if is_reserved || is_taken(&network.name, ip) || !ips.insert((&network.name, ip)) {
                return Err(address_in_use(state, &vm, network, ip, of_snapshot));
            }
            if is_team && !is_kept && named.iter().any(|range| range.contains(ip.to_bits())) {
                let remedy = if of_snapshot {
                    "restore a clone with `--new-addresses`"
                } else {
                    "use another one"
                };
                let message = format!(
                    "a firewall rule names the address {ip}; {remedy}, or ask an operator of the whole cluster"
                );
                return Err(ApiError::new(Code::Denied, message).field("spec.nics.ip"));
            }
        }
        ips.extend(gateway.map(|gateway| (network.name.as_str(), gateway)));
        if let Some(pool) = &mut pool {
            let own = spec.nics.iter().flat_map(|nic| reserved_by(nic, network));
            pool.excluded.extend(own.chain(reserved));
        }
        pools.push((pool, named));
    }
    for (at, (nic, (pool, named))) in spec.nics.iter_mut().zip(pools).enumerate() {
        if nic.unplugged {
            continue;
        }
        if nic.mac.is_empty() {
            nic.mac = free_mac(&state.cluster_id, &vm, at, |mac| {
                mac_user(state, &vm, mac).is_some() || given.contains(mac)
            });
            given.insert(nic.mac.clone());
        }
        let Some(mut pool) = pool.filter(|_| nic.ip.is_empty()) else {
            continue;
        };
        let network = state.network(&nic.network).map_or("", |network| &network.name);
        let is_bridged = state
            .network(network)
            .is_some_and(|network| network.kind() != NetworkKind::Vxlan);
        let is_machine = |ip| is_bridged && machine_at(state, ip).is_some();
        let is_restricted = !named.is_empty();
        pool.excluded.extend(named);
        let free =
            pool.first_free(|ip| is_taken(network, ip) || ips.contains(&(network, ip)) || is_machine(ip));
        if free.is_none() && is_restricted {
            return Err(only_named_addresses(network, is_team));
        }
        let Some(ip) = free else {
            let message = format!(
                "network {network} has no free address: delete a VM, extend the range (`ctl network set`), or use another network"
            );
            return Err(ApiError::new(Code::AddressInUse, message).field("spec.nics.network"));
        };
        ips.insert((network, ip));
        nic.ip = ip.to_string();
    }
    Ok(())
}

fn only_named_addresses(network: &str, is_team: bool) -> ApiError {
    let (code, remedy) = match is_team {
        true => (Code::Denied, "ask an operator of the whole cluster to assign one"),
        false => (
            Code::AddressInUse,
            "specify the NIC's address, remove it from the rules (`ctl firewall list`), or extend the range (`ctl network set`)",
        ),
    };
    let message =
        format!("network {network} has no free address outside those that firewall rules name; {remedy}");
    ApiError::new(code, message).field("spec.nics.network")
}

/// The VM other than `vm` that has this MAC.
fn mac_user<'a>(state: &'a State, vm: &str, mac: &str) -> Option<&'a VmSpec> {
    let mut users = state.vms.find(VmBy::Mac, mac).map(spec_of);
    users.rfind(|user| user.name != vm)
}

/// The MACs that the specification names. Refuses one that is in use.
fn requested_macs(state: &State, spec: &VmSpec, of_snapshot: bool) -> Result<BTreeSet<String>, ApiError> {
    let remembered = spec.nics.iter().filter(|nic| nic.unplugged);
    let mut given: BTreeSet<String> = remembered.map(|nic| nic.mac.clone()).collect();
    for nic in spec
        .nics
        .iter()
        .filter(|nic| !nic.mac.is_empty() && !nic.unplugged)
    {
        let other = mac_user(state, &spec.name, &nic.mac).map(|other| Text::vm(&other.name, &other.uuid));
        if let Some(other) = other.or((!given.insert(nic.mac.clone())).then(|| Text::from(&spec.name))) {
            let remedy = if of_snapshot {
                "; restore a clone with `--new-addresses`, which adds new NICs"
            } else {
                "; omit it to get a free one"
            };
            let message = text!["MAC ", &nic.mac, " is used by VM ", other, remedy];
            return Err(ApiError::typed(Code::AddressInUse, message).field("spec.nics.mac"));
        }
    }
    Ok(given)
}

fn outside_subnet(network: &Network, ip: Ipv4Addr) -> ApiError {
    let message = if network.subnet.is_empty() {
        format!(
            "spec.nics.ip is {ip}, but network {} has no subnet; omit the address",
            network.name
        )
    } else {
        format!(
            "spec.nics.ip is {ip}, expected an address in {} except the first, the last and the gateway {}",
            network.subnet, network.gateway
        )
    };
    invalid("spec.nics.ip", message)
}

fn address_in_use(state: &State, vm: &str, network: &Network, ip: Ipv4Addr, of_snapshot: bool) -> ApiError {
    let users = state.vms.tagged(VmBy::Address, &network.name);
    let user = users
        .keys()
        .find(|(used, user)| *used == u64::from(ip.to_bits()) && *user != vm);
    if let Some(user) = user.and_then(|(_, user)| state.vm(user)).map(spec_of)
        && of_snapshot
    {
        let message = text![
            format!("the address {ip} is used by VM "),
            Text::vm(&user.name, &user.uuid),
            "; give that VM another one (`ctl vm set-nic --ip`), or restore a clone with `--new-addresses`"
        ];
        return ApiError::typed(Code::AddressInUse, message).field("spec.nics.ip");
    }
    let message = format!(
        "spec.nics.ip is {ip}, which another NIC in {} uses; omit it to get a free address",
        network.name
    );
    ApiError::new(Code::AddressInUse, message).field("spec.nics.ip")
}

/// The MAC of a VM's NIC: the first free one, starting from a hash of its name.
fn free_mac(cluster: &str, vm: &str, at: usize, is_taken: impl Fn(&str) -> bool) -> String {
    let seed = digest(format!("{cluster}/{vm}/{at}").as_bytes());
    let [_, _, _, _, seed @ ..] = (seed ^ (seed >> 32)).to_be_bytes();
    let mut number = u32::from_be_bytes(seed);
    loop {
        let [a, b, c, d] = number.to_be_bytes();
        let mac = mac_text([MAC_PREFIX[0], MAC_PREFIX[1], a, b, c, d]);
        // The loop ends: there are four billion MACs, and a cluster has only tens of thousands of NICs.
        if !is_taken(&mac) {
            return mac;
        }
        number = number.wrapping_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnet_parser_accepts_only_canonical_form() {
        let subnet = Subnet::parse("10.1.2.0/24").unwrap();
        assert_eq!(subnet.first_host(), Ipv4Addr::new(10, 1, 2, 1));
        for (ip, within) in [
            ([10, 1, 2, 0], false),
            ([10, 1, 2, 1], true),
            ([10, 1, 2, 254], true),
            ([10, 1, 2, 255], false),
            ([10, 1, 3, 1], false),
        ] {
            assert_eq!(subnet.contains(ip.into()), within, "{ip:?}");
        }
        assert_eq!(Subnet::parse("10.0.0.4/30").unwrap().hosts().len(), 2);
        assert_eq!(Subnet::parse("255.0.0.0/8").unwrap().hosts().len(), (1 << 24) - 2);
        for bad in [
            "",
            "10.1.2.0",
            "10.1.2.1/24",
            "10.1.2.0/31",
            "10.0.0.0/7",
            "10.1.2.0/+24",
            "10.1.2/24",
            "::/64",
            "10.1.2.0/",
        ] {
            assert_eq!(Subnet::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn mac_parser_accepts_only_six_byte_unicast_addresses() {
        assert_eq!(
            parse_mac("52:54:00:AB:0c:01").map(mac_text).unwrap(),
            "52:54:00:ab:0c:01"
        );
        for bad in [
            "",
            "52:54:00:ab:0c",
            "52:54:00:ab:0c:01:02",
            "53:54:00:ab:0c:01",
            "00:00:00:00:00:00",
            "ff:ff:ff:ff:ff:ff",
            "52:54:0:ab:0c:01",
            "52-54-00-ab-0c-01",
            "52:54:00:ab:0c:+1",
        ] {
            assert_eq!(parse_mac(bad), None, "{bad}");
        }
    }

    #[test]
    fn allocated_mac_is_unused_local_and_unicast() {
        let first = free_mac("c", "vm1", 0, |_| false);
        let second = free_mac("c", "vm1", 0, |mac| mac == first);
        assert_ne!(first, second);
        assert_eq!(first, free_mac("c", "vm1", 0, |_| false));
        assert_ne!(first, free_mac("d", "vm1", 0, |_| false), "clusters differ");
        assert_ne!(first, free_mac("c", "vm1", 1, |_| false), "slots differ");
        assert_eq!(parse_mac(&first).unwrap()[0] & 3, 2);
    }
}
