//! `--tail N`: the distribution of our blackout over many migrations of one guest, each requested as soon as the last has ended.

use anyhow::{Context, Result};
use drover_chaos_cluster::Cluster;
use serde::Serialize;
use serde_json::Value;

use crate::interleave::Shaped;
use crate::result::millis;
use crate::summary::median;
use crate::workload::Workload;
use crate::{HOSTS, interrupt, ours};

/// Number of slowest migrations that are reported with their receipts.
const SLOWEST: usize = 10;

/// Migrations between two progress lines.
const PROGRESS_EVERY: usize = 50;

/// One migration of the series.
#[derive(Clone, Debug, Serialize)]
pub struct Entry {
    /// Position in the series, from 1.
    pub number: usize,
    /// From the request until the target runs.
    pub total_ms: f64,
    /// The blackout according to the receipt.
    pub blackout_ms: f64,
    /// Passes over the memory.
    pub rounds: u32,
    /// The receipt's other figures, including the parts of the blackout.
    pub receipt: Value,
}

/// The distribution of the blackout.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Percentiles {
    /// The median.
    pub median: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The longest.
    pub max: f64,
}

/// The result of a series.
#[derive(Clone, Debug, Serialize)]
pub struct Tail {
    /// The workload's name.
    pub workload: &'static str,
    /// Number of finished migrations.
    pub migrations: usize,
    /// Null: no migration finished.
    pub blackout_ms: Option<Percentiles>,
    /// The migration in the middle by blackout, for comparison with the slowest.
    pub typical: Option<Entry>,
    /// The migrations with the longest blackouts, longest first.
    pub slowest: Vec<Entry>,
    /// Every blackout, in the order of the migrations.
    pub blackouts_ms: Vec<f64>,
    /// Why the series ended early or the guest's final check failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Tail {
    /// Summarizes a series.
    pub fn new(workload: &'static str, mut entries: Vec<Entry>, error: Option<String>) -> Self {
        let blackouts_ms: Vec<f64> = entries.iter().map(|entry| entry.blackout_ms).collect();
        entries.sort_by(|one, other| one.blackout_ms.total_cmp(&other.blackout_ms));
        // Nearest rank: the smallest value that this percentage of all values does not exceed.
        let percentile = |percent: usize| entries[(entries.len() * percent).div_ceil(100) - 1].blackout_ms;
        Self {
            workload,
            migrations: entries.len(),
            blackout_ms: median(blackouts_ms.iter().copied()).map(|median| Percentiles {
                median,
                p90: percentile(90),
                p99: percentile(99),
                max: percentile(100),
            }),
            typical: entries.get(entries.len() / 2).cloned(),
            slowest: entries.iter().rev().take(SLOWEST).cloned().collect(),
            blackouts_ms,
            error,
        }
    }
}

/// Migrates one guest `count` times back and forth, then lets it check all of its pages. A failure or an interrupt ends the
/// series, and the figures up to there are kept.
pub fn run(cluster: &Cluster, workload: &Workload, count: usize) -> Result<Tail> {
    let _shaped = Shaped::new(cluster, workload.link)?;
    let mut vm =
        ours::Vm::boot(cluster, *workload, "tail", HOSTS[0]).context("our guest does not come up")?;
    let mut entries = Vec::new();
    let outcome =
        series(&mut vm, count, &mut entries).and_then(|()| vm.sweep().context("the guest's final check"));
    let error = outcome
        .and(vm.end().context("ending our guest"))
        .err()
        .map(|error| format!("{error:#}"));
    Ok(Tail::new(workload.name, entries, error))
}

fn series(vm: &mut ours::Vm<'_>, count: usize, entries: &mut Vec<Entry>) -> Result<()> {
    for number in 1..=count {
        interrupt::check()?;
        let (total, receipt) = vm.move_at_once().with_context(|| format!("migration {number}"))?;
        entries.push(Entry {
            number,
            total_ms: millis(total),
            blackout_ms: ours::blackout_ms(&receipt),
            rounds: receipt.rounds,
            receipt: ours::details(&receipt),
        });
        if number.is_multiple_of(PROGRESS_EVERY) {
            let longest = entries.iter().map(|entry| entry.blackout_ms).fold(0.0, f64::max);
            eprintln!("  {number} of {count} migrations, longest blackout {longest:.1} ms");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A series whose blackouts fall from `count` ms to 1 ms.
    fn falling(count: usize) -> Tail {
        let entry = |number: usize| Entry {
            number,
            total_ms: 500.0,
            blackout_ms: (count + 1 - number) as f64,
            rounds: 2,
            receipt: Value::Null,
        };
        Tail::new("hot-64M", (1..=count).map(entry).collect(), None)
    }

    #[test]
    fn percentiles_are_nearest_ranks() {
        let expected = Percentiles {
            median: 500.5,
            p90: 900.0,
            p99: 990.0,
            max: 1000.0,
        };
        assert_eq!(falling(1000).blackout_ms, Some(expected));
        assert_eq!(falling(1).blackout_ms.unwrap().p90, 1.0);
        assert_eq!(falling(0).blackout_ms, None);
    }

    #[test]
    fn slowest_migrations_are_listed_longest_first() {
        let tail = falling(20);
        let numbers: Vec<usize> = tail.slowest.iter().map(|entry| entry.number).collect();
        assert_eq!(numbers, (1..=SLOWEST).collect::<Vec<_>>());
        assert_eq!(tail.blackouts_ms[..2], [20.0, 19.0]);
    }
}
