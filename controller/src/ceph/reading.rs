//! One observation of a Ceph, checked and bounded, with the questions that it answers.

use std::time::{Duration, Instant};

use drover_proto::ceph::is_uuid;
use drover_proto::v1::{
    CallCephRequest, CephCluster, CephDaemon, CephDaemonKind, CephMonitor, CephObservation, CephOsd,
    CephPhase, CephQuestion,
};
use drover_proto::{ApiError, Code};

use crate::machine_ip::machine_ip;

/// Maximum number of monitors, managers, flags and health checks. Real clusters have far fewer.
const LIST_MAX: usize = 128;
/// Maximum length of a name, a device or a serial number, in bytes.
const NAME_BYTES_MAX: usize = 128;
/// Maximum length of a message, in bytes.
const MESSAGE_BYTES_MAX: usize = 1_024;
/// Ceph's default for `osd_heartbeat_grace`.
const DEFAULT_GRACE: Duration = Duration::from_secs(20);
const GRACE_MAX: Duration = Duration::from_secs(600);
/// Ceph's managers can answer from old statistics for ten seconds after the heartbeat grace.
const STATISTICS_DELAY: Duration = Duration::from_secs(11);
/// Maximum distance of a monitor's clock from the median, in ms. With the managed Ceph's lease of 1.5 s, a monitor holds
/// requests at times when it is 600 ms ahead of the leading one, and always when it is 1.5 s ahead.
const CLOCK_SKEW_MS_MAX: u32 = 300;

#[derive(Clone, Debug)]
pub(crate) struct Reading {
    /// Start of the call. Ceph's answer is at least this recent.
    pub(super) began: Instant,
    pub(super) arrived: Instant,
    /// The observation, with its OSDs sorted by UUID.
    pub(super) map: CephObservation,
    /// UUIDs of the OSDs that have gone down since the previous reading, even if they are up again.
    pub(super) newly_down: Vec<String>,
    questions: Vec<CephQuestion>,
    with_disks: bool,
}

impl Reading {
    /// Rejects the whole answer if a daemon is malformed, because a skipped daemon would count as removed.
    pub(super) fn new(
        request: &CallCephRequest,
        mut map: CephObservation,
        previous: Option<&Self>,
        began: Instant,
        arrived: Instant,
    ) -> Result<Self, ApiError> {
        let has_name = |monitor: &CephMonitor| {
            (1..=NAME_BYTES_MAX).contains(&monitor.name.len())
                && monitor.name.bytes().all(|byte| byte.is_ascii_graphic())
        };
        let is_valid = is_uuid(&map.fsid)
            && (1..=LIST_MAX).contains(&map.monitors.len())
            && map.monitors.iter().all(has_name)
            && map.osds.iter().all(|osd| is_uuid(&osd.uuid));
        if !is_valid {
            return Err(ApiError::new(
                Code::CephUnavailable,
                "the agent's answer is malformed",
            ));
        }
        sanitize(&mut map);
        let mut newly_down = Vec::new();
        for osd in &mut map.osds {
            let Some(before) = previous.and_then(|previous| previous.osd(&osd.uuid)) else {
                continue;
            };
            if before.down_at != osd.down_at || (before.up && !osd.up) {
                newly_down.push(osd.uuid.clone());
            }
            // Only a restart changes the setting. The problem lasts until the restarted OSD is known to encrypt.
            let still_holds = |encrypts: &bool| !encrypts || before.down_at == osd.down_at;
            osd.encrypts = osd.encrypts.or(before.encrypts.filter(still_holds));
            if !request.with_disks {
                (osd.size_bytes, osd.used_bytes) = (before.size_bytes, before.used_bytes);
                osd.placement_groups = before.placement_groups;
                osd.device.clone_from(&before.device);
                osd.serial.clone_from(&before.serial);
                osd.version.clone_from(&before.version);
            }
        }
        let questions = request.questions.clone();
        Ok(Self {
            began,
            arrived,
            map,
            newly_down,
            questions,
            with_disks: request.with_disks,
        })
    }

    pub(super) fn osd(&self, uuid: &str) -> Option<&CephOsd> {
        let at = self.map.osds.binary_search_by(|osd| osd.uuid.as_str().cmp(uuid));
        self.map.osds.get(at.ok()?)
    }

    /// The OSD, unless it has never started and so has no data.
    pub(super) fn started_osd(&self, uuid: &str) -> Option<&CephOsd> {
        self.osd(uuid)
            .filter(|osd| osd.up || osd.down_at > 0 || !osd.address.is_empty())
    }

