//! The medians of one workload's runs, and the ratios between the two sides.

use serde::Serialize;

use crate::result::{Cancelled, Measures, Run, Side};
use crate::trials::Selection;
use crate::workload::Workload;

/// The median: of an even number the mean of the two in the middle. `None` of nothing.
pub fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => None,
        odd if odd % 2 == 1 => Some(values[middle]),
        _ => Some(f64::midpoint(values[middle - 1], values[middle])),
    }
}

/// A plain copy's figure.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Copied {
    /// MiB a second.
    pub mib_per_s: Option<f64>,
}

/// Our figures divided by QEMU's: each is the median over the pairs in which both runs finished.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Ratio {
    /// Of the total times: below 1, ours is quicker.
    pub total: Option<f64>,
    /// Of the blackouts.
    pub blackout: Option<f64>,
    /// Of the largest gaps in the guest.
    pub guest_gap: Option<f64>,
    /// Of the CPU times.
    pub cpu: Option<f64>,
    /// Of the guest's lost work.
    pub work_lost: Option<f64>,
    /// Our bytes a second while pages flowed, by the plain copy's.
    pub throughput_of_copy: Option<f64>,
}

/// A workload's medians and all of its runs.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    /// The workload's name.
    pub name: &'static str,
    /// Pairs that were run.
    pub pairs: usize,
    /// The QEMU that was raced. Null: only our side ran.
    pub peer: Option<Selection>,
    /// Medians of our runs that ended well; none if there is no such run.
    pub ours: Option<Measures>,
    /// QEMU's.
    pub qemu: Option<Measures>,
    /// The copy beside them.
    pub copy: Copied,
    /// How they compare.
    pub ratio: Ratio,
    /// Medians of our cancels; none if there was no such run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cancel: Option<Cancelled>,
    /// Every single one.
    pub runs: Vec<Run>,
}

impl Summary {
    /// Sums up a workload's runs.
    pub fn new(workload: &Workload, pairs: usize, runs: Vec<Run>) -> Self {
        let of = |side: Side| runs.iter().filter(move |run| run.side == side);
        let (ours, qemu) = (medians(of(Side::Ours)), medians(of(Side::Qemu)));
        let copy = median(of(Side::Copy).filter_map(|run| run.mib_per_s));
        let throughput = median(of(Side::Ours).filter_map(Run::throughput));
        let by = |part| median(paired_ratios(&runs, Side::Qemu, part));
        Self {
            name: workload.name,
            pairs,
            peer: None,
            copy: Copied { mib_per_s: copy },
            ratio: Ratio {
                total: by(|measures| Some(measures.total_ms)),
                blackout: by(|measures| Some(measures.blackout_ms)),
                guest_gap: by(|measures| Some(measures.guest_gap_ms)),
                cpu: by(|measures| Some(measures.cpu_s)),
                work_lost: by(|measures| measures.work_lost_ms),
                throughput_of_copy: divided(throughput, copy),
            },
            cancel: cancels(&runs),
            ours,
            qemu,
            runs,
        }
    }

    /// Runs of one side that failed.
    pub fn failures(&self, side: Side) -> impl Iterator<Item = &Run> {
        self.runs
            .iter()
            .filter(move |run| run.side == side && run.error.is_some())
    }

    /// The run whose total is nearest to the median: the one to draw.
    pub fn typical(&self, side: Side) -> Option<&Run> {
        let middle = match side {
            Side::Ours => self.ours,
            Side::Qemu => self.qemu,
            _ => None,
        }?;
        let distance = |run: &Run| {
            run.measures.map_or(f64::INFINITY, |measures| {
                (measures.total_ms - middle.total_ms).abs()
            })
        };
        self.runs
            .iter()
            .filter(|run| run.side == side && run.measures.is_some())
            .min_by(|one, other| distance(one).total_cmp(&distance(other)))
    }
}

fn cancels(runs: &[Run]) -> Option<Cancelled> {
    let of =
        |part: fn(&Cancelled) -> f64| median(runs.iter().filter_map(|run| run.cancel.as_ref().map(part)));
    Some(Cancelled {
        source_ms: of(|cancel| cancel.source_ms)?,
        target_ms: of(|cancel| cancel.target_ms)?,
    })
}

