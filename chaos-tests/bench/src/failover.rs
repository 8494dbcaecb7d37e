//! How long VMs are down after the loss of their host, and the API after the loss of the leader: `cargo xtask bench failover`.
//!
//! ```text
//!   the host dies ── detect ──▶ its lease is over ── fence ──▶ declared down ── decide ──▶ the last VM has a host ── start ──▶ its first line
//! ```

use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use drover_chaos_cluster::client::probe_spec;
use drover_chaos_cluster::cluster::{HOSTS, host_name};
use drover_chaos_cluster::{Client, Cluster, Settings, await_some};
use drover_proto::v1::{Event, HostState, RestartPolicy};
use serde::Serialize;

use crate::many::{millis, to_error, vm_name};
use crate::options::ClusterOptions;

/// VMs of the host that dies.
const VMS: usize = 20;
const VM_MEMORY_MIB: u64 = 32;
/// How often the leader is killed.
const LEADERS: usize = 20;
/// Few ticks: without hardware virtualization, those of 20 guests would take two processors.
const WORK: &str = "own=4M hot=1M rate=10 hz=100";
const MADE_BY: &str = "cargo xtask bench failover";
/// What a VMM's log says of one whose lease ran out.
const FROZEN: &str = "VMM_STATE_FROZEN";

/// The options.
#[derive(clap::Args)]
pub struct Arguments {
    /// Hosts that die
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    #[command(flatten)]
    cluster: ClusterOptions,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    runs: Vec<Run>,
    median_total_ms: u64,
    leader_ms: u64,
    guests_frozen_by_leader_loss: usize,
}

/// One host that died, all in milliseconds.
#[derive(Clone, Copy, Debug, Serialize)]
struct Run {
    detect_ms: u64,
    fence_ms: u64,
    decide_ms: u64,
    start_ms: u64,
    total_ms: u64,
}

/// Measures, prints a table, and writes the JSON.
pub fn bench(arguments: &Arguments) -> Result<()> {
    arguments.cluster.check(MADE_BY)?;
    let settings = Settings {
        // As of a cluster that names none.
        lease_ms: 5_000,
        drift_margin_ms: 500,
        heartbeat_ms: 1_000,
        ..Settings::default()
    };
    let setup = arguments.cluster.setup(settings.clone());
    let mut cluster = Cluster::start(&setup)?;
    let mut report = Report::default();
    for number in 1..=arguments.runs {
        let run = lose_host(&mut cluster, settings.drift_margin_ms)?;
        eprintln!("host {number} of {}: {run:?}", arguments.runs);
        report.runs.push(run);
    }
    report.median_total_ms = median(report.runs.iter().map(|run| run.total_ms));
    boot_all(&mut cluster)?;
    let frozen = frozen(cluster.scratch())?;
    let leaders: Result<Vec<u64>> = (0..LEADERS).map(|_| lose_leader(&mut cluster)).collect();
    report.leader_ms = median(leaders?.into_iter());
    report.guests_frozen_by_leader_loss = self::frozen(cluster.scratch())? - frozen;
    println!("{report:#?}");
    arguments.cluster.write_figures(&report)
}

/// Has all VMs run on the first host: the only one that is up when they start.
fn boot_all(cluster: &mut Cluster) -> Result<()> {
    for number in 0..VMS {
        // There is none before the first run.
        let _ = cluster.client.delete_vm(&vm_name(number));
        cluster.await_no_vmm(&vm_name(number));
    }
    (1..HOSTS).for_each(|host| cluster.kill_agent(host));
    await_hosts(&cluster.client, 1);
    release_hosts(&cluster.client)?;
    for number in 0..VMS {
        let mut spec = probe_spec(&vm_name(number), "", VM_MEMORY_MIB, 1, WORK);
        spec.set_restart(RestartPolicy::OnFailure);
        cluster.client.create_vm(&spec, true).map_err(to_error)?;
    }
    for number in 0..VMS {
        cluster.client.await_running(&vm_name(number));
    }
    (1..HOSTS).for_each(|host| cluster.start_agent(host));
    await_hosts(&cluster.client, HOSTS);
    cluster.await_witnesses();
    release_hosts(&cluster.client)
}

