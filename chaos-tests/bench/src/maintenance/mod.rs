//! The cost of a maintenance run: `cargo xtask bench maintenance`.
//!
//! `real` runs `ctl maintenance run` on a new cluster whose hosts have the update service of `updates`, and `timeline` divides
//! the run's time. `simulated` counts the migrations of a larger cluster.

mod real;
mod simulated;
mod timeline;
mod updates;

use std::path::PathBuf;

use anyhow::Result;
use serde::Serialize;

use self::real::Mode;
use self::timeline::Figures;
use crate::failover::on_own_thread;
use crate::options::ClusterOptions;
use crate::summary::median;
use crate::table::with_header;

const MADE_BY: &str = "cargo xtask bench maintenance";

/// The options.
#[derive(clap::Args)]
pub struct Arguments {
    /// Maintenance runs of each row
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Adds a row for a run with --exec by these programs, such as those of a release
    #[arg(long, value_name = "DIR", value_parser = |text: &str| std::path::absolute(text))]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

#[derive(Serialize)]
struct Report {
    rows: Vec<Row>,
    simulated_migrations_per_vm: f64,
}

/// The runs of one kind on real hosts.
#[derive(Serialize)]
struct Row {
    name: &'static str,
    runs: Vec<Figures>,
}

/// Measures, prints the medians, and writes the JSON.
pub fn bench(arguments: &Arguments) -> Result<()> {
    arguments.cluster.check(MADE_BY)?;
    let baseline = arguments.baseline.as_deref().map(Mode::Exec);
    let modes: Vec<Mode<'_>> = baseline.into_iter().chain([Mode::Update, Mode::Rotate]).collect();
    let row = |mode: &Mode<'_>| Row {
        name: mode.name(),
        runs: Vec::new(),
    };
    let mut report = Report {
        rows: modes.iter().map(row).collect(),
        simulated_migrations_per_vm: simulated::migrations_per_vm()?,
    };
    for number in 1..=arguments.runs {
        for (&mode, row) in modes.iter().zip(&mut report.rows) {
            eprintln!("{}: run {number} of {}", row.name, arguments.runs);
            row.runs
                .push(on_own_thread(|| real::measure(&arguments.cluster, mode))?);
        }
    }
    println!("{}", render(&report));
    arguments.cluster.write_figures(&report)
}

type Column = (&'static str, fn(&Figures) -> f64);
const COLUMNS: [Column; 5] = [
    ("migrations per VM", |run| run.migrations_per_vm),
    ("migrating s", |run| run.migrating_s),
    ("rebooting s", |run| run.rebooting_s),
    ("of that, starting s", |run| run.starting_s),
    ("overhead s", |run| run.overhead_s),
];

fn render(report: &Report) -> String {
    let mut table = with_header(["run"].into_iter().chain(COLUMNS.map(|(title, _)| title)));
    for row in &report.rows {
        let medians = COLUMNS.map(|(_, figure)| median(row.runs.iter().map(figure)).unwrap_or_default());
        let cells = medians.map(|value| format!("{value:.2}"));
        table.add_row([row.name.to_owned()].into_iter().chain(cells));
    }
    format!(
        "{table}\n\nTimes are per host. With --rotate on {} simulated hosts, a VM migrates {:.2} times.",
        simulated::HOSTS,
        report.simulated_migrations_per_vm
    )
}
