//! The JSON output of Ceph's commands, from version 16 on. Fields that decide about safety have no defaults.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use drover_proto::ceph::is_uuid;
use drover_proto::v1::{CephHealth, CephMonitor, CephOsd, CephProblem, CephUsage};
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// Longest text of Ceph that is passed on, in characters.
pub(super) const TEXT_CHARS_MAX: usize = 256;
/// Most health checks, flags or managers that are passed on.
const LIST_MAX: usize = 128;
/// The UUID of every destroyed OSD.
const NIL_UUID: &str = "00000000-0000-0000-0000-000000000000";

/// Parses Ceph's JSON. Ceph can print a ratio as a bare `inf` or `nan`, which is read as 0.
pub(super) fn parse<T: DeserializeOwned>(output: &[u8]) -> serde_json::Result<T> {
    let mut bytes = output.to_vec();
    let (mut at, mut is_in_string) = (0, false);
    while at < bytes.len() {
        match bytes[at..] {
            [b'\\', ..] => at += 1,
            [b'"', ..] => is_in_string = !is_in_string,
            [b'i', b'n', b'f', ..] | [b'n', b'a', b'n', ..] if !is_in_string => {
                bytes[at..at + 3].copy_from_slice(b"0.0");
            }
            _ => {}
        }
        at += 1;
    }
    serde_json::from_str(&String::from_utf8_lossy(&bytes))
}

/// Shortens a text, and replaces its control characters.
pub(super) fn printable(text: &str) -> String {
    let start: String = text.trim().chars().take(TEXT_CHARS_MAX).collect();
    start.replace(char::is_control, " ")
}

fn names<'a>(all: impl Iterator<Item = &'a str>) -> Vec<String> {
    all.filter(|name| !name.is_empty())
        .take(LIST_MAX)
        .map(printable)
        .collect()
}

/// `ceph status`
#[derive(Deserialize)]
pub(super) struct Status {
    health: Health,
    quorum_names: Vec<String>,
    mgrmap: ManagerSummary,
    pgmap: GroupSummary,
}

#[derive(Deserialize)]
struct Health {
    checks: BTreeMap<String, Check>,
}

#[derive(Deserialize)]
struct Check {
    severity: String,
    summary: CheckSummary,
    #[serde(default)]
    muted: bool,
}

#[derive(Deserialize)]
struct CheckSummary {
    message: String,
}

#[derive(Deserialize)]
struct ManagerSummary {
    available: bool,
}

#[derive(Deserialize)]
struct GroupSummary {
    #[serde(default)]
    pgs_by_state: Vec<Groups>,
    num_pgs: u32,
    bytes_total: u64,
    bytes_used: u64,
    /// Ceph omits it if it is 0.
    #[serde(default)]
    unfound_objects: u64,
}

#[derive(Deserialize)]
struct Groups {
    /// Such as `active+clean`.
    state_name: String,
    count: u32,
}

impl Status {
    pub(super) fn has_manager(&self) -> bool {
        self.mgrmap.available
    }

    pub(super) fn checks(&self) -> Vec<CephProblem> {
        let unmuted = self.health.checks.iter().filter(|(_, check)| !check.muted);
        let problems = unmuted.map(|(code, check)| CephProblem {
            code: printable(code),
            severity: match check.severity.as_str() {
                "HEALTH_ERR" => CephHealth::Error.into(),
                _ => CephHealth::Warning.into(),
            },
            message: printable(&check.summary.message),
            remedy: String::new(),
        });
        problems.take(LIST_MAX).collect()
    }

    pub(super) fn usage(&self) -> CephUsage {
        let mut usage = CephUsage {
            size_bytes: self.pgmap.bytes_total,
            used_bytes: self.pgmap.bytes_used,
            placement_groups: self.pgmap.num_pgs,
            inactive_groups: self.pgmap.num_pgs,
            unfound_objects: self.pgmap.unfound_objects,
            ..CephUsage::default()
        };
        for Groups { state_name, count } in &self.pgmap.pgs_by_state {
            let is = |wanted: &str| state_name.split('+').any(|state| state == wanted);
            // It takes two hosts to report an OSD as down. With only one left, its groups stay active, but become laggy.
            if is("active") && !is("stale") && !is("laggy") {
                usage.inactive_groups = usage.inactive_groups.saturating_sub(*count);
            }
            if is("degraded") || is("undersized") {
                usage.degraded_groups = usage.degraded_groups.saturating_add(*count);
            }
            if is("recovering") || is("recovery_wait") || is("backfilling") || is("backfill_wait") {
                usage.recovering_groups = usage.recovering_groups.saturating_add(*count);
            }
        }
        usage
    }
}

