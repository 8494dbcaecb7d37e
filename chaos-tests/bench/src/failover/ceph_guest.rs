//! The rows with a guest on the managed Ceph, which has its default settings: power cuts, and then the cost of encryption.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use drover_capabilities::Capability;
use drover_chaos_cluster::await_within;
use drover_chaos_cluster::storage_site::{NODES, OWN_CONTEXT, Release, Site, await_state, next};
use drover_probe::report::{DiskFound, FIRST_FLUSH, Second};
use serde_json::{Value, json};

use super::ceph::{finish, marked_down_since, ms, osd_epoch, start};
use super::{Arguments, ceph_encryption};
use crate::BOOT_TIMEOUT;

const PROBE: &str = "--image probe --cmdline 'own=4M rate=200 hz=100 disk=journal' --memory 64MiB";
/// How long a guest writes before it loses its host.
const WRITING_S: u64 = 3;

/// The figures of one power cut. Times count from the cut.
struct Cut {
    had_leading_monitor: bool,
    host_down: Duration,
    first_write: Duration,
    /// Number of OSDs on the other hosts that Ceph has marked down.
    wrongly_down: usize,
}

/// Starts a highly available guest on `host`, and returns a journal entry that it has flushed.
fn start_guest(site: &Site, vm: &str, host: &str) -> u64 {
    let (second, third) = (next(host), next(next(host)));
    site.admin().run(&format!(
        "ctl volume create {vm} --size 64MiB; ctl host cordon {second}; ctl host cordon {third}
        ctl vm create {vm} {PROBE} --disk {vm} --restart on-failure --start --wait
        ctl host uncordon {second}; ctl host uncordon {third}"
    ));
    await_state("the guest to write", || {
        let (_, said) = site.admin().attempt(&format!("ctl vm console {vm} --no-follow"));
        let last = said.lines().rev().find_map(Second::parse);
        let disk = last
            .filter(|report| report.t_s >= WRITING_S)
            .and_then(|report| report.disk);
        disk.map(|disk| disk.sequence)
            .filter(|flushed| *flushed > 0)
            .ok_or(said)
    })
}

/// Follows the restarted guest's console until it has flushed a write. Returns that time, and the journal that it has found.
fn await_first_write(site: &Site, vm: &str, asked: &str) -> (Instant, DiskFound) {
    let console = site
        .on(asked)
        .spawn(&format!("ctl --context {OWN_CONTEXT} vm console {vm}"));
    await_within(BOOT_TIMEOUT, "the guest's first write", || {
        let said = console.output();
        let has_flushed = said.contains(FIRST_FLUSH);
        let found = said.lines().find_map(DiskFound::parse).filter(|_| has_flushed);
        found.map(|found| (Instant::now(), found)).ok_or(said)
    })
}

/// Each cut has a new VM, because the cluster holds one whose hosts keep dying.
fn lose_guest(site: &mut Site, vm: &str, host: &str) -> Result<Cut> {
    let epoch = osd_epoch(site);
    let quorum = site.admin().json("ceph quorum_status --format json");
    let flushed = start_guest(site, vm, host);

    let (cut, job) = site.cut_until_down(host, "true");
    let host_down = cut.elapsed();
    let (written, found) = await_first_write(site, vm, next(host));
    job.finish();
    ensure!(
        found.lost == 0 && found.sequence >= flushed,
        "the guest had flushed entry {flushed}, and has found: {found}"
    );

    site.power_on(host);
    site.on(next(host)).retry(&format!("ctl vm delete {vm}"));
    site.await_health();
    site.spread_writers();
    let wrongly_down = marked_down_since(site, epoch);
    Ok(Cut {
        had_leading_monitor: quorum["quorum_leader_name"] == host,
        host_down,
        first_write: written - cut,
        wrongly_down: wrongly_down.iter().filter(|other| **other != host).count(),
    })
}

/// Loses the guest's host on each machine in turn, and compares the throughput with and without encryption.
pub fn measure(arguments: &Arguments, release: Release) -> Result<Value> {
    if let Some(why) = Capability::Kvm.missing() {
        bail!("no benchmark on this machine: {why}");
    }
    let mut site = start(arguments, release)?;
    let is_encrypted = site.count_markers() == 0;
    site.admin().run("ctl image import /usr/share/drover/probe");
    let mut cuts = Vec::new();
    for (number, host) in (0..arguments.runs).zip(NODES.into_iter().cycle()) {
        cuts.push(lose_guest(&mut site, &format!("guest{number}"), host)?);
    }
    let each = |figure: fn(&Cut) -> Value| cuts.iter().map(figure).collect::<Vec<_>>();
    let wrongly_down: usize = cuts.iter().map(|cut| cut.wrongly_down).sum();
    let mut figures = json!({
        "debian": site.admin().run("cat /etc/debian_version").trim(),
        "ceph": site.admin().await_ceph(|_| true)["disks"][0]["version"],
        "encrypted": is_encrypted,
        "had_leading_monitor": each(|cut| cut.had_leading_monitor.into()),
        "host_down_ms": each(|cut| ms(cut.host_down).into()),
        "guest_first_durable_write_ms": each(|cut| ms(cut.first_write).into()),
        "osds_wrongly_marked_down": wrongly_down,
    });
    // These figures are kept if the comparison fails.
    eprintln!("{figures:#}");
    figures["throughput"] = ceph_encryption::compare(&site, arguments.runs)?;
    let figures = finish(site, figures)?;
    ensure!(wrongly_down == 0, "healthy OSDs were marked down: {figures}");
    Ok(figures)
}
