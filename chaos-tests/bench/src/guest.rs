//! Reads the guest's reports on its console, the same for Drover and QEMU.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use drover_probe::report::{Second, Up};
use drover_probe::scatter;
use drover_probe::timed::{self, Timing};

use crate::work::{self, WorkLost};
use crate::workload::Workload;
use crate::{BOOT_TIMEOUT, REPORTS_AFTER, interrupt};

/// A line longer than this is not the probe's.
const LINE_MAX: usize = 4096;

/// Words that the probe says only when something went wrong, see docs/internals/probe.md.
const COMPLAINTS: [&str; 8] = [
    "LOST",
    "BACK",
    "PANIC",
    "EXCEPTION",
    "bad parameter",
    "DISK LOST",
    "no disk",
    "no nic",
];

/// A console from its first byte, through every move.
#[derive(Debug, Default)]
pub struct GuestLog {
    partial: String,
    /// Whether every owned page has its first content.
    pub up: bool,
    /// Every report so far.
    pub reports: Vec<Second>,
    /// The number of `scatter` commands that the guest has completed.
    pub scattered: u64,
    /// Whether the measurement of `disk=timed` has begun.
    pub is_timing: bool,
    /// Its result.
    pub timing: Option<Timing>,
    complaint: Option<String>,
}

/// Where a console's bytes come from.
pub trait Feed {
    /// The bytes that came since the last call; waits a moment for one.
    fn pull(&mut self) -> Result<Vec<u8>>;
}

/// A guest on a host of the cluster, of either side.
pub trait Guest {
    /// The lines that were read so far, and the source of further ones.
    fn console(&mut self) -> (&mut GuestLog, &mut dyn Feed);

    /// Reads all reports that the guest has written so far.
    fn catch_up(&mut self) -> Result<()>;

    /// Waits for a report that the guest writes after this call has begun.
    fn next_report(&mut self) -> Result<Second> {
        self.catch_up()?;
        let (log, feed) = self.console();
        log.await_reports(feed, 1)?;
        Ok(log.reports[log.reports.len() - 1])
    }
}

impl GuestLog {
    /// Reads the console's next bytes.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.partial.push_str(&String::from_utf8_lossy(bytes));
        while let Some(end) = self.partial.find('\n') {
            let line: String = self.partial.drain(..=end).collect();
            self.line(line.trim_end());
        }
        if self.partial.len() > LINE_MAX {
            self.partial.clear();
        }
    }

    fn line(&mut self, line: &str) {
        let complains = COMPLAINTS
            .iter()
            .any(|word| line.starts_with(&format!("probe {word}")));
        if complains && self.complaint.is_none() {
            self.complaint = Some(line.to_owned());
        }
        self.up |= Up::parse(line).is_some();
        self.scattered += u64::from(line == scatter::DONE);
        self.is_timing |= line == timed::BEGINS;
        self.timing = self.timing.or(Timing::parse(line));
        self.reports.extend(Second::parse(line));
    }

    /// An error if the guest lost a page, saw its time go back or failed.
    pub fn check(&self) -> Result<()> {
        if let Some(line) = &self.complaint {
            bail!("the guest complains: {line}");
        }
        match self.reports.iter().find(|report| report.lost > 0) {
            Some(report) => bail!("the guest lost pages: {report}"),
            None => Ok(()),
        }
    }

    /// Reads until `enough` holds.
    pub fn await_some(
        &mut self,
        feed: &mut (impl Feed + ?Sized),
        what: &str,
        limit: Duration,
        enough: impl Fn(&Self) -> bool,
    ) -> Result<()> {
        let deadline = Instant::now() + limit;
        loop {
            let bytes = feed.pull()?;
            self.feed(&bytes);
            self.check()?;
            if enough(self) {
                return Ok(());
            }
            interrupt::check()?;
            if Instant::now() > deadline {
                let last = self.reports.last();
                bail!("waited {limit:?} for {what}; the guest's last report: {last:?}");
            }
        }
    }

    /// Reads `count` more reports.
    pub fn await_reports(&mut self, feed: &mut (impl Feed + ?Sized), count: usize) -> Result<()> {
        let wanted = self.reports.len() + count;
        self.await_some(feed, "the guest's reports", BOOT_TIMEOUT, |log| {
            log.reports.len() >= wanted
        })
    }

    /// Waits until a migration can be requested, and returns the number of reports before it. The current second is skipped
    /// because the preparations disturbed it; then the full speed of the guest or its neighbours is measured, if needed. All earlier
    /// output must have been read.
    pub fn await_baseline(&mut self, feed: &mut impl Feed, workload: &Workload) -> Result<usize> {
        let baseline_s = if workload.measures_work() || workload.neighbours {
            work::BASELINE_S
        } else {
            0
        };
        self.await_reports(feed, 1 + baseline_s)?;
        Ok(self.reports.len())
    }

    /// Waits for the reports that show the effect of a migration that has just ended. `before` is the result of
    /// [`Self::await_baseline`]. All earlier output must have been read.
    pub fn await_impact(
        &mut self,
        feed: &mut impl Feed,
        workload: &Workload,
        before: usize,
    ) -> Result<GuestImpact> {
        let moved = self.reports.len();
        self.await_reports(feed, REPORTS_AFTER)?;
        // Before the wait for the recovery, so that a slow recovery does not add seconds in which a gap could occur.
        let mut impact = self.impact_since(before);
        if workload.measures_work() {
            impact.work = Some(self.await_work_lost(feed, before, moved)?);
        }
        Ok(impact)
    }

    /// Reads until [`work::lost`] has a result.
    pub fn await_work_lost(
        &mut self,
        feed: &mut (impl Feed + ?Sized),
        requested: usize,
        moved: usize,
    ) -> Result<WorkLost> {
        ensure!(
            requested > work::BASELINE_S,
            "{requested} reports before the migration are too few to show the guest's full speed"
        );
        loop {
            match work::lost(&self.reports, requested, moved) {
                Some(lost) => return Ok(lost),
                None => self.await_reports(feed, 1)?,
            }
        }
    }

    /// How a move affected the guest since its report number `before`.
    fn impact_since(&self, before: usize) -> GuestImpact {
        let rate = |pair: &[Second]| {
            let seconds = pair[1].t_s.saturating_sub(pair[0].t_s).max(1);
            pair[1].written.saturating_sub(pair[0].written) / seconds
        };
        let since = &self.reports[before.min(self.reports.len())..];
        let around = &self.reports[before.saturating_sub(1)..];
        let gap_us = since.iter().map(|report| report.gap_us).max();
        GuestImpact {
            gap_ms: gap_us.map_or(0.0, |gap_us| gap_us as f64 / 1000.0),
            writes_before_per_s: match before {
                0 | 1 => 0,
                _ => rate(&self.reports[before - 2..before]),
            },
            writes_lowest_per_s: around.windows(2).map(rate).min().unwrap_or_default(),
            work: None,
        }
    }
}

