//! The quick start's command updates and reboots all machines, with their own apt and dpkg. With KVM, a guest writes meanwhile.
//!
//! The command runs on node1, which reboots first. The update then fails on node2, and the run is resumed.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use drover_chaos_cluster::Console;
use drover_chaos_cluster::storage_site::{NODES, Release, Site, await_state, items, log};
use drover_proto::v1::ReadConsoleResponse;
use serde_json::Value;

use super::{LONG_LEASE, await_no_problems, await_noout, machines, mentions, run_with_writers};
use crate::quickstart::{assert_has, section};

/// A machine must not ask for a reboot into a kernel that it cannot run. A new folder hides the journal of a dpkg that runs outside
/// the lab meanwhile.
pub const HIDE_OUTSIDE: &str = "rm -rf /boot/vmlinuz-* /var/lib/dpkg/updates; mkdir /var/lib/dpkg/updates";
/// A lab's machine loses its usual package sources at each boot.
const USE_MIRROR: &str = r#"echo 'Dir::Etc::SourceList "/mnt/shared/mirror/sources.list";' > /etc/apt/apt.conf
dpkg --install /mnt/shared/mirror/lab-kernel_1_all.deb > /dev/null"#;
/// Replaces OpenSSL's library by a new file, as its update does.
const REPLACE_LIBRARY: &str = r"library=$(grep -om 1 '/usr/lib/.*/libcrypto\.so[.0-9]*' /proc/$(pgrep -x ceph-osd)/maps)
cp -p $library $library.new; mv $library.new $library";
const CREATE_GUEST: &str = "ctl image import /usr/share/drover/probe; ctl volume create root --size 64MiB
ctl vm create guest --image probe --cmdline 'own=4M rate=200 hz=100 disk=journal' --memory 64MiB --disk root \
--restart on-failure --start --wait";
const RUN_STATUS: &str = "ctl maintenance status -o json";
/// What the package's script prints when it fails.
const FAILURE: &str = "cannot write the initramfs";
const STEPS_OUT: [&str; 5] = ["draining", "updating", "rebooting", "verifying", "refilling"];

/// Follows a run, and does what hardware and guests would: it boots the machines, and moves the writers.
#[derive(Default)]
pub struct Observer {
    run: Value,
    /// The steps that each host was seen in, by the time at which they began.
    steps: BTreeMap<&'static str, BTreeMap<u64, String>>,
    pub booted: Vec<&'static str>,
}

impl Observer {
    fn entry(&self, host: &str) -> &Value {
        let found = items(&self.run["hosts"])
            .iter()
            .find(|entry| entry["host"] == host);
        found.unwrap_or(&Value::Null)
    }

    fn hosts_out(&self) -> Vec<&'static str> {
        let is_out = |node: &&str| STEPS_OUT.iter().any(|step| self.entry(node)["step"] == *step);
        NODES.into_iter().filter(is_out).collect()
    }

    fn poll(&mut self, site: &mut Site) -> Result<(), String> {
        for node in NODES {
            if !site.lab.is_on(node) {
                site.move_writers_from(node);
                site.power_on(node);
                self.booted.push(node);
            }
        }
        // The machine that is asked must not be shutting down.
        let asked = match self.entry("node1")["step"] == "done" {
            true => "node1",
            false => "node3",
        };
        let (_, said) = (site.lab).try_on(asked, &format!("timeout 3 {RUN_STATUS} 2> /dev/null"));
        self.run = serde_json::from_str(&said).map_err(|_| said)?;
        for node in NODES {
            let entry = self.entry(node).clone();
            if let (Some(since_ms), Some(step)) = (entry["step_since_ms"].as_u64(), entry["step"].as_str()) {
                let steps = self.steps.entry(node).or_default();
                steps.insert(since_ms, step.to_owned());
            }
        }
        match self.hosts_out()[..] {
            [] => {}
            [host] => site.move_writers_from(host),
            _ => panic!("several hosts are out: {}", self.run),
        }
        Ok(())
    }

    /// Follows the run until it is paused or has ended, which must be in this state.
    pub fn await_stop(&mut self, site: &mut Site, state: &str) {
        loop {
            // A wait for each change keeps the polls frequent.
            let before = self.run.clone();
            await_state("the run to advance", || {
                self.poll(site)?;
                let has_changed = self.run != before;
                has_changed.then_some(()).ok_or_else(|| self.run.to_string())
            });
            if self.run["state"] != "running" {
                return assert_eq!(self.run["state"], state, "{}", self.run);
            }
        }
    }

    /// A step that fell between two polls counts as part of the one before it.
    fn log_times(&self) {
        for (host, steps) in &self.steps {
            let times: Vec<String> = (steps.iter().zip(steps.keys().skip(1)))
                .map(|((began, step), ended)| format!("{step} {:.1?}", Duration::from_millis(ended - began)))
                .collect();
            log(&format!("{host}: {}", times.join(", ")));
        }
    }
}

