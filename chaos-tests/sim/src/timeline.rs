//! What has happened in a run: lines for people, a digest to compare runs, counts, and the run's end.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io::Write as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::kernel::{self, lock};

/// Lines that a failure shows. They must fit into a pipe.
const LINES_SHOWN: usize = 50;
const LINE_CHARS_MAX: usize = 220;
/// The last lines are shown whatever they are about.
const LAST_LINES: usize = 12;
/// How the lines of faults begin.
const FAULT: &str = "fault: ";

/// Adds a line to the timeline.
macro_rules! note {
    ($($text:tt)*) => { $crate::timeline::add_line(format!($($text)*)) };
}
pub(crate) use note;

/// The result of one run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// Simulated time.
    pub simulated: Duration,
    /// The digest of all events and lines.
    pub trace: u64,
    /// Injected faults, by kind.
    pub faults: BTreeMap<String, u64>,
    /// Users' commands that the cluster accepted, by method.
    pub accepted: BTreeMap<String, u64>,
    /// Deadlines that the cluster has met, by rule.
    pub met: BTreeMap<String, u64>,
    /// Why the run failed.
    pub violation: Option<Violation>,
}

/// A broken rule.
#[derive(Debug, Serialize, Deserialize)]
pub struct Violation {
    /// The rule's name.
    pub rule: String,
    /// What was seen.
    pub what: String,
    /// The faults, and the lines about the VMs and machines that `what` names.
    pub timeline: String,
}

#[derive(Default)]
struct Timeline {
    lines: Vec<(Duration, String)>,
    outcome: Outcome,
    /// Where the outcome goes.
    parent: Option<File>,
    prints_lines: bool,
}

static TIMELINE: Mutex<Option<Timeline>> = Mutex::new(None);
static TRACE: AtomicU64 = AtomicU64::new(0);

fn with<R>(change: impl FnOnce(&mut Timeline) -> R) -> R {
    change(lock(&TIMELINE).get_or_insert_default())
}

/// Begins a run that writes its outcome to `parent`, and prints each line if `prints_lines`.
pub fn begin(parent: File, prints_lines: bool) {
    with(|timeline| (timeline.parent, timeline.prints_lines) = (Some(parent), prints_lines));
}

/// Adds a value to the digest.
pub fn trace(value: u64) {
    let mixed = (TRACE.load(Ordering::Relaxed).rotate_left(23) ^ value).wrapping_mul(0x0100_0000_01b3);
    TRACE.store(mixed, Ordering::Relaxed);
}

/// See [`note`].
pub fn add_line(text: String) {
    text.bytes().for_each(|byte| trace(byte.into()));
    with(|timeline| {
        if timeline.prints_lines {
            print_line(&stamped(kernel::now(), &text));
        }
        timeline.lines.push((kernel::now(), text));
    });
}

/// Prints a line. Ends the process if nobody reads any more, as after `| head`.
pub fn print_line(line: &str) {
    if writeln!(std::io::stdout(), "{line}").is_err() {
        std::process::exit(1);
    }
}

/// A line with its time.
pub fn stamped(at: Duration, text: &str) -> String {
    format!("{:8.3} s  {text}", at.as_secs_f64())
}

/// Counts a fault, and adds its line.
pub fn fault(kind: &str, what: &str) {
    with(|timeline| *timeline.outcome.faults.entry(kind.to_owned()).or_default() += 1);
    note!("{FAULT}{what}");
}

/// Counts an accepted command.
pub fn accepted(method: &str) {
    with(|timeline| *timeline.outcome.accepted.entry(method.to_owned()).or_default() += 1);
}

/// Counts a deadline that the cluster has met.
pub fn met(rule: &str) {
    with(|timeline| *timeline.outcome.met.entry(rule.to_owned()).or_default() += 1);
}

/// Ends the run as failed.
pub fn violation(rule: &str, what: String) -> ! {
    let timeline = with(|timeline| excerpt(&timeline.lines, &what));
    let (rule, what) = (rule.to_owned(), what.chars().take(10 * LINE_CHARS_MAX).collect());
    end(Some(Violation { rule, what, timeline }))
}

/// Ends the run and its process.
pub fn end(violation: Option<Violation>) -> ! {
    with(|timeline| {
        let outcome = Outcome {
            simulated: kernel::now(),
            trace: TRACE.load(Ordering::Relaxed),
            violation,
            ..std::mem::take(&mut timeline.outcome)
        };
        if let (Some(parent), Ok(json)) = (&mut timeline.parent, serde_json::to_vec(&outcome)) {
            // The parent reports a missing outcome.
            let _ = parent.write_all(&json);
        }
    });
    std::process::exit(0)
}

/// The names of VMs, volumes and machines in `text`: a letter or two and a digit.
fn names(text: &str) -> impl Iterator<Item = &str> {
    let is_name = |word: &&str| {
        (2..=4).contains(&word.len())
            && word.starts_with(|first: char| first.is_ascii_lowercase())
            && word.ends_with(|last: char| last.is_ascii_digit())
    };
    text.split(|letter: char| !letter.is_ascii_alphanumeric())
        .filter(is_name)
}

fn excerpt(lines: &[(Duration, String)], what: &str) -> String {
    let subject = names(what).next();
    let matters = |(number, (_, text)): &(usize, &(Duration, String))| {
        number + LAST_LINES >= lines.len()
            || text.starts_with(FAULT)
            || names(text).any(|name| Some(name) == subject)
    };
    let chosen: Vec<_> = lines.iter().enumerate().filter(matters).collect();
    let mut shown = String::new();
    for (_, (at, text)) in &chosen[chosen.len().saturating_sub(LINES_SHOWN)..] {
        let text: String = text.chars().take(LINE_CHARS_MAX).collect();
        let _ = writeln!(shown, "{}", stamped(*at, &text));
    }
    shown
}
