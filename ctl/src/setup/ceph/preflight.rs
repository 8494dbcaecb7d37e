//! Checks this host before anything is changed.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use drover_proto::ceph::CLIENT_KEYRING;
use drover_proto::firewall::Cidr;
use drover_proto::v1::CheckResult;

use super::config::{self, ADMIN_KEYRING, CONF, START_ANEW};
use super::holders::{attribute, entries};
use super::identity::setting;
use super::state::Setup;
use super::tools::{self, conflict};
use crate::client::joining::check_own_host;
use crate::failure::{CliError, Result};
use crate::setup::files::{DATA_DIR, Member};
use crate::setup::machine::{check_root, unfit};

const ADVISED_SPEED_MBIT: u32 = 10_000;
const STANDARD_MTU: u32 = 1500;
/// Below this, an OSD's target is less than the 2 GiB that it needs for its caches.
const ADVISED_MEMORY_MIB: u64 = 15 << 10;

/// This machine, if it can run Ceph's daemons.
pub fn host() -> Result<Member> {
    check_root()?;
    let member = Member::find()?.filter(|member| member.host);
    let member = member.ok_or_else(|| unfit("this machine is not a host; install drover-agent, and run `ctl cluster init` or `ctl join` first"))?;
    if member.name == "default" {
        return Err(unfit(
            "Ceph reserves the name \"default\"; join the cluster with another --name",
        ));
    }
    tools::check_packages()?;
    Ok(member)
}

/// Checks files, network, clock and memory, and chooses the daemons' address.
pub async fn check(setup: &mut Setup, member: &Member, network: Option<Cidr>) -> Result<()> {
    check_files(setup)?;
    let known = setup.identity.network.parse::<Cidr>().ok();
    match network {
        Some(network) if setup.identity.fsid.is_empty() => setup.identity.network = network.to_string(),
        Some(network) if known != Some(network) => {
            let used = known.map_or_else(|| "the agents' network".to_owned(), |known| known.to_string());
            return Err(conflict(format!(
                "--network {network}: Ceph uses {used}, which cannot be changed; leave out --network"
            )));
        }
        _ => {}
    }
    let interfaces = interfaces();
    let own: Vec<IpAddr> = interfaces.iter().map(|(ip, _)| *ip).collect();
    let recorded = setup
        .monitor()
        .and_then(|monitor| monitor.address.parse::<IpAddr>().ok());
    setup.address = choose_address(network.or(known), recorded.unwrap_or(setup.address), &own)?;

    let link_of = |address: IpAddr| {
        interfaces
            .iter()
            .find(|(ip, _)| *ip == address)
            .map(|(_, name)| name)
    };
    if let Some(link) = link_of(setup.address) {
        let mut leases = [member.advertise.ip()].into_iter().chain(member.second_ip);
        check_link(setup, link, leases.all(|ip| link_of(ip) == Some(link)));
    }
    let checks = check_own_host(&member.host_context(), &member.name).await?;
    for check in checks.unwrap_or_default().checks {
        if check.check == "clock" && check.result() != CheckResult::Ok {
            setup.warn(format!(
                "Ceph depends on this host's clock: {}; {}",
                check.message, check.remedy
            ));
        }
    }
    if setup.memory.total_mib < ADVISED_MEMORY_MIB {
        setup.warn(format!(
            "this host has only {} MiB of memory, of which each disk takes {} MiB; Ceph is slow with less than 16 GiB",
            setup.memory.total_mib,
            setup.memory.osd_mib()
        ));
    }
    Ok(())
}

/// Refuses the files of another Ceph. If the cluster has no record of Ceph, takes its ID and network from this host.
fn check_files(setup: &mut Setup) -> Result<()> {
    let conf = config::read()?;
    if let Some(fsid) = setting(&conf, "fsid") {
        if !setup.cluster.managed {
            setup.identity.fsid = fsid.to_owned();
            setup.identity.network = setting(&conf, "public_network").unwrap_or_default().to_owned();
        }
        if fsid != setup.identity.fsid {
            return Err(conflict(format!(
                "{CONF} is for Ceph {fsid}, but the cluster has {}; {START_ANEW}",
                setup.identity.fsid
            )));
        }
        return Ok(());
    }
    let is_recorded = setup
        .cluster
        .daemons
        .iter()
        .any(|daemon| daemon.host == setup.host);
    let folders = ["/var/lib/ceph/mon", "/var/lib/ceph/osd"].map(Path::new);
    let mut files = folders
        .into_iter()
        .flat_map(entries)
        .chain(fs::canonicalize(ADMIN_KEYRING).ok());
    if !is_recorded && let Some(file) = files.next() {
        return Err(conflict(format!(
            "{} belongs to another Ceph; {START_ANEW}",
            file.display()
        )));
    }
    let keyring = format!("{DATA_DIR}/agent/{CLIENT_KEYRING}");
    if !setup.cluster.managed && Path::new(&keyring).exists() {
        return Err(conflict(format!(
            "this host has used a Ceph of which the cluster has no record; run `ctl ceph join` first on a host with one of its disks, or delete {keyring} to create a new Ceph"
        )));
    }
    Ok(())
}

/// This host's addresses, each with its interface.
fn interfaces() -> Vec<(IpAddr, String)> {
    let found = nix::ifaddrs::getifaddrs().into_iter().flatten();
    found
        .filter_map(|interface| {
            let address = interface.address?;
            let ip = match address.as_sockaddr_in() {
                Some(v4) => IpAddr::V4(v4.ip()),
                None => IpAddr::V6(address.as_sockaddr_in6()?.ip()),
            };
            (!ip.is_loopback()).then_some((ip, interface.interface_name))
        })
        .collect()
}

/// `preferred` if it is in the network, else the first of `own` that is.
fn choose_address(network: Option<Cidr>, preferred: IpAddr, own: &[IpAddr]) -> Result<IpAddr> {
    let network = network
        .filter(|network| !network.contains(preferred))
        .unwrap_or(Cidr::from(preferred));
    own.iter().copied().find(|ip| network.contains(*ip)).ok_or_else(|| {
        CliError::usage(format!("Ceph needs this host at {network}, but other hosts can reach it only at {own:?}; add such an address"))
    })
}

fn check_link(setup: &mut Setup, link: &str, carries_all_leases: bool) {
    let number = |name: &str| {
        attribute(&Path::new("/sys/class/net").join(link), name)
            .parse::<u32>()
            .ok()
    };
    if let Some(speed) = number("speed").filter(|speed| *speed < ADVISED_SPEED_MBIT) {
        setup.warn(format!(
            "{link} has {speed} Mbit/s; disks and their recovery are slow below 10 Gbit/s"
        ));
    }
    if let Some(mtu) = number("mtu").filter(|mtu| *mtu != STANDARD_MTU) {
        setup.warn(format!(
            "{link} has MTU {mtu}; check that all hosts and switches of this network agree, or Ceph will hang"
        ));
    }
    if carries_all_leases {
        setup.warn(format!("Ceph shares {link} with the cluster's leases, which a recovery can delay; a second link avoids that"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemons_get_an_own_address_in_cephs_network() {
        let own = [[10, 0, 1, 5], [10, 0, 0, 5]].map(|octets: [u8; 4]| IpAddr::from(octets));
        let chosen = ["", "10.0.0.0/8", "10.0.1.0/24", "10.0.2.0/24"]
            .map(|network| choose_address(network.parse().ok(), own[1], &own).ok());
        assert_eq!(chosen, [Some(own[1]), Some(own[1]), Some(own[0]), None]);
        assert!(choose_address(None, own[1], &own[..1]).is_err());
    }
}
