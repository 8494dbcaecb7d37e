//! Interprets the probe guest's console. Only lines after [`Transcript::mark`] count as progress, because earlier ones may
//! be from before a migration or a restore. Faults count wherever they are.

use drover_probe::report::{DiskFound, Second};

use super::report::fault;
use crate::failure::Result;

/// Beginnings of the lines in which the guest reports a fault.
const FAULTS: [&str; 6] = [
    "probe LOST",
    "probe BACK",
    "probe DISK LOST",
    "probe no ",
    "probe EXCEPTION",
    "probe PANIC",
];

/// The guest's reports during one wait.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    /// The first report after the mark.
    pub first: Second,
    /// The newest report, which may be `first`.
    pub last: Second,
    /// The last entry of the journal that the guest found on its disk when it booted.
    pub found_sequence: Option<u64>,
}

impl Observation {
    /// The journal's last flushed entry.
    pub fn sequence(&self) -> u64 {
        self.last.disk.map_or(0, |disk| disk.sequence)
    }

    /// Blocks that were written and flushed between the two reports.
    pub fn blocks_flushed(&self) -> u64 {
        let before = self.first.disk.map_or(0, |disk| disk.sequence);
        self.sequence().saturating_sub(before)
    }

    /// Pages that the sweep over all memory has compared between the two reports. Each write compares a page too.
    pub fn pages_swept(&self) -> u64 {
        let verified = self.last.verified.saturating_sub(self.first.verified);
        verified.saturating_sub(self.last.written.saturating_sub(self.first.written))
    }
}

/// The console's output.
#[derive(Default)]
pub struct Transcript {
    text: String,
    /// The length of `text` at the mark.
    marked: Option<usize>,
}

impl Transcript {
    pub fn push(&mut self, data: &[u8]) {
        self.text.push_str(&String::from_utf8_lossy(data));
    }

    /// Marks the present end of the output. Only the first call counts.
    pub fn mark(&mut self) {
        self.marked.get_or_insert(self.text.len());
    }

    pub fn is_marked(&self) -> bool {
        self.marked.is_some()
    }

    /// The reports after the mark, if there are any. Fails if the guest has found a fault.
    pub fn observe(&self) -> Result<Option<Observation>> {
        let is_fault = |line: &&str| {
            FAULTS.iter().any(|start| line.starts_with(start))
                || Second::parse(line).as_ref().is_some_and(has_losses)
        };
        if let Some(line) = whole_lines(&self.text).find(is_fault) {
            return Err(fault(format!("the guest reports a fault: {}", line.trim_end())));
        }
        let after_mark = &self.text[self.marked.unwrap_or(self.text.len())..];
        let mut reports = whole_lines(after_mark).filter_map(Second::parse);
        let found = whole_lines(&self.text).find_map(DiskFound::parse);
        Ok(reports.next().map(|first| Observation {
            first,
            last: reports.next_back().unwrap_or(first),
            found_sequence: found.map(|found| found.sequence),
        }))
    }
}

fn whole_lines(text: &str) -> impl DoubleEndedIterator<Item = &str> {
    text.split_inclusive('\n').filter(|line| line.ends_with('\n'))
}

fn has_losses(report: &Second) -> bool {
    report.lost > 0 || report.back > 0 || report.disk.is_some_and(|disk| disk.lost > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(written: u64, verified: u64, disk_seq: u64) -> String {
        format!(
            "probe t=1 ticks=1 gap_us=1 max_gap_us=1 written={written} verified={verified} lost=0 back=0 \
             disk_seq={disk_seq} disk_lost=0 disk_irqs=1\n"
        )
    }

    fn transcript(before: &str, after: &str) -> Transcript {
        let mut transcript = Transcript::default();
        transcript.push(before.as_bytes());
        transcript.mark();
        transcript.push(after.as_bytes());
        transcript
    }

    #[test]
    fn only_whole_reports_after_the_mark_are_progress() {
        let line = report(1, 1, 8);
        let (head, tail) = line.split_at(20);
        for (before, after) in [(line.as_str(), ""), (head, tail), ("", line.trim_end())] {
            assert!(transcript(before, after).observe().unwrap().is_none(), "{after}");
        }
        let boot = format!("probe disk sectors=1 blocks=1 found_seq=8 lost=0\n{line}");
        let after = report(100, 10, 16) + &report(130, 90, 40);
        let seen = transcript(&boot, &after).observe().unwrap().unwrap();
        assert_eq!((seen.blocks_flushed(), seen.pages_swept()), (24, 50));
        assert_eq!(seen.found_sequence, Some(8));
    }

    #[test]
    fn each_loss_is_a_fault() {
        let line = report(1, 1, 8);
        for bad in [
            line.replace(" lost=0", " lost=1"),
            line.replace("back=0", "back=1"),
            line.replace("disk_lost=0", "disk_lost=1"),
            "probe no disk: it cannot be read\n".to_owned(),
        ] {
            assert!(transcript(&bad, &line).observe().is_err(), "{bad}");
        }
    }
}