    /// Whether the OSD is up, or the monitor is in the quorum. `None`: Ceph does not have the daemon.
    pub(super) fn is_up(&self, daemon: &CephDaemon) -> Option<bool> {
        if daemon.is_osd() {
            return self.osd(&daemon.id).map(|osd| osd.up);
        }
        let monitor = self.map.monitors.iter().find(|monitor| monitor.name == daemon.id);
        monitor.map(|monitor| monitor.in_quorum)
    }

    /// Ceph's daemons as ready records without a host.
    pub(super) fn daemons(&self) -> impl Iterator<Item = CephDaemon> {
        let monitors = self
            .map
            .monitors
            .iter()
            .map(|monitor| ready(CephDaemonKind::Monitor, &monitor.name, &monitor.address));
        monitors.chain(self.map.osds.iter().map(|osd| CephDaemon {
            osd: Some(osd.number),
            device: osd.device.clone(),
            serial: osd.serial.clone(),
            size_bytes: osd.size_bytes,
            ..ready(CephDaemonKind::Osd, &osd.uuid, &osd.address)
        }))
    }

    /// Ceph's answer. `None`: the question was not asked.
    pub(super) fn answer(&self, question: &CephQuestion) -> Option<bool> {
        if question.osds.is_empty() {
            return Some(true);
        }
        let at = self.questions.iter().position(|asked| asked == question)?;
        self.map.answers.get(at).map(|answer| answer.yes)
    }

    /// Whether dead OSDs stay up in the map, and so count as copies in all answers.
    pub(super) fn hides_failures(&self) -> bool {
        self.has_global_nodown() || !self.map.nodown.is_empty()
    }

    fn has_global_nodown(&self) -> bool {
        self.map.flags.iter().any(|flag| flag == "nodown")
    }

    /// The command that clears the flag `nodown`, if it is set anywhere.
    pub(super) fn nodown_remedy(&self) -> Option<String> {
        if self.has_global_nodown() {
            return Some("ceph osd unset nodown".to_owned());
        }
        self.group_nodown_remedy()
    }

    /// The command that clears the flag `nodown` of single OSDs, hosts and device classes, if any has it.
    pub(super) fn group_nodown_remedy(&self) -> Option<String> {
        let flagged = &self.map.nodown;
        (!flagged.is_empty()).then(|| format!("ceph osd unset-group nodown {}", flagged.join(" ")))
    }

    /// Whether the OSDs that are up serve all data.
    pub(super) fn is_available(&self) -> bool {
        // The monitors keep the statistics of a lost manager. Only a command for the manager reveals the loss.
        let needs_manager = |question: &CephQuestion| {
            question.destroy && question.osds.iter().any(|osd| self.osd(osd).is_some())
        };
        let is_confirmed = self.with_disks || self.questions.iter().any(needs_manager);
        is_confirmed
            && !self.hides_failures()
            && self.map.usage.is_some_and(|usage| {
                usage.placement_groups > 0 && usage.inactive_groups == 0 && usage.unfound_objects == 0
            })
    }

    /// The monitors whose clocks are wrong, each with its distance from the median in ms. Ceph measures from the leading
    /// monitor, whose own clock may be the wrong one.
    pub(super) fn wrong_clocks(&self) -> Vec<(&str, u32)> {
        let members = self.map.monitors.iter().filter(|monitor| monitor.in_quorum);
        let mut skews: Vec<(i32, &str)> = members
            .filter_map(|monitor| Some((monitor.clock_skew_ms?, monitor.name.as_str())))
            .collect();
        skews.sort_unstable();
        let median = skews
            .get(skews.len().saturating_sub(1) / 2)
            .map_or(0, |(skew, _)| *skew);
        let distances = skews
            .into_iter()
            .map(|(skew, name)| (name, skew.abs_diff(median)));
        distances.filter(|(_, ms)| *ms > CLOCK_SKEW_MS_MAX).collect()
    }

    /// Whether the monitors have a quorum once `removed` have left the map, and while `stopped` do not run. A monitor with
    /// a wrong clock does not count.
    pub(super) fn has_quorum_without(&self, removed: &[&str], stopped: &[&str]) -> bool {
        let rest = self
            .map
            .monitors
            .iter()
            .filter(|monitor| !removed.contains(&monitor.name.as_str()));
        let mut unusable = stopped.to_vec();
        unusable.extend(self.wrong_clocks().into_iter().map(|(name, _)| name));
        let working = rest
            .clone()
            .filter(|monitor| monitor.in_quorum && !unusable.contains(&monitor.name.as_str()));
        working.count() * 2 > rest.count()
    }

