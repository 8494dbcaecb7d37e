//! A whole cluster of real processes on one machine: three controllers, three hosts, KVM guests, one network namespace
//! each. Tests break it at exact steps and ask the guest itself what it noticed.
//!
//! ```text
//!   test's thread (namespace "hub": a bridge, 10.213.0.1)
//!     ├─ veth ── c1, c2, c3            10.213.0.11 … 13    drover-controller → its witness process
//!     └─ veth ── host1, host2, host3   10.213.0.21 … 23    drover-agent → drover-keeper, drover-vmm …
//! ```
//!
//! With other [`Machines`], hosts run in the controllers' namespaces, or every namespace has a second link in 10.213.1.0/24.
//!
//! Nothing survives a test run, however it ends. The network namespaces have no name and no mount: they live as long as a
//! file descriptor or a process holds them. All processes are in one PID namespace whose first process dies with the
//! test, and the kernel kills the rest with it, including the witnesses, keepers and VMMs that outlive their parents.
//!
//! The binaries are those of a chaos build (pause points, seeded bugs), which `cargo xtask test` puts into
//! `<target>/chaos-bin`. A test fails if they are missing, and is skipped if the machine lacks a capability such as KVM.
//! The daemons have the [`privileges`] of a packaged host.
//! Clusters share no ports, folders or control groups, so several tests can run at the same time.
//!
//! Links can be cut, and given a rate or a delay; they have no loss. It does not simulate: for that the parts have their
//! own tests. The migration benchmark runs on it too, with the plain binaries.

pub mod allowed_outcomes;
pub mod at_most_one_runner;
pub mod ceph;
pub mod client;
pub mod cluster;
pub mod connection;
pub mod console;
mod ctl;
mod delay_line;
mod dice;
pub mod failed;
mod huge_pages;
pub mod lab;
pub mod losses;
pub mod machine;
pub mod nbd;
pub mod network;
pub mod points;
pub mod privileges;
pub mod process;
pub mod run_config;
pub mod served_disk;
pub mod slowdown;
pub mod soak;
pub mod storage_site;
pub mod vmm_groups;
pub mod vmms;

pub use client::{Client, probe_spec};
pub use cluster::{Cluster, Machines, Settings, Setup};
pub use console::Console;
pub use points::Points;
pub use slowdown::slowed;
pub use vmms::VmmSample;

use std::time::{Duration, Instant};

/// How long a test waits for an expected state. Generous: only a failed run waits so long.
pub fn wait_timeout() -> Duration {
    slowed(Duration::from_secs(40))
}

/// How often a state is polled.
pub fn poll_interval() -> Duration {
    slowed(Duration::from_millis(10))
}

/// Calls `poll` until it succeeds. After [`wait_timeout`] it panics with `what` and the last error.
pub fn await_some<T>(what: &str, poll: impl FnMut() -> Result<T, String>) -> T {
    await_within(wait_timeout(), what, poll)
}

/// [`await_some`] for a state that the cluster delays on purpose.
pub fn await_within<T>(timeout: Duration, what: &str, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        match poll() {
            Ok(found) => return found,
            Err(last) => assert!(
                Instant::now() < deadline,
                "waited {timeout:?} for {what}; last seen: {last}"
            ),
        }
        std::thread::sleep(poll_interval());
    }
}
