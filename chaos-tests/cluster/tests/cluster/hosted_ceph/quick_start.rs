//! The quick start, and then the loss of the other hosts. The commands that need a VM are typed only with KVM.
//! [`super::maintenance`] types the section about patching.
//!
//! Not every KVM runs Linux, so the probe stands in for the page's guest, and nobody logs in. `ctl`'s test `dev_linux` does that.

use drover_capabilities::{Capability, require};
use drover_chaos_cluster::lab::token_in;
use drover_chaos_cluster::storage_site::{NODES, Release, Site, await_state};
use drover_probe::report::{DiskFound, Second};

use super::{LONG_LEASE, STATUS, await_no_problems, machines, no_plaintext, run_with_writers};
use crate::quickstart::{assert_has, section};

const SHOW: &str = "ctl vm show linux -o json";
const CONSOLE: &str = "ctl vm console linux --no-follow";
/// Creates the administrator's key, and an empty disk in place of the download.
const PREPARE: &str = "ssh-keygen -q -t ed25519 -N '' -f /root/key; head -c 1M /dev/zero > empty.raw";
const AS_PROBE: &str = "--image probe --cmdline 'own=4M rate=200 hz=100 disk=journal'";

/// A command of the page for these small machines without internet; `None` if they cannot run it.
fn adapt(site: &Site, command: &str) -> Option<String> {
    // Only its name shows that an empty image is a disk.
    let command = command.replace("debian.qcow2", "debian.raw");
    let words: Vec<&str> = command.split(' ').collect();
    match words[..] {
        ["ssh", ..] => None,
        ["ctl", "vm", "create", ..] | ["ctl", "migrate", ..] if !site.has_kvm => None,
        ["ctl", "vm", "create", ..] => Some(format!("{} {AS_PROBE}", command.replace("512MiB", "64MiB"))),
        ["ctl", "volume", "create", ..] => Some(command.replace("4GiB", "64MiB")),
        ["ctl", "image", "import", url, ..] => Some(command.replace(url, "empty.raw")),
        ["ssh-add", ..] => Some(format!("ssh-agent sh -ec 'ssh-add /root/key; {command}'")),
        _ => Some(command.clone()),
    }
}

fn type_commands(site: &Site, commands: &[(String, String)], token: &str) -> String {
    let mut said = String::new();
    for (machine, command) in commands {
        let shell = match machine.as_str() {
            "other" => site.admin(),
            machine => site.on(machine),
        };
        if let Some(command) = adapt(site, &command.replace("TOKEN", token)) {
            said += &shell.run(&command);
        }
    }
    said
}

fn type_section(site: &Site, heading: &str, token: &str) -> String {
    type_commands(site, &section(heading), token)
}

fn host_of_vm(site: &Site) -> &'static str {
    let vm = site.admin().await_json(SHOW, |vm| vm["state"] == "running");
    let host = NODES.into_iter().find(|node| vm["placement"]["host"] == *node);
    host.expect("a running VM has a host")
}

fn others(host: &str) -> Vec<&'static str> {
    NODES.into_iter().rev().filter(|node| *node != host).collect()
}

/// Waits until the VM runs on one of `hosts` and flushes more. Returns its console and its last flushed entry.
fn await_guest(site: &Site, hosts: &[&str]) -> (String, u64) {
    site.admin().await_json(SHOW, |vm| {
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
    if site.has_kvm {
        let said = site.admin().run("ctl cluster validate");
        assert_has(&said, "Ceph fences a lost writer");
        assert_has(&said, "validation passed");
        site.admin().run("ctl image import /usr/share/drover/probe");
    }
    site.on("node1").run(PREPARE);
    type_section(site, "Log in to Linux", "");
    if site.has_kvm {
        await_guest(site, &NODES);
        let first = host_of_vm(site);
        type_section(site, "Migrate it", "");
        await_guest(site, &others(first));
    }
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
    let commands = section("Lose its host");
    let (before_cut, after_cut) = commands.split_at(1);
    let mut lost = if site.has_kvm { host_of_vm(site) } else { "node3" };
    let listed = type_commands(site, before_cut, "");
    let flushed = site.has_kvm.then(|| await_guest(site, &[lost]).1);
    let survivors = others(lost);
    let mut has_lost_leader = lose(site, lost);
    assert_has(&type_commands(site, after_cut, ""), "host.down");
    if let Some(flushed) = flushed {
        assert_has(&listed, lost);
        let (console, _) = await_guest(site, &survivors);
        let found = console
            .lines()
            .rev()
            .find_map(|line| DiskFound::parse(line.trim_end()));
        assert!(
            found.is_some_and(|found| found.lost == 0 && found.sequence >= flushed),
            "{flushed} was flushed: {console}"
        );
        assert_has(&type_commands(site, after_cut, ""), "vm.failover");
        // The cluster would hold a VM whose hosts keep dying.
        site.admin().run("ctl vm delete linux");
    }
    for host in survivors {
        site.power_on(lost);
        site.await_health();
        site.spread_writers();
        has_lost_leader |= lose(site, host);
        lost = host;
    }
    assert!(has_lost_leader, "the leading monitor was never lost");
}

fn follow_the_page(release: Release) {
    if !require(&[Capability::Ssh]) {
        return;
    }
    let Some(site) = machines(release) else { return };
    type_section(&site, "Install", "");
    let token = token_in(&type_section(&site, "Create the cluster", ""));
    type_section(&site, "Add the other machines", &token);
    site.admin().run(LONG_LEASE);
    let said = type_section(&site, "Set up Ceph", "") + &site.admin().run(STATUS);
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
    await_no_problems(&site);
    start_vm(&site);
    run_with_writers(
        site,
        &[("no-plaintext", no_plaintext), ("power-cuts", power_cuts)],
    );
}

#[test]
fn the_page_leads_to_volumes_that_survive_the_loss_of_each_host() {
    follow_the_page(Release::Own);
}

#[test]
fn on_debian_13_the_page_leads_to_volumes_that_survive_the_loss_of_each_host() {
    follow_the_page(Release::Debian13);
}
