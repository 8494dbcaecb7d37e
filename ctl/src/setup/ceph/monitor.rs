//! Creates Ceph or connects to it, and sets up this host's monitor and manager.

use std::net::{IpAddr, TcpListener};
use std::path::Path;

use drover_proto::ceph::{MONITORS, monitor_addrs};
use drover_proto::v1::{CephCluster, CephDaemon, CephDaemonKind, CephPhase, JoinCephRequest};

use super::config::{self, CONF, FULL_KEYRING, MONITOR_PORT, START_ANEW};
use super::identity;
use super::maps::{self, Monitor, MonitorMap};
use super::rotation;
use super::state::Setup;
use super::tools::{self, conflict};
use super::units::Unit;
use crate::failure::Result;
use crate::setup::daemon_files::read_untrusted;
use crate::setup::files::failed;
use crate::setup::machine::unfit;

const KEYRING_BYTES_MAX: u64 = 4 << 10;
const NEEDS_QUORUM: &str = "a majority of the monitors must answer at port 3300. If their data is lost, follow \"Rebuilding all monitors\" in the manual";

/// Whether this host will have a monitor. Refuses if it could not start.
pub fn check(setup: &Setup, extra: bool) -> Result<bool> {
    let is_wanted = setup.monitor().is_some() || extra || lacks_monitors(&setup.cluster);
    if is_wanted && !has_folder(&setup.host) {
        TcpListener::bind((setup.address, MONITOR_PORT)).map_err(|error| {
            unfit(format!(
                "port {MONITOR_PORT}: {error}; `ss -ltnp` shows which program has it"
            ))
        })?;
    }
    Ok(is_wanted)
}

/// Afterwards Ceph answers this host's `ceph` command.
pub async fn set_up(setup: &mut Setup, extra: bool) -> Result<()> {
    if !setup.cluster.managed {
        record_identity(setup).await?;
    }
    setup.out.note(&format!("writing {CONF}"));
    config::write(setup)?;
    // Ceph may answer only after this host's existing monitor has started.
    let has_monitor = setup.monitor().is_some() && has_folder(&setup.host);
    let is_founded = (setup.cluster.monitors()).any(|monitor| monitor.phase() != CephPhase::Joining);
    if is_founded && !has_monitor {
        (rotation::follow(setup, None).await).map_err(|failure| failure.followed_by(NEEDS_QUORUM))?;
    }
    if setup.monitor().is_none() {
        apply(setup, extra).await?;
    }
    let map = match setup.monitor().cloned() {
        Some(record) => start(setup, &record).await?,
        None => MonitorMap::read(&setup.identity.fsid)?,
    };
    config::write_conf(
        setup,
        Some(map.mons.iter().filter_map(Monitor::address).collect()),
    )
}

/// Proposes a new Ceph, or the one in this host's files after the cluster was restored from an older backup.
async fn record_identity(setup: &mut Setup) -> Result<()> {
    let known = setup.identity.clone();
    let mut request = JoinCephRequest::default();
    if known.fsid.is_empty() {
        setup.out.note("creating Ceph's keys");
        request.identity = Some(identity::generate(&known.network)?);
    } else {
        setup
            .out
            .note(&format!("recording Ceph {} from {CONF}", known.fsid));
        let keyring = std::fs::read_to_string(FULL_KEYRING).map_err(failed(FULL_KEYRING))?;
        let found = identity::with_keys(&known, &keyring);
        request.identity = Some(found.ok_or_else(|| {
            unfit(format!(
                "{FULL_KEYRING} lacks a key; copy it from another host of this Ceph"
            ))
        })?);
        let map = MonitorMap::read(&known.fsid).map_err(|failure| failure.followed_by(START_ANEW))?;
        let ready =
            |monitor: &Monitor| Some(record(setup, &monitor.name, monitor.address()?, CephPhase::Ready));
        request.daemons = map.mons.iter().filter_map(ready).collect();
    }
    setup.record(request).await?;
    if setup.identity.network != known.network {
        return Err(conflict(
            "another host has just created Ceph in another network; repeat this command".to_owned(),
        ));
    }
    Ok(())
}

/// Asks the cluster for a monitor on this host, which it grants while Ceph has too few.
async fn apply(setup: &mut Setup, mut extra_monitor: bool) -> Result<()> {
    let host = setup.host.as_str();
    if has_folder(host) {
        let map = MonitorMap::read(&setup.identity.fsid)?;
        if map.mons.iter().any(|monitor| monitor.name == host) {
            extra_monitor = true;
        } else {
            // A removed monitor cannot return with its old data.
            setup.out.note(&format!("stopping the removed mon.{host}"));
            Unit::new("mgr", host).retire()?;
            Unit::new("mon", host).retire()?;
            tools::folders("set_monitor_aside", &[host], "")?;
        }
    }
    if extra_monitor || lacks_monitors(&setup.cluster) {
        let daemons = vec![record(setup, host, setup.address, CephPhase::Joining)];
        let request = JoinCephRequest {
            daemons,
            extra_monitor,
            ..Default::default()
        };
        setup.record(request).await?;
        config::write_conf(setup, None)?;
    }
    Ok(())
}

