//! Root's files for Ceph: the configuration, the keyrings, and the additions to systemd, udev and needrestart.
//!
//! They are not part of a package, so another Ceph is not affected, and this one outlives Drover's removal. A setting
//! that existing hosts need must also be added to `deploy/debian/postinst`.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use drover_proto::ceph::conf_text;
use drover_proto::v1::CephIdentity;

use super::identity::{admin_keyring, full_keyring, key_in, setting, with_keys};
use super::state::{Memory, Setup};
use super::tools::{self, conflict};
use crate::failure::Result;
use crate::setup::daemons::systemctl;
use crate::setup::files::{failed, make_dir, put};

pub const CONF: &str = "/etc/ceph/ceph.conf";
pub const ADMIN_KEYRING: &str = "/etc/ceph/ceph.client.admin.keyring";
pub const FULL_KEYRING: &str = "/etc/ceph/drover.keyring";
pub const MONITOR_PORT: u16 = 3300;
/// How to get rid of an earlier Ceph.
pub const START_ANEW: &str = "if that Ceph is no longer needed, stop and disable its units, and move away /etc/ceph and the contents of /var/lib/ceph/mon, mgr and osd";

const FIRST_LINE: &str = "# Written by `ctl ceph join`.\n";
const LAST_LINE: &str = "# Add your own sections below this line. `ctl ceph join` keeps them.\n";
const TIMERS: &str = include_str!("../../../../deploy/ceph/timers.conf");
const DAEMONS: &str = include_str!("../../../../deploy/ceph/daemons.conf");
const UNIT: &str = include_str!("../../../../deploy/ceph/unit.conf");
const ACTIVATE: &str = include_str!("../../../../deploy/ceph/activate.sh");
const UDEV_RULES: &str = include_str!("../../../../deploy/ceph/disks.rules");
const NEEDRESTART: &str = include_str!("../../../../deploy/ceph/needrestart.conf");
/// Clients stall for less time if the monitor stops last.
const AFTER_MONITOR: &str = "\n[Unit]\nAfter=ceph-mon.target\n";
/// After an OSD has stopped, I/O resumes only when the monitors have committed another map. If this monitor left before that,
/// clients would also wait for its lease to expire and for an election. Asking Ceph instead would take longer than this pause.
const LATE_STOP: &str = "ExecStop=-/bin/sleep 5\n";
/// Where distributions have the OSDs' plug-ins. Debian 13's default is a relative path.
const CLASS_DIRS: [&str; 3] = [
    "/usr/lib/x86_64-linux-gnu/rados-classes",
    "/usr/lib64/rados-classes",
    "/usr/lib/rados-classes",
];

/// The configuration of an earlier run; empty if there is none. Refuses any other.
pub fn read() -> Result<String> {
    match fs::read_to_string(CONF) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        Ok(text) if !text.starts_with(FIRST_LINE) => Err(conflict(format!(
            "{CONF} belongs to a Ceph that Drover has not set up; use that Ceph with `ctl pool add`, or move the file away if nothing needs it there"
        ))),
        text => text.map_err(failed(CONF)),
    }
}

/// Writes all files, but keeps intact keyrings, whose keys may be newer than the recorded ones.
pub fn write(setup: &Setup) -> Result<()> {
    write_conf(setup, None)?;
    if admin_key().is_none() {
        install(ADMIN_KEYRING, 0o600, &admin_keyring(&setup.identity))?;
    }
    if with_keys(
        &setup.identity,
        &fs::read_to_string(FULL_KEYRING).unwrap_or_default(),
    )
    .is_none()
    {
        install(FULL_KEYRING, 0o600, &full_keyring(&setup.identity))?;
    }
    fs::create_dir_all("/etc/needrestart").map_err(failed("/etc/needrestart"))?;
    install("/etc/needrestart/conf.d/drover.conf", 0o644, NEEDRESTART)?;
    install("/etc/ceph/drover-activate", 0o755, ACTIVATE)?;
    install("/etc/udev/rules.d/95-drover-ceph.rules", 0o644, UDEV_RULES)?;
    // A host without udev does not need the rule.
    let _ = tools::run(&["udevadm", "control", "--reload", "--timeout", "2"]);
    for (kind, extra) in [("mon", LATE_STOP), ("mgr", AFTER_MONITOR), ("osd", AFTER_MONITOR)] {
        let path = format!("/etc/systemd/system/ceph-{kind}@.service.d/drover.conf");
        install(&path, 0o644, &format!("{UNIT}{extra}"))?;
    }
    systemctl(&["daemon-reload"])
}

