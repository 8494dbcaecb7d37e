//! Compares the blackout of a guest with much memory or many vCPUs with that of a small one that does the same.

use serde::Serialize;

use crate::result::{Run, Side};
use crate::summary::{Summary, median};

/// The parts of a blackout in a receipt.
pub const BLACKOUT_PARTS: [&str; 5] = ["pause", "last_pages", "state", "commit", "resume"];

/// The comparison of two workloads that ran in turns.
#[derive(Clone, Debug, Serialize)]
pub struct BlackoutComparison {
    /// The large guest's blackout divided by the small one's: the median over the pairs in which both runs finished.
    /// Null: there is no such pair.
    pub blackout_ratio: Option<f64>,
    /// The small guest, then the large one.
    pub guests: [Blackout; 2],
}

/// The medians of one workload's blackouts.
#[derive(Clone, Debug, Serialize)]
pub struct Blackout {
    /// The workload's name.
    pub name: &'static str,
    /// Number of migrations that succeeded.
    pub succeeded: usize,
    /// Number of migrations that were tried.
    pub attempted: usize,
    /// The whole blackout.
    pub blackout_ms: Option<f64>,
    /// The parts `pause`, `last_pages`, `state`, `commit` and `resume`.
    pub parts_ms: [Option<f64>; 5],
}

impl BlackoutComparison {
    /// Compares the runs of equal pair numbers.
    pub fn of(small: &Summary, large: &Summary) -> Self {
        let ratios = ours(large).filter_map(|run| {
            let other = ours(small).find(|other| other.pair == run.pair)?;
            Some(run.measures?.blackout_ms / other.measures?.blackout_ms)
        });
        Self {
            blackout_ratio: median(ratios),
            guests: [small, large].map(Blackout::of),
        }
    }
}

impl Blackout {
    fn of(summary: &Summary) -> Self {
        let part_ms = |part: &str| {
            let all = ours(summary).filter_map(|run| run.receipt.as_ref()?["blackout_us"][part].as_f64());
            median(all).map(|us| us / 1000.0)
        };
        Self {
            name: summary.name,
            succeeded: ours(summary).filter(|run| run.measures.is_some()).count(),
            attempted: ours(summary).count(),
            blackout_ms: summary.ours.map(|medians| medians.blackout_ms),
            parts_ms: BLACKOUT_PARTS.map(part_ms),
        }
    }
}

fn ours(summary: &Summary) -> impl Iterator<Item = &Run> {
    summary.runs.iter().filter(|run| run.side == Side::Ours)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::workload::PLAIN;

    fn summary(totals_ms: &[f64]) -> Summary {
        let run = |(pair, total_ms): (usize, &f64)| Run {
            receipt: Some(json!({"blackout_us": {"pause": total_ms}})),
            ..Run::example(pair, Side::Ours, *total_ms)
        };
        let runs = totals_ms.iter().enumerate().map(run).collect();
        Summary::new(&PLAIN, totals_ms.len(), runs)
    }

    #[test]
    fn ratio_is_the_median_of_the_finished_pairs() {
        let small = summary(&[1000.0, 2000.0, 4000.0]);
        let comparison = BlackoutComparison::of(&small, &summary(&[3000.0, 2000.0, 5000.0, 9000.0]));
        assert_eq!(comparison.blackout_ratio, Some(1.25));
        assert_eq!(comparison.guests[0].parts_ms[..2], [Some(2.0), None]);
        assert_eq!(BlackoutComparison::of(&small, &summary(&[])).blackout_ratio, None);
    }

    #[test]
    fn failed_migrations_are_counted_and_left_out_of_the_ratio() {
        let runs = vec![
            Run::failed(0, Side::Ours, &anyhow::anyhow!("aborted")),
            Run::example(1, Side::Ours, 3000.0),
        ];
        let comparison = BlackoutComparison::of(&summary(&[1000.0, 2000.0]), &Summary::new(&PLAIN, 2, runs));
        assert_eq!(comparison.blackout_ratio, Some(1.5));
        let counts = comparison.guests.map(|guest| (guest.succeeded, guest.attempted));
        assert_eq!(counts, [(2, 2), (1, 2)]);
    }
}
