//! How long the VMs of a dead host are down.
//!
//! ```text
//!   last heartbeat ── phase ──▶ the host dies ──▶ declared down ──▶ the last VM is placed ──▶ its VMM has a grant ──▶ its first output
//! ```
//!
//! The leader counts from the last heartbeat, so the phase alone changes a trial by up to a fifth. The trials spread it
//! evenly, and the ratios leave it out.

use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use drover_chaos_cluster::cluster::{HOSTS, WITNESS_PORT};
use drover_chaos_cluster::vmms::{VmmPoller, boottime_ns, folders};
use drover_chaos_cluster::{Cluster, VmmSample};
use drover_proto::v1::VmmInfo;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};

use super::scene::{self, HEARTBEAT_MS, LEASE_MS, SHORT_LEASE_MS};
use super::{Arguments, median, on_own_thread};
use crate::POLL_INTERVAL;
use crate::many::{millis, to_error};
use crate::options::with_baseline;

const TIMEOUT: Duration = Duration::from_secs(120);
const NS_PER_MS: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    WithoutWitnesses,
    Witnesses,
    ShortLease,
}

/// One host that died. All but the phase count from its death.
#[derive(Clone, Copy, Debug, Serialize)]
struct Trial {
    phase_ms: u64,
    down_ms: u64,
    placed_ms: u64,
    granted_ms: u64,
    output_ms: u64,
}

