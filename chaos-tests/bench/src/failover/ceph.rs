//! The rows with Ceph on the hosts, with the shipped timers. No guest runs: each host has a writer that drives the agent's disk
//! process. A lost host's writer continues elsewhere when the cluster has declared the host down, so the time to its first write
//! lacks the start of a VMM and the boot of a guest.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use drover_chaos_cluster::storage_site::{Failover, NODES, Release, Site, address, items, next};
use serde_json::{Value, json};

use super::Arguments;

const OVERLOAD_S: u64 = 600;
const STRESS: &str = include_str!("stress.sh");
const OSD_MAP: &str = "ceph osd dump --format json";
const QUORUM: &str = "ceph quorum_status --format json";

pub fn ms(time: Duration) -> u64 {
    time.as_millis() as u64
}

pub fn start(arguments: &Arguments, release: Release) -> Result<Site> {
    if let Some(why) = release.needs().into_iter().find_map(|need| need.missing()) {
        bail!("no benchmark on this machine: {why}");
    }
    let xtask = std::env::current_exe()?.with_file_name("xtask");
    let mut site = Site::boot(
        &arguments.cluster.binaries,
        &arguments.cluster.probe,
        &xtask,
        release,
    );
    site.form_cluster();
    site.join_ceph();
    site.create_writers();
    site.take_longest_stall();
    Ok(site)
}

/// Adds the numbers of writes to the figures, and fails if any is lost.
pub fn finish(mut site: Site, mut figures: Value) -> Result<Value> {
    let (flushed, lost) = site.count_writes();
    figures["writer"] = json!("the agent's disk process, without a VMM or a guest");
    figures["flushed_writes"] = json!(flushed);
    figures["lost_writes"] = json!(lost);
    ensure!(lost == 0, "flushed writes are lost: {figures}");
    Ok(figures)
}

pub fn osd_epoch(site: &Site) -> u64 {
    let epoch = site.admin().json(OSD_MAP)["epoch"].as_u64();
    epoch.expect("the map has an epoch")
}

/// The hosts whose OSD Ceph has marked down after this epoch.
pub fn marked_down_since(site: &Site, epoch: u64) -> Vec<&'static str> {
    let map = site.admin().json(OSD_MAP);
    let osds = NODES.into_iter().zip(items(&map["osds"]));
    osds.filter(|(_, osd)| osd["down_at"].as_u64() > Some(epoch))
        .map(|(host, _)| host)
        .collect()
}

/// Loses the hosts in turn.
pub fn power_cuts(arguments: &Arguments) -> Result<Value> {
    let mut site = start(arguments, Release::Own)?;
    let mut cuts = Vec::new();
    for host in NODES.into_iter().cycle().take(arguments.runs as usize) {
        cuts.push(site.lose(host, "true"));
        site.power_on(host);
        site.await_health();
        site.spread_writers();
    }
    let each = |time: fn(&Failover) -> Duration| cuts.iter().map(time).map(ms).collect::<Vec<_>>();
    let leading: Vec<bool> = cuts.iter().map(|cut| cut.had_leading_monitor).collect();
    let figures = json!({
        "had_leading_monitor": leading,
        "host_down_ms": each(|cut| cut.host_down),
        "first_durable_write_ms": each(|cut| cut.first_write),
        "longest_stall_ms": each(|cut| cut.longest_stall),
    });
    finish(site, figures)
}

/// Reboots all hosts. That takes two runs, because `ctl` runs on one of them.
pub fn maintenance(arguments: &Arguments) -> Result<Value> {
    let mut site = start(arguments, Release::Own)?;
    for (machine, hosts) in [("node3", "node1,node2"), ("node1", "node3")] {
        let mut run = site.begin_maintenance(machine, hosts);
        for host in hosts.split(',') {
            site.reboot(&mut run, host, "true");
        }
        run.finish();
    }
    site.await_health();
    let figures = json!({"longest_stall_ms": ms(site.take_longest_stall())});
    finish(site, figures)
}

/// Saturates processors, storage and links, and fails if Ceph marks an OSD down.
pub fn overload(arguments: &Arguments) -> Result<Value> {
    let site = start(arguments, Release::Own)?;
    let seconds = arguments.seconds.unwrap_or(OVERLOAD_S);
    // The epoch rises at the start and at the end of an election.
    let elections = || {
        site.admin().json(QUORUM)["election_epoch"]
            .as_u64()
            .unwrap_or_default()
            / 2
    };
    let (elections_before, epoch) = (elections(), osd_epoch(&site));
    for node in NODES {
        site.on(node)
            .run(&format!("peer={}\n{STRESS}", address(next(node))));
    }
    std::thread::sleep(Duration::from_secs(seconds));
    site.on_all("for load in cpu1 disk link; do systemctl is-active stress-$load; done");
    let link = site.admin().json("tc -json -statistics qdisc show dev eth0");
    site.on_all("systemctl stop 'stress-*'; tc qdisc delete dev eth0 root");
    site.await_health();

    let marked_down = marked_down_since(&site, epoch).len();
    let figures = json!({
        "seconds": seconds,
        "link_mbit_s": link[0]["bytes"].as_u64().map(|bytes| bytes / 125_000 / seconds),
        "osds_marked_down": marked_down,
        "monitor_elections": elections() - elections_before,
        "longest_stall_ms": ms(site.take_longest_stall()),
    });
    let figures = finish(site, figures)?;
    ensure!(marked_down == 0, "healthy OSDs were marked down: {figures}");
    Ok(figures)
}
