//! Chooses QEMU's configuration for a workload: all are tried in turn, three times, and the one with the shortest median
//! total time is raced. A trial that does not finish counts as infinitely long.
//!
//! All trials move the same guest from the same process. After each the target is ended and the guest continues on the source.

use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::configuration::{self, Configuration};
use crate::qemu::{Launcher, Vm};
use crate::result::millis;
use crate::summary::median;
use crate::workload::Workload;
use crate::{HOSTS, MOVE_TIMEOUT, interrupt};

/// Passes over the configurations.
const PASSES: usize = 3;

/// A trial is abandoned after this multiple of the best time in its pass, plus [`ABANDON_MARGIN`]. Earlier passes do not count,
/// because the machine may have been faster then.
const ABANDON_FACTOR: f64 = 1.2;

/// Lets short trials finish, so that their times are in the results.
const ABANDON_MARGIN: Duration = Duration::from_millis(500);

/// The result of trying one configuration.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Trial {
    /// The configuration's name.
    pub configuration: &'static str,
    /// How the trial ended.
    #[serde(flatten)]
    pub outcome: Outcome,
}

/// How a trial ended.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The migration finished after this time.
    TotalMs(f64),
    /// The migration failed or was abandoned.
    Error(String),
    /// The configuration was not tried, for this reason.
    Skipped(String),
}

/// The QEMU that a workload was raced against.
#[derive(Clone, Debug, Serialize)]
pub struct Selection {
    /// QEMU's version.
    pub version: String,
    /// Name of the raced configuration. Null: none is available or finished most of its trials.
    pub configuration: Option<&'static str>,
    /// The trials in their order. Empty if `--peer` named the configuration and it is available.
    pub trials: Vec<Trial>,
}

impl Selection {
    /// Whether configurations were tried and none finished most of its trials.
    pub fn failed(&self) -> bool {
        let failed = |trial: &Trial| matches!(trial.outcome, Outcome::Error(_));
        self.configuration.is_none() && self.trials.iter().any(failed)
    }
}

/// Selects the `forced` configuration, or else the fastest.
pub fn select(
    launcher: Launcher<'_>,
    workload: &Workload,
    forced: Option<Configuration>,
) -> Result<Selection> {
    let version = launcher.peer.version;
    let (configuration, trials) = match forced.map(|one| (one.name, one.unavailable(workload, version))) {
        Some((name, None)) => (Some(name), Vec::new()),
        Some((name, Some(reason))) => (None, vec![announced(name, Outcome::Skipped(reason))]),
        None => {
            let trials = try_all(launcher, workload)?;
            (fastest(&trials).map(|(name, _)| name), trials)
        }
    };
    Ok(Selection {
        version: version.to_string(),
        configuration,
        trials,
    })
}

fn try_all(launcher: Launcher<'_>, workload: &Workload) -> Result<Vec<Trial>> {
    let mut trials = Vec::new();
    let mut candidates = Vec::new();
    for configuration in configuration::ALL {
        let unavailable = configuration.unavailable(workload, launcher.peer.version);
        match unavailable.or_else(|| configuration.redundant(workload)) {
            Some(reason) => trials.push(announced(configuration.name, Outcome::Skipped(reason))),
            None => candidates.push(configuration),
        }
    }
    let mut reusable = None;
    for _ in 0..PASSES {
        candidates.retain(|candidate| can_win(&trials, candidate.name));
        let pass_start = trials.len();
        for &configuration in &candidates {
            let mut vm = match reusable.take() {
                Some(vm) => vm,
                None => Vm::boot(launcher, *workload, HOSTS[0]).context("QEMU's guest does not come up")?,
            };
            let limit = time_limit(&trials[pass_start..], workload.scaled(MOVE_TIMEOUT));
            let outcome = match vm.try_out(configuration, limit) {
                Ok(total) => Outcome::TotalMs(millis(total)),
                Err(error) => Outcome::Error(format!("{error:#}")),
            };
            interrupt::check()?;
            trials.push(announced(configuration.name, outcome));
            match vm.resume_after_trial(configuration) {
                Ok(()) => reusable = Some(vm),
                Err(error) => eprintln!("  the next trial needs a new guest: {error:#}"),
            }
        }
    }
    Ok(trials)
}