#[derive(Deserialize)]
struct Addresses {
    addrvec: Vec<Address>,
}

#[derive(Deserialize)]
struct Address {
    addr: String,
}

impl Addresses {
    fn ip(&self) -> Option<IpAddr> {
        let first = self
            .addrvec
            .iter()
            .find_map(|entry| entry.addr.parse::<SocketAddr>().ok());
        first.map(|addr| addr.ip())
    }
}

fn ip_text(ip: Option<IpAddr>) -> String {
    ip.map(|ip| ip.to_string()).unwrap_or_default()
}

/// `ceph mon dump`
#[derive(Deserialize)]
pub(super) struct MonitorMap {
    mons: Vec<Monitor>,
}

#[derive(Deserialize)]
struct Monitor {
    name: String,
    public_addrs: Addresses,
}

impl MonitorMap {
    pub(super) fn monitors(&self, status: &Status, clocks: &Clocks) -> Vec<CephMonitor> {
        let describe = |monitor: &Monitor| CephMonitor {
            name: printable(&monitor.name),
            address: ip_text(monitor.public_addrs.ip()),
            in_quorum: status.quorum_names.contains(&monitor.name),
            clock_skew_ms: (clocks.time_skew_status.get(&monitor.name))
                .map(|clock| (clock.skew * 1e3) as i32),
        };
        let mut monitors: Vec<CephMonitor> = self.mons.iter().map(describe).collect();
        monitors.sort_by(|one, other| one.name.cmp(&other.name));
        monitors
    }
}

/// `ceph time-sync-status`
#[derive(Default, Deserialize)]
pub(super) struct Clocks {
    /// By monitor. Ceph omits it until the first measurement after an election.
    #[serde(default)]
    time_skew_status: BTreeMap<String, Clock>,
}

#[derive(Deserialize)]
struct Clock {
    /// Seconds ahead of the leading monitor.
    skew: f64,
}

/// `ceph config show`: the settings of a running daemon that do not have their defaults.
#[derive(Default, Deserialize)]
pub(super) struct RunningSettings(Vec<Setting>);

#[derive(Deserialize)]
struct Setting {
    name: String,
    value: String,
}

impl RunningSettings {
    /// Whether an OSD accepts only encrypted connections, from clients and from other OSDs. `None`: it has not reported
    /// its settings to this manager yet.
    pub(super) fn encrypts(&self) -> Option<bool> {
        let is_secure = |name: &str| {
            self.0
                .iter()
                .any(|setting| setting.name == name && setting.value == "secure")
        };
        (!self.0.is_empty()).then(|| is_secure("ms_service_mode") && is_secure("ms_cluster_mode"))
    }
}

/// `ceph osd dump`
#[derive(Deserialize)]
pub(super) struct OsdMap {
    pub(super) fsid: String,
    pub(super) epoch: u64,
    /// Separated by commas.
    flags: String,
    osds: Vec<Osd>,
    crush_node_flags: BTreeMap<String, Vec<String>>,
    device_class_flags: BTreeMap<String, Vec<String>>,
}

#[derive(Deserialize)]
pub(super) struct Osd {
    #[serde(rename = "osd")]
    pub(super) number: u32,
    uuid: String,
    up: u8,
    r#in: u8,
    /// Epoch of the last start; 0 if there was none.
    up_from: u64,
    down_at: u64,
    public_addrs: Addresses,
    state: Vec<String>,
}

impl OsdMap {
    pub(super) fn flags(&self) -> Vec<String> {
        names(self.flags.split(','))
    }

    /// The OSDs, CRUSH nodes and device classes that have the flag `nodown`, named as for `ceph osd unset-group`.
    pub(super) fn nodown(&self) -> Vec<String> {
        let is_set = |flags: &[String]| flags.iter().any(|flag| flag == "nodown");
        let osds = self.identified().filter(|osd| is_set(&osd.state));
        let groups = self.crush_node_flags.iter().chain(&self.device_class_flags);
        osds.map(|osd| format!("osd.{}", osd.number))
            .chain(
                groups
                    .filter(|(_, flags)| is_set(flags))
                    .map(|(name, _)| printable(name)),
            )
            .take(LIST_MAX)
            .collect()
    }

