//! The table of all suites: their tiers, durations and tests.
//!
//! A Rust test has the id `package::binary module::name`, or `package module::name` in a library. It belongs to the entry
//! with the longest prefix of its id. A test that no entry matches fails the run, and so does an entry that matches no test.

use std::time::Duration;

use super::job::{Job, Load};
use super::{Context, checks, model, python, seeded, simulated};

/// When a suite runs. Each command also runs the tiers before its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    /// In `cargo xtask test`.
    Default,
    /// [`Tier::Default`] on a machine that cannot run the cluster tests, otherwise [`Tier::Rotating`].
    Fallback,
    /// In every run of CI.
    Ci,
    /// In CI as far as its time allows.
    Rotating,
    /// A long random search, which only `--all` includes.
    Search,
}

/// A group of tests that is selected as a whole.
pub struct Suite {
    /// Its name in `cargo xtask test NAME`, which also accepts the part before a hyphen.
    pub name: &'static str,
    pub tier: Tier,
    /// Its approximate duration on two cores, without the workspace's build. Recorded times replace it.
    pub minutes: u64,
    pub content: Content,
}

/// The tests of a suite.
pub enum Content {
    /// Rust tests.
    Tests(&'static [Entry]),
    /// Prefixes of tests of other suites, which run again in emulated hosts if this machine has no KVM.
    WithoutKvm(&'static [&'static str]),
    /// Prefixes of tests of other suites, which always run again in emulated hosts, for their kernel.
    Emulated(&'static [&'static str]),
    /// Anything else.
    Jobs(fn(&Context) -> Vec<Job<'_>>),
}

/// The Rust tests whose ids have a prefix, and how they are run.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    pub prefix: &'static str,
    pub load: Load,
    /// A test that takes longer is killed and fails. It detects hangs and measures nothing. It must be short enough to
    /// expire before the deadline of CI, where a hang would only count as not run.
    pub timeout: Duration,
    /// Whether each test gets a `TMPDIR` that is removed afterwards. Clusters share the temporary folder instead, where they
    /// find the remains of earlier ones.
    pub has_own_tmpdir: bool,
    /// Tests with the same lock do not run at the same time.
    pub lock: Option<&'static str>,
}

impl Entry {
    pub const fn new(prefix: &'static str, load: Load) -> Self {
        Self {
            prefix,
            load,
            timeout: minutes(6),
            has_own_tmpdir: matches!(load, Load::Light),
            lock: None,
        }
    }

    const fn with_own_tmpdir(mut self) -> Self {
        self.has_own_tmpdir = true;
        self
    }

    const fn locking(mut self, lock: &'static str) -> Self {
        self.lock = Some(lock);
        self
    }

    const fn timeout_minutes(mut self, count: u64) -> Self {
        self.timeout = minutes(count);
        self
    }
}

pub const fn minutes(count: u64) -> Duration {
    Duration::from_secs(count * 60)
}

const fn light(prefix: &'static str) -> Entry {
    Entry::new(prefix, Load::Light)
}

const fn alone(prefix: &'static str) -> Entry {
    Entry::new(prefix, Load::Alone)
}

const fn emulating(prefix: &'static str) -> Entry {
    Entry::new(prefix, Load::Processor).timeout_minutes(25)
}

/// An entry for cluster tests, by the prefix of their names.
macro_rules! cluster {
    ($name:literal) => {
        cluster!($name, Cluster)
    };
    ($name:literal, $load:ident) => {
        Entry::new(concat!("drover-chaos-cluster::cluster ", $name), Load::$load)
    };
}

/// The functions with `#[ignore]`, which are not tests. Any other ignored function fails.
pub const IGNORED: [&str; 3] = [
    // Writes the recorded logs of a release.
    "drover-controller::controller recording::record_a_release",
    // The second process of the test beside it.
    "drover-migration::footprint the_target",
    // Prints a measurement.
    "drover-vmm::guests snapshot::what_a_snapshot_costs",
];

/// The tests that need the programs or the stored data of a released version.
pub const UPGRADE: Entry = cluster!("released::").timeout_minutes(20);