    /// Whether this reading reflects every failure from before `since`.
    pub(super) fn ends_quiet_period(&self, record: &CephCluster, since: Instant) -> bool {
        let grace = match Duration::from_millis(self.map.heartbeat_grace_ms).min(GRACE_MAX) {
            grace if record.managed && !grace.is_zero() => grace,
            // The daemons of another Ceph need not have the client's configuration.
            grace => grace.max(DEFAULT_GRACE),
        };
        self.began >= since + grace + STATISTICS_DELAY
    }
}

fn ready(kind: CephDaemonKind, id: &str, address: &str) -> CephDaemon {
    let ip = machine_ip(address).filter(|ip| !ip.is_unspecified());
    CephDaemon {
        kind: kind.into(),
        id: id.to_owned(),
        phase: CephPhase::Ready.into(),
        address: ip.map(|ip| ip.to_string()).unwrap_or_default(),
        ..CephDaemon::default()
    }
}

fn sanitize(map: &mut CephObservation) {
    map.osds.sort_by(|one, other| one.uuid.cmp(&other.uuid));
    map.osds.dedup_by(|one, other| one.uuid == other.uuid);
    for osd in &mut map.osds {
        for text in [
            &mut osd.address,
            &mut osd.device,
            &mut osd.serial,
            &mut osd.version,
        ] {
            *text = bounded(text, NAME_BYTES_MAX);
        }
    }
    map.monitors.sort_by(|one, other| one.name.cmp(&other.name));
    map.monitors.dedup_by(|one, other| one.name == other.name);
    map.flags.truncate(LIST_MAX);
    map.nodown.truncate(LIST_MAX);
    for name in &mut map.nodown {
        *name = bounded(name, NAME_BYTES_MAX);
    }
    map.managers.truncate(LIST_MAX);
    map.checks.truncate(LIST_MAX);
    for check in &mut map.checks {
        check.code = bounded(&check.code, NAME_BYTES_MAX).to_ascii_uppercase();
        check.message = printable(&check.message);
    }
}

fn bounded(text: &str, bytes_max: usize) -> String {
    let kept = text
        .char_indices()
        .take_while(|(at, character)| at + character.len_utf8() <= bytes_max);
    kept.map(|(_, character)| if character.is_control() { ' ' } else { character })
        .collect()
}

/// Shortens a message of Ceph or of an agent, and replaces its control characters.
pub(crate) fn printable(message: &str) -> String {
    bounded(message, MESSAGE_BYTES_MAX)
}

/// The names of the monitors on `host`.
pub(super) fn monitors_on<'a>(record: &'a CephCluster, host: &str) -> Vec<&'a str> {
    let own = record.monitors().filter(|monitor| monitor.host == host);
    own.map(|monitor| monitor.id.as_str()).collect()
}

/// Asks whether all OSDs of `host` may stop together.
pub(super) fn stop_question(record: &CephCluster, host: &str) -> CephQuestion {
    let own = record.osds().filter(|osd| osd.host == host);
    CephQuestion {
        osds: own.map(|osd| osd.id.clone()).collect(),
        destroy: false,
    }
}

/// Asks whether Ceph has all copies without these OSDs.
pub(crate) fn destroy_question(osds: &[&CephDaemon]) -> CephQuestion {
    CephQuestion {
        osds: osds.iter().map(|osd| osd.id.clone()).collect(),
        destroy: true,
    }
}

/// The stored record of a daemon from [`Reading::daemons`].
pub(super) fn recorded<'a>(record: &'a CephCluster, found: &CephDaemon) -> Option<&'a CephDaemon> {
    let at = record
        .daemons
        .binary_search_by(|daemon| (daemon.kind, &daemon.id).cmp(&(found.kind, &found.id)));
    record.daemons.get(at.ok()?)
}

/// Names a daemon and its host, such as "osd.2 on node3".
pub(super) fn with_host(daemon: &CephDaemon) -> String {
    match daemon.host.as_str() {
        "" => daemon.name(),
        host => format!("{} on {host}", daemon.name()),
    }
}

/// Like [`with_host`], with the disk's device and serial number if they are known.
pub(super) fn with_disk(daemon: &CephDaemon) -> String {
    let name = with_host(daemon);
    match (daemon.device.as_str(), daemon.serial.as_str()) {
        ("", "") => name,
        (device, "") => format!("{name} ({device})"),
        ("", serial) => format!("{name} (serial number {serial})"),
        (device, serial) => format!("{name} ({device}, serial number {serial})"),
    }
}