/// How a move affected the guest, by its own reports.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GuestImpact {
    /// The longest time between two of its timer's ticks.
    pub gap_ms: f64,
    /// Pages a second that it wrote in the last second before.
    pub writes_before_per_s: u64,
    /// Pages a second that it wrote in the worst second around the move.
    pub writes_lowest_per_s: u64,
    /// The work that it lost, if that is measured.
    pub work: Option<WorkLost>,
}

impl GuestImpact {
    /// Lost work in milliseconds at full speed. The guest did nothing during its longest gap, so a smaller figure is noise.
    pub fn work_lost_ms(&self) -> Option<f64> {
        self.work.map(|work| work.measured_ms.max(self.gap_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(t_s: u64, gap_us: u64, written: u64, lost: u64) -> String {
        let report = Second {
            t_s,
            ticks: t_s * 1000,
            gap_us,
            max_gap_us: gap_us,
            written,
            verified: 1,
            lost,
            ..Second::default()
        };
        format!("{report}\r\n")
    }

    #[test]
    fn lines_are_put_together_across_reads_and_the_largest_gap_since_is_told() {
        let mut log = GuestLog::default();
        let text = [
            second(1, 5000, 100, 0),
            second(2, 4000, 300, 0),
            second(3, 30_000, 350, 0),
            second(4, 6000, 600, 0),
        ]
        .concat();
        let (first, rest) = text.as_bytes().split_at(130);
        log.feed(first);
        assert_eq!(log.reports.len(), 1);
        log.feed(rest);
        assert_eq!(log.reports.len(), 4);
        log.check().unwrap();
        assert_eq!(
            log.impact_since(2),
            GuestImpact {
                gap_ms: 30.0,
                writes_before_per_s: 200,
                writes_lowest_per_s: 50,
                work: None,
            }
        );
        assert_eq!(log.impact_since(4).gap_ms, 0.0);
    }

    #[test]
    fn a_lost_page_is_an_error_in_either_form() {
        let mut log = GuestLog::default();
        log.feed(second(1, 1, 1, 2).as_bytes());
        assert!(log.check().unwrap_err().to_string().contains("lost=2"));
        let mut log = GuestLog::default();
        log.feed(b"probe up cpus=1 own=5 hot=5 tsc_khz=1 clock=pit\n");
        assert!(log.up);
        log.check().unwrap();
        log.feed(b"probe LOST page=9 expected_seq=4 found_seq=3 why=sequence\n");
        assert!(log.check().unwrap_err().to_string().contains("page=9"));
    }
}
