//! The options of `cargo xtask test`.

use std::time::Duration;

use super::suites::{SUITES, minutes};
use crate::Outcome;

pub const USAGE: &str = "\
usage: cargo xtask test [selection]

  (none)               the default tier: formatting, unit and component tests, and the core of the cluster tests
  --due [--minutes N]  all suites except the long searches: failed ones first, then those that have waited longest;
                       starts what fits into N minutes with the build, and cuts off what runs a fifteenth longer
  --ci [--minutes N]   the default tier, all linters, and the rotating suites that are due; N is 75 by default
  --all                all suites
  SUITE...             these suites; `cluster` stands for all whose names begin with `cluster-`
  --only WORDS         the Rust tests that have WORDS in their ids
  --emulated [WORDS]   the same in emulated hosts, which need no /dev/kvm; without WORDS, the suites `emulated-*`
  --list               prints the suites
  --status             prints each suite's last pass and last result; builds nothing";

/// The time that CI plans to use.
pub const CI_LIMIT: Duration = minutes(75);

/// When a run that plans to end at `limit` cuts its jobs off. The margin is for wrong estimates.
pub fn deadline(limit: Duration) -> Duration {
    limit + limit / 15
}

/// The tests to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection<'a> {
    Default,
    Ci(Duration),
    Due(Option<Duration>),
    All,
    Suites(&'a [&'a str]),
    Only(&'a str),
    Emulated(Option<&'a str>),
}

impl<'a> Selection<'a> {
    /// Parses the words after `test`.
    pub fn parse(words: &'a [&'a str]) -> Outcome<Self> {
        match *words {
            [] => Ok(Self::Default),
            ["--ci"] => Ok(Self::Ci(CI_LIMIT)),
            ["--ci", "--minutes", count] => Ok(Self::Ci(parse_minutes(count)?)),
            ["--due"] => Ok(Self::Due(None)),
            ["--due", "--minutes", count] => Ok(Self::Due(Some(parse_minutes(count)?))),
            ["--all"] => Ok(Self::All),
            ["--only", words] => Ok(Self::Only(words)),
            ["--emulated"] => Ok(Self::Emulated(None)),
            ["--emulated", words] => Ok(Self::Emulated(Some(words))),
            _ => match words
                .iter()
                .find(|word| !SUITES.iter().any(|suite| suite.is_named(word)))
            {
                None => Ok(Self::Suites(words)),
                Some(word) if word.starts_with('-') => {
                    Err(format!("invalid selection {:?}\n{USAGE}", words.join(" ")))
                }
                Some(word) => Err(format!(
                    "suite {word:?} not found; `--list` prints the suites, and `--only {word}` selects tests by name"
                )),
            },
        }
    }

    /// The time after which the run should have ended, if any.
    pub fn limit(&self) -> Option<Duration> {
        match *self {
            Self::Ci(limit) | Self::Due(Some(limit)) => Some(limit),
            _ => None,
        }
    }
}

fn parse_minutes(count: &str) -> Outcome<Duration> {
    match count.parse::<u16>() {
        Ok(count @ 1..) => Ok(minutes(count.into())),
        _ => Err(format!(
            "--minutes {count:?}: expected a whole number from 1 to 65535, such as 30"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_parsed_and_mistakes_are_named() {
        let due = Selection::Due(Some(minutes(5)));
        assert_eq!(Selection::parse(&["--due", "--minutes", "5"]), Ok(due));
        let suites = ["cluster", "lint"];
        assert_eq!(Selection::parse(&suites), Ok(Selection::Suites(&suites)));
        for (words, named) in [
            (&["unit", "clustre"][..], "\"clustre\" not found"),
            (&["--ci", "--minutes", "0"], "from 1"),
            (&["--due", "--minutes", "x"], "--minutes \"x\""),
            (&["--all", "--minutes"], "usage"),
            (&["--only"], "usage"),
            (&["--ci", "unit"], "usage"),
        ] {
            let why = Selection::parse(words).unwrap_err();
            assert!(why.contains(named), "{words:?}: {why}");
        }
    }
}
