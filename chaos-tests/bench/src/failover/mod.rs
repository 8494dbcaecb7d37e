//! What failures cost highly available guests: `cargo xtask bench failover`.
//!
//! `outages` has the failures that no guest may notice, and `dead_host` those that end in a failover. Each row gets new
//! clusters from `scene`. The longest outage runs beside the others; the timed rows come last and run alone.
//! `ceph` has the rows with storage on the hosts, and `ceph_guest` those that add a guest.

mod ceph;
mod ceph_encryption;
mod ceph_guest;
mod dead_host;
mod outages;
pub mod scene;

use std::path::PathBuf;
use std::thread::ScopedJoinHandle;

use anyhow::{Result, anyhow, ensure};
use clap::ValueEnum;
use drover_chaos_cluster::network::Link;
use drover_chaos_cluster::storage_site::Release;
use serde_json::{Map, Value, json};

use self::outages::Outage;
use crate::options::ClusterOptions;

const MADE_BY: &str = "cargo xtask bench failover";

/// The options.
#[derive(clap::Args)]
pub struct Arguments {
    /// Hosts that die, for each side of a row, and pairs of runs that measure throughput
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Only these rows
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    only: Vec<Row>,
    /// Length of every outage and of the overload, instead of each row's own
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: Option<u64>,
    /// Programs of the side without witnesses in the row dead-host, such as those of a release
    #[arg(long, value_name = "DIR", value_parser = |text: &str| std::path::absolute(text))]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Row {
    Controllers,
    Agent,
    FirstLink,
    SecondLink,
    KeeperMemory,
    Leader,
    #[value(name = "leader-2s")]
    LeaderShortLease,
    DeadHost,
    #[value(name = "dead-host-2s")]
    DeadHostShortLease,
    CephPowerCut,
    CephMaintenance,
    CephOverload,
    CephGuest,
    #[value(name = "ceph-guest-13")]
    CephGuestOnDebian13,
}

const CEPH_ROWS: [Row; 5] = [
    Row::CephPowerCut,
    Row::CephMaintenance,
    Row::CephOverload,
    Row::CephGuest,
    Row::CephGuestOnDebian13,
];

/// The name of a row, and its figures or why it has none.
type Outcome = (String, Result<Value>);

impl Row {
    fn measure(self, arguments: &Arguments) -> Result<Value> {
        let outage = match self {
            Self::Controllers => Outage::Controllers,
            Self::Agent => Outage::Agent,
            Self::FirstLink => Outage::Link(Link::First),
            Self::SecondLink => Outage::Link(Link::Second),
            Self::KeeperMemory => Outage::ControllersOfFullHost,
            Self::Leader => Outage::Leaders {
                has_short_lease: false,
            },
            Self::LeaderShortLease => Outage::Leaders {
                has_short_lease: true,
            },
            Self::DeadHost => return dead_host::compare(arguments),
            Self::DeadHostShortLease => return dead_host::with_short_lease(arguments),
            Self::CephPowerCut => return ceph::power_cuts(arguments),
            Self::CephMaintenance => return ceph::maintenance(arguments),
            Self::CephOverload => return ceph::overload(arguments),
            Self::CephGuest => return ceph_guest::measure(arguments, Release::Own),
            Self::CephGuestOnDebian13 => return ceph_guest::measure(arguments, Release::Debian13),
        };
        outages::measure(arguments, outage)
    }
}

/// Measures, prints each row's figures, and writes the JSON. A row that fails does not stop the others.
pub fn bench(arguments: &Arguments) -> Result<()> {
    if !arguments.only.is_empty() && arguments.only.iter().all(|row| CEPH_ROWS.contains(row)) {
        arguments.cluster.check_figures()?;
    } else {
        arguments.cluster.check(MADE_BY)?;
    }
    let timed = [&[Row::DeadHost, Row::DeadHostShortLease][..], &CEPH_ROWS[..]].concat();
    let mut short = Row::value_variants().to_vec();
    short.retain(|row| *row != Row::Controllers && !timed.contains(row));
    let mut outcomes = std::thread::scope(|scope| {
        let long = scope.spawn(|| measure_rows(arguments, &[Row::Controllers]));
        let others = measure_rows(arguments, &short);
        join(long).map(|long| long.into_iter().chain(others).collect::<Vec<_>>())
    })?;
    outcomes.extend(measure_rows(arguments, &timed));
    let (mut report, mut missed) = (Map::new(), Vec::new());
    for (name, outcome) in outcomes {
        let figures = outcome.unwrap_or_else(|error| {
            missed.push(name.clone());
            json!({"missed": format!("{error:#}")})
        });
        report.insert(name, figures);
    }
    arguments.cluster.write_figures(&report)?;
    ensure!(missed.is_empty(), "missed rows: {}", missed.join(", "));
    Ok(())
}

/// Measures the selected ones of these rows, one after the other.
fn measure_rows(arguments: &Arguments, rows: &[Row]) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    for &row in rows {
        if !arguments.only.is_empty() && !arguments.only.contains(&row) {
            continue;
        }
        let value = row.to_possible_value().expect("no row is hidden");
        let name = value.get_name().to_owned();
        let outcome = on_own_thread(|| row.measure(arguments));
        match &outcome {
            Ok(figures) => println!("{name}: {figures:#}"),
            Err(error) => println!("{name}: missed: {error:#}"),
        }
        outcomes.push((name, outcome));
    }
    outcomes
}

/// A cluster moves its thread into its network, and panics if a state is not reached.
pub fn on_own_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| join(scope.spawn(work)))?
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> Result<T> {
    thread
        .join()
        .map_err(|_| anyhow!("its thread panicked; see the message above"))
}

fn median(values: impl Iterator<Item = u64>) -> u64 {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or_default()
}
