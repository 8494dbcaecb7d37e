//! Checks this machine before anything is written or a token is used up.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use drover_proto::pool_mark::MARK_FILE;
use nix::unistd::{User, geteuid, gethostname};

use crate::failure::{CliError, Exit, Result};
use crate::name::parse_name;
use crate::units::parse_duration;
use crate::wait::WAIT_DEFAULT;

pub const CONTROLLER_PORT: u16 = 7001;
pub const AGENT_PORT: u16 = 7101;
/// The default `witness_port` of a controller. The configuration omits that key.
const WITNESS_PORT: u16 = 7103;
pub const API_PORT: u16 = 7443;
/// The user of the agent and its VMMs. Its group may read the configuration.
const USER: &str = "drover";
/// The controller's user: what a guest may break into must not reach the CA's key.
const CONTROLLER_USER: &str = "drover-controller";
/// What `ProtectHome=yes` hides from the agent.
const HIDDEN: [&str; 3] = ["/home", "/root", "/run/user"];

/// What this machine is in the cluster.
#[derive(Debug, Args)]
pub struct MachineArgs {
    /// Name of this machine in the cluster [default: its host name]
    #[arg(long, value_parser = parse_name)]
    pub name: Option<String>,
    /// Address at which the other machines reach this one [default: detected from the routing table]
    #[arg(long, value_name = "IP")]
    pub address: Option<IpAddr>,
    /// Address of this machine in a second network, which the cluster uses if the first one fails
    #[arg(long, value_name = "IP")]
    pub second_ip: Option<IpAddr>,
    /// Address at which this machine receives migrations, e.g. in a faster network [default: that of --address]
    #[arg(long, value_name = "IP")]
    pub migration_address: Option<IpAddr>,
    /// Shared storage for volumes, e.g. default=/mnt/shared; can be repeated [default: a pool on this machine's disk]
    #[arg(long = "pool", value_name = "NAME=FOLDER", value_parser = parse_pair)]
    pub pools: Vec<(String, String)>,
    /// Existing bridge for a VM network, e.g. lan=br0; can be repeated
    #[arg(long = "bridge", value_name = "NETWORK=BRIDGE", value_parser = parse_pair)]
    pub bridges: Vec<(String, String)>,
    /// Stop waiting for a daemon after this time
    #[arg(long, value_parser = parse_duration, default_value = WAIT_DEFAULT, value_name = "DURATION")]
    pub timeout: Duration,
}

fn parse_pair(text: &str) -> std::result::Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(_, value)| !value.is_empty());
    let (name, value) = pair.ok_or("expected NAME=VALUE")?;
    Ok((parse_name(name)?, value.to_owned()))
}

/// This machine, and what is installed on it.
pub struct Machine {
    pub name: String,
    pub address: IpAddr,
    pub second_ip: Option<IpAddr>,
    pub migration_address: IpAddr,
    /// Absolute folders by name.
    pub pools: BTreeMap<String, String>,
    /// Bridges by network.
    pub bridges: BTreeMap<String, String>,
    /// `None`: no controller is installed.
    pub controller_user: Option<User>,
    /// `None`: no agent is installed.
    pub vmm: Option<PathBuf>,
    pub user: User,
}

/// This machine cannot be set up as it is.
pub fn unfit(message: impl Into<String>) -> CliError {
    CliError::new(Exit::Failed, "setup", message)
}

pub fn check_root() -> Result<()> {
    if geteuid().is_root() {
        return Ok(());
    }
    Err(CliError::new(
        Exit::Denied,
        "denied",
        "this writes to /etc and starts services; run it as root",
    ))
}

