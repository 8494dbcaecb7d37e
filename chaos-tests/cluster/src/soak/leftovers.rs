//! What a migration must not leave behind, according to the kernel: processes, sockets, guest memory, devices of NICs. And according to the
//! controllers: migrations that have not ended.
//!
//! It knows the cluster's processes by the cluster's folder, which stands in the command line of each. It does not look at
//! what has no process: a socket that the kernel still closes has no owner any more.

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use drover_proto::v1::MigrationPhase;

use crate::Cluster;
use crate::cluster::{CONTROLLERS, HOSTS, WITNESS_PORT, controller_name, host_ip, host_name};
use crate::process::{find, find_keepers, find_witnesses};
use crate::vmms::folders;

/// How the VMM names guest memory, in a tmpfs of its own or as a memfd.
const GUEST_MEMORY: [&str; 2] = ["/drover-guest", "/memfd:drover-guest"];

/// Descriptors that any daemon or VMM may have open. They use a few dozen; one that keeps some of each migration goes beyond.
const DESCRIPTORS_MAX: usize = 200;

/// What the devices that agents make for NICs begin with.
const NETWORK_DEVICE: &str = "dv";

/// For the one NIC of a VMM: its TAP, a bridge and a tunnel.
const DEVICES_A_VMM: usize = 3;

/// States of a TCP socket as in `/proc/net/tcp` (the kernel's tcp_states.h).
const LISTENING: &str = "0A";

/// Everything that is there and should not be, when `vm` has `vmms` VMMs (none or one), with a NIC, and no migration is under way.
pub fn find_leftovers(cluster: &Cluster, vm: &str, vmms: usize) -> Vec<String> {
    let mut left = Vec::new();
    let root = cluster.scratch();
    let running = find("drover-vmm", root);
    if running.len() != vmms {
        left.push(format!(
            "{} VMM processes, {vmms} wanted: {running:?}",
            running.len()
        ));
    }
    control_sockets(root, vmms, &mut left);
    let daemons = find("drover-agent", root)
        .into_iter()
        .chain(find("drover-controller", root))
        .chain(find_keepers(root))
        .chain(find_witnesses(root))
        .chain(running);
    let mut memories = BTreeSet::new();
    for pid in daemons {
        let open = descriptors(pid.as_raw());
        if open.len() > DESCRIPTORS_MAX {
            left.push(format!("process {pid} has {} descriptors open", open.len()));
        }
        memories.extend(open.into_iter().filter_map(|(file, target)| {
            let target = target.to_string_lossy();
            let guest = GUEST_MEMORY.iter().any(|name| target.starts_with(name));
            guest.then(|| fs::metadata(file).ok().map(|file| (file.dev(), file.ino())))?
        }));
    }
    if memories.len() != vmms {
        left.push(format!(
            "{} guest memories, {vmms} wanted: devices and inodes {memories:?}",
            memories.len()
        ));
    }
    let mut devices = Vec::new();
    for host in 0..HOSTS {
        let keepers = cluster.keepers(host);
        if keepers.len() != 1 {
            left.push(format!(
                "{} has the keepers {keepers:?}, one is wanted",
                host_name(host)
            ));
        }
        match host_networking(root, host) {
            Ok((sockets, of_nics)) => {
                tcp_sockets(&sockets, host, &mut left);
                devices.extend(of_nics.into_iter().map(|device| (host_name(host), device)));
            }
            Err(why) => left.push(why),
        }
    }
    if devices.len() != DEVICES_A_VMM * vmms {
        left.push(format!(
            "{} devices of NICs, {DEVICES_A_VMM} for each of {vmms} VMMs wanted: {devices:?}",
            devices.len()
        ));
    }
    witness_processes(cluster, &mut left);
    records(cluster, vm, &mut left);
    left
}

/// A controller that was killed and started again must not have added a witness process.
fn witness_processes(cluster: &Cluster, left: &mut Vec<String>) {
    for index in 0..CONTROLLERS {
        let (name, found) = (controller_name(index), cluster.witness_processes(index));
        if found.len() != 1 {
            left.push(format!(
                "{name} has the witness processes {found:?}, one is wanted"
            ));
        }
    }
}

/// VMMs' control sockets that lie in the hosts' folders.
fn control_sockets(root: &Path, vmms: usize, left: &mut Vec<String>) {
    let sockets: Vec<_> = (0..HOSTS)
        .flat_map(|host| folders(&root.join(host_name(host)).join("data"), None))
        .map(|folder| folder.join("vmm.sock"))
        .filter(|socket| socket.exists())
        .collect();
    if sockets.len() != vmms {
        left.push(format!(
            "{} control sockets, {vmms} wanted: {sockets:?}",
            sockets.len()
        ));
    }
}

/// A process' descriptors: their names in procfs, and what they are open on.
fn descriptors(pid: i32) -> Vec<(PathBuf, PathBuf)> {
    let Ok(entries) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| Some((entry.path(), fs::read_link(entry.path()).ok()?)))
        .collect()
}

