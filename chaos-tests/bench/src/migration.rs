//! `cargo xtask bench migration`: its options, the cluster that it starts, and the files that it writes.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use drover_chaos_cluster::{Cluster, Settings, Setup};

use crate::configuration::{self, Configuration};
use crate::forecast::History;
use crate::host::{self, CpuTimes, Host};
use crate::interleave::Race;
use crate::options::{ClusterOptions, with_baseline};
use crate::peer::Peer;
use crate::qemu::{self, Launcher};
use crate::report::{Report, Skipped};
use crate::result::Side;
use crate::trials::Selection;
use crate::workload::{self, Workload};
use crate::{DOWNTIME_MS, HOSTS, chart, images, interrupt, picture, table, tail};

/// What makes the programs that are measured.
const MADE_BY: &str = "cargo xtask bench migration";

/// Each host offers memory for this many of the largest guests: one, and its predecessors while they are being removed.
const GUESTS_PER_HOST: u64 = 3;

/// Guests with more vCPUs than this need hosts that offer more CPUs than those of the test cluster.
const VCPUS_OF_SMALL_GUEST_MAX: u32 = 16;

/// The options of this benchmark.
#[derive(clap::Args)]
pub struct Arguments {
    /// Migrations of each side for each workload [default: 5, or 3 for slow workloads]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1000))]
    pairs: Option<u16>,
    /// Only these workloads; `none` runs only --tail
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    only: Vec<String>,
    /// The QEMU to compare with
    #[arg(long, value_name = "PROGRAM", default_value = qemu::PROGRAM)]
    qemu: PathBuf,
    /// QEMU's configuration; `best` tries each three times for each workload, `none` runs only Drover. With
    /// `WORKLOAD=NAME,…` only the other workloads have trials
    #[arg(long, value_name = "NAME", default_value = "best", value_parser = PeerChoice::parse)]
    peer: PeerChoice,
    /// Also migrates each guest with these programs, such as those of a release
    #[arg(long, value_name = "DIR", value_parser = |text: &str| std::path::absolute(text))]
    baseline: Option<PathBuf>,
    /// After the workloads, migrates one guest N times without waiting and reports the percentiles of the blackout
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    tail: Option<u16>,
    /// The workload of --tail
    #[arg(long, value_name = "NAME", default_value = "hot-64M", value_parser = workload::named)]
    tail_workload: Workload,
    /// Draws a picture of each workload and the chart ratios.svg into this folder
    #[arg(long, value_name = "DIR")]
    pictures: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// The value of `--peer`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PeerChoice {
    Best,
    Forced(Configuration),
    /// Configurations by the names of workloads.
    Each(Vec<(&'static str, Configuration)>),
    None,
}

impl PeerChoice {
    fn parse(text: &str) -> Result<Self> {
        let named = |name: &str| {
            Configuration::named(name).with_context(|| {
                let names = configuration::ALL.map(|configuration| configuration.name);
                format!(
                    "unknown configuration {name:?}: expected best, none, {}",
                    names.join(", ")
                )
            })
        };
        let entry = |entry: &str| -> Result<(&'static str, Configuration)> {
            let parts = entry.split_once('=');
            let (key, name) = parts.with_context(|| format!("expected WORKLOAD=NAME, found {entry:?}"))?;
            Ok((workload::named(key)?.name, named(name)?))
        };
        match text {
            "best" => Ok(Self::Best),
            "none" => Ok(Self::None),
            _ if text.contains('=') => Ok(Self::Each(text.split(',').map(entry).collect::<Result<_>>()?)),
            _ => Ok(Self::Forced(named(text)?)),
        }
    }

    /// The configuration that needs no trials, if there is one.
    fn forced(&self, workload: &Workload) -> Option<Configuration> {
        match self {
            Self::Forced(configuration) => Some(*configuration),
            Self::Each(entries) => entries
                .iter()
                .find(|entry| entry.0 == workload.name)
                .map(|entry| entry.1),
            Self::Best | Self::None => None,
        }
    }
}

/// Measures, prints a table, and writes the JSON and the pictures.
pub fn bench(arguments: &Arguments) -> Result<()> {
    let workloads = workload::chosen(&arguments.only)?;
    ensure!(
        !workloads.is_empty() || arguments.tail.is_some(),
        "--only none needs --tail N"
    );
    let raced = arguments.peer != PeerChoice::None && workloads.iter().any(|workload| workload.raced);
    let peer = raced.then(|| Peer::inspect(&arguments.qemu)).transpose()?;
    // Before minutes of work, not after them.
    if let Some(dir) = &arguments.pictures {
        fs::create_dir_all(dir).with_context(|| format!("--pictures {}", dir.display()))?;
    }
    arguments.cluster.check(MADE_BY)?;
    interrupt::listen()?;
    let report = run(arguments, peer.as_ref(), &workloads)?;
    println!("{}", table::render(&report));
    let failures = report
        .workloads
        .iter()
        .flat_map(|summary| summary.failures(Side::Ours));
    let failed = failures.count();
    ensure!(failed == 0, "{failed} of our migrations failed");
    for summary in &report.workloads {
        ensure!(
            !summary.peer.as_ref().is_some_and(Selection::failed),
            "no configuration of QEMU finished most of its trials of {}",
            summary.name
        );
    }
    match report.tail.and_then(|tail| tail.error) {
        Some(error) => bail!("--tail failed: {error}"),
        None => Ok(()),
    }
}

/// The product's default settings; the test cluster's own defaults are shorter.
pub fn settings() -> Settings {
    let defaults = drover_state::default_settings();
    Settings {
        lease_ms: defaults.lease_ms,
        drift_margin_ms: defaults.drift_margin_ms,
        heartbeat_ms: defaults.heartbeat_ms,
        max_downtime_ms: DOWNTIME_MS,
        prepare_timeout_ms: defaults.prepare_timeout_ms,
        stall_timeout_ms: defaults.stall_timeout_ms,
        switchover_timeout_ms: defaults.switchover_timeout_ms,
        // For the workloads that ask for it; the others are encrypted all the same.
        allow_plaintext: true,
    }
}

/// A cluster whose hosts accept all guests, even those that are larger than this machine.
fn start_cluster(arguments: &Arguments, setup: &Setup, workloads: &[Workload]) -> Result<Cluster> {
    let mut cluster = Cluster::start(setup)?;
    let sizes = workloads.iter().map(|workload| workload.memory_mib);
    let needed_mib = GUESTS_PER_HOST * sizes.fold(arguments.tail_workload.memory_mib, u64::max);
    let counts = workloads.iter().map(|workload| workload.vcpus);
    let vcpus = counts.fold(arguments.tail_workload.vcpus, u32::max);
    if needed_mib > setup.host_memory_mib || vcpus > VCPUS_OF_SMALL_GUEST_MAX {
        for host in HOSTS {
            if vcpus > VCPUS_OF_SMALL_GUEST_MAX {
                cluster.configure_agent(host, "cpus", vcpus.into());
            }
            // The size always changes, so this waits for the restarted agent.
            cluster.enlarge_host(host, needed_mib.max(setup.host_memory_mib + 1));
        }
    }
    Ok(cluster)
}

/// Runs all workloads and the tail. The files are rewritten after each.
fn run(arguments: &Arguments, peer: Option<&Peer>, workloads: &[Workload]) -> Result<Report> {
    let mut report = Report {
        host: Host {
            qemu: peer.map(|peer| peer.version_line.clone()).unwrap_or_default(),
            ..Host::here()
        },
        ..Report::default()
    };
    images::make(workloads.iter().filter_map(|workload| workload.image))?;
    let cluster = start_cluster(arguments, &arguments.cluster.setup(settings()), workloads)?;
    let baseline = (arguments.baseline.as_ref())
        .map(|binaries| with_baseline(arguments.cluster.setup(settings()), binaries))
        .map(|setup| start_cluster(arguments, &setup, workloads))
        .transpose()?;
    let began = CpuTimes::now();
    let write_figures = |report: &mut Report| {
        report.stolen_percent = CpuTimes::now().stolen_percent_since(began);
        arguments.cluster.write_figures(report)
    };
    let mut race = Race {
        cluster: &cluster,
        binaries: &arguments.cluster.binaries,
        baseline: baseline.as_ref().zip(arguments.baseline.as_deref()),
        qemu: peer.map(|peer| Launcher {
            cluster: &cluster,
            peer,
            probe: &arguments.cluster.probe,
        }),
        history: History::default(),
    };
    for workload in workloads {
        eprintln!("{}: {}", workload.name, workload.about);
        if let Some(reason) = workload.lacks_memory(host::available_memory_mib()) {
            eprintln!("  skipped, {reason}");
            let name = workload.name;
            report.skipped.push(Skipped { name, reason });
        } else {
            let pairs = arguments.pairs.map_or(workload.pairs, usize::from);
            let forced = arguments.peer.forced(workload);
            let forced = forced.or_else(|| raced_in(&report, workload.peer_of?));
            let (summary, reference) = race.run_workload(workload, pairs, forced)?;
            write_picture(arguments, workload.name, &picture::draw(workload, &summary))?;
            if let Some(reference) = reference {
                report.add(reference);
            }
            report.add(summary);
        }
        write_figures(&mut report)?;
        if let Some(chart) = chart::draw(&report) {
            write_picture(arguments, "ratios", &chart)?;
        }
    }
    if let Some(count) = arguments.tail {
        eprintln!("tail: {count} migrations of {}", arguments.tail_workload.name);
        report.tail = Some(tail::run(&cluster, &arguments.tail_workload, count.into())?);
        write_figures(&mut report)?;
    }
    Ok(report)
}

/// QEMU's configuration in the workload `name`, if that was raced.
fn raced_in(report: &Report, name: &str) -> Option<Configuration> {
    let summary = report.workloads.iter().find(|summary| summary.name == name)?;
    Configuration::named(summary.peer.as_ref()?.configuration?)
}

fn write_picture(arguments: &Arguments, name: &str, svg: &str) -> Result<()> {
    let Some(dir) = &arguments.pictures else {
        return Ok(());
    };
    let file = dir.join(format!("{name}.svg"));
    fs::write(&file, svg).with_context(|| format!("writing {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_peer_is_answered_with_the_known_ones() {
        assert_eq!(PeerChoice::parse("none").unwrap(), PeerChoice::None);
        assert!(matches!(PeerChoice::parse("xbzrle"), Ok(PeerChoice::Forced(_))));
        let error = PeerChoice::parse("multi").unwrap_err().to_string();
        assert!(error.contains("multifd-zstd"), "{error}");
    }

    #[test]
    fn peer_can_name_a_configuration_for_each_workload() {
        let choice = PeerChoice::parse("idle=multifd,database=xbzrle").unwrap();
        let forced = |name: &str| {
            choice
                .forced(&workload::named(name).unwrap())
                .map(|found| found.name)
        };
        assert_eq!(
            ["idle", "database", "disk"].map(forced),
            [Some("multifd"), Some("xbzrle"), None]
        );
        for (text, named) in [
            ("idel=plain", "idel"),
            ("idle=plan", "plan"),
            ("idle=plain,database", "database"),
        ] {
            let error = PeerChoice::parse(text).unwrap_err().to_string();
            assert!(error.contains(&format!("{named:?}")), "{error}");
        }
    }

    #[test]
    fn blackout_limit_of_both_sides_is_our_default() {
        assert_eq!(drover_state::default_settings().max_downtime_ms, DOWNTIME_MS);
    }
}
