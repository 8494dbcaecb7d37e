//! The quick start up to its power cut, and then the loss of the other hosts. The commands for VMs are typed only with KVM.

use drover_chaos_cluster::lab::token_in;
use drover_chaos_cluster::storage_site::{Site, await_state};
use drover_probe::report::{DiskFound, Second};

use super::{LONG_LEASE, STATUS, await_noout, machines, run_with_writers};
use crate::quickstart::{assert_has, section};

const CONSOLE: &str = "ctl vm console web --no-follow";

fn type_section(site: &Site, heading: &str, token: &str) -> String {
    let commands = section(heading).into_iter();
    commands
        .map(|(machine, command)| site.on(&machine).run(&command.replace("TOKEN", token)))
        .collect()
}

/// Waits until the VM runs on one of `hosts` and flushes more. Returns its console and its last flushed entry.
fn await_guest(site: &Site, hosts: &[&str]) -> (String, u64) {
    site.admin().await_json("ctl vm show web -o json", |vm| {
        vm["state"] == "running" && hosts.iter().any(|host| vm["placement"]["host"] == *host)
    });
    let mut first = None;
    await_state("the guest to write", || {
        let (_, said) = site.admin().attempt(CONSOLE);
        assert!(!said.contains("LOST"), "{said}");
        let last = said
            .lines()
            .rev()
            .find_map(|line| Second::parse(line.trim_end())?.disk);
        match last.map(|disk| disk.sequence) {
            Some(flushed) if flushed > *first.get_or_insert(flushed) => Ok((said, flushed)),
            _ => Err(said),
        }
    })
}

fn start_vm(site: &Site) {
    site.await_health();
    let said = type_section(site, "Validate the cluster", "");
    assert_has(&said, "Ceph fences a lost writer");
    assert_has(&said, "validation passed");
    if type_section(site, "Start a VM", "").contains("running on node3") {
        site.admin().run("ctl migrate web node1");
    }
    await_guest(site, &["node1", "node2"]);
    type_section(site, "Migrate it", "");
    await_guest(site, &["node3"]);
}

fn maintenance(site: &mut Site) {
    let [(machine, command)]: [(String, String); 1] =
        section("Reboot hosts in turn").try_into().expect("one command");
    let mut run = site.on(&machine).spawn(&command);
    for host in ["node2", "node3"] {
        site.reboot(&mut run, host, "true");
    }
    assert_has(&run.finish(), "all 2 hosts are done");
    await_noout(site, &[]);
}

/// A volume job must outlast the stall. Returns whether the host had the leading monitor.
fn lose(site: &mut Site, host: &str) -> bool {
    let failover = site.lose(
        host,
        &format!("ctl volume create without-{host} --image disk.raw"),
    );
    site.admin()
        .await_words(STATUS, "two copies remain and cannot be rebuilt");
    failover.had_leading_monitor
}

fn power_cuts(site: &mut Site) {
    let flushed = site.has_kvm.then(|| await_guest(site, &["node3"]).1);
    let mut has_lost_leader = lose(site, "node3");
    if let Some(flushed) = flushed {
        let (console, _) = await_guest(site, &["node1", "node2"]);
        let found = console
            .lines()
            .rev()
            .find_map(|line| DiskFound::parse(line.trim_end()));
        assert!(
            found.is_some_and(|found| found.lost == 0 && found.sequence >= flushed),
            "{flushed} was flushed: {console}"
        );
        assert_has(&type_section(site, "Lose its host", ""), "vm.failover");
        // The cluster would hold a VM whose hosts keep dying.
        site.admin().run("ctl vm delete web");
    }
    for (lost, host) in [("node3", "node2"), ("node2", "node1")] {
        site.power_on(lost);
        site.await_health();
        site.spread_writers();
        has_lost_leader |= lose(site, host);
    }
    assert!(has_lost_leader, "the leading monitor was never lost");
}

#[test]
fn the_page_leads_to_volumes_that_survive_maintenance_and_the_loss_of_each_host() {
    let Some(site) = machines() else { return };
    type_section(&site, "Install", "");
    let token = token_in(&type_section(&site, "Create the cluster", ""));
    type_section(&site, "Add the other machines", &token);
    site.admin().run(LONG_LEASE);
    let said = type_section(&site, "Set up Ceph", "");
    for words in [
        "the pool needs 2 more hosts",
        "osd.2 is up on node3",
        "pool default is ready",
    ] {
        assert_has(&said, words);
    }
    assert!(
        !said.contains("[writes_blocked]"),
        "the pool is not ready: {said}"
    );
    assert_has(
        &site.admin().run("ceph osd pool ls detail"),
        "replicated size 3 min_size 2",
    );
    if site.has_kvm {
        start_vm(&site);
    }
    run_with_writers(site, &[("maintenance", maintenance), ("power-cuts", power_cuts)]);
}