/// The administrator's key on this host.
pub fn admin_key() -> Option<String> {
    key_in(&fs::read_to_string(ADMIN_KEYRING).ok()?, "client.admin")
}

/// Writes the configuration with the recorded monitors and the `live` ones. Until those are known, the file keeps its own,
/// because the record may come from an old backup.
pub fn write_conf(setup: &Setup, live: Option<Vec<IpAddr>>) -> Result<()> {
    let old = read()?;
    let mut monitors = live.unwrap_or_else(|| monitors_in(&old));
    monitors.extend(
        setup
            .cluster
            .monitors()
            .filter_map(|monitor| monitor.address.parse::<IpAddr>().ok()),
    );
    monitors.sort_unstable();
    monitors.dedup();
    let own = host_settings(&setup.host, setup.address, setup.memory);
    install(CONF, 0o644, &text(&setup.identity, &monitors, &own, &old))
}

/// Replaces a file durably, and creates its folder.
pub fn install(path: &str, mode: u32, content: &str) -> Result<()> {
    let (folder, _) = path.rsplit_once('/').unwrap_or_default();
    if !Path::new(folder).exists() {
        make_dir(folder, 0o755)?;
        sync_folder(&format!("{folder}/.."))?;
    }
    put(path, mode, content)?;
    sync_folder(folder)
}

pub fn sync_folder(folder: &str) -> Result<()> {
    File::open(folder)
        .and_then(|folder| folder.sync_all())
        .map_err(failed(folder))
}

fn monitors_in(conf: &str) -> Vec<IpAddr> {
    let ip = |addrs: &str| {
        let addr: SocketAddr = addrs.strip_prefix("[v2:")?.strip_suffix(']')?.parse().ok()?;
        Some(addr.ip())
    };
    setting(conf, "mon_host")
        .unwrap_or_default()
        .split(',')
        .filter_map(ip)
        .collect()
}

fn text(identity: &CephIdentity, monitors: &[IpAddr], own: &str, old: &str) -> String {
    let mut global = conf_text(&identity.fsid, monitors);
    if !identity.network.is_empty() {
        global += &format!("public_network = {}\n", identity.network);
    }
    let (_, kept) = old.split_once(LAST_LINE).unwrap_or_default();
    format!("{FIRST_LINE}{global}{TIMERS}{DAEMONS}{own}\n{LAST_LINE}{kept}")
}

