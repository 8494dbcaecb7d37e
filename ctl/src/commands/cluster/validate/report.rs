//! The results: a line for each check as soon as it has ended, then a summary; or all of it as one JSON object.

use std::fmt;
use std::io::Write;

use drover_views::units::{bytes, micros};
use serde::{Serialize, Serializer};

use crate::failure::{CliError, Exit, Result};
use crate::output::{Output, print};
use crate::text::readable;

/// Failed checks that the error names before it counts the rest.
const NAMED_MAX: usize = 5;
/// The code of [`skipped`], which no user sees.
const SKIPPED: &str = "skipped";

/// Declares an enum with the word of each variant, for JSON and `Display`.
macro_rules! words {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $word:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name { $($variant,)+ }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(match self { $(Self::$variant => $word,)+ })
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }
    };
}

words! {
    /// The kinds of checks.
    Check {
        Host = "host",
        Controllers = "controllers",
        Start = "start",
        Migration = "migration",
        Memory = "memory",
        Write = "write",
        Fencing = "fencing",
        Snapshot = "snapshot",
        DiskMove = "disk-move",
        Cleanup = "cleanup",
    }
}

words! {
    /// The result of one check.
    Outcome {
        Passed = "passed",
        Warning = "warning",
        Skipped = "skipped",
        Failed = "failed",
    }
}

words! {
    /// The result of the run. It is incomplete if nothing has failed, but the run ended early or started no VM.
    Verdict {
        Passed = "passed",
        Failed = "failed",
        Incomplete = "incomplete",
    }
}

/// The objects that a check is about.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Subject {
    pool: Option<String>,
    /// Source host of a migration.
    from: Option<String>,
    host: Option<String>,
}

impl Subject {
    pub fn host(name: &str) -> Self {
        Self::default().on(name)
    }

    pub fn pool(name: &str) -> Self {
        Self {
            pool: Some(name.to_owned()),
            ..Self::default()
        }
    }

    pub fn on(mut self, host: &str) -> Self {
        self.host = Some(host.to_owned());
        self
    }

    pub fn coming_from(mut self, host: &str) -> Self {
        self.from = Some(host.to_owned());
        self
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&match (&self.pool, &self.from, &self.host) {
            (Some(pool), _, Some(host)) => format!("{pool} on {host}"),
            (None, Some(from), Some(host)) => format!("{from} -> {host}"),
            (Some(name), _, None) | (None, None, Some(name)) => name.clone(),
            (None, _, None) => "cluster".to_owned(),
        })
    }
}

/// Measurements; `None` if not measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Figures {
    pub throughput_bytes_per_s: Option<u64>,
    /// The throughput of a plain TCP stream between the hosts of a migration.
    pub tcp_bytes_per_s: Option<u64>,
    pub blackout_us: Option<u64>,
    pub sync_us: Option<u64>,
}

impl Figures {
    /// The figures of a copy that paused the guest.
    pub fn of_copy(bytes: u64, duration_ms: u64, blackout_us: u64) -> Self {
        Self {
            throughput_bytes_per_s: Some(bytes.saturating_mul(1_000) / duration_ms.max(1)),
            blackout_us: Some(blackout_us),
            ..Self::default()
        }
    }

    /// Each measured figure, after its label.
    fn texts(self, [throughput, tcp, blackout, sync]: [&str; 4]) -> Vec<String> {
        let texts = [
            (self.throughput_bytes_per_s).map(|rate| format!("{throughput} {}/s", bytes(rate))),
            (self.tcp_bytes_per_s).map(|rate| format!("{tcp} {}/s", bytes(rate))),
            self.blackout_us.map(|us| format!("{blackout} {}", micros(us))),
            self.sync_us.map(|us| format!("{sync} {}", micros(us))),
        ];
        texts.into_iter().flatten().collect()
    }
}

