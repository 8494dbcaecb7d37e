//! The table that `cargo xtask test --status` prints.

use std::io::{Write, stdout};
use std::time::Duration;

use super::history::{History, Run, Times};
use super::record::Record;
use super::suites::SUITES;
use crate::tool::{ask, command};

/// Prints each suite's last pass and last result, and the sums of its jobs' times.
pub fn print(record: &Record) {
    let row = |[suite, pass, commit, wall, cpu, result]: [&str; 6]| {
        // A reader such as `head` may close the pipe early.
        let _ = writeln!(
            stdout(),
            "{suite:<21}  {pass:<16}  {commit:<14}  {wall:>6}  {cpu:>5}  {result}"
        );
    };
    let histories = record.read_all();
    row([
        "suite",
        "last pass (UTC)",
        "commit",
        "wall s",
        "CPU s",
        "last result",
    ]);
    for suite in SUITES {
        let history = &histories[suite.name];
        let sum = |time: fn(&Times) -> Duration| {
            let sum = history.jobs.values().map(time).reduce(|sum, time| sum + time);
            sum.map_or("-".to_owned(), |sum| sum.as_secs().to_string())
        };
        let (date, commit) = match &history.last_pass {
            Some(run) => (date(run.began_s), run.commit.as_str()),
            None => ("-".to_owned(), "-"),
        };
        let result = match history.last {
            None if !suite.is_needed_here() => "not needed with KVM".to_owned(),
            _ => describe(history),
        };
        row([
            suite.name,
            &date,
            commit,
            &sum(|times| times.wall),
            &sum(|times| times.cpu),
            &result,
        ]);
    }
}

/// The last result in words.
pub fn describe(history: &History) -> String {
    let result = match &history.last {
        None => "never run".to_owned(),
        Some(run) if run.failed > 0 => format!("failed on {}", run.commit),
        Some(run) if run.passed == 0 => format!("cannot run here ({})", needs(run)),
        Some(run) if run.skipped > 0 => format!("passed with {} skipped ({})", run.skipped, needs(run)),
        Some(_) => "passed".to_owned(),
    };
    match history.cut_offs {
        0 => result,
        1 => format!("{result}; the last attempt was cut off"),
        count => format!("{result}; the last {count} attempts were cut off"),
    }
}

fn needs(run: &Run) -> String {
    let names: Vec<&str> = run.missing.iter().map(|capability| capability.name()).collect();
    if names.is_empty() {
        return "the emulated host lacks a capability".to_owned();
    }
    format!("needs {}", names.join(", "))
}

fn date(seconds: u64) -> String {
    let instant = format!("@{seconds}");
    ask(&mut command("date", &["-u", "-d", &instant, "+%F %R"]))
        .map_or(instant, |date| date.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::history::tests::run;
    use super::*;

    #[test]
    fn results_are_told_apart_and_only_a_pass_moves_the_last_pass() {
        let mut history = History::default();
        let runs = [
            ([1, 0, 0], true, "never run; the last attempt was cut off", None),
            ([0, 0, 2], false, "cannot run here (needs kvm)", None),
            ([1, 0, 2], false, "passed with 2 skipped (needs kvm)", Some(3)),
            ([3, 0, 0], false, "passed", Some(4)),
            ([2, 1, 0], false, "failed on abc-dirty", Some(4)),
        ];
        for (time, (counts, is_cut_off, words, pass)) in (1..).zip(runs) {
            history.add(run(time, counts), [].into(), is_cut_off);
            assert_eq!(describe(&history), words);
            assert_eq!(history.last_pass.as_ref().map(|run| run.began_s), pass);
        }
    }
}