/// The end of the section `global`, and the daemons' sections.
fn host_settings(host: &str, address: IpAddr, memory: Memory) -> String {
    let (ip, family) = match address {
        IpAddr::V4(ip) => (ip.to_string(), ""),
        IpAddr::V6(ip) => (format!("[{ip}]"), "ms_bind_ipv4 = false\nms_bind_ipv6 = true\n"),
    };
    let mut text = format!(
        "{family}\n\
         [mon]\npublic_addr = v2:{ip}:{MONITOR_PORT}\n\n\
         [mgr]\npublic_addr = {ip}\n\n\
         [osd]\npublic_addr = {ip}\ncrush_location = root=default host={host}\nosd_memory_target = {}\n",
        memory.osd_target_mib() << 20
    );
    if let Some(dir) = CLASS_DIRS.iter().find(|dir| Path::new(dir).exists()) {
        text += &format!("osd_class_dir = {dir}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_is_read_back_and_keeps_the_administrators_lines() {
        let identity = CephIdentity {
            network: "fd00::/64".to_owned(),
            ..Default::default()
        };
        let monitors = ["10.0.0.1", "fd00::2"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let own = host_settings("node2", monitors[1], Memory { total_mib: 8192 });
        let edited = text(&identity, &monitors, &own, "") + "[osd]\ndebug_osd = 5\n";
        assert_eq!(text(&identity, &monitors, &own, &edited), edited);
        assert_eq!(monitors_in(&edited), monitors);
        assert_eq!(setting(&edited, "public_network"), Some("fd00::/64"));
        assert_eq!(setting(&edited, "public_addr"), Some("v2:[fd00::2]:3300"));
        assert_eq!(setting(&edited, "osd_memory_target"), Some("1073741824"));
        assert_eq!(setting(&edited, "bluestore_elastic_shared_blobs"), Some("false"));
    }

    /// Runs the package's step for Ceph with `etc` in place of /etc.
    fn install_package(etc: &Path) {
        const POSTINST: &str = include_str!("../../../../deploy/debian/postinst");
        let (_, rest) = POSTINST.split_once("complete_ceph_files() {").unwrap();
        let (body, _) = rest.split_once("\n}\n").unwrap();
        let script = format!("step() {{{}\n}}\nstep", body.replace("/etc/", "./"));
        let mut shell = std::process::Command::new("sh");
        let ended = shell.args(["-c", &script]).current_dir(etc).output().unwrap();
        assert!(ended.status.success(), "{ended:?}");
    }

    #[test]
    fn the_package_gives_an_existing_host_the_settings_of_a_new_one() {
        /// The names in `daemons.conf` of release 0.3.0.
        const RELEASED: [&str; 11] = [
            "ms_bind_msgr1",
            "auth_allow_insecure_global_id_reclaim",
            "osd_pool_default_size",
            "osd_pool_default_min_size",
            "osd_pool_default_pg_autoscale_mode",
            "mon_data_avail_crit",
            "mon_data_avail_warn",
            "mgr_initial_modules",
            "mgr_disabled_modules",
            "osd_beacon_report_interval",
            "mon_osd_report_timeout",
        ];
        let is_new =
            |line: &&str| !line.starts_with('#') && !RELEASED.iter().any(|name| line.starts_with(name));
        let added: Vec<&str> = DAEMONS.lines().filter(is_new).collect();
        assert!(added.contains(&"ms_service_mode = secure") && added.contains(&"mgr_pool = false"));
        let own = "[global]\nms_client_mode = secure crc\n";
        let new = text(&CephIdentity::default(), &[], "", "") + own;
        let old: String = new
            .split_inclusive('\n')
            .filter(|line| !added.contains(&line.trim_end()))
            .collect();

        let etc = tempfile::tempdir().unwrap();
        let conf = etc.path().join("ceph/ceph.conf");
        fs::create_dir(etc.path().join("ceph")).unwrap();
        fs::write(&conf, &old).unwrap();
        for _ in 0..2 {
            install_package(etc.path());
        }
        let sorted = |text: &str| {
            let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
            lines.sort_unstable();
            lines
        };
        let completed = fs::read_to_string(&conf).unwrap();
        assert_eq!(sorted(&completed), sorted(&new));
        assert!(completed.starts_with(&format!("{FIRST_LINE}[global]\n")) && completed.ends_with(own));
        let exclusion = fs::read_to_string(etc.path().join("needrestart/conf.d/drover.conf"));
        assert_eq!(exclusion.unwrap(), NEEDRESTART);

        let foreign = old.replace(FIRST_LINE, "");
        fs::write(&conf, &foreign).unwrap();
        install_package(etc.path());
        assert_eq!(fs::read_to_string(&conf).unwrap(), foreign);
    }

    #[test]
    fn a_manager_is_stopped_only_with_its_removed_monitor() {
        const REMOVED: &str = r#"{"fsid":"a","mons":[{"name":"node2"}]}"#;
        const PRESENT: &str = r#"{"fsid":"a","mons":[{"name":"node1"}]}"#;
        // These functions replace the script's calls to Ceph and systemd.
        const MOCKS: &str = r#"timeout() { echo "$MAP"; }; systemctl() { echo "$@"; }"#;
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("drover")).unwrap();
        for file in ["ceph.conf", "mon.node1", "drover/mon.node1", "drover/mgr.node1"] {
            fs::write(dir.path().join(file), "").unwrap();
        }
        let script = ACTIVATE
            .replace("/etc/ceph", ".")
            .replace("/run/drover-ceph", ".");
        for (map, code, calls) in [
            (REMOVED, 1, "--no-block stop ceph-mgr@node1\n"),
            (PRESENT, 0, ""),
            ("", 0, ""),
        ] {
            let ended = std::process::Command::new("sh")
                .arg("-c")
                .arg(format!("{MOCKS}\n{script}"))
                .args(["drover-activate", "mon", "node1"])
                .env("MAP", map)
                .current_dir(dir.path())
                .output()
                .unwrap();
            assert_eq!(ended.status.code(), Some(code), "{ended:?}");
            assert_eq!(String::from_utf8_lossy(&ended.stdout), calls);
        }
    }
}