/// Prints a trial's outcome and returns the trial.
fn announced(configuration: &'static str, outcome: Outcome) -> Trial {
    match &outcome {
        Outcome::TotalMs(total_ms) => eprintln!("  trial {configuration}: {total_ms:.0} ms"),
        Outcome::Error(error) => eprintln!("  trial {configuration}: {error}"),
        Outcome::Skipped(reason) => eprintln!("  trial {configuration}: skipped, {reason}"),
    }
    Trial {
        configuration,
        outcome,
    }
}

/// The total times of a configuration's trials in milliseconds; infinite for those that did not finish.
fn totals_ms(trials: &[Trial], configuration: &str) -> Vec<f64> {
    let total_ms = |trial: &Trial| match trial.outcome {
        Outcome::TotalMs(total_ms) => total_ms,
        _ => f64::INFINITY,
    };
    let own = trials.iter().filter(|trial| trial.configuration == configuration);
    own.map(total_ms).collect()
}

/// Whether the configuration can still finish most of its trials.
fn can_win(trials: &[Trial], configuration: &str) -> bool {
    let totals = totals_ms(trials, configuration);
    totals.iter().filter(|total| total.is_infinite()).count() <= PASSES / 2
}

/// The configuration with the shortest median, and that median in milliseconds.
fn fastest(trials: &[Trial]) -> Option<(&'static str, f64)> {
    let finished = trials.iter().filter_map(|trial| {
        let median_ms = median(totals_ms(trials, trial.configuration))?;
        median_ms.is_finite().then_some((trial.configuration, median_ms))
    });
    finished.min_by(|one, other| one.1.total_cmp(&other.1))
}

/// The time after which the next trial is abandoned.
fn time_limit(trials: &[Trial], longest: Duration) -> Duration {
    fastest(trials).map_or(longest, |(_, best_ms)| {
        longest.min(Duration::from_secs_f64(best_ms * ABANDON_FACTOR / 1000.0) + ABANDON_MARGIN)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn trials() -> Vec<Trial> {
        vec![
            announced("xbzrle", Outcome::Skipped("idle".to_owned())),
            announced("multifd-zstd", Outcome::Error("abandoned".to_owned())),
            announced("plain", Outcome::TotalMs(7000.0)),
            announced("multifd", Outcome::TotalMs(5000.0)),
        ]
    }

    #[test]
    fn fastest_finished_trial_wins() {
        assert_eq!(fastest(&trials()), Some(("multifd", 5000.0)));
        assert_eq!(fastest(&trials()[..2]), None);
    }

    fn series(configuration: &'static str, totals_ms: &[Option<f64>]) -> Vec<Trial> {
        let trial = |total_ms: &Option<f64>| Trial {
            configuration,
            outcome: total_ms.map_or(Outcome::Error("abandoned".to_owned()), Outcome::TotalMs),
        };
        totals_ms.iter().map(trial).collect()
    }

    #[test]
    fn one_lucky_or_abandoned_trial_does_not_decide() {
        let trials = [
            series("plain", &[Some(500.0), Some(900.0), Some(950.0)]),
            series("multifd", &[None, Some(700.0), Some(800.0)]),
            series("xbzrle", &[Some(100.0), None, None]),
        ];
        assert_eq!(fastest(&trials.concat()), Some(("multifd", 800.0)));
    }

    #[test]
    fn configuration_is_dropped_after_two_unfinished_trials() {
        let trials = [
            series("plain", &[None, None]),
            series("multifd", &[None, Some(1.0)]),
        ]
        .concat();
        assert!(!can_win(&trials, "plain"));
        assert!(can_win(&trials, "multifd"));
    }

    #[test]
    fn time_limit_follows_the_best_trial() {
        assert_eq!(time_limit(&trials()[..2], MOVE_TIMEOUT), MOVE_TIMEOUT);
        assert_eq!(time_limit(&trials(), MOVE_TIMEOUT), Duration::from_millis(6500));
    }

    #[test]
    fn trial_has_one_key_for_its_outcome() {
        assert_eq!(
            json!(trials()[..3]),
            json!([
                {"configuration": "xbzrle", "skipped": "idle"},
                {"configuration": "multifd-zstd", "error": "abandoned"},
                {"configuration": "plain", "total_ms": 7000.0},
            ])
        );
    }
}
