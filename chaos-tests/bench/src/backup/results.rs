//! The rows of the backup benchmark with their targets, as JSON and as a table.

use anyhow::Result;
use comfy_table::Table;
use comfy_table::presets::ASCII_MARKDOWN;
use serde::Serialize;
use serde_json::json;

use self::Target::{AlwaysAtMost, AtLeast, AtMost};
use super::{Arguments, peers};
use crate::beside::Bench;
use crate::beside::rows::Report;
use crate::host::CpuTimes;
use crate::summary::median;

/// The most memory that a worker may need, in MiB.
pub const MEMORY_MIB_MAX: f64 = 256.0;

/// The time of the first backup.
pub const FULL_TIME: Row = row("full-time", "s", "restic", AtMost(1.0));
/// The time of the first increment.
pub const INCREMENT_TIME: Row = row("increment-time", "s", "restic", AtMost(0.1));
/// The size of the first increment.
pub const INCREMENT_BYTES: Row = row("increment-bytes", "MiB", "restic", AtMost(0.2));
/// The same size, beside QEMU's.
pub const INCREMENT_BYTES_QEMU: Row = row("increment-bytes-qemu", "MiB", "QEMU", AtMost(1.2));
/// The time of restoring the first backup.
pub const RESTORE_TIME: Row = row("restore-time", "s", "restic", AtMost(1.0));
/// The time of restoring the last increment.
pub const HISTORY_TIME: Row = row("history-restore-time", "s", "first backup", AtMost(1.5));
/// The peak memory of all workers of a run.
pub const MEMORY: Row = row("memory", "MiB", "limit", AlwaysAtMost(1.0));
/// The same for the sparse disk.
pub const SPARSE_MEMORY: Row = row("sparse-memory", "MiB", "limit", AlwaysAtMost(1.0));
/// The guest's requests a second.
pub const IOPS: Row = row("iops", "requests/s", "tracking off", AtLeast(0.98));
/// The blackout of a migration.
pub const BLACKOUT: Row = row("blackout", "ms", "tracking off", AtMost(1.1));
/// The time until the newest backups of all VMs are listed.
pub const LISTING_TIME: Row = row("listing-time", "s", "limit", AtMost(1.0));
/// The time from the beginning of that listing to the first data of a restore.
pub const RESTORE_START: Row = row("restore-start", "s", "limit", AtMost(1.0));
/// The bytes that a restore reads if its store is away in between.
pub const OUTAGE_BYTES: Row = row("outage-bytes", "MiB", "undisturbed", AtMost(1.1));
/// The backups that complete over one slow link.
pub const SLOW_BACKUPS: Row = row("slow-link-backups", "backups", "begun", AtLeast(1.0));

/// What one backup of either side has cost.
#[derive(Clone, Copy)]
pub struct Cost {
    /// The time from the program's start to its end.
    pub seconds: f64,
    /// The growth of the store.
    pub bytes: u64,
}

/// Converts bytes to MiB.
pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / 1_048_576.0
}

/// The bound of a row's ratio.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum Target {
    AtMost(f64),
    AtLeast(f64),
    /// The highest pair counts, instead of the median.
    AlwaysAtMost(f64),
}

/// A figure that is compared with a peer's.
#[derive(Clone, Copy, Serialize)]
pub struct Row {
    name: &'static str,
    unit: &'static str,
    peer: &'static str,
    target: Target,
}

const fn row(name: &'static str, unit: &'static str, peer: &'static str, target: Target) -> Row {
    Row {
        name,
        unit,
        peer,
        target,
    }
}

/// The measurements of a row.
#[derive(Serialize)]
struct Comparison {
    #[serde(flatten)]
    row: Row,
    ours: f64,
    other: f64,
    ratio: f64,
    met: bool,
    /// Drover's figure and the peer's, of each pair.
    pairs: Vec<[f64; 2]>,
}