/// The prefix of the tests that need the VMM of a release. Each name ends with the release's commit.
pub const RELEASED_VMM: &str = "drover-vmm::guests released::";

/// The suites whose cluster tests keep their whole share of the machine even if they mostly wait: those that every run
/// depends on, and those that starve their daemons on purpose.
pub const SENSITIVE: [&str; 4] = ["cluster-core", "unit", "starved", "slow-disks"];

/// All suites. The default tier runs in this order.
pub const SUITES: &[Suite] = &[
    Suite {
        name: "format",
        tier: Tier::Default,
        minutes: 0,
        content: Content::Jobs(checks::format),
    },
    Suite {
        name: "emulated-core",
        tier: Tier::Fallback,
        minutes: 3,
        content: Content::Tests(&[emulating("drover-ctl::ctl dev_failures::")]),
    },
    Suite {
        name: "cluster-core",
        tier: Tier::Default,
        minutes: 1,
        content: Content::Tests(&[
            cluster!("kills::a_source_vmm_killed_just_before"),
            cluster!("kills::a_target_vmm_killed_just_before"),
            cluster!("drains::a_host_is_emptied"),
            cluster!("failover::a_vm_of_a_host_that_dies"),
            cluster!("witnesses::controllers::a_guest_runs_on_without"),
            cluster!("tour::a_vm_tours_three_hosts", Guest),
        ]),
    },
    // Before `unit`, so that its compilers run beside those tests.
    Suite {
        name: "lint",
        tier: Tier::Ci,
        minutes: 12,
        content: Content::Jobs(checks::lint),
    },
    Suite {
        name: "unit",
        tier: Tier::Default,
        minutes: 10,
        content: Content::Tests(&[
            light("drover-backup "),
            light("drover-backup::backups "),
            light("drover-bench::bin/"),
            light("drover-capabilities"),
            light("drover-chaos-cluster "),
            light("drover-backup-protocol"),
            light("drover-controller"),
            light("drover-ctl"),
            // Another development cluster could take the ports of one that is down.
            light("drover-ctl::ctl dev::").locking("ports"),
            light("drover-emulated-host"),
            light("drover-failpoints"),
            light("drover-http"),
            light("drover-interfaces"),
            light("drover-linux-guest "),
            light("drover-migration"),
            light("drover-node-agent"),
            light("drover-notify"),
            light("drover-oidc"),
            light("drover-ovf"),
            light("drover-pki"),
            light("drover-witness"),
            light("drover-priority"),
            light("drover-probe "),
            light("drover-proto"),
            light("drover-rbd"),
            light("drover-redfish"),
            light("drover-screen"),
            light("drover-sim").timeout_minutes(12),
            light("drover-state"),
            light("drover-storage"),
            light("drover-telemetry"),
            light("drover-text"),
            light("drover-views"),
            light("drover-vmm"),
            Entry::new("drover-vmm::guests ", Load::Cluster),
            light("xtask"),
            cluster!("bad_input::"),
            cluster!("harness::"),
        ]),
    },
    Suite {
        name: "seeded-bugs",
        tier: Tier::Rotating,
        minutes: 1,
        content: Content::Jobs(seeded::jobs),
    },
    Suite {
        name: "fuzz",
        tier: Tier::Rotating,
        minutes: 4,
        content: Content::Jobs(checks::fuzz),
    },
    Suite {
        name: "new-seeds",
        tier: Tier::Rotating,
        minutes: 2,
        content: Content::Jobs(simulated::new_seeds),
    },
    Suite {
        name: "model",
        tier: Tier::Rotating,
        minutes: 2,
        content: Content::Jobs(model::jobs),
    },
    Suite {
        name: "cluster-kills",
        tier: Tier::Rotating,
        minutes: 5,
        content: Content::Tests(&[cluster!("kills::"), cluster!("soak::")]),
    },
    Suite {
        name: "cluster-migration",
        tier: Tier::Rotating,
        minutes: 4,
        content: Content::Tests(&[
            cluster!("cancel::"),
            cluster!("dry_run::", Guest),
            cluster!("follow::"),
            cluster!("host_bandwidth::"),
            cluster!("links::"),
            cluster!("migration_port::"),
            cluster!("packaged::"),
            cluster!("post_copy::", Guest),
            cluster!("switchover::"),
            cluster!("tour::", Guest),
            cluster!("upgrade::", Guest),
        ]),
    },
    Suite {
        name: "cluster-hosts",
        tier: Tier::Rotating,
        minutes: 4,
        content: Content::Tests(&[
            cluster!("drains::"),
            cluster!("failover::"),
            cluster!("lifecycle::"),
            cluster!("losses::", Guest),
            cluster!("maintenance::"),
            cluster!("power_cuts::"),
            cluster!("recovery::"),
            cluster!("restarts::"),
        ]),
    },
    Suite {
        name: "guest-crashes",
        tier: Tier::Rotating,
        minutes: 2,
        content: Content::Tests(&[cluster!("crashes::")]),
    },
    Suite {
        name: "witnesses-controllers",
        tier: Tier::Rotating,
        minutes: 3,
        content: Content::Tests(&[
            cluster!("witnesses::controllers::"),
            // Its guest must freeze if other tests delay the keeper by 1.4 s.
            cluster!("witnesses::controllers::with_a_lease_of_2_s", Alone),
            cluster!("witnesses::links::"),
        ]),
    },
    Suite {
        name: "witnesses-hosts",
        tier: Tier::Rotating,
        minutes: 3,
        content: Content::Tests(&[cluster!("witnesses::hosts::"), cluster!("witnesses::machines::")]),
    },
    Suite {
        name: "witnesses-failovers",
        tier: Tier::Rotating,
        minutes: 3,
        content: Content::Tests(&[cluster!("witnesses::failovers::")]),
    },
    Suite {
        name: "cluster-agents",
        tier: Tier::Rotating,
        minutes: 6,
        content: Content::Tests(&[cluster!("half_broken::"), cluster!("leaving::")]),
    },
    Suite {
        name: "cluster-devices",
        tier: Tier::Rotating,
        minutes: 5,
        content: Content::Tests(&[
            cluster!("balloon::"),
            cluster!("boot_disk::"),
            cluster!("cloud::"),
            cluster!("exports::"),
            cluster!("load::"),
            cluster!("full_pool::"),
            cluster!("hotplug::"),
            cluster!("io_limits::"),
            cluster!("networks::"),
            cluster!("operations::"),
            cluster!("resize::"),
            cluster!("sandbox::"),
            cluster!("snapshots::"),
            cluster!("vcpus::"),
            cluster!("vm_import::"),
            cluster!("volume_export::"),
            cluster!("volume_moves::"),
            cluster!("volumes::"),
        ]),
    },
    Suite {
        name: "validate",
        tier: Tier::Rotating,
        minutes: 3,
        content: Content::Tests(&[cluster!("tcp_measurement::"), cluster!("validate::", Guest)]),
    },
    Suite {
        name: "starved",
        tier: Tier::Rotating,
        minutes: 4,
        content: Content::Tests(&[cluster!("starved::")]),
    },
    Suite {
        name: "storage",
        tier: Tier::Rotating,
        minutes: 10,
        content: Content::Tests(&[
            cluster!("moving_disks::"),
            cluster!("ceph::"),
            cluster!("ceph_fencing::"),
            cluster!("ceph_pools::"),
        ]),
    },
    Suite {
        name: "storage-kills",
        tier: Tier::Rotating,
        minutes: 6,
        content: Content::Tests(&[cluster!("storage_kills::")]),
    },
    Suite {
        name: "storage-lifecycle",
        tier: Tier::Rotating,
        minutes: 4,
        content: Content::Tests(&[cluster!("host_replacement::"), cluster!("storage_lifecycle::")]),
    },
    Suite {
        name: "evacuation",
        tier: Tier::Rotating,
        minutes: 4,
        content: Content::Tests(&[cluster!("evacuation::")]),
    },
    Suite {
        name: "ceph-snapshots",
        tier: Tier::Rotating,
        minutes: 3,
        content: Content::Tests(&[cluster!("ceph_snapshots::")]),
    },
    Suite {
        name: "ceph-quick-start",
        tier: Tier::Rotating,
        minutes: 5,
        content: Content::Tests(&[cluster!("hosted_ceph::quick_start::", Guest).timeout_minutes(16)]),
    },
    Suite {
        name: "ceph-quick-start-13",
        tier: Tier::Rotating,
        minutes: 5,
        content: Content::Tests(&[
            cluster!("hosted_ceph::quick_start::on_debian_13", Guest).timeout_minutes(16)
        ]),
    },
    Suite {
        name: "ceph-gate",
        tier: Tier::Rotating,
        minutes: 6,
        content: Content::Tests(&[cluster!("hosted_ceph::gate::", Guest).timeout_minutes(16)]),
    },
    Suite {
        name: "ceph-foreign",
        tier: Tier::Rotating,
        minutes: 3,
        content: Content::Tests(&[cluster!("hosted_ceph::foreign::", Guest).timeout_minutes(16)]),
    },
    Suite {
        name: "ceph-disks",
        tier: Tier::Rotating,
        minutes: 6,
        content: Content::Tests(&[cluster!("hosted_ceph::disks::", Guest).timeout_minutes(16)]),
    },
    Suite {
        name: "ceph-outages",
        tier: Tier::Rotating,
        minutes: 5,
        content: Content::Tests(&[cluster!("hosted_ceph::outages::", Guest).timeout_minutes(16)]),
    },
    Suite {
        name: "ceph-hosts",
        tier: Tier::Rotating,
        minutes: 6,
        content: Content::Tests(&[cluster!("hosted_ceph::hosts::", Guest).timeout_minutes(16)]),
    },
    Suite {
        name: "ceph-upgrade",
        tier: Tier::Rotating,
        minutes: 8,
        content: Content::Tests(&[cluster!("hosted_ceph::upgrade::", Guest).timeout_minutes(16)]),
    },
    Suite {
        name: "ceph-stalls",
        tier: Tier::Rotating,
        minutes: 2,
        content: Content::Tests(&[cluster!("ceph_stalls::")]),
    },
    Suite {
        name: "backup-vmm",
        tier: Tier::Rotating,
        minutes: 1,
        content: Content::Tests(&[
            Entry::new("drover-vmm::guests backup::", Load::Cluster),
            Entry::new("drover-vmm::guests backup_tracking::", Load::Cluster),
            Entry::new("drover-vmm::guests vsock::a_backups_pause", Load::Cluster),
        ]),
    },
    Suite {
        name: "scale",
        tier: Tier::Rotating,
        minutes: 2,
        content: Content::Tests(&[alone("drover-controller::controller freezes::thousands_of_vms")]),
    },
    Suite {
        name: "slow-disks",
        tier: Tier::Rotating,
        minutes: 3,
        content: Content::Tests(&[
            light("drover-controller::controller slow_disks::"),
            cluster!("slow_syncs::"),
        ]),
    },
    Suite {
        name: "upgrade",
        tier: Tier::Rotating,
        minutes: 4,
        content: Content::Tests(&[UPGRADE]),
    },
    Suite {
        name: "packages",
        tier: Tier::Rotating,
        minutes: 7,
        content: Content::Tests(&[
            cluster!("installed::", Guest),
            cluster!("package_upgrade::", Guest).timeout_minutes(16),
            cluster!("quickstart::", Guest).timeout_minutes(16),
        ]),
    },
    Suite {
        name: "runbooks",
        tier: Tier::Rotating,
        minutes: 3,
        content: Content::Tests(&[cluster!("runbooks::", Guest).timeout_minutes(16)]),
    },
    Suite {
        name: "web",
        tier: Tier::Rotating,
        minutes: 8,
        content: Content::Jobs(checks::web_pages),
    },
    Suite {
        name: "operators",
        tier: Tier::Rotating,
        minutes: 7,
        content: Content::Jobs(python::operators),
    },
    Suite {
        name: "notify",
        tier: Tier::Rotating,
        minutes: 5,
        content: Content::Jobs(python::notify),
    },
    Suite {
        name: "notify-ceph",
        tier: Tier::Rotating,
        minutes: 2,
        content: Content::Tests(&[light("drover-controller::controller ceph_notifications::")]),
    },
    Suite {
        name: "redfish-cluster",
        tier: Tier::Rotating,
        minutes: 6,
        content: Content::Jobs(python::redfish_cluster),
    },
    Suite {
        name: "redfish-boot",
        tier: Tier::Rotating,
        minutes: 2,
        content: Content::Jobs(python::redfish_boot),
    },
    Suite {
        name: "qemu",
        tier: Tier::Rotating,
        minutes: 6,
        content: Content::Tests(&[
            Entry::new("drover-probe::qemu ", Load::Guest),
            alone("drover-bench::smoke "),
            light("drover-vmm::example/engine "),
        ]),
    },
    Suite {
        name: "linux-guest",
        tier: Tier::Rotating,
        minutes: 6,
        content: Content::Tests(&[emulating("drover-linux-guest::linux_guest ")]),
    },
    Suite {
        name: "demo",
        tier: Tier::Rotating,
        minutes: 5,
        content: Content::Jobs(checks::demo),
    },
    Suite {
        name: "emulated-dev",
        tier: Tier::Rotating,
        minutes: 2,
        content: Content::Tests(&[
            emulating("drover-ctl::ctl dev::emulated_hosts"),
            emulating("drover-ctl::ctl dev_linux::the_proposed_linux_vm"),
        ]),
    },
    Suite {
        name: "emulated-nfs",
        tier: Tier::Rotating,
        minutes: 3,
        content: Content::Tests(&[emulating("drover-ctl::ctl dev_linux::a_guest_that_outruns")]),
    },
    Suite {
        name: "emulated-vmm",
        tier: Tier::Rotating,
        minutes: 9,
        content: Content::WithoutKvm(&[
            "drover-vmm::guests snapshot::a_guest_that_writes_flat_out_loses_nothing",
            "drover-vmm::guests hand_over_kills::",
            "drover-vmm::guests sandbox::a_guest_moves_between_two_sandboxes",
            "drover-vmm::guests hotplug::a_disk_comes_moves_grows_and_goes",
            "drover-vmm::guests hotplug::a_disk_that_another_runs_with",
            "drover-vmm::guests disk::a_guest_moves_with_its_disk",
            "drover-vmm::guests disk::an_abort_after_the_pause",
            "drover-vmm::guests disk::a_guest_finds_its_disk",
            "drover-vmm::guests disk::a_disk_that_another_vm_runs_with",
            "drover-vmm::guests disk::a_run_that_was_followed",
            "drover-vmm::guests machine::a_guest_moves_while_it_writes",
            "drover-vmm::guests machine::an_abort_after_the_pause",
            "drover-vmm::guests machine::a_frozen_vm_moves_frozen",
            "drover-vmm::guests machine::a_target_that_dies_early",
            "drover-vmm::guests machine::only_the_named_host_may_send",
            "drover-vmm::guests machine::an_expired_lease_freezes_the_guest",
            "drover-vmm::guests machine::a_vm_without_a_grant_does_not_run",
            "drover-vmm::guests machine::how_a_guest_ends",
            "drover-vmm::guests vcpus::a_described_cpu_arrives_whole",
            "drover-vmm::guests vcpus::a_vm_with_128_possible_vcpus",
            "drover-vmm::guests vcpus::eight_working_vcpus",
            RELEASED_VMM,
            "drover-vmm::guests net::a_guest_answers_echoes",
            "drover-vmm::guests process::an_agent_starts_watches",
            // Not every kernel without KVM has VLANs.
            "drover-node-agent::network a_vlan_of_a_trunk",
        ]),
    },
    Suite {
        name: "intel",
        tier: Tier::Rotating,
        minutes: 7,
        content: Content::Jobs(checks::intel),
    },
    Suite {
        name: "firmware-bios",
        tier: Tier::Rotating,
        minutes: 2,
        content: Content::Jobs(python::firmware_bios),
    },
    Suite {
        name: "backup-stores",
        tier: Tier::Rotating,
        minutes: 5,
        content: Content::Tests(&[Entry::new("drover-backup::", Load::Guest).with_own_tmpdir()]),
    },
    Suite {
        name: "backup",
        tier: Tier::Rotating,
        minutes: 4,
        content: Content::Tests(&[
            cluster!("backups::"),
            Entry::new(
                "drover-ctl::ctl dev::a_development_cluster_has_a_working_backup_store",
                Load::Cluster,
            ),
            cluster!("backups::runbook::", Guest).timeout_minutes(16),
        ]),
    },
    Suite {
        name: "backup-linux",
        tier: Tier::Rotating,
        minutes: 4,
        content: Content::Jobs(python::backup_linux),
    },
    Suite {
        name: "fio",
        tier: Tier::Rotating,
        minutes: 5,
        content: Content::Jobs(python::fio),
    },
    Suite {
        name: "firewall-kernel",
        tier: Tier::Rotating,
        minutes: 3,
        content: Content::Emulated(&[
            "drover-node-agent::network busy_guests::",
            "drover-node-agent::network conntrack::a_copy",
            "drover-node-agent::network forwards::",
            "drover-node-agent::network policies::",
            "drover-node-agent::network gateway::a_policy",
        ]),
    },
    Suite {
        name: "firewall-linux",
        tier: Tier::Rotating,
        minutes: 5,
        content: Content::Jobs(python::firewall_linux),
    },
    Suite {
        name: "firmware-uefi",
        tier: Tier::Rotating,
        minutes: 12,
        content: Content::Jobs(python::firmware_uefi),
    },
    Suite {
        name: "guests",
        tier: Tier::Rotating,
        minutes: 15,
        content: Content::Jobs(python::guests),
    },
    Suite {
        name: "emulated-cluster",
        tier: Tier::Rotating,
        minutes: 4,
        content: Content::WithoutKvm(&[
            "drover-chaos-cluster::cluster maintenance::a_maintenance_run_that_is_killed",
            "drover-chaos-cluster::cluster failover::a_vm_of_a_host_that_dies",
            "drover-chaos-cluster::cluster validate::a_full_probe",
        ]),
    },
    Suite {
        name: "simulation",
        tier: Tier::Search,
        minutes: 30,
        content: Content::Jobs(simulated::jobs),
    },
    Suite {
        name: "cloud-image",
        tier: Tier::Rotating,
        minutes: 18,
        content: Content::Tests(&[
            emulating("drover-linux-guest::linux_guest a_debian_cloud_image").timeout_minutes(40),
            emulating("drover-ctl::ctl dev_linux::the_quick_start").timeout_minutes(50),
        ]),
    },
    Suite {
        name: "maintenance",
        tier: Tier::Rotating,
        minutes: 4,
        content: Content::Tests(&[cluster!("hosted_ceph::maintenance::", Guest).timeout_minutes(16)]),
    },
    Suite {
        name: "maintenance-13",
        tier: Tier::Rotating,
        minutes: 4,
        content: Content::Tests(&[
            cluster!("hosted_ceph::maintenance::on_debian_13", Guest).timeout_minutes(16)
        ]),
    },
    Suite {
        name: "dist",
        tier: Tier::Rotating,
        minutes: 4,
        content: Content::Jobs(checks::dist),
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_tier_leaves_most_of_its_25_minutes_to_the_build() {
        let default = SUITES.iter().filter(|suite| suite.tier == Tier::Default);
        let minutes: u64 = default.map(|suite| suite.minutes).sum();
        assert!(minutes <= 12, "{minutes} minutes: move tests to a rotating suite");
    }

    #[test]
    fn regression_suites_fit_into_a_run_of_ci() {
        for suite in SUITES.iter().filter(|suite| suite.tier < Tier::Search) {
            assert!(suite.minutes <= 30, "split the suite {}", suite.name);
        }
    }

    #[test]
    fn sensitive_suites_exist() {
        for name in SENSITIVE {
            assert!(SUITES.iter().any(|suite| suite.name == name), "{name}");
        }
    }
}