impl Machine {
    /// `peer`: another machine of the cluster.
    pub fn check(args: &MachineArgs, peer: Option<SocketAddr>) -> Result<Self> {
        // As sd_booted(3) does.
        if !Path::new("/run/systemd/system").exists() {
            return Err(unfit(
                "systemd does not run here; set the machine up by hand (INSTALL.md), or try `ctl dev up`",
            ));
        }
        let own = std::env::current_exe().map_err(|error| CliError::io("cannot find ctl itself", &error))?;
        let installed = |name| Some(own.with_file_name(name)).filter(|path| path.exists());
        let has_controller = installed("drover-controller").is_some();
        let vmm = installed("drover-agent").and(installed("drover-vmm"));
        let user = User::from_name(USER)
            .ok()
            .flatten()
            .filter(|_| has_controller || vmm.is_some());
        let user =
            user.ok_or_else(|| unfit("install the package drover-agent, drover-controller, or both first"))?;
        let controller_user = has_controller.then(|| {
            User::from_name(CONTROLLER_USER).ok().flatten().ok_or_else(|| {
                unfit(format!("the user {CONTROLLER_USER} is missing; install the package drover-controller of this version"))
            })
        });
        if vmm.is_some() && !Path::new("/dev/kvm").exists() {
            return Err(unfit(
                "/dev/kvm is missing: enable virtualization in the firmware and load kvm_intel or kvm_amd, or remove drover-agent if this machine is only a controller",
            ));
        }
        let pool = |(name, folder): &(String, String)| Ok((name.clone(), check_pool(folder, &user)?));
        for (_, bridge) in &args.bridges {
            if !Path::new("/sys/class/net").join(bridge).join("bridge").exists() {
                return Err(CliError::usage(format!(
                    "--bridge: there is no bridge {bridge:?}; `ip link show type bridge` lists them"
                )));
            }
        }
        let name = args.name.clone().map_or_else(host_name, Ok)?;
        let address = args.address.map_or_else(|| find_address(peer), Ok)?;
        let machine = Self {
            name,
            address,
            second_ip: args.second_ip.map(|ip| second_ip(ip, address)).transpose()?,
            migration_address: migration_address(args.migration_address, address)?,
            pools: args.pools.iter().map(pool).collect::<Result<_>>()?,
            bridges: args.bridges.iter().cloned().collect(),
            controller_user: controller_user.transpose()?,
            vmm,
            user,
        };
        if machine.vmm.is_some() && machine.pools.is_empty() {
            parse_name(&drover_proto::pool_mark::local_pool_name(&machine.name)).map_err(|_| {
                CliError::usage("--name: a host without --pool can have a name of at most 57 characters")
            })?;
        }
        machine.check_ports()?;
        Ok(machine)
    }

    /// Where others reach a port of this machine.
    pub fn at(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.address, port)
    }

    /// A port on all addresses.
    pub fn listen(&self, port: u16) -> SocketAddr {
        SocketAddr::new(any_like(self.address), port)
    }

    /// Folders that no host has used as a pool yet.
    pub fn unmarked_pools(&self) -> impl Iterator<Item = &String> {
        self.pools
            .values()
            .filter(|folder| !Path::new(folder).join(MARK_FILE).exists())
    }

    fn check_ports(&self) -> Result<()> {
        if self.address.is_unspecified() || TcpListener::bind(self.at(0)).is_err() {
            return Err(CliError::usage(format!(
                "--address {} is not an address of this machine; `ip address` lists them",
                self.address
            )));
        }
        let ports = [
            (CONTROLLER_PORT, self.controller_user.is_some()),
            (API_PORT, self.controller_user.is_some()),
            // The controller replaces a witness process that an earlier one has left.
            (
                WITNESS_PORT,
                self.controller_user.is_some() && !has_witness_process(),
            ),
            (AGENT_PORT, self.vmm.is_some()),
        ];
        for (port, _) in ports.into_iter().filter(|(_, is_needed)| *is_needed) {
            TcpListener::bind(self.listen(port)).map_err(|error| {
                unfit(format!(
                    "port {port}: {error}; `ss -ltnp` shows which program has it"
                ))
            })?;
        }
        Ok(())
    }
}

/// Refuses an `option` whose value is no address of this machine.
pub fn check_own_address(option: &str, ip: IpAddr) -> Result<()> {
    if ip.is_unspecified() || ip.is_multicast() || UdpSocket::bind((ip, 0)).is_err() {
        let message = format!("{option} {ip}: this machine has no such address; see `ip address`");
        return Err(CliError::usage(message));
    }
    Ok(())
}

/// Checks `ip` as the second address of a machine with this first `address`.
fn second_ip(ip: IpAddr, address: IpAddr) -> Result<IpAddr> {
    drover_pki::check_second_ip(address, ip)
        .map_err(|expected| CliError::usage(format!("--second-ip {ip}: {expected}; see `ip address`")))?;
    check_own_address("--second-ip", ip)?;
    Ok(ip)
}

/// The address for incoming migrations: the `given` one, or else the machine's `address`.
fn migration_address(given: Option<IpAddr>, address: IpAddr) -> Result<IpAddr> {
    let Some(ip) = given.filter(|ip| *ip != address) else {
        return Ok(address);
    };
    if ip.is_loopback() {
        return Err(CliError::usage(format!(
            "--migration-address {ip}: other hosts cannot reach a loopback address; choose another one from `ip address`"
        )));
    }
    check_own_address("--migration-address", ip)?;
    Ok(ip)
}

