//! Names, limits and file formats of Ceph on the hosts, which controllers, agents and `ctl` share.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use crate::v1::{
    CephAction, CephCluster, CephDaemon, CephDaemonKind, CephPhase, CephPool, Host, HostCapacity, StoredCeph,
};

/// The name in Ceph of the managed pool.
pub const RBD_POOL: &str = "drover";
/// The Ceph user that reads and writes volumes, without `client.`.
pub const CLIENT_USER: &str = "drover";
/// The Ceph user that executes the leader's actions, without `client.`.
pub const MAINTENANCE_USER: &str = "drover-maintenance";
/// The client configuration of the managed Ceph, relative to the agent's data folder.
pub const CLIENT_CONF: &str = "ceph/ceph.conf";
/// The keyring of [`CLIENT_USER`], relative to the agent's data folder.
pub const CLIENT_KEYRING: &str = "ceph/keyring";

/// Number of copies in the managed pool, each on another host.
pub const COPIES: usize = 3;
/// Number of monitors that the managed Ceph needs to survive the loss of one.
pub const MONITORS: usize = 3;
/// Time limit of `Agent.CallCeph` on the agent. A check of fencing has [`FENCING_TIMEOUT`].
pub const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit of a check of fencing, which waits for several changes of Ceph's map.
pub const FENCING_TIMEOUT: Duration = Duration::from_secs(45);

/// Whether `text` has the form of a key. Such a text cannot add lines to a keyring.
pub fn is_key(text: &str) -> bool {
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte);
    (40..=128).contains(&text.len()) && text.bytes().all(is_base64)
}

/// Whether `text` is a UUID of any version, in lower case.
pub fn is_uuid(text: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-');
    text.split('-').map(str::len).eq([8, 4, 4, 4, 12]) && text.bytes().all(is_allowed)
}

/// A monitor's address list in Ceph's notation. The managed Ceph uses only version 2 of the protocol.
pub fn monitor_addrs(ip: IpAddr) -> String {
    match ip {
        IpAddr::V4(ip) => format!("[v2:{ip}:3300]"),
        IpAddr::V6(ip) => format!("[v2:[{ip}]:3300]"),
    }
}

/// The start of a configuration file. The caller appends further lines of the section `global`.
pub fn conf_text(fsid: &str, monitors: &[IpAddr]) -> String {
    let addrs: Vec<String> = monitors.iter().copied().map(monitor_addrs).collect();
    format!("[global]\nfsid = {fsid}\nmon_host = {}\n", addrs.join(","))
}

/// A keyring with the key of `entity`, such as `client.drover`.
pub fn keyring_text(entity: &str, key: &str) -> String {
    format!("[{entity}]\nkey = {key}\n")
}

/// The settings of the managed pool `name`, for an agent with this data folder.
pub fn managed_pool(name: &str, data_dir: &Path) -> CephPool {
    let path = |file: &str| data_dir.join(file).display().to_string();
    CephPool {
        name: name.to_owned(),
        conf: path(CLIENT_CONF),
        rbd_pool: RBD_POOL.to_owned(),
        keyring: path(CLIENT_KEYRING),
        user: CLIENT_USER.to_owned(),
        ..CephPool::default()
    }
}

impl StoredCeph {
    /// The Ceph that `ctl ceph join` has set up.
    pub fn managed(&self) -> Option<&CephCluster> {
        self.clusters.iter().find(|cluster| cluster.managed)
    }

    /// Whether `host` holds the maintenance permit.
    pub fn has_permit(&self, host: &str) -> bool {
        self.permit.as_ref().is_some_and(|permit| permit.host == host)
    }
}

impl CephCluster {
    /// The monitors, in any phase.
    pub fn monitors(&self) -> impl Iterator<Item = &CephDaemon> {
        self.daemons.iter().filter(|daemon| !daemon.is_osd())
    }

    /// The OSDs, in any phase.
    pub fn osds(&self) -> impl Iterator<Item = &CephDaemon> {
        self.daemons.iter().filter(|daemon| daemon.is_osd())
    }

    /// Whether a drain of `host` waits for this Ceph.
    pub fn gates(&self, host: &str) -> bool {
        !self.pools.is_empty() && self.daemons.iter().any(|daemon| daemon.host == host)
    }

    /// Whether enough monitors and hosts with disks are ready for the managed pool.
    pub fn is_complete(&self) -> bool {
        let is_ready = |daemon: &&CephDaemon| daemon.phase() == CephPhase::Ready && !daemon.host.is_empty();
        let hosts: BTreeSet<&String> = self.osds().filter(is_ready).map(|osd| &osd.host).collect();
        hosts.len() >= COPIES && self.monitors().filter(is_ready).count() >= MONITORS
    }
}

impl CephDaemon {
    /// Whether this is an OSD, and not a monitor.
    pub fn is_osd(&self) -> bool {
        self.kind() == CephDaemonKind::Osd
    }

    /// Whether the daemon is being removed.
    pub fn is_leaving(&self) -> bool {
        matches!(self.phase(), CephPhase::Leaving | CephPhase::Purging)
    }

    /// The name that users see: `mon.node1`, `osd.3`, or the UUID of an OSD without a number.
    pub fn name(&self) -> String {
        match self.osd {
            _ if !self.is_osd() => format!("mon.{}", self.id),
            Some(number) => format!("osd.{number}"),
            None => self.id.clone(),
        }
    }

    /// Whether `disk` names this OSD: as `3`, as `osd.3`, or by its UUID.
    pub fn is_disk(&self, disk: &str) -> bool {
        let number = disk.strip_prefix("osd.").unwrap_or(disk).parse::<u32>();
        self.is_osd() && (self.id == disk || number.is_ok_and(|number| self.osd == Some(number)))
    }
}

impl CephAction {
    /// Whether the action changes Ceph's daemons or flags, and so needs a deadline.
    pub fn is_change(self) -> bool {
        !matches!(self, Self::Observe | Self::Locate | Self::CheckFencing)
    }
}

impl Host {
    /// The capacity for guests: what the agent offers, without Ceph's memory. Ceph never takes the last MiB, so callers may
    /// divide by the memory.
    pub fn guest_capacity(&self) -> HostCapacity {
        let offered = self.spec.as_ref().and_then(|spec| spec.capacity);
        let mut capacity = offered.unwrap_or_default();
        let reserved_mib = self.ceph.as_ref().map_or(0, |ceph| ceph.memory_mib);
        capacity.memory_mib -= reserved_mib.min(capacity.memory_mib.saturating_sub(1));
        capacity
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = "0f3a5c1e-7b2d-4e6f-8a90-123456789abc";

    #[test]
    fn keys_and_uuids_cannot_add_lines_to_a_file() {
        let key = "A".repeat(38) + "==";
        assert!(is_key(&key) && is_uuid(UUID));
        assert!(!is_key(&format!("{key}\n")) && !is_key(""));
        assert!(!is_uuid(&UUID.replace('c', "\n")) && !is_uuid(&UUID[1..]));
    }

    #[test]
    fn a_disk_is_found_by_number_name_or_uuid() {
        let mut osd = CephDaemon {
            kind: CephDaemonKind::Osd.into(),
            id: UUID.to_owned(),
            ..CephDaemon::default()
        };
        let names = ["0", "osd.0", UUID, "1", ""];
        assert_eq!(
            names.map(|name| osd.is_disk(name)),
            [false, false, true, false, false]
        );
        osd.osd = Some(0);
        assert_eq!(
            names.map(|name| osd.is_disk(name)),
            [true, true, true, false, false]
        );
    }
}
