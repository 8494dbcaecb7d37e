//! The results of one call of the migration benchmark, and the figures that span several workloads. This is the JSON file.

use serde::Serialize;

use crate::blackout_comparison::BlackoutComparison;
use crate::forecast::Accuracy;
use crate::host::Host;
use crate::summary::{Ratio, Summary};
use crate::tail::Tail;
use crate::workload::{self, DISTANT};

/// The workloads whose comparison shows how a migration scales with memory.
pub const SCALING: [&str; 2] = ["idle", "idle-8G"];

/// All results.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The machine.
    pub host: Host,
    /// The share of processor time that the machine's own hypervisor withheld during the whole benchmark. It shows in the gaps.
    pub stolen_percent: f64,
    /// One entry a workload, in the order in which they were run.
    pub workloads: Vec<Summary>,
    /// Workloads that this machine cannot run.
    pub skipped: Vec<Skipped>,
    /// Geometric means of the workloads' ratios. [`DISTANT`] is judged by itself, and not part of them.
    pub geometric_mean: Means,
    /// The highest ratios among the same workloads. Null: none was raced.
    pub worst: Option<Worst>,
    /// One entry for each workload that ran in turns with a smaller guest.
    pub blackouts: Vec<BlackoutComparison>,
    /// Null unless both workloads of [`SCALING`] were run.
    pub scaling: Option<Scaling>,
    /// Null if no forecast counts.
    pub forecasts: Option<Accuracy>,
    /// Null without `--tail`.
    pub tail: Option<Tail>,
}

/// A workload that was not run.
#[derive(Debug, Serialize)]
pub struct Skipped {
    /// The workload's name.
    pub name: &'static str,
    /// Why it was not run.
    pub reason: String,
}

/// Geometric means, each over the workloads that have the ratio. Null: none has it.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Means {
    /// Of the total time.
    pub total: Option<f64>,
    /// Of the blackout.
    pub blackout: Option<f64>,
    /// Of the largest gap in the guest.
    pub guest_gap: Option<f64>,
    /// Of the CPU time.
    pub cpu: Option<f64>,
    /// Of the guest's lost work.
    pub work_lost: Option<f64>,
}

/// The highest ratios, each with the name of its workload.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Worst {
    /// Of the total time.
    pub total: (&'static str, f64),
    /// Of the largest gap in the guest.
    pub guest_gap: (&'static str, f64),
}

/// Our medians for an idle guest of 8 GiB beside one of 1 GiB.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Scaling {
    /// Total time of the large guest divided by that of the small one.
    pub total_ratio: f64,
    /// Blackout of the small guest.
    pub blackout_1g_ms: f64,
    /// Blackout of the large guest.
    pub blackout_8g_ms: f64,
}

impl Report {
    /// Adds a workload and updates the figures that span workloads. Its reference must be added just before it.
    pub fn add(&mut self, summary: Summary) {
        let reference = workload::named(summary.name)
            .ok()
            .and_then(|found| found.reference);
        if let Some((reference, previous)) = reference.zip(self.workloads.last())
            && reference.name == previous.name
        {
            self.blackouts.push(BlackoutComparison::of(previous, &summary));
        }
        self.workloads.push(summary);
        let workloads = &self.workloads;
        let ratios = |part: fn(&Ratio) -> Option<f64>| -> Vec<(&'static str, f64)> {
            let compared = workloads.iter().filter(|summary| summary.name != DISTANT.name);
            compared
                .filter_map(|summary| Some((summary.name, part(&summary.ratio)?)))
                .collect()
        };
        let mean =
            |part: fn(&Ratio) -> Option<f64>| geometric_mean(ratios(part).into_iter().map(|row| row.1));
        let worst = |part: fn(&Ratio) -> Option<f64>| {
            ratios(part)
                .into_iter()
                .max_by(|one, other| one.1.total_cmp(&other.1))
        };
        self.worst = worst(|ratio| ratio.total)
            .zip(worst(|ratio| ratio.guest_gap))
            .map(|(total, guest_gap)| Worst { total, guest_gap });
        self.geometric_mean = Means {
            total: mean(|ratio| ratio.total),
            blackout: mean(|ratio| ratio.blackout),
            guest_gap: mean(|ratio| ratio.guest_gap),
            cpu: mean(|ratio| ratio.cpu),
            work_lost: mean(|ratio| ratio.work_lost),
        };
        self.forecasts = Accuracy::of(workloads.iter().flat_map(|summary| &summary.runs));
        let named = |name: &str| workloads.iter().find(|summary| summary.name == name);
        let [small, large] = SCALING.map(|name| named(name)?.ours);
        self.scaling = small.zip(large).map(|(small, large)| Scaling {
            total_ratio: large.total_ms / small.total_ms,
            blackout_1g_ms: small.blackout_ms,
            blackout_8g_ms: large.blackout_ms,
        });
    }
}