/// They are lost more often than the cluster trusts a host.
fn release_hosts(client: &Client) -> Result<()> {
    for host in client.hosts().map_err(to_error)? {
        let name = host.spec.unwrap_or_default().name;
        client.release_host(&name).map_err(to_error)?;
    }
    Ok(())
}

fn await_hosts(client: &Client, wanted: usize) {
    await_some("the other hosts", || {
        let hosts = client.hosts().map_err(|fault| fault.to_string())?;
        match hosts.iter().filter(|host| host.state() == HostState::Up).count() {
            up if up == wanted => Ok(()),
            up => Err(format!("{up} up")),
        }
    });
}

fn lose_host(cluster: &mut Cluster, margin_ms: u64) -> Result<Run> {
    boot_all(cluster)?;
    let before = cluster.client.last_event().map_err(to_error)?;
    let epoch_of = |vm: String| -> Result<(String, u64)> {
        let placement = cluster.client.vm(&vm).map_err(to_error)?.placement;
        Ok((vm, placement.unwrap_or_default().epoch))
    };
    let mut waiting: Vec<(String, u64)> = (0..VMS).map(vm_name).map(epoch_of).collect::<Result<_>>()?;
    let (died, died_ms) = (Instant::now(), wall_ms());
    cluster.kill_host(0);
    let client = &cluster.client;
    let limit = Duration::from_secs(120);
    while !waiting.is_empty() {
        ensure!(
            died.elapsed() < limit,
            "{waiting:?} did not start within {limit:?}"
        );
        waiting.retain(|(vm, epoch)| {
            let read = client.read_console(vm, 0, 0);
            !read.is_ok_and(|answer| answer.epoch > *epoch && !answer.data.is_empty())
        });
        std::thread::sleep(crate::POLL_INTERVAL);
    }
    let total_ms = millis(died.elapsed());
    let events = client.events_after(before).map_err(to_error)?;
    let last = |kind: &str| {
        let of_kind = events.iter().filter(|event: &&Event| event.kind == kind);
        let time_ms = of_kind.map(|event| event.time_ms).max();
        time_ms.with_context(|| format!("no event {kind} of {}", host_name(0)))
    };
    let (down_ms, decided_ms) = (last("host.down")?, last("vm.failover")?);
    let until_down = down_ms.saturating_sub(died_ms);
    cluster.start_agent(0);
    cluster.await_ready();
    Ok(Run {
        detect_ms: until_down.saturating_sub(margin_ms),
        fence_ms: margin_ms.min(until_down),
        decide_ms: decided_ms.saturating_sub(down_ms),
        start_ms: total_ms.saturating_sub(decided_ms.saturating_sub(died_ms)),
        total_ms,
    })
}

/// From the leader's death until the next write is answered.
fn lose_leader(cluster: &mut Cluster) -> Result<u64> {
    let leader = cluster.leader();
    cluster.kill_controller(leader);
    let died = Instant::now();
    let changed = cluster.client.set_restart(&vm_name(0), RestartPolicy::OnFailure);
    let took = millis(died.elapsed());
    changed.map_err(to_error)?;
    cluster.start_controller(leader);
    await_some("the controller to follow", || {
        let members = cluster
            .client
            .cluster()
            .map_err(|fault| fault.to_string())?
            .members;
        match members.iter().all(|member| member.role != "unreachable") {
            true => Ok(()),
            false => Err(format!("{members:?}")),
        }
    });
    Ok(took)
}

/// How often VMMs of all hosts have logged that their lease expired.
fn frozen(folder: &Path) -> Result<usize> {
    let mut times = 0;
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if std::fs::symlink_metadata(&path)?.is_dir() {
            times += frozen(&path)?;
        } else if path.file_name().is_some_and(|name| name == "vmm.log") {
            times += String::from_utf8_lossy(&std::fs::read(&path)?)
                .matches(FROZEN)
                .count();
        }
    }
    Ok(times)
}

fn median(values: impl Iterator<Item = u64>) -> u64 {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or_default()
}

fn wall_ms() -> u64 {
    millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}