/// What a check has found.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    pub result: Outcome,
    /// Empty if the figures say everything.
    pub message: String,
    #[serde(flatten)]
    pub figures: Figures,
    /// A bandwidth limit applied to the throughput.
    #[serde(skip)]
    pub is_limited: bool,
}

impl Finding {
    pub fn new(result: Outcome, message: impl Into<String>) -> Self {
        Self {
            result,
            message: message.into(),
            figures: Figures::default(),
            is_limited: false,
        }
    }

    pub fn passed(message: impl Into<String>) -> Self {
        Self::new(Outcome::Passed, message)
    }

    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(Outcome::Failed, message)
    }

    pub fn with(self, figures: Figures) -> Self {
        Self { figures, ..self }
    }

    /// Appends `note` to the message.
    pub fn noting(mut self, note: &str) -> Self {
        if !self.message.is_empty() {
            self.message.push_str("; ");
        }
        self.message.push_str(note);
        self
    }

    /// Names the lowest of the bandwidth limits that applied, if any did. Each has its owner, and MiB per second or 0 for none.
    pub fn within_limits(mut self, limits: &[(&str, u64)]) -> Self {
        let set = limits.iter().filter(|(_, mib_s)| *mib_s > 0);
        if let Some((owner, mib_s)) = set.min_by_key(|(_, mib_s)| *mib_s) {
            self = self.noting(&format!("{owner} limits the bandwidth to {mib_s} MiB/s"));
            self.is_limited = true;
        }
        self
    }
}

/// The error of a check that has found a fault.
pub fn fault(message: impl Into<String>) -> CliError {
    CliError::new(Exit::Failed, "check_failed", message)
}

/// The error of a check that cannot apply.
pub fn skipped(reason: impl Into<String>) -> CliError {
    CliError::new(Exit::Refused, SKIPPED, reason)
}

pub fn is_skipped(failure: &CliError) -> bool {
    failure.code == SKIPPED
}

pub fn has_failed(found: &Result<Finding>) -> bool {
    found.as_ref().is_err_and(|failure| !is_skipped(failure))
}

#[derive(Debug, Serialize)]
struct Row {
    check: Check,
    #[serde(flatten)]
    subject: Subject,
    #[serde(flatten)]
    finding: Finding,
}

impl Row {
    /// It is not wrapped, so that commands in a message can be copied.
    fn line(&self) -> String {
        let Self {
            check,
            subject,
            finding,
        } = self;
        let figures = finding
            .figures
            .texts(["throughput", "plain TCP", "blackout", "sync time"]);
        let mut parts = vec![figures.join(", "), finding.message.replace('\n', "\n    ")];
        parts.retain(|part| !part.is_empty());
        format!(
            "{:<8} {check:<12} {subject:<22} {}",
            finding.result,
            parts.join("; ")
        )
    }
}

/// The JSON output.
#[derive(Serialize)]
struct Summary<'a> {
    result: Verdict,
    #[serde(flatten)]
    figures: Figures,
    checks: &'a [Row],
}

/// The results so far.
pub struct Report {
    out: Output,
    rows: Vec<Row>,
}

impl Report {
    pub fn new(out: Output) -> Self {
        Self {
            out,
            rows: Vec::new(),
        }
    }

    /// Records a result, and prints it. An output that is closed must not prevent the cleanup, so that is no error.
    pub fn add(&mut self, check: Check, subject: Subject, found: Result<Finding>) {
        let finding = match found {
            Ok(finding) => finding,
            Err(failure) if is_skipped(&failure) => Finding::new(Outcome::Skipped, failure.message),
            Err(failure) => Finding::failed(failure.message),
        };
        let row = Row {
            check,
            subject,
            finding,
        };
        if self.out.is_verbose() {
            let _ = print(&readable(&row.line()));
        }
        self.rows.push(row);
    }

    /// A note on standard error. Unlike [`Output::note`], it does not panic after the terminal has hung up.
    pub fn note(&self, text: &str) {
        if self.out.is_verbose() {
            let _ = writeln!(std::io::stderr(), "{text}");
        }
    }