fn any_like(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

fn host_name() -> Result<String> {
    let whole = gethostname().unwrap_or_default().to_string_lossy().to_lowercase();
    parse_name(whole.split('.').next().unwrap_or_default()).map_err(|why| {
        CliError::usage(format!(
            "the host name cannot be used: {why}; choose one with --name"
        ))
    })
}

/// The address from which `peer` is reached; without one, the only address, or that of the default route's interface.
fn find_address(peer: Option<SocketAddr>) -> Result<IpAddr> {
    if let Some(peer) = peer {
        // This sends nothing.
        let socket = UdpSocket::bind((any_like(peer.ip()), 0));
        let own = socket.and_then(|socket| socket.connect(peer).and_then(|()| socket.local_addr()));
        return Ok(own
            .map_err(|error| CliError::io(format!("no route to the controller at {peer}"), &error))?
            .ip());
    }
    let routes = fs::read_to_string("/proc/net/route").unwrap_or_default();
    let default = routes
        .lines()
        .find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [interface, "00000000", ..] => Some(interface),
            _ => None,
        });
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let found: Vec<Ipv4Addr> = interfaces
        .filter(|interface| default.is_none_or(|name| interface.interface_name == name))
        .filter_map(|interface| Some(interface.address?.as_sockaddr_in()?.ip()))
        .filter(|address| !address.is_loopback() && !address.is_link_local())
        .collect();
    match found[..] {
        [only] => Ok(only.into()),
        _ => Err(CliError::usage(format!(
            "found the addresses {found:?}; say with --address at which the other machines reach this one"
        ))),
    }
}

fn has_witness_process() -> bool {
    let name_of = |pid: i32| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    crate::dev::process::pids().any(|pid| name_of(pid) == "drover-witness\n")
}

/// Whether nothing is in a folder that could belong to somebody else.
pub fn is_unused(folder: &str) -> bool {
    let is_roots = fs::metadata(folder).is_ok_and(|about| about.uid() == 0);
    let is_empty = |entries: fs::ReadDir| {
        entries.flatten().all(|entry| {
            [MARK_FILE, "lost+found"]
                .iter()
                .any(|name| entry.file_name() == *name)
        })
    };
    is_roots && fs::read_dir(folder).is_ok_and(is_empty)
}

/// The absolute path of a folder that the agent can use.
fn check_pool(given: &str, user: &User) -> Result<String> {
    let wrong = |why: String| CliError::usage(format!("--pool: {given:?} {why}"));
    let found = fs::canonicalize(given).and_then(|path| Ok((path.join(".").metadata()?, path)));
    let (about, path) = found.map_err(|error| {
        wrong(format!(
            "cannot be used: {error}; mount or create the folder first"
        ))
    })?;
    let folder = path
        .to_str()
        .filter(|text| !text.contains(|c: char| c.is_control() || "\"\\".contains(c)));
    let folder = folder.ok_or_else(|| {
        wrong("has characters that a unit of systemd cannot name; use another folder".to_owned())
    })?;
    if HIDDEN.iter().any(|hidden| path.starts_with(hidden)) {
        return Err(wrong(
            "is in a home folder, which the agent's unit hides; use one below /mnt or /srv".to_owned(),
        ));
    }
    if about.uid() != user.uid.as_raw() && !is_unused(folder) {
        return Err(wrong(format!(
            "belongs to user id {}, but {USER} has {} here; use an empty folder, and give {USER} the same id on all hosts (usermod --uid)",
            about.uid(),
            user.uid
        )));
    }
    Ok(folder.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migrations_arrive_only_at_an_own_address_that_others_can_reach() {
        let address = IpAddr::from([192, 0, 2, 1]);
        assert_eq!(migration_address(None, address).ok(), Some(address));
        for (given, why) in [
            ("127.0.0.1", "loopback"),
            ("0.0.0.0", "no such address"),
            ("224.0.0.1", "no such address"),
        ] {
            let message = migration_address(given.parse().ok(), address)
                .unwrap_err()
                .message;
            assert!(
                message.starts_with(&format!("--migration-address {given}: ")),
                "{message}"
            );
            assert!(
                message.contains(why) && message.contains("`ip address`"),
                "{message}"
            );
        }
    }
}