pub fn geometric_mean(ratios: impl IntoIterator<Item = f64>) -> Option<f64> {
    let logarithms: Vec<f64> = ratios.into_iter().map(f64::ln).collect();
    (!logarithms.is_empty()).then(|| (logarithms.iter().sum::<f64>() / logarithms.len() as f64).exp())
}

#[cfg(test)]
impl Report {
    /// A report with one pair a workload: its name, our total time, and QEMU's if it was raced.
    pub fn example(rows: &[(&str, f64, Option<f64>)]) -> Self {
        use crate::result::{Run, Side};
        let mut report = Self::default();
        for &(name, ours_ms, qemu_ms) in rows {
            let mut runs = vec![Run::example(1, Side::Ours, ours_ms)];
            runs.extend(qemu_ms.map(|total_ms| Run::example(1, Side::Qemu, total_ms)));
            let mut references = workload::ALL.into_iter().filter_map(|one| one.reference.copied());
            let reference = references.find(|one| one.name == name);
            let found = reference.unwrap_or_else(|| workload::named(name).unwrap());
            report.add(Summary::new(&found, 1, runs));
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn geometric_means_cover_only_raced_workloads() {
        let report = Report::example(&[
            ("idle", 100.0, Some(800.0)),
            ("database", 200.0, Some(100.0)),
            ("handover-4G", 50.0, None),
        ]);
        assert!((report.geometric_mean.total.unwrap() - 0.5).abs() < 1e-9);
        assert_eq!(report.geometric_mean.work_lost, None);
        assert_eq!(report.scaling, None);
    }

    #[test]
    fn long_link_is_in_no_mean() {
        let report = Report::example(&[
            ("idle", 100.0, Some(200.0)),
            ("cache", 100.0, Some(800.0)),
            ("hot-64M-20ms", 900.0, Some(100.0)),
        ]);
        let means = report.geometric_mean;
        assert!((means.total.unwrap() - 0.25).abs() < 1e-9);
        assert_eq!(report.worst.unwrap().total, ("idle", 0.5));
    }

    #[test]
    fn scaling_compares_the_large_idle_guest_with_the_small_one() {
        let report = Report::example(&[("idle", 100.0, None), ("idle-8G", 850.0, None)]);
        let expected = Scaling {
            total_ratio: 8.5,
            blackout_1g_ms: 1.0,
            blackout_8g_ms: 8.5,
        };
        assert_eq!(report.scaling, Some(expected));
    }

    #[test]
    fn each_large_guest_is_compared_with_its_own_reference_runs() {
        let report = Report::example(&[
            ("idle-1vcpu", 100.0, None),
            ("idle-128vcpu", 200.0, None),
            ("sparse-1G", 100.0, None),
            ("sparse-256G", 125.0, None),
            ("sparse-1G", 200.0, None),
            ("sparse-1T", 300.0, None),
        ]);
        let ratios: Vec<_> = report.blackouts.iter().map(|one| one.blackout_ratio).collect();
        assert_eq!(ratios, [2.0, 1.25, 1.5].map(Some));
    }

    #[test]
    fn the_json_has_the_documented_shape() {
        let json = json!(Report::example(&[("idle", 10.0, Some(20.0))]));
        let keys = |value: &Value| {
            let mut keys: Vec<&str> = value.as_object().unwrap().keys().map(String::as_str).collect();
            keys.sort_unstable();
            keys.join(" ")
        };
        assert_eq!(
            keys(&json),
            "blackouts forecasts geometric_mean host scaling skipped stolen_percent tail workloads worst"
        );
        let first = &json["workloads"][0];
        assert_eq!(keys(first), "copy name ours pairs peer qemu ratio runs");
        for side in ["ours", "qemu"] {
            assert_eq!(
                keys(&first[side]),
                "blackout_ms bytes cpu_s guest_gap_ms total_ms work_lost_ms"
            );
        }
        assert_eq!(keys(&first["copy"]), "mib_per_s");
        assert_eq!(
            keys(&first["ratio"]),
            "blackout cpu guest_gap throughput_of_copy total work_lost"
        );
        assert_eq!(first["runs"][0]["side"], "ours");
        assert_eq!(first["runs"][0]["total_ms"], 10.0);
    }
}
