//! The options of `cargo xtask test`.

use std::time::Duration;

use super::suites::{SUITES, minutes};
use crate::Outcome;

pub const USAGE: &str = "\
usage: cargo xtask test [selection]

  (none)               the default tier: formatting, unit and component tests, and the core of the cluster tests
  --ci                 also all linters, and other suites for up to 45 minutes: first those that recent commits touch
  --all                all suites; resumes where a run with the same sources ended
  --all --minutes N    starts no suite that would end after N minutes
  --all --anew         also repeats the tests that have passed
  SUITE...             these suites; `cluster` stands for all whose names begin with `cluster-`
  --only WORDS         the Rust tests that have WORDS in their ids
  --emulated [WORDS]   the same in emulated hosts, which need no /dev/kvm; without WORDS, the suites `emulated-*`
  --list               prints the suites";

/// The tests to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection<'a> {
    Default,
    Ci,
    All { anew: bool, limit: Option<Duration> },
    Suites(&'a [&'a str]),
    Only(&'a str),
    Emulated(Option<&'a str>),
}

impl<'a> Selection<'a> {
    /// Parses the words after `test`.
    pub fn parse(words: &'a [&'a str]) -> Outcome<Self> {
        match *words {
            [] => Ok(Self::Default),
            ["--ci"] => Ok(Self::Ci),
            ["--all", ..] => Self::parse_all(&words[1..]),
            ["--only", words] => Ok(Self::Only(words)),
            ["--emulated"] => Ok(Self::Emulated(None)),
            ["--emulated", words] => Ok(Self::Emulated(Some(words))),
            _ => match words
                .iter()
                .find(|word| !SUITES.iter().any(|suite| suite.is_named(word)))
            {
                None => Ok(Self::Suites(words)),
                Some(word) if word.starts_with('-') => Err(USAGE.to_owned()),
                Some(word) => Err(format!(
                    "suite {word:?} not found; `--list` prints the suites, and `--only {word}` selects tests by name"
                )),
            },
        }
    }

    fn parse_all(mut words: &[&str]) -> Outcome<Self> {
        let (mut anew, mut limit) = (false, None);
        loop {
            words = match words {
                [] => return Ok(Self::All { anew, limit }),
                ["--anew", rest @ ..] => {
                    anew = true;
                    rest
                }
                ["--minutes", count, rest @ ..] => {
                    let count: u16 = count
                        .parse()
                        .map_err(|_| format!("--minutes {count:?}: expected a whole number, such as 30"))?;
                    limit = Some(minutes(count.into()));
                    rest
                }
                _ => return Err(USAGE.to_owned()),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_parsed_and_mistakes_are_named() {
        let all = Selection::All {
            anew: true,
            limit: Some(minutes(5)),
        };
        assert_eq!(Selection::parse(&["--all", "--minutes", "5", "--anew"]), Ok(all));
        let suites = ["cluster", "lint"];
        assert_eq!(Selection::parse(&suites), Ok(Selection::Suites(&suites)));
        for (words, named) in [
            (&["unit", "clustre"][..], "\"clustre\" not found"),
            (&["--all", "--minutes", "x"], "--minutes \"x\""),
            (&["--all", "--minutes"], "usage"),
            (&["--only"], "usage"),
            (&["--ci", "unit"], "usage"),
        ] {
            let why = Selection::parse(words).unwrap_err();
            assert!(why.contains(named), "{words:?}: {why}");
        }
    }
}