    /// The OSDs with these UUIDs. Those that no longer exist are left out.
    pub(super) fn select(&self, uuids: &[String]) -> Vec<&Osd> {
        self.identified()
            .filter(|osd| uuids.contains(&osd.uuid))
            .collect()
    }

    /// All OSDs by their numbers.
    pub(super) fn describe(&self) -> BTreeMap<u32, CephOsd> {
        self.identified()
            .map(|osd| (osd.number, osd.describe()))
            .collect()
    }

    fn identified(&self) -> impl Iterator<Item = &Osd> {
        self.osds
            .iter()
            .filter(|osd| is_uuid(&osd.uuid) && osd.uuid != NIL_UUID)
    }
}

impl Osd {
    pub(super) fn is_up(&self) -> bool {
        self.up != 0
    }

    pub(super) fn is_in(&self) -> bool {
        self.r#in != 0
    }

    fn describe(&self) -> CephOsd {
        // The leader purges an OSD without an address unchecked, so one that has ever started always gets an address.
        let unknown = (self.up_from > 0).then_some(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        CephOsd {
            number: self.number,
            uuid: self.uuid.clone(),
            address: ip_text(self.public_addrs.ip().or(unknown)),
            up: self.is_up(),
            is_in: self.is_in(),
            noout: self.state.iter().any(|state| state == "noout"),
            down_at: self.down_at,
            ..CephOsd::default()
        }
    }
}

/// `ceph mgr dump`
#[derive(Default, Deserialize)]
pub(super) struct ManagerMap {
    active_name: String,
    standbys: Vec<Standby>,
}

#[derive(Deserialize)]
struct Standby {
    name: String,
}

impl ManagerMap {
    /// The running managers, the active one first.
    pub(super) fn names(&self) -> Vec<String> {
        let standbys = self.standbys.iter().map(|standby| standby.name.as_str());
        names(std::iter::once(self.active_name.as_str()).chain(standbys))
    }
}

/// `ceph osd safe-to-destroy`. In this format, the command succeeds even if no OSD is safe.
#[derive(Deserialize)]
pub(super) struct DestroyReport {
    pub(super) safe_to_destroy: Vec<u32>,
    /// OSDs to which placement groups are mapped.
    #[serde(default)]
    pub(super) active: Vec<u32>,
}

/// `ceph osd df`
#[derive(Default, Deserialize)]
pub(super) struct DiskUsages {
    nodes: Vec<DiskUsage>,
}

#[derive(Deserialize)]
struct DiskUsage {
    id: u32,
    kb: u64,
    kb_used: u64,
    pgs: u32,
}

impl DiskUsages {
    pub(super) fn add_to(&self, osds: &mut BTreeMap<u32, CephOsd>) {
        for usage in &self.nodes {
            if let Some(osd) = osds.get_mut(&usage.id) {
                osd.size_bytes = usage.kb.saturating_mul(1024);
                osd.used_bytes = usage.kb_used.saturating_mul(1024);
                osd.placement_groups = usage.pgs;
            }
        }
    }
}

/// An entry of `ceph osd metadata`. An OSD that has never started has only `id`.
#[derive(Deserialize)]
pub(super) struct Metadata {
    id: u32,
    /// The kernel's names of the disks that have the data, separated by commas.
    #[serde(default)]
    bluestore_bdev_devices: String,
    /// Entries of the form `sdb=VENDOR_MODEL_SERIAL`, separated by commas.
    #[serde(default)]
    device_ids: String,
    #[serde(default)]
    ceph_version_short: String,
}

impl Metadata {
    pub(super) fn add_to(&self, osds: &mut BTreeMap<u32, CephOsd>) {
        let Some(osd) = osds.get_mut(&self.id) else {
            return;
        };
        osd.version = printable(&self.ceph_version_short);
        if let Some(disk) = self
            .bluestore_bdev_devices
            .split(',')
            .find(|name| !name.is_empty())
        {
            osd.device = printable(&format!("/dev/{disk}"));
            // Keep the whole ID, because a serial number may contain underscores too.
            let id = self
                .device_ids
                .split(',')
                .find_map(|id| id.strip_prefix(disk)?.strip_prefix('='));
            osd.serial = printable(id.unwrap_or_default());
        }
    }
}