async fn start(setup: &mut Setup, recorded: &CephDaemon) -> Result<MonitorMap> {
    let host = recorded.id.as_str();
    let is_founder = is_founder(&setup.cluster, host);
    let is_new = !has_folder(host);
    if is_new {
        setup.out.note(&format!("creating mon.{host}"));
        let keyring = identity::full_keyring(&setup.identity);
        if is_founder {
            tools::folders(
                "create_monitor",
                &[host, &setup.identity.fsid, &monitor_addrs(setup.address)],
                &keyring,
            )?;
        } else {
            tools::folders("create_monitor", &[host], &keyring)
                .map_err(|failure| failure.followed_by(NEEDS_QUORUM))?;
        }
    }
    setup.out.note(&format!("starting mon.{host}"));
    let unit = Unit::new("mon", host);
    unit.start("")?;
    let status = unit.await_state(setup, "mon_status", &["leader", "peon"]).await?;
    let map: MonitorMap = maps::parse(&status["monmap"], &setup.identity.fsid)?;
    if !is_new {
        let keyring = std::fs::read_to_string(format!("{}/keyring", folder(host))).unwrap_or_default();
        rotation::follow(setup, identity::key_in(&keyring, "mon.")).await?;
    }
    // Rebuilt monitors have lost their settings, and a later version may need other capabilities.
    let is_repair = recorded.phase() != CephPhase::Joining;
    if is_repair {
        tools::ceph(
            &["auth", "import", "-i", "-"],
            &identity::users_keyring(&setup.identity),
        )?;
    }
    if is_founder || is_repair {
        // This module would create a pool of its own.
        tools::ceph(
            &[
                "config",
                "set",
                "mgr",
                "mgr/devicehealth/enable_monitoring",
                "false",
                "--force",
            ],
            "",
        )?;
        // Debian 13's managers cannot load their Python modules, and Drover needs none.
        tools::ceph(&["health", "mute", "MGR_MODULE_DEPENDENCY", "--sticky"], "")?;
    }
    setup.out.note(&format!("starting mgr.{host}"));
    start_manager(host)?;
    let ready = record(setup, host, setup.address, CephPhase::Ready);
    setup.record_daemon(ready).await?;
    Ok(map)
}

fn start_manager(host: &str) -> Result<()> {
    let entity = format!("mgr.{host}");
    let words = [
        "auth",
        "get-or-create",
        entity.as_str(),
        "mon",
        "allow profile mgr",
        "osd",
        "allow *",
        "mds",
        "allow *",
    ];
    let keyring = tools::ceph(&words, "")? + "\n";
    let unit = Unit::new("mgr", host);
    let path = format!("/var/lib/ceph/mgr/ceph-{host}/keyring");
    if read_untrusted(Path::new(&path), KEYRING_BYTES_MAX).as_ref() != Some(&keyring) {
        unit.stop()?;
        tools::folders("create_manager", &[host], &keyring)?;
    }
    unit.start("")
}

fn record(setup: &Setup, host: &str, address: IpAddr, phase: CephPhase) -> CephDaemon {
    CephDaemon {
        kind: CephDaemonKind::Monitor.into(),
        id: host.to_owned(),
        host: host.to_owned(),
        phase: phase.into(),
        address: address.to_string(),
        memory_mib: setup.memory.monitor_mib(),
        ..CephDaemon::default()
    }
}

fn folder(host: &str) -> String {
    format!("/var/lib/ceph/mon/ceph-{host}")
}

fn has_folder(host: &str) -> bool {
    Path::new(&folder(host)).join("store.db").exists()
}

fn lacks_monitors(cluster: &CephCluster) -> bool {
    cluster.monitors().filter(|monitor| !monitor.is_leaving()).count() < MONITORS
}

/// Whether `host` may begin with empty maps. In any Ceph that has existed, those would disown all data.
fn is_founder(cluster: &CephCluster, host: &str) -> bool {
    matches!(&cluster.daemons[..], [only] if only.id == host && only.phase() == CephPhase::Joining)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_unfinished_monitor_creates_ceph() {
        let founds = |records: &[(&str, CephPhase)]| {
            let daemons = records.iter().map(|&(id, phase)| CephDaemon {
                id: id.to_owned(),
                phase: phase.into(),
                ..Default::default()
            });
            let cluster = CephCluster {
                daemons: daemons.collect(),
                ..Default::default()
            };
            is_founder(&cluster, "node1")
        };
        assert!(founds(&[("node1", CephPhase::Joining)]));
        assert!(!founds(&[("node1", CephPhase::Ready)]));
        assert!(!founds(&[("node2", CephPhase::Joining)]));
        assert!(!founds(&[
            ("node1", CephPhase::Joining),
            ("node2", CephPhase::Leaving)
        ]));
    }
}