/// Our figure divided by that of `peer`, for each pair in which both runs finished.
///
/// The two runs of a pair are close in time, so their ratio is less affected by changes in the machine's speed.
pub fn paired_ratios(runs: &[Run], peer: Side, part: fn(&Measures) -> Option<f64>) -> Vec<f64> {
    let of = |side: Side| runs.iter().filter(move |run| run.side == side);
    let ratios = of(Side::Ours).filter_map(|ours| {
        let qemu = of(peer).find(|qemu| qemu.pair == ours.pair)?;
        divided(part(&ours.measures?), part(&qemu.measures?))
    });
    ratios.collect()
}

fn divided(one: Option<f64>, other: Option<f64>) -> Option<f64> {
    let (one, other) = (one?, other?);
    (other > 0.0).then(|| one / other)
}

fn medians<'a>(runs: impl Iterator<Item = &'a Run>) -> Option<Measures> {
    let all: Vec<Measures> = runs.filter_map(|run| run.measures).collect();
    let of = |part: fn(&Measures) -> f64| median(all.iter().map(part));
    Some(Measures {
        total_ms: of(|measures| measures.total_ms)?,
        blackout_ms: of(|measures| measures.blackout_ms)?,
        guest_gap_ms: of(|measures| measures.guest_gap_ms)?,
        bytes: of(|measures| measures.bytes)?,
        cpu_s: of(|measures| measures.cpu_s)?,
        work_lost_ms: median(all.iter().filter_map(|measures| measures.work_lost_ms)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::ALL;

    fn copy(pair: usize, mib_per_s: f64) -> Run {
        Run {
            mib_per_s: Some(mib_per_s),
            ..Run::new(pair, Side::Copy)
        }
    }

    #[test]
    fn the_median_is_the_middle_or_the_mean_of_the_two_in_the_middle() {
        assert_eq!(median([]), None);
        assert_eq!(median([7.0]), Some(7.0));
        assert_eq!(median([9.0, 1.0, 5.0]), Some(5.0));
        assert_eq!(median([4.0, 1.0, 100.0, 2.0]), Some(3.0));
    }

    #[test]
    fn medians_and_ratios_count_the_runs_that_ended_well() {
        let mut runs = vec![copy(1, 2000.0), copy(2, 4000.0)];
        for (pair, total_ms) in [(1, 100.0), (2, 300.0), (3, 200.0)] {
            runs.push(Run::example(pair, Side::Ours, total_ms));
            runs.push(Run::example(pair, Side::Qemu, total_ms * 4.0));
        }
        runs.push(Run::failed(4, Side::Ours, &anyhow::anyhow!("cut")));
        runs[2].cancel = Some(Cancelled {
            source_ms: 9.0,
            target_ms: 40.0,
        });
        let summary = Summary::new(&ALL[0], 4, runs);
        assert_eq!(summary.cancel.unwrap().target_ms, 40.0);
        assert_eq!(summary.ours.unwrap().total_ms, 200.0);
        assert_eq!(summary.qemu.unwrap().blackout_ms, 8.0);
        assert_eq!(summary.ratio.total, Some(0.25));
        assert_eq!(summary.ratio.blackout, Some(0.25));
        // A byte a nanosecond and so on: 1 MiB a millisecond is 1000 MiB/s, a third of the copy's 3000.
        assert_eq!(summary.ratio.throughput_of_copy, Some(1.0 / 3.0));
        assert_eq!(summary.failures(Side::Ours).count(), 1);
        assert_eq!(summary.typical(Side::Ours).unwrap().pair, 3);
    }

    #[test]
    fn a_side_without_a_good_run_has_no_figures_and_no_ratio() {
        let runs = vec![
            Run::example(1, Side::Ours, 10.0),
            Run::failed(1, Side::Qemu, &anyhow::anyhow!("slow")),
        ];
        let summary = Summary::new(&ALL[0], 1, runs);
        assert!(summary.qemu.is_none() && summary.ratio.total.is_none());
        assert_eq!(summary.copy.mib_per_s, None);
        assert!(summary.typical(Side::Qemu).is_none());
    }

    #[test]
    fn ratio_is_the_median_of_the_pairs_ratios() {
        let mut runs = vec![Run::example(4, Side::Ours, 1.0)];
        for (pair, ours_ms, qemu_ms) in [(1, 100.0, 400.0), (2, 200.0, 100.0), (3, 300.0, 600.0)] {
            runs.push(Run::example(pair, Side::Qemu, qemu_ms));
            runs.push(Run::example(pair, Side::Ours, ours_ms));
        }
        let ratio = Summary::new(&ALL[0], 4, runs).ratio;
        assert_eq!(
            (ratio.total, ratio.cpu, ratio.work_lost),
            (Some(0.5), Some(1.0), None)
        );
    }
}
