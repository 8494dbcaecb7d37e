//! The work that a migration costs a guest that writes flat out, from the guest's reports, by one rule for both sides.
//!
//! ```text
//!   reports   |       |       |       |       |       |       |
//!             └─ full speed: median ──┴─ request ── moved     └─ the next second is at full speed again
//!                                     └────── window ─────────┘
//! ```
//!
//! The loss is the window's length minus the time that the window's writes would take at full speed. Every second in the window
//! adds the noise of the guest's rate, so the window is short: the request follows a report at once, and the second that shows
//! the recovery is left out.

use drover_probe::report::Second;
use serde::Serialize;

use crate::summary::median;

/// Seconds before the request over which full speed is measured. The median of three ignores one disturbed second.
pub const BASELINE_S: usize = 3;

/// A second with this share of full speed counts as recovered. A higher share would take noise for a slowdown.
const RECOVERED_SHARE: f64 = 0.9;

/// Whole seconds after the migration at which the window ends even if the guest has not recovered.
const RECOVERY_S_MAX: usize = 4;

/// The guest's loss in one migration.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct WorkLost {
    /// Lost work in milliseconds at full speed. Noise can make it negative.
    pub measured_ms: f64,
    /// Length of the window.
    pub window_s: u64,
    /// Whether the guest was at full speed again after the window.
    pub recovered: bool,
    /// Difference between the fastest and the slowest second before the request, in milliseconds at full speed.
    pub noise_ms: f64,
}

/// The loss, or `None` if more reports are needed. `requested` and `moved` are the numbers of reports that existed at the request
/// and at the end of the migration.
pub fn lost(reports: &[Second], requested: usize, moved: usize) -> Option<WorkLost> {
    let written_before = |index: usize| {
        let (earlier, later) = (reports.get(index.checked_sub(1)?)?, reports.get(index)?);
        Some(later.written.saturating_sub(earlier.written) as f64)
    };
    let baseline = (requested.checked_sub(BASELINE_S)?..requested).map(written_before);
    let baseline: Vec<f64> = baseline.collect::<Option<_>>()?;
    let full_speed = median(baseline.iter().copied())?.max(1.0);
    let mut end = moved;
    let recovered = loop {
        let recovered = written_before(end + 1)? >= RECOVERED_SHARE * full_speed;
        if recovered || end == moved + RECOVERY_S_MAX {
            break recovered;
        }
        end += 1;
    };
    let window = &reports[requested - 1..=end];
    let written = reports[end].written.saturating_sub(window[0].written) as f64;
    let window_s = seconds(window);
    let fastest = baseline.iter().copied().fold(0.0, f64::max);
    let slowest = baseline.iter().copied().fold(fastest, f64::min);
    Some(WorkLost {
        measured_ms: (window_s as f64 - written / full_speed) * 1000.0,
        window_s,
        recovered,
        noise_ms: (fastest - slowest) / full_speed * 1000.0,
    })
}

/// Seconds from the first to the last report. Reports are due exactly a second apart, while `t_s` is rounded down and may jump
/// when a report is slightly late. Only a guest that was stopped for more than a second leaves reports out.
fn seconds(window: &[Second]) -> u64 {
    let counted = window.len() as u64 - 1;
    match window[1..].iter().any(|report| report.gap_us > 1_000_000) {
        true => counted.max(window[window.len() - 1].t_s.saturating_sub(window[0].t_s)),
        false => counted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A first report, and one after each of these seconds of writes.
    fn reports(writes: &[u64]) -> Vec<Second> {
        let report = |index: usize| Second {
            t_s: index as u64,
            written: writes[..index].iter().sum(),
            ..Second::default()
        };
        (0..=writes.len()).map(report).collect()
    }

    #[test]
    fn loss_is_counted_until_the_rate_has_recovered() {
        let reports = reports(&[1000, 1000, 1000, 250, 500, 750, 950, 100]);
        let expected = WorkLost {
            measured_ms: 1500.0,
            window_s: 3,
            recovered: true,
            noise_ms: 0.0,
        };
        assert_eq!(lost(&reports, 4, 5), Some(expected));
        assert_eq!(lost(&reports[..7], 4, 5), None, "not recovered yet");
    }

    #[test]
    fn one_disturbed_second_does_not_change_full_speed() {
        let found = lost(&reports(&[500, 1000, 1000, 750, 1000]), 4, 4).unwrap();
        assert_eq!((found.measured_ms, found.noise_ms), (250.0, 500.0));
    }

    #[test]
    fn window_ends_if_the_guest_stays_slow() {
        let found = lost(&reports(&[8, 8, 8, 4, 4, 4, 4, 4, 4, 4]), 4, 4).unwrap();
        assert_eq!((found.window_s, found.recovered), (5, false));
        assert_eq!(found.measured_ms, 2500.0);
    }

    #[test]
    fn seconds_without_a_report_are_lost_too() {
        let mut reports = reports(&[1000, 1000, 1000, 500, 1000]);
        reports[4].gap_us = 3_500_000;
        reports[4..].iter_mut().for_each(|report| report.t_s += 3);
        assert_eq!(lost(&reports, 4, 4).unwrap().measured_ms, 3500.0);
    }

    #[test]
    fn short_baseline_gives_no_figure() {
        assert_eq!(lost(&reports(&[1000; 6]), 3, 4), None);
    }
}
