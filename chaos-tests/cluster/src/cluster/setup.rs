//! What a test cluster is started from.

use std::path::PathBuf;

use serde::Serialize;

use super::CONTROLLERS;
use crate::machine::{assert_built, target_dir};
use crate::slowdown::slowdown;

/// The folder with this build's programs, in the target folder.
pub(super) const TEST_PROGRAMS: &str = "chaos-bin";

/// The cluster's settings, in the form of the controllers' configuration. Shorter than a user's, so that what a test
/// waits for comes soon.
#[derive(Clone, Debug, Serialize)]
#[allow(
    missing_docs,
    reason = "named and explained in common.proto, message Settings"
)]
pub struct Settings {
    pub lease_ms: u64,
    pub drift_margin_ms: u64,
    pub heartbeat_ms: u64,
    pub max_downtime_ms: u32,
    pub prepare_timeout_ms: u64,
    pub stall_timeout_ms: u64,
    pub switchover_timeout_ms: u64,
    pub allow_plaintext: bool,
}

impl Default for Settings {
    fn default() -> Self {
        let slowdown = slowdown();
        let slowed = |ms: u64| ms * u64::from(slowdown);
        Self {
            lease_ms: slowed(4000),
            drift_margin_ms: 500,
            heartbeat_ms: slowed(400),
            // Where a processor is emulated, saving and restoring the devices' state alone takes 1.6 s.
            max_downtime_ms: if slowdown == 1 { 300 } else { 1000 * slowdown },
            prepare_timeout_ms: slowed(6000),
            stall_timeout_ms: slowed(3000),
            switchover_timeout_ms: slowed(4000),
            allow_plaintext: false,
        }
    }
}

/// How the daemons are spread over machines. By default each has its own machine, with one link.
#[derive(Clone, Copy, Debug, Default)]
pub struct Machines {
    /// Whether a host runs on the machine of the controller with the same number, and has its address.
    pub are_shared: bool,
    /// Whether each machine has a second link, which its daemons get as `second_ip`.
    pub have_second_links: bool,
}

impl Machines {
    /// The number of a host's machine in the network. A controller's machine has the controller's number.
    pub(super) fn of_host(self, index: usize) -> usize {
        match self.are_shared && index < CONTROLLERS {
            true => index,
            false => CONTROLLERS + index,
        }
    }
}

/// What a cluster is started from.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The cluster's settings.
    pub settings: Settings,
    /// The folder of the daemons' programs.
    pub binaries: PathBuf,
    /// The probe guest's kernel.
    pub probe: PathBuf,
    /// How many hosts there are.
    pub hosts: usize,
    /// How the daemons are spread over machines.
    pub machines: Machines,
    /// What each host says that guests may use.
    pub host_memory_mib: u64,
    /// Whether [`AtMostOneRunner`](crate::at_most_one_runner::AtMostOneRunner) polls the VMMs. It asks each many times a second, which costs them time.
    pub watched: bool,
    /// The agents' setting `sandbox`; `None`: its default.
    pub sandbox: Option<&'static str>,
    /// Whether the daemons run as root, instead of with the privileges of the packaged units.
    pub as_root: bool,
    /// Whether the daemons get the CPU and I/O priority of the packaged units. Released agents had none, and would pass it
    /// on to their guests.
    pub raises_priority: bool,
}

impl Setup {
    /// The programs of the chaos build. Fails the test if they have not been built.
    pub fn of_test(settings: &Settings, hosts: usize, sandbox: Option<&'static str>) -> Self {
        let target = target_dir().expect("tests run from a target folder");
        let (binaries, probe) = (target.join(TEST_PROGRAMS), target.join("guest/probe"));
        assert_built(&binaries, &probe, "cargo xtask test");
        Self {
            settings: settings.clone(),
            binaries,
            probe,
            hosts,
            machines: Machines::default(),
            host_memory_mib: 2048,
            watched: true,
            sandbox,
            as_root: false,
            raises_priority: true,
        }
    }
}
