//! Migrates the probe, without a disk, in a ring through the hosts, so that each is a source and a target once.
//!
//! A running guest stays with its CPU vendor, so each vendor's hosts have a ring of their own. If a migration fails, the
//! ring continues from the source. If the guest is lost, a new one boots on the next host.

use drover_probe::PAGE_SIZE;
use drover_proto::cpu::{VENDORS, can_go_on};
use drover_proto::v1;

use super::hosts::name_of;
use super::objects::{self, Disk};
use super::probe::{Probe, drop_if_harmed};
use super::report::{Check, Finding, Report, Subject, has_failed, skipped};
use super::{Run, plain_tcp};
use crate::failure::Result;

pub async fn check(run: &Run, hosts: &[v1::Host], report: &mut Report) -> Result<()> {
    for ring in by_vendor(hosts) {
        tour(run, &ring, report).await?;
    }
    Ok(())
}

/// Whether the CPUs allow a migration between two hosts. An older agent reports no vendor.
pub fn share_vendor(one: &v1::Host, other: &v1::Host) -> bool {
    let vendor = |host: &v1::Host| {
        let features = host.spec.as_ref().map_or(&[][..], |spec| &spec.cpu_features);
        (VENDORS.into_iter()).find(|vendor| features.iter().any(|feature| feature == vendor))
    };
    (vendor(one).zip(vendor(other))).is_none_or(|(one, other)| can_go_on(one, other))
}

fn by_vendor(hosts: &[v1::Host]) -> Vec<Vec<&v1::Host>> {
    let mut rings: Vec<Vec<&v1::Host>> = Vec::new();
    for host in hosts {
        let fits = |ring: &Vec<&v1::Host>| ring.iter().all(|other| share_vendor(other, host));
        match rings.iter().position(fits) {
            Some(at) => rings[at].push(host),
            None => rings.push(vec![host]),
        }
    }
    rings
}

async fn tour<'a>(run: &'a Run, ring: &[&'a v1::Host], report: &mut Report) -> Result<()> {
    let (mut probe, mut first) = (None, None);
    for &host in ring {
        let host = name_of(host);
        if probe.is_some() {
            hop(run, &mut probe, host, report).await?;
            continue;
        }
        let started = boot(run, host).await.map(|booted| {
            probe = Some(booted);
            first = first.or(Some(host));
            Finding::passed("the guest runs")
        });
        run.record(report, Check::Start, Subject::host(host), started)
            .await?;
    }
    let (Some(first), Some(last)) = (first, probe.as_ref().map(|probe| probe.host)) else {
        return Ok(());
    };
    if last == first {
        let reason = "no other host with this CPU vendor has taken the VM";
        report.add(Check::Migration, Subject::host(first), Err(skipped(reason)));
    } else {
        hop(run, &mut probe, first, report).await?;
    }
    if let Some(probe) = probe {
        let swept = check_memory(run, &probe).await;
        run.record(report, Check::Memory, Subject::host(probe.host), swept)
            .await?;
    }
    Ok(())
}

async fn boot<'a>(run: &'a Run, host: &'a str) -> Result<Probe<'a>> {
    let probe = Probe::start(run, host, Disk::Without).await?;
    probe.await_report().await?;
    Ok(probe)
}

async fn hop<'a>(run: &Run, probe: &mut Option<Probe<'a>>, to: &'a str, report: &mut Report) -> Result<()> {
    let Some(running) = probe.as_mut() else {
        return Ok(());
    };
    let subject = Subject::host(to).coming_from(running.host);
    let moved = migrate_and_compare(run, running, to).await;
    let may_be_harmed = has_failed(&moved);
    run.record(report, Check::Migration, subject, moved).await?;
    if may_be_harmed {
        drop_if_harmed(probe).await;
    }
    Ok(())
}

async fn migrate_and_compare<'a>(run: &Run, probe: &mut Probe<'a>, to: &'a str) -> Result<Finding> {
    let from = probe.host;
    let migration = probe.migrate(to, None).await?;
    probe.await_report().await?;
    Ok(plain_tcp::compare(run, from, to, migration).await)
}

/// Most pages were written only at boot, so one sweep finds a page that any of the migrations has damaged.
async fn check_memory(run: &Run, probe: &Probe<'_>) -> Result<Finding> {
    let mib = objects::checked_mib(run.memory_mib);
    let pages = (mib << 20) / PAGE_SIZE;
    let what = "the guest to check its memory";
    probe
        .await_guest(what, |seen| seen.pages_swept() >= pages)
        .await?;
    Ok(Finding::passed(format!(
        "all {mib} MiB are intact, and no clock went back"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cpu_family_has_its_own_ring() {
        let hosts = [
            ("a", "GenuineIntel"),
            ("b", "AuthenticAMD"),
            ("c", "GenuineIntel"),
            ("d", "HygonGenuine"),
        ]
        .map(|(name, vendor)| v1::Host {
            spec: Some(v1::HostSpec {
                name: name.to_owned(),
                cpu_features: vec!["avx".to_owned(), vendor.to_owned()],
                ..v1::HostSpec::default()
            }),
            ..v1::Host::default()
        });
        let rings = by_vendor(&hosts).into_iter();
        let names: Vec<String> = rings
            .map(|ring| ring.into_iter().map(name_of).collect())
            .collect();
        assert_eq!(names, ["ac", "bd"]);
    }
}