impl Comparison {
    fn new(row: Row, pairs: Vec<[f64; 2]>) -> Self {
        let summary = |figure: fn(&[f64; 2]) -> f64| match row.target {
            AlwaysAtMost(_) => pairs.iter().map(figure).fold(0.0, f64::max),
            AtMost(_) | AtLeast(_) => median(pairs.iter().map(figure)).unwrap_or_default(),
        };
        let (ours, other) = (summary(|pair| pair[0]), summary(|pair| pair[1]));
        let ratio = summary(|pair| pair[0] / pair[1]);
        let met = match row.target {
            AtMost(bound) | AlwaysAtMost(bound) => ratio <= bound,
            AtLeast(bound) => ratio >= bound,
        };
        Self {
            row,
            ours,
            other,
            ratio,
            met,
            pairs,
        }
    }

    fn cells(&self) -> [String; 6] {
        let target = match self.row.target {
            AtMost(bound) | AlwaysAtMost(bound) => format!("at most {bound}"),
            AtLeast(bound) => format!("at least {bound}"),
        };
        [
            self.row.name.to_owned(),
            self.row.peer.to_owned(),
            format!("{:.2} / {:.2} {}", self.ours, self.other, self.row.unit),
            format!("{:.3}", self.ratio),
            target,
            (if self.met { "met" } else { "MISSED" }).to_owned(),
        ]
    }
}

/// All rows so far.
pub struct Results<'a> {
    bench: &'a Bench<'a>,
    report: Report,
    begun: CpuTimes,
    comparisons: Vec<Comparison>,
}

impl<'a> Results<'a> {
    /// Notes the machine, the load and the peers' versions.
    pub fn new(bench: &'a Bench<'a>, arguments: &Arguments) -> Self {
        let mut report = Report::new("backup");
        let load = json!({
            "size_mib": arguments.size_mib, "writes": arguments.writes(), "increments": arguments.increments,
            "sparse_writes": arguments.sparse_writes(), "vms": arguments.vms, "outage_s": arguments.seconds,
        });
        let versions = json!({"restic": peers::restic_version(), "qemu": peers::qemu_version()});
        report.details.extend([("load", load), ("peers", versions)]);
        Self {
            bench,
            report,
            begun: CpuTimes::now(),
            comparisons: Vec::new(),
        }
    }

    /// Adds a pair to its row, prints it, and rewrites the JSON file.
    pub fn add(&mut self, row: Row, ours: f64, other: f64) -> Result<()> {
        let Row { name, unit, peer, .. } = row;
        eprintln!(
            "{name:<21} ours {ours:.2} {unit}  {peer} {other:.2} {unit}  ratio {:.3}",
            ours / other
        );
        match self.comparisons.iter_mut().find(|known| known.row.name == name) {
            Some(known) => *known = Comparison::new(row, [&known.pairs[..], &[[ours, other]]].concat()),
            None => self.comparisons.push(Comparison::new(row, vec![[ours, other]])),
        }
        let stolen = CpuTimes::now().stolen_percent_since(self.begun);
        self.report.details.insert("stolen_percent", json!(stolen));
        self.report.details.insert("comparisons", json!(self.comparisons));
        self.bench.write(&self.report)
    }

    /// The table of all rows.
    pub fn table(&self) -> String {
        let mut table = Table::new();
        let heads = ["backup", "peer", "ours / peer", "ratio", "target", "result"];
        table.load_style(ASCII_MARKDOWN).set_header(heads);
        for comparison in &self.comparisons {
            table.add_row(comparison.cells());
        }
        format!(
            "{table}\n\nMedians of the pairs; for memory the highest. Load of the machine before: {:.2}.\n",
            self.report.host.load_1m
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_judged_by_their_median_and_memory_by_its_peak() {
        let pairs = vec![[1.0, 2.0], [6.0, 2.0], [3.0, 4.0]];
        for (row, ratio, met) in [(FULL_TIME, 0.75, true), (IOPS, 0.75, false), (MEMORY, 3.0, false)] {
            let comparison = Comparison::new(row, pairs.clone());
            assert_eq!((comparison.ratio, comparison.met), (ratio, met), "{}", row.name);
        }
    }
}