/// Waits until `ctl host list` shows this in the column UPDATES of all hosts.
fn await_updates(site: &Site, cell: &str) {
    let hosts = await_state(&format!("the updates {cell}"), || {
        let (_, said) = site.admin().attempt("ctl host list");
        let fits = |line: &&str| line.split_whitespace().last() == Some(cell);
        match said.lines().filter(fits).count() == NODES.len() {
            true => Ok(said),
            false => Err(said),
        }
    });
    log(&hosts);
}

/// Waits for new flushed writes of the guest, and returns all that it has printed. [`Console`] checks each line.
fn await_guest(site: &Site) -> Console {
    let mut first = None;
    await_state("the guest to write", || {
        let (has_succeeded, said) = (site.admin()).attempt("ctl vm console guest --no-follow 2> /dev/null");
        if !has_succeeded {
            return Err(said);
        }
        let mut console = Console::new("guest");
        console.accept(&ReadConsoleResponse {
            data: said.clone().into(),
            ..ReadConsoleResponse::default()
        });
        let flushed = console.acknowledged();
        (flushed > *first.get_or_insert(flushed))
            .then_some(console)
            .ok_or(said)
    })
}

fn host_of_guest(site: &Site) -> Value {
    site.admin().json("ctl vm show guest -o json")["placement"]["host"].clone()
}

/// The guest must have run since `before`, and must find all its flushed writes after a restart.
fn check_guest(site: &Site, before: &Console) {
    let console = await_guest(site);
    assert!(
        console.lines.starts_with(&before.lines),
        "the guest has restarted"
    );

    let mut reports = console.reports[before.reports.len() - 1..].to_vec();
    let pause = Duration::from_micros(
        reports
            .iter()
            .map(|report| report.gap_us)
            .max()
            .unwrap_or_default(),
    );
    reports.dedup_by_key(|report| report.disk.map(|disk| disk.sequence));
    let gap_s = reports.windows(2).map(|pair| pair[1].t_s - pair[0].t_s).max();
    // It reports once a second, so a stall of up to two seconds may leave no gap.
    log(&format!(
        "the guest's longest I/O stall: at most {} s; its longest pause: {pause:.1?}",
        gap_s.expect("it has flushed more") + 1
    ));

    site.admin().run("ctl vm stop guest; ctl vm start guest");
    await_guest(site).journal_found(console.acknowledged());
}

/// Types the page's command as a service, which a reboot ends as it ends a login session. Returns the file with its output.
pub fn start_run(site: &Site, machine: &str, command: &str) -> PathBuf {
    site.on(machine).run(&format!(
        "systemd-run --quiet --setenv HOME --property StandardOutput=append:/mnt/shared/run.log {command}"
    ));
    site.lab.folder().join("shared/run.log")
}

fn repair_node2(site: &mut Site, observer: &mut Observer) {
    let alerts = site.admin().await_json("ctl alert list -o json", |alerts| {
        items(alerts)
            .iter()
            .any(|alert| alert["kind"] == "maintenance_paused")
    });
    let has_output =
        |alert: &Value| mentions(&alert["detail"], "node2") && mentions(&alert["detail"], "lab-kernel");
    assert!(items(&alerts).iter().any(has_output), "{alerts}");
    assert_has(
        &site.admin().run("ctl alert list; ctl maintenance status"),
        FAILURE,
    );

    observer.poll(site).expect("the cluster answers");
    assert_eq!(observer.hosts_out(), ["node2"]);
    assert_eq!(observer.booted, ["node1"]);
    for host in ["node1", "node3"] {
        let host = site.admin().json(&format!("ctl host show {host} -o json"));
        assert!(host["cordon"].is_null() && host["drain"].is_null(), "{host}");
    }
    site.on("node2").run("rm /etc/lab-broken");
}