/// A host's TCP sockets, and the devices there that agents make for NICs.
fn host_networking(root: &Path, host: usize) -> Result<(Vec<Socket>, Vec<String>), String> {
    let config = root.join(host_name(host)).join("config.json");
    let agent = find("drover-agent", &config).first().copied();
    let agent = agent.ok_or_else(|| format!("{} has no agent", host_name(host)))?;
    let table = |name: &str| {
        let table = fs::read_to_string(format!("/proc/{agent}/net/{name}"));
        table.map_err(|error| format!("{name} of {} cannot be read: {error}", host_name(host)))
    };
    let sockets = table("tcp")?.lines().skip(1).filter_map(Socket::parse).collect();
    Ok((sockets, nic_devices(&table("dev")?)))
}

/// The devices that agents make for NICs, from a table of `/proc/<pid>/net/dev` (proc_pid_net(5)).
fn nic_devices(table: &str) -> Vec<String> {
    let names = table.lines().filter_map(|line| line.split_once(':'));
    names
        .map(|(name, _)| name.trim())
        .filter(|name| name.starts_with(NETWORK_DEVICE))
        .map(str::to_owned)
        .collect()
}

/// Sockets of a host that belong to no agent and no keeper: a migration's port, or its connection to another host.
fn tcp_sockets(sockets: &[Socket], host: usize, left: &mut Vec<String>) {
    let hosts: Vec<_> = (0..HOSTS).map(host_ip).collect();
    let listening = sockets.iter().filter(|socket| socket.state == LISTENING);
    if listening.clone().count() != 2 {
        left.push(format!(
            "{} listens at {:?}, only the ports of the agent and the keeper are wanted",
            host_name(host),
            listening.map(|socket| socket.port).collect::<Vec<_>>()
        ));
    }
    let between = sockets.iter().filter(|socket| {
        socket.state != LISTENING
            && socket.owned
            && ![socket.port, socket.remote_port].contains(&WITNESS_PORT)
            && hosts.contains(&socket.local)
            && hosts.contains(&socket.remote)
    });
    left.extend(
        between.map(|socket| format!("a connection of {} to another host: {socket:?}", host_name(host))),
    );
}

/// A line of `/proc/<pid>/net/tcp` (proc_pid_net(5)).
#[derive(Debug, PartialEq, Eq)]
struct Socket {
    local: Ipv4Addr,
    port: u16,
    remote: Ipv4Addr,
    remote_port: u16,
    state: String,
    /// A process has it open.
    owned: bool,
}

impl Socket {
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<_> = line.split_whitespace().collect();
        let (local, port) = end(fields.get(1)?)?;
        let (remote, remote_port) = end(fields.get(2)?)?;
        Some(Self {
            local,
            port,
            remote,
            remote_port,
            state: (*fields.get(3)?).to_owned(),
            owned: *fields.get(9)? != "0",
        })
    }
}

/// "0100007F:1BBD": the address as the machine's integer, the port.
fn end(text: &str) -> Option<(Ipv4Addr, u16)> {
    let (addr, port) = text.split_once(':')?;
    let addr = u32::from_str_radix(addr, 16).ok()?;
    Some((
        Ipv4Addr::from(addr.to_ne_bytes()),
        u16::from_str_radix(port, 16).ok()?,
    ))
}

/// Migrations that have not ended.
fn records(cluster: &Cluster, vm: &str, left: &mut Vec<String>) {
    let migrations = match cluster.client.migrations() {
        Ok(migrations) => migrations,
        Err(fault) => return left.push(format!("the migrations cannot be listed: {fault}")),
    };
    left.extend(
        migrations
            .iter()
            .filter(|migration| !matches!(migration.phase(), MigrationPhase::Done | MigrationPhase::Aborted))
            .map(|migration| format!("a migration that has not ended: {migration:?}")),
    );
    match cluster.client.vm(vm) {
        Ok(record) if record.migration.is_empty() => {}
        Ok(record) => left.push(format!("{vm} is said to be in migration {}", record.migration)),
        Err(fault) => left.push(format!("{vm}: {fault}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_the_kernels_table_of_sockets_is_read() {
        let line = "   0: 0100007F:1BBD 1600D50A:0050 01 00000000:00000000 00:00000000 00000000     0        0 4242 1 0";
        let socket = Socket::parse(line).expect("it is a whole line");
        assert_eq!(socket.local, Ipv4Addr::LOCALHOST);
        assert_eq!(socket.port, 7101);
        assert_eq!((socket.remote, socket.remote_port), (host_ip(1), 80));
        assert!(socket.owned && socket.state != LISTENING);
        assert_eq!(
            Socket::parse("  sl  local_address rem_address   st tx_queue rx_queue"),
            None
        );
    }

    #[test]
    fn what_agents_make_for_nics_is_told_from_other_devices() {
        let table = "Inter-|   Receive\n face |bytes packets\n  eth0: 5 1\ndvabcdt7: 0 0\n    lo:12 3\n dvabcdxq: 7 1\n";
        assert_eq!(nic_devices(table), ["dvabcdt7", "dvabcdxq"]);
    }
}
