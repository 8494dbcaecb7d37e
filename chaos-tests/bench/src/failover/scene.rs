//! Sets up the clusters and guests of the failover and maintenance benchmarks.

use std::path::Path;

use anyhow::{Result, ensure};
use drover_chaos_cluster::client::probe_spec;
use drover_chaos_cluster::cluster::{HOSTS, host_name};
use drover_chaos_cluster::{Cluster, Machines, Settings, Setup, VmmSample, await_some};
use drover_proto::v1::RestartPolicy;

use crate::many::{to_error, vm_name};
use crate::options::ClusterOptions;

/// The default lease and heartbeat interval.
pub const LEASE_MS: u64 = 5_000;
pub const HEARTBEAT_MS: u64 = 1_000;
pub const SHORT_LEASE_MS: u64 = 2_000;
/// The hosts of the guests of a full host.
pub const FULL_HOST: [usize; 20] = [0; 20];
const VM_MEMORY_MIB: u64 = 32;
/// Few ticks: without hardware virtualization, those of 20 guests would take two processors.
const WORK: &str = "own=4M hot=1M rate=10 hz=100";

/// Three machines with a controller and a host each, and the default lease.
pub fn setup(options: &ClusterOptions, have_second_links: bool) -> Setup {
    let settings = Settings {
        lease_ms: LEASE_MS,
        // Each release applies its own default.
        drift_margin_ms: 0,
        heartbeat_ms: HEARTBEAT_MS,
        ..Settings::default()
    };
    Setup {
        machines: Machines {
            are_shared: true,
            have_second_links,
        },
        ..options.setup(settings)
    }
}

/// Starts a highly available guest on each of `hosts`, which it may leave.
pub fn start_guests(cluster: &Cluster, binaries: &Path, hosts: &[usize]) -> Result<()> {
    for (number, &host) in hosts.iter().enumerate() {
        let mut spec = probe_spec(&vm_name(number), &host_name(host), VM_MEMORY_MIB, 1, WORK);
        spec.set_restart(RestartPolicy::OnFailure);
        cluster.client.create_vm(&spec, true).map_err(to_error)?;
    }
    for vm in (0..hosts.len()).map(vm_name) {
        cluster.client.await_running(&vm);
        ctl(cluster, binaries, &["vm", "set", &vm, "--any-host"])?;
    }
    Ok(())
}

/// Like [`start_guests`], but waits for the guests' output. Returns their VMMs.
pub fn boot(cluster: &Cluster, binaries: &Path, hosts: &[usize]) -> Result<Vec<VmmSample>> {
    start_guests(cluster, binaries, hosts)?;
    let mut vmms = Vec::new();
    for vm in (0..hosts.len()).map(vm_name) {
        vmms.push(await_some(&format!("the output of {vm} under a lease"), || {
            let seen = cluster.vmms(&vm);
            let works = |vmm: &&VmmSample| vmm.runs() && !vmm.info.without_lease && vmm.info.console_next > 0;
            seen.iter()
                .find(works)
                .cloned()
                .ok_or_else(|| format!("{seen:?}"))
        }));
    }
    Ok(vmms)
}

/// Sets the short lease, and waits until the leader no longer respects the earlier one.
pub fn shorten_lease(cluster: &Cluster, binaries: &Path) -> Result<()> {
    let lease = format!("{SHORT_LEASE_MS}ms");
    ctl(cluster, binaries, &["cluster", "set", "--lease", &lease])?;
    for host in 0..HOSTS {
        cluster.await_host(
            host,
            "on the short lease",
            |host| matches!(&host.terms[..], [only] if only.lease_ms == SHORT_LEASE_MS),
        );
    }
    Ok(())
}

/// Runs a `ctl` command that must succeed.
pub fn ctl(cluster: &Cluster, binaries: &Path, words: &[&str]) -> Result<()> {
    let output = cluster.ctl_in(binaries).args(words).output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "ctl {}: {said}", words.join(" "));
    Ok(())
}
