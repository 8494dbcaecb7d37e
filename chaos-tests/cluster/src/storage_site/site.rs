//! Sets the machines up, checks Ceph and the writers, and describes a failure.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use drover_capabilities::Capability;
use drover_vmm_config::served::DiskName;
use serde_json::Value;
use tempfile::TempDir;

use super::release::{Release, lab_cache};
use super::shell::{Shell, await_state, items, log};
use super::writer::{VOLUME_MIB, Writer};
use crate::lab::{Lab, repository, token_in};

/// The machines. Each has the empty disk `/dev/nvme1n1`.
pub const NODES: [&str; 3] = ["node1", "node2", "node3"];
/// Drover's problems that say nothing about data or daemons. Monitors take a starved machine for a wrong clock, and
/// share this machine's disk. A Ceph of the previous release is unencrypted until a test has restarted it.
const HARMLESS: [&str; 4] = ["clocks", "monitor_near_full", "noout_denied", "unencrypted"];
pub(super) const INSTALL: &str = "dpkg --install drover-*.deb > /dev/null";
const CLUSTER_REPORT: &str =
    "for command in 'ctl ceph status' 'ctl host list' 'ctl events' 'ceph status' 'ceph osd tree'; do
  timeout 10 $command 2>&1 | tail -n 40 &
done; wait";
const MACHINE_REPORT: &str = "journalctl --utc --no-pager --lines 50 -u 'drover-*'; journalctl --utc --no-pager --lines 25 -u 'ceph-*'";

fn index(machine: &str) -> usize {
    NODES
        .iter()
        .position(|node| *node == machine)
        .expect("a machine of the site")
}

/// The IP address of a machine.
pub fn address(machine: &str) -> &'static str {
    ["10.0.0.1", "10.0.0.2", "10.0.0.3"][index(machine)]
}

/// The machine after this one, in a ring.
pub fn next(machine: &str) -> &'static str {
    NODES[(index(machine) + 1) % NODES.len()]
}

/// The machines and their writers.
pub struct Site {
    /// One for each of [`NODES`], after [`Site::create_writers`].
    pub writers: Vec<Writer>,
    /// The machines.
    pub lab: Lab,
    /// Whether the hosts can run guests. Otherwise only the agents of a chaos build start.
    pub has_kvm: bool,
}

impl Site {
    /// Boots machines on which Ceph's packages are installed, and Drover's are in the working folder. `xtask` makes those.
    pub fn boot(binaries: &Path, probe: &Path, xtask: &Path, release: Release) -> Self {
        let (folder, system) = (Lab::new_folder(binaries, probe), release.files());
        match release {
            Release::Own => symlink(system, folder.path().join("layer")).expect("a link"),
            Release::Debian13 => {
                for node in NODES {
                    Lab::set_system(folder.path(), node, &system);
                }
            }
        }
        log("preparing the packages");
        let staged = Command::new("sh")
            .arg(repository().join("chaos-tests/cluster/src/storage_site/stage.sh"))
            .arg(folder.path())
            .arg(lab_cache())
            .arg(xtask)
            .output()
            .expect("sh starts");
        assert!(
            staged.status.success(),
            "{}",
            String::from_utf8_lossy(&staged.stderr)
        );
        let site = Self::start(folder);
        site.on_all(site.preparation());
        site
    }

    /// Boots machines without Ceph, spare disks or Drover's packages.
    pub fn boot_bare(binaries: &Path, probe: &Path) -> Self {
        let site = Self::start(Lab::new_folder(binaries, probe));
        if !site.has_kvm {
            site.on_all(include_str!("without-kvm.sh"));
        }
        site
    }

    fn start(folder: TempDir) -> Self {
        log(&format!("booting the machines in {}", folder.path().display()));
        Self {
            writers: Vec::new(),
            lab: Lab::start(folder, &NODES.map(|node| (node, address(node)))),
            has_kvm: Capability::Kvm.missing().is_none(),
        }
    }