    /// Prints the summary, and returns the command's result. `ended` is an error if the run has ended early.
    pub fn finish(&self, ended: Result<()>) -> Result<()> {
        let ended = ended.and_then(|()| self.judge());
        let result = match (self.with_outcome(Outcome::Failed).next(), &ended) {
            (Some(_), _) => Verdict::Failed,
            (None, Err(_)) => Verdict::Incomplete,
            (None, Ok(())) => Verdict::Passed,
        };
        let summary = Summary {
            result,
            figures: self.worst_figures(),
            checks: &self.rows,
        };
        let printed = self.out.done(&summary, &self.text(&summary));
        ended.and(printed)
    }

    fn with_outcome(&self, outcome: Outcome) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(move |row| row.finding.result == outcome)
    }

    /// The result of the checks so far.
    pub fn judge(&self) -> Result<()> {
        let failed = self.with_outcome(Outcome::Failed);
        let mut failed: Vec<String> = failed
            .map(|row| format!("{} ({})", row.check, row.subject))
            .collect();
        if failed.len() > NAMED_MAX {
            let more = failed.split_off(NAMED_MAX).len();
            failed.push(format!("{more} more"));
        }
        if !failed.is_empty() {
            return Err(fault(format!("checks have failed: {}", failed.join(", "))));
        }
        if self
            .with_outcome(Outcome::Passed)
            .any(|row| row.check == Check::Start)
        {
            return Ok(());
        }
        let message = "nothing was validated, because no host could take the probe VM";
        let first_start = self.rows.iter().find(|row| row.check == Check::Start);
        let reason = first_start.map_or("", |row| row.finding.message.as_str());
        Err(CliError::new(Exit::Refused, "no_host_fits", message).followed_by(reason))
    }

    /// The figures of the migrations without a disk, which are comparable, and the controllers' sync time.
    fn worst_figures(&self) -> Figures {
        let rows = self.rows.iter();
        let rows = rows.filter(|row| matches!(row.check, Check::Migration | Check::Controllers));
        let all: Vec<Figures> = rows.map(|row| row.finding.figures).collect();
        let copies = all.iter().filter(|one| one.throughput_bytes_per_s.is_some());
        let slowest = copies.min_by_key(|one| one.throughput_bytes_per_s);
        Figures {
            throughput_bytes_per_s: slowest.and_then(|one| one.throughput_bytes_per_s),
            tcp_bytes_per_s: slowest.and_then(|one| one.tcp_bytes_per_s),
            blackout_us: all.iter().filter_map(|one| one.blackout_us).max(),
            sync_us: all.iter().filter_map(|one| one.sync_us).max(),
        }
    }

    fn text(&self, summary: &Summary<'_>) -> String {
        let counts = [
            (Outcome::Passed, "passed"),
            (Outcome::Warning, "with warnings"),
            (Outcome::Skipped, "skipped"),
            (Outcome::Failed, "failed"),
        ]
        .map(|(outcome, words)| format!("{} {words}", self.with_outcome(outcome).count()));
        let labels = [
            "lowest migration throughput:",
            "plain TCP on the same path: ",
            "longest migration blackout: ",
            "controller sync time:       ",
        ];
        let mut lines = summary.figures.texts(labels);
        let is_lowest_limited = self.rows.iter().any(|row| {
            let is_lowest =
                row.finding.figures.throughput_bytes_per_s == summary.figures.throughput_bytes_per_s;
            row.check == Check::Migration && is_lowest && row.finding.is_limited
        });
        if is_lowest_limited && let Some(throughput) = lines.first_mut() {
            throughput.push_str(", under a bandwidth limit");
        }
        lines.push(format!("validation {}: {}", summary.result, counts.join(", ")));
        format!("\n{}", lines.join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    fn report_of(checks: Vec<(Check, Result<Finding>)>) -> Report {
        let mut report = Report::new(Output {
            format: Format::Table,
            quiet: true,
        });
        for (check, found) in checks {
            report.add(check, Subject::pool("fast").on("host1"), found);
        }
        report
    }

    #[test]
    fn skips_and_warnings_pass_only_if_a_vm_has_run() {
        let others = |start| {
            report_of(vec![
                (Check::Start, start),
                (Check::Host, Ok(Finding::new(Outcome::Warning, "swap"))),
                (Check::Fencing, Err(skipped("Ceph"))),
            ])
        };
        assert!(others(Ok(Finding::passed(""))).finish(Ok(())).is_ok());
        let failure = others(Err(skipped("cordoned"))).finish(Ok(())).unwrap_err();
        assert_eq!(failure.exit, Exit::Refused);
        assert!(failure.message.ends_with("; cordoned"), "{}", failure.message);
    }

    #[test]
    fn the_error_names_the_failed_check() {
        let report = report_of(vec![(Check::Write, Err(CliError::timed_out("no answer")))]);
        let failure = report.finish(Ok(())).unwrap_err();
        assert_eq!(failure.exit, Exit::Failed);
        assert_eq!(failure.message, "checks have failed: write (fast on host1)");
    }

    #[test]
    fn the_summary_has_the_worst_figures_of_migrations() {
        let copied = |ms, blackout_us| Ok(Finding::passed("").with(Figures::of_copy(1_000, ms, blackout_us)));
        let report = report_of(vec![
            (Check::Migration, copied(100, 7)),
            (Check::Migration, copied(10, 9)),
            (Check::Snapshot, copied(1_000, 50)),
        ]);
        assert_eq!(report.worst_figures(), Figures::of_copy(1_000, 100, 9));
    }

    #[test]
    fn the_summary_compares_the_slowest_migration_with_its_own_path() {
        let moved = |mib: u64, tcp_mib: u64| {
            let figures = Figures {
                tcp_bytes_per_s: Some(tcp_mib << 20),
                ..Figures::of_copy(mib << 20, 1_000, 7)
            };
            (Check::Migration, Ok(Finding::passed("").with(figures)))
        };
        let synced = (Check::Controllers, Ok(Finding::passed("")));
        let report = report_of(vec![synced, moved(300, 400), moved(200, 500), moved(250, 900)]);
        let (slow, fast) = (bytes(200 << 20), bytes(500 << 20));
        let line = report.rows[2].line();
        assert!(
            line.contains(&format!("throughput {slow}/s, plain TCP {fast}/s, blackout")),
            "{line}"
        );
        let summary = Summary {
            result: Verdict::Passed,
            figures: report.worst_figures(),
            checks: &report.rows,
        };
        let text = report.text(&summary);
        assert!(
            text.contains(&format!("{slow}/s\nplain TCP on the same path:  {fast}/s\n")),
            "{text}"
        );
        let json = serde_json::to_value(&summary).unwrap();
        assert_eq!(json["tcp_bytes_per_s"], 500_u64 << 20);
        assert_eq!(json["checks"][1]["tcp_bytes_per_s"], 400_u64 << 20);
    }

    #[test]
    fn a_throughput_under_a_bandwidth_limit_names_the_lowest_limit() {
        let texts = |limits: &[(&str, u64)]| {
            let copied = Finding::passed("").with(Figures::of_copy(1 << 20, 1_000, 7));
            let report = report_of(vec![(Check::Migration, Ok(copied.within_limits(limits)))]);
            let summary = report.text(&Summary {
                result: Verdict::Passed,
                figures: report.worst_figures(),
                checks: &report.rows,
            });
            let is_marked = summary.contains("MiB/s, under a bandwidth limit\n");
            (report.rows[0].finding.message.clone(), is_marked)
        };
        assert_eq!(texts(&[("host1", 0)]), (String::new(), false));
        assert_eq!(
            texts(&[("the migration policy", 50), ("host1", 0), ("host2", 2)]),
            ("host2 limits the bandwidth to 2 MiB/s".to_owned(), true)
        );
    }
}
