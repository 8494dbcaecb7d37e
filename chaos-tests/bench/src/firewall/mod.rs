//! `cargo xtask bench firewall`: the cost of firewall policies, beside the same work without one, and what a
//! guest with many connections costs others.

mod agent;
mod blackout;
mod churn;
mod connections;
mod namespace;
mod stream;
mod throughput;

use anyhow::{Context, Result};
use drover_capabilities::Capability;
use drover_emulated_host::Copied;
use drover_emulated_host::command::find;
use serde_json::json;

use crate::beside::rows::Report;
use crate::beside::{self, Bench};
use crate::emulated::EmulatedHost;
use crate::interrupt;
use crate::summary::median;

/// The options of this benchmark.
#[derive(clap::Args)]
#[group(id = "firewall")]
#[command(mut_arg("runs", |runs| runs.default_value("3")))]
pub struct Arguments {
    #[command(flatten)]
    common: beside::Arguments,
    /// Measures each throughput once, with or without a policy, and prints only Mbit/s; used inside an emulated host
    #[arg(long, hide = true)]
    filtered: Option<bool>,
}

/// The values of a row with a policy and without.
#[derive(Default)]
struct Samples {
    filtered: Vec<f64>,
    unfiltered: Vec<f64>,
}

impl Samples {
    /// Measures pairs. The sides take turns to be first.
    fn collect(pairs: u32, mut measure: impl FnMut(bool) -> Result<f64>) -> Result<Self> {
        let mut samples = Self::default();
        for is_filtered in (0..pairs).flat_map(|pair| [pair % 2 == 0, pair % 2 == 1]) {
            interrupt::check()?;
            let value = measure(is_filtered)?;
            match is_filtered {
                true => samples.filtered.push(value),
                false => samples.unfiltered.push(value),
            }
        }
        Ok(samples)
    }

    /// Prints the ratio of the medians, and adds everything to `report`.
    fn add_to(&self, report: &mut Report, row: &'static str, unit: &str) {
        let [filtered, unfiltered] = [&self.filtered, &self.unfiltered]
            .map(|values| median(values.iter().copied()).unwrap_or_default());
        let ratio = filtered / unfiltered;
        println!("{row:<16} {unit:<7} {filtered:>9.2} / {unfiltered:>9.2} = {ratio:.3}");
        let figures =
            json!({"unit": unit, "ratio": ratio, "filtered": self.filtered, "unfiltered": self.unfiltered});
        report.details.insert(row, figures);
    }
}

/// Measures and prints the chosen rows.
pub fn bench(arguments: &Arguments) -> Result<()> {
    let bench = Bench::without_qemu(&arguments.common)?;
    let streams = throughput::ROWS.iter().map(|row| row.name);
    let all: Vec<_> = streams
        .chain(blackout::ROWS.iter().map(|row| row.name))
        .chain(connections::ROWS.iter().map(|row| row.name))
        .collect();
    let names = bench.chosen(&all, |name| name)?;
    let streams: Vec<_> = (throughput::ROWS.iter())
        .filter(|row| names.contains(&row.name))
        .collect();
    if let Some(is_filtered) = arguments.filtered {
        for row in streams {
            println!("{}", throughput::mbit_per_s(&bench, row, is_filtered)?);
        }
        return Ok(());
    }
    let mut report = Report::new("firewall");
    for row in blackout::ROWS.iter().filter(|row| names.contains(&row.name)) {
        let samples = blackout::measure(&bench, row).context(row.name)?;
        samples.add_to(&mut report, row.name, "ms");
    }
    let emulates = !streams.is_empty() && Capability::BridgeConntrack.missing().is_some();
    let host = emulates.then(|| start_host(&bench)).transpose()?;
    report.details.insert("streams_in_emulated_host", emulates.into());
    for row in streams {
        let samples = Samples::collect(arguments.common.runs, |is_filtered| match &host {
            Some(host) => host.measure(&format!("firewall --filtered {is_filtered} --only {}", row.name)),
            None => throughput::mbit_per_s(&bench, row, is_filtered),
        });
        samples.context(row.name)?.add_to(&mut report, row.name, "Mbit/s");
    }
    drop(host);
    let mut verdict = Ok(());
    for row in connections::ROWS.iter().filter(|row| names.contains(&row.name)) {
        if row.has_policies && Capability::BridgeConntrack.missing().is_some() {
            println!(
                "{:<16} skipped: this kernel tracks no connections on bridges",
                row.name
            );
            continue;
        }
        let figures = connections::measure(&bench, row).context(row.name)?;
        figures.print(row.name);
        report.details.insert(row.name, json!(figures));
        verdict = verdict.and(figures.check().context(row.name));
    }
    bench.write(&report)?;
    verdict
}

fn start_host(bench: &Bench<'_>) -> Result<EmulatedHost> {
    println!(
        "This kernel tracks no connections on bridges: the streams run in an emulated host that counts instructions."
    );
    let tools = ["ip", "nft"].into_iter().map(|tool| {
        let program = find(tool).with_context(|| format!("{tool} is not installed"))?;
        Ok(Copied::new(program, format!("/usr/sbin/{tool}")))
    });
    EmulatedHost::start(bench, tools.collect::<Result<_>>()?, true)
}