    pub(super) fn preparation(&self) -> &'static str {
        if self.has_kvm {
            "sh prepare.sh"
        } else {
            "sh prepare.sh; sh without-kvm.sh"
        }
    }

    /// Root's shell on a machine.
    pub fn on<'a>(&'a self, machine: &'a str) -> Shell<'a> {
        Shell {
            lab: &self.lab,
            machine,
        }
    }

    /// Root's shell on the first machine that runs.
    pub fn admin(&self) -> Shell<'_> {
        self.on(NODES
            .into_iter()
            .find(|node| self.lab.is_on(node))
            .unwrap_or(NODES[0]))
    }

    /// Runs a script on all machines at once.
    #[track_caller]
    pub fn on_all(&self, script: &str) {
        for running in NODES.map(|node| self.on(node).spawn(script)) {
            running.finish();
        }
    }

    /// Installs Drover, and makes each machine a controller and a host.
    pub fn form_cluster(&self) {
        self.on_all(INSTALL);
        let token = token_in(&self.admin().run("ctl cluster init"));
        for node in &NODES[1..] {
            self.on(node).run(&format!("ctl join {token}"));
        }
        self.await_controllers();
    }

    /// Waits until all three controllers take part.
    pub fn await_controllers(&self) {
        self.admin().await_json("ctl cluster status -o json", |cluster| {
            items(&cluster["members"])
                .iter()
                .filter(|member| member["role"] == "follower")
                .count()
                == 2
        });
    }

    /// Sets Ceph up with osd.0 on node1, osd.1 on node2 and osd.2 on node3.
    pub fn join_ceph(&self) {
        for node in NODES {
            self.on(node).run("ctl ceph join /dev/nvme1n1");
        }
    }

    /// Imports the image `disk.raw`, creates a volume from it for each machine, and starts their writers.
    pub fn create_writers(&mut self) {
        self.await_health();
        self.admin()
            .run("yes | head -c 1M > disk.raw; ctl image import disk.raw");
        for node in NODES {
            let name = format!("of-{node}");
            self.admin().run(&format!(
                "ctl volume create {name} --image disk.raw --size {VOLUME_MIB}"
            ));
            let volumes = self.admin().json("ctl volume list -o json");
            let volume = items(&volumes).iter().find(|volume| volume["name"] == name);
            let volume = volume.expect("the new volume is listed");
            assert_eq!(volume["pool"], "default");
            self.writers.push(Writer::new(DiskName {
                pool: "default".to_owned(),
                volume: volume["stored_name"].as_str().expect("a name").to_owned(),
                content_id: volume["content"].as_u64().unwrap_or_default(),
                writable: true,
            }));
        }
        self.spread_writers();
    }

    /// Runs each writer on its own machine, and waits for their writes.
    pub fn spread_writers(&mut self) {
        for (writer, node) in self.writers.iter_mut().zip(NODES) {
            if writer.host() != node {
                writer.run_on(&self.lab, node);
            }
        }
        self.await_writes();
    }

    /// Stops all writers.
    pub fn stop_writers(&mut self) {
        self.writers.iter_mut().for_each(Writer::stop);
    }

    /// Waits until each running writer has flushed a new block.
    pub fn await_writes(&self) {
        log("waiting for new writes");
        self.writers
            .iter()
            .filter(|writer| !writer.host().is_empty())
            .for_each(Writer::await_write);
    }

    /// The longest stall of any writer since the last call.
    pub fn take_longest_stall(&self) -> Duration {
        self.await_writes();
        self.writers
            .iter()
            .map(Writer::take_longest_stall)
            .max()
            .unwrap_or_default()
    }

    /// Waits until all machines offer the pool, all daemons are up, and all data has three copies.
    pub fn await_health(&self) {
        // Ceph's own checks are in upper case. They remember crashes and slow pings for many minutes.
        let is_harmless = |problem: &Value| {
            let code = problem["code"].as_str().unwrap_or_default();
            code.starts_with(char::is_uppercase) || HARMLESS.contains(&code)
        };
        let are_up = |daemons: &Value| {
            NODES.into_iter().all(|node| {
                items(daemons)
                    .iter()
                    .any(|daemon| daemon["host"] == node && daemon["up"] == true)
            })
        };
        self.admin().await_ceph(|ceph| {
            are_up(&ceph["monitors"])
                && are_up(&ceph["disks"])
                && items(&ceph["problems"]).iter().all(is_harmless)
        });
        for node in NODES {
            let boot_id = self.lab.on(node, "cat /proc/sys/kernel/random/boot_id");
            self.admin()
                .await_json(&format!("ctl host show {node} -o json"), |host| {
                    host["state"] == "up"
                        && host["boot_id"] == boot_id.trim()
                        && items(&host["pools"]).contains(&"default".into())
                });
        }
        self.await_controllers();
    }

    /// Stops the writers, and returns the numbers of their flushed writes and of those that Ceph has lost.
    pub fn count_writes(&mut self) -> (u64, u64) {
        self.await_writes();
        self.stop_writers();
        let (mut flushed, mut lost) = (0, 0);
        for writer in &self.writers {
            flushed += writer.progress().flushed;
            lost += await_state("a volume to be read", || {
                writer
                    .count_lost(&self.lab, self.admin().machine)
                    .map_err(|error| error.to_string())
            });
        }
        log(&format!("{lost} of {flushed} flushed writes are lost"));
        (flushed, lost)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if !thread::panicking() {
            return;
        }
        for node in NODES {
            log(&format!("== {node}\n{}", self.lab.try_on(node, MACHINE_REPORT).1));
        }
        log(&format!(
            "== the cluster\n{}",
            self.lab.try_on(self.admin().machine, CLUSTER_REPORT).1
        ));
        for writer in &self.writers {
            log(&format!("writer on {:?}: {:?}", writer.host(), writer.progress()));
        }
        let hold = self.lab.folder().join("hold");
        if std::env::var_os("DROVER_HOLD").is_some() && std::fs::write(&hold, "").is_ok() {
            log(&format!("the machines run until you delete {}", hold.display()));
            while hold.exists() {
                thread::sleep(Duration::from_secs(1));
            }
        }
    }
}