type Step = (&'static str, fn(&Trial) -> u64);
const STEPS: [Step; 4] = [
    ("down", |trial| trial.down_ms),
    ("placed", |trial| trial.placed_ms),
    ("granted", |trial| trial.granted_ms),
    ("output", |trial| trial.output_ms),
];

/// The default lease with and without witnesses, in turns.
pub fn compare(arguments: &Arguments) -> Result<Value> {
    let (mut with, mut without) = (Vec::new(), Vec::new());
    for number in 0..arguments.runs {
        let mut sides = [
            (Rule::Witnesses, &mut with),
            (Rule::WithoutWitnesses, &mut without),
        ];
        if number % 2 == 1 {
            sides.reverse();
        }
        for (rule, trials) in sides {
            trials.push(on_own_thread(|| trial(arguments, rule, number))?);
        }
    }
    let mut figures = json!({"with_witnesses": summary(&with), "without_witnesses": summary(&without)});
    for (name, time_ms) in STEPS {
        // As if the host had died in the middle between two heartbeats.
        let centred = |trial: &Trial| (trial.phase_ms + time_ms(trial)) as f64 - HEARTBEAT_MS as f64 / 2.0;
        let pairs = with.iter().zip(&without);
        let ratios: Vec<f64> = pairs
            .map(|(with, without)| centred(with) / centred(without))
            .collect();
        let (mean, error) = mean_and_error(&ratios);
        figures["ratio"][name] = json!({"mean": mean, "standard_error": error});
    }
    Ok(figures)
}

pub fn with_short_lease(arguments: &Arguments) -> Result<Value> {
    let run = |number| on_own_thread(|| trial(arguments, Rule::ShortLease, number));
    let trials: Vec<Trial> = (0..arguments.runs).map(run).collect::<Result<_>>()?;
    Ok(summary(&trials))
}

fn summary(trials: &[Trial]) -> Value {
    let mut figures = json!({"trials": trials});
    for (name, time_ms) in STEPS {
        figures["median_ms"][name] = median(trials.iter().map(time_ms)).into();
        figures["worst_ms"][name] = trials.iter().map(time_ms).max().into();
    }
    figures
}

/// One value has no standard error.
fn mean_and_error(values: &[f64]) -> (f64, Option<f64>) {
    let count = values.len() as f64;
    let mean = values.iter().sum::<f64>() / count;
    let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
    (
        mean,
        (values.len() > 1).then(|| (squares / (count - 1.0) / count).sqrt()),
    )
}

/// A new cluster under this rule, and the VMMs of its first host.
fn prepare(arguments: &Arguments, rule: Rule) -> Result<(Cluster, Vec<VmmSample>)> {
    let mut setup = scene::setup(&arguments.cluster, false);
    if let (Rule::WithoutWitnesses, Some(baseline)) = (rule, &arguments.baseline) {
        setup = with_baseline(setup, baseline);
    }
    let mut cluster = Cluster::without_hosts(&setup)?;
    if rule == Rule::WithoutWitnesses && arguments.baseline.is_none() {
        cluster.leader();
        scene::ctl(
            &cluster,
            &setup.binaries,
            &["cluster", "set", "--witnesses", "none"],
        )?;
    } else if rule == Rule::WithoutWitnesses {
        // Older leaders lack that setting, but activate no keepers that they cannot reach.
        for host in 0..HOSTS {
            cluster
                .network
                .block_port(cluster.machine_of_host(host), WITNESS_PORT);
        }
    }
    cluster.start_agents();
    let guests = scene::boot(&cluster, &setup.binaries, &scene::FULL_HOST)?;
    if rule == Rule::WithoutWitnesses {
        let hosts = cluster.client.hosts().map_err(to_error)?;
        let mut terms = hosts.iter().flat_map(|host| &host.terms);
        ensure!(
            terms.all(|terms| terms.witnesses.is_empty()),
            "the baseline has witnesses"
        );
    } else {
        cluster.await_witnesses();
    }
    if rule == Rule::ShortLease {
        scene::shorten_lease(&cluster, &setup.binaries)?;
    }
    Ok((cluster, guests))
}

fn trial(arguments: &Arguments, rule: Rule, number: u32) -> Result<Trial> {
    let (mut cluster, guests) = prepare(arguments, rule)?;
    let lease_ms = if rule == Rule::ShortLease {
        SHORT_LEASE_MS
    } else {
        LEASE_MS
    };
    // Agents send at least four heartbeats in a lease.
    let phase = Duration::from_millis(HEARTBEAT_MS.min(lease_ms / 4)) * number / arguments.runs;
    let before = cluster.client.last_event().map_err(to_error)?;
    let mut vmms = Vmms::new()?;
    let mut heartbeat_ns = || -> Result<u64> {
        let info = vmms
            .ask(0, guests[0].dir.clone())
            .context("a VMM does not answer")?;
        Ok(info.deadline_boottime_ns.saturating_sub(lease_ms * NS_PER_MS))
    };
    let (began, began_ns) = (Instant::now(), boottime_ns());
    while heartbeat_ns()? < began_ns {
        ensure!(
            began.elapsed() < TIMEOUT,
            "no lease was renewed within {TIMEOUT:?}"
        );
        sleep(POLL_INTERVAL);
    }
    let age = Duration::from_nanos(boottime_ns().saturating_sub(heartbeat_ns()?));
    sleep(phase.saturating_sub(age));
    let last_ns = heartbeat_ns()?;
    let (died, died_ns, died_ms) = (Instant::now(), boottime_ns(), wall_ms());
    cluster.kill_host(0);
    let (granted_ms, output_ms) = await_new_runs(&cluster, &mut vmms, &guests, died)?;
    let events = cluster.client.events_after(before).map_err(to_error)?;
    let last = |kind: &str| {
        let of_kind = events.iter().filter(|event| event.kind == kind);
        let time_ms = of_kind.map(|event| event.time_ms.saturating_sub(died_ms)).max();
        time_ms.with_context(|| format!("no event {kind}"))
    };
    let trial = Trial {
        phase_ms: died_ns.saturating_sub(last_ns) / NS_PER_MS,
        down_ms: last("host.down")?,
        placed_ms: last("vm.failover")?,
        granted_ms,
        output_ms,
    };
    eprintln!("{rule:?}, {} of {}: {trial:?}", number + 1, arguments.runs);
    Ok(trial)
}

/// The time until all guests have a VMM with a grant on another host, and until all these have output, ms.
fn await_new_runs(
    cluster: &Cluster,
    vmms: &mut Vmms,
    guests: &[VmmSample],
    died: Instant,
) -> Result<(u64, u64)> {
    // Each VM, and whether its grant was seen.
    let mut waiting: Vec<(&str, bool)> = guests
        .iter()
        .map(|guest| (guest.info.vm.as_str(), false))
        .collect();
    let (mut granted_ms, mut output_ms) = (0, 0);
    while !waiting.is_empty() {
        ensure!(
            died.elapsed() < TIMEOUT,
            "{waiting:?} did not start within {TIMEOUT:?}"
        );
        sleep(POLL_INTERVAL);
        waiting.retain_mut(|(vm, is_granted)| {
            let Some(info) = vmms.granted_elsewhere(cluster, vm) else {
                return true;
            };
            output_ms = millis(died.elapsed());
            if !std::mem::replace(is_granted, true) {
                granted_ms = output_ms;
            }
            info.console_next == 0
        });
    }
    Ok((granted_ms, output_ms))
}

/// Asks single VMMs over connections that stay open. [`Cluster::vmms`] connects to all, which would delay their start.
struct Vmms {
    poller: VmmPoller,
    runtime: Runtime,
}

impl Vmms {
    fn new() -> Result<Self> {
        Ok(Self {
            poller: VmmPoller::new(Vec::new()),
            runtime: Builder::new_current_thread().enable_all().build()?,
        })
    }

    fn ask(&mut self, host: usize, folder: PathBuf) -> Option<VmmInfo> {
        Some(self.runtime.block_on(self.poller.ask(host, folder))?.info)
    }

    /// The VMM of `vm` that has a grant on another host than the first.
    fn granted_elsewhere(&mut self, cluster: &Cluster, vm: &str) -> Option<VmmInfo> {
        for host in 1..HOSTS {
            for folder in folders(&cluster.data_dir(host), Some(vm)) {
                let info = self
                    .ask(host, folder)
                    .filter(|info| info.deadline_boottime_ns != 0);
                if info.is_some() {
                    return info;
                }
            }
        }
        None
    }
}

fn wall_ms() -> u64 {
    millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}