fn patch(site: &mut Site) {
    let commands = section("Patch all hosts");
    let [(machine, run), (status_machine, status)] = &commands[..] else {
        panic!("expected a run and its status: {commands:?}");
    };
    let on_each = |site: &Site, script: &str| NODES.map(|node| site.lab.on(node, script));
    let boot_ids = |site: &Site| on_each(site, "cat /proc/sys/kernel/random/boot_id");
    let own_packages = |site: &Site| on_each(site, "dpkg-query --show 'drover-*'");
    let (old_boot_ids, old_packages) = (boot_ids(site), own_packages(site));
    await_updates(site, "1,drover");
    let guest = site.has_kvm.then(|| {
        site.admin().run(CREATE_GUEST);
        (await_guest(site), host_of_guest(site))
    });
    site.on("node2").run("touch /etc/lab-broken");
    site.take_longest_stall();

    let output = start_run(site, machine, run);
    let mut observer = Observer::default();
    observer.await_stop(site, "paused");
    let said = fs::read_to_string(output).expect("the command has run");
    log(&said);
    assert_has(&said, "node1 is being drained");
    assert!(!said.contains("node1 is done"), "the reboot has not ended ctl");
    repair_node2(site, &mut observer);

    let mut resumed = site.on("node1").spawn("ctl maintenance resume");
    await_state("the run to be resumed", || {
        assert_eq!(resumed.outcome(), None, "{}", resumed.output());
        let said = resumed.output();
        said.contains("node2").then_some(()).ok_or(said)
    });
    observer.await_stop(site, "done");
    assert_has(&resumed.finish(), "node3 is done: 1 package updated, rebooted");
    let said = site.on(status_machine).run(status);
    assert_has(&said, "3 of 3 hosts maintained, 3 rebooted");
    observer.log_times();
    log(&format!(
        "the writers' longest stall: {:.1?}",
        site.take_longest_stall()
    ));

    assert_eq!(observer.booted, NODES);
    let new_boot_ids = boot_ids(site);
    assert!(new_boot_ids.iter().all(|id| !old_boot_ids.contains(id)));
    let installed = on_each(
        site,
        "dpkg-query --show --showformat '${Version} ${db:Status-Status}' lab-kernel",
    );
    assert_eq!(installed, ["2 installed"; 3]);
    assert_eq!(own_packages(site), old_packages);
    await_updates(site, "0,drover");
    await_noout(site, &[]);
    assert_has(&site.on(machine).run(run), "0 rebooted, 3 already up to date");
    assert_eq!(boot_ids(site), new_boot_ids);

    let (has_succeeded, events) = site.admin().attempt("ctl events");
    assert!(has_succeeded && !events.contains("vm.failover"), "{events}");
    if let Some((before, home)) = guest {
        assert_has(&events, "migration.done");
        assert_eq!(host_of_guest(site), home);
        check_guest(site, &before);
    }
}

/// Ubuntu runs needrestart like this after each update.
fn needrestart(site: &mut Site) {
    let node = site.on("node2");
    let daemons = || node.run("pgrep -x 'ceph-(mon|mgr|osd)'");
    let before = daemons();
    assert_eq!(before.lines().count(), 3);
    node.run(REPLACE_LIBRARY);
    let said = node.run("needrestart -l -r a");
    let (_, deferred) = said
        .split_once("restarts being deferred")
        .expect("needrestart has noticed the library");
    for unit in ["ceph-mon@node2", "ceph-mgr@node2", "ceph-osd@1"] {
        assert_has(deferred, unit);
    }
    assert_eq!(daemons(), before);
}

fn maintain(release: Release) {
    let Some(site) = machines(release) else { return };
    site.lab.on("node1", include_str!("mirror.sh"));
    site.on_all(HIDE_OUTSIDE);
    site.on_all(USE_MIRROR);
    site.form_cluster();
    site.admin().run(LONG_LEASE);
    site.join_ceph();
    await_no_problems(&site);
    run_with_writers(site, &[("patch", patch), ("needrestart", needrestart)]);
}

#[test]
fn one_command_updates_and_reboots_all_machines_and_is_resumed_after_a_failed_update() {
    maintain(Release::Own);
}

#[test]
fn on_debian_13_one_command_updates_and_reboots_all_machines() {
    maintain(Release::Debian13);
}
