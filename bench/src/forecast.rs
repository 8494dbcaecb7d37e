//! Compares the dry run before each of our migrations with what was then measured.

use drover_proto::ApiError;
use drover_proto::v1::MigrationForecast;
use serde::Serialize;

use crate::result::Run;

/// A forecast is good if it is at most this many times too high or too low.
const FACTOR_MAX: f64 = 2.0;

/// The dry run's answer for one migration.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Forecast {
    /// Predicted total time. Null: there was no forecast.
    pub total_ms: Option<f64>,
    /// Predicted blackout. Null: there was no forecast.
    pub blackout_ms: Option<f64>,
    /// The bandwidth that the forecast assumed.
    pub mib_per_s: Option<f64>,
    /// What the guest was seen to write: pairs of ms and MiB of distinct pages.
    pub written: Vec<(f64, f64)>,
    /// Why there was no forecast, or why it predicted an abort.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Whether it counts for [`Accuracy`]; see [`History`].
    pub counted: bool,
}

impl From<Result<MigrationForecast, ApiError>> for Forecast {
    fn from(answer: Result<MigrationForecast, ApiError>) -> Self {
        let failed = |error: String| Self {
            error: Some(error),
            ..Self::default()
        };
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => return failed(error.to_string()),
        };
        let Some(forecast) = answer.forecast else {
            return failed(answer.refusal.or(answer.unknown).unwrap_or_default().message);
        };
        Self {
            total_ms: Some(forecast.total_ms as f64),
            blackout_ms: Some(forecast.blackout_us as f64 / 1000.0),
            mib_per_s: Some(forecast.bandwidth_bytes_per_s as f64 / 1_048_576.0),
            written: forecast
                .windows
                .iter()
                .map(|window| (window.us as f64 / 1000.0, window.bytes as f64 / 1_048_576.0))
                .collect(),
            error: forecast.reason.map(|reason| reason.message),
            counted: false,
        }
    }
}

/// Tells which forecasts count. The cluster learns a link's speed from migrations, so the first migration between the two hosts
/// does not count, nor does the first after the link's rate was changed.
#[derive(Debug, Default)]
pub struct History {
    /// The link's rate limit during the previous migration, if there was one.
    previous: Option<Option<u32>>,
}

impl History {
    /// Notes a finished migration over a link with this rate limit, and returns whether its forecast counts.
    pub fn note(&mut self, link_mbit_s: Option<u32>) -> bool {
        self.previous.replace(link_mbit_s) == Some(link_mbit_s)
    }
}

/// The shares of counted forecasts that were within a factor of 2, from 0 to 1. A missing forecast is a miss.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Accuracy {
    /// Number of counted migrations.
    pub migrations: usize,
    /// Share with a good forecast of the total time.
    pub total: f64,
    /// Share with a good forecast of the blackout.
    pub blackout: f64,
    /// Share in which both were good.
    pub both: f64,
}

impl Accuracy {
    /// `None` if no run has a counted forecast.
    pub fn of<'a>(runs: impl IntoIterator<Item = &'a Run>) -> Option<Self> {
        let judge = |run: &Run| {
            let forecast = run.forecast.as_ref().filter(|forecast| forecast.counted)?;
            let measured = run.measures?;
            Some((
                // A forecast is for the receipt's total time, which begins when the target's VMM has started.
                is_close(forecast.total_ms, run.transfer_ms?),
                is_close(forecast.blackout_ms, measured.blackout_ms),
            ))
        };
        let hits: Vec<(bool, bool)> = runs.into_iter().filter_map(judge).collect();
        let share =
            |good: fn(&&(bool, bool)) -> bool| hits.iter().filter(good).count() as f64 / hits.len() as f64;
        (!hits.is_empty()).then(|| Self {
            migrations: hits.len(),
            total: share(|hit| hit.0),
            blackout: share(|hit| hit.1),
            both: share(|hit| hit.0 && hit.1),
        })
    }
}

fn is_close(forecast: Option<f64>, measured: f64) -> bool {
    forecast.is_some_and(|forecast| forecast <= measured * FACTOR_MAX && measured <= forecast * FACTOR_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::result::Side;

    /// A migration of 1000 ms with a blackout of 10 ms.
    fn run(total_ms: Option<f64>, blackout_ms: Option<f64>, counted: bool) -> Run {
        Run {
            forecast: Some(Forecast {
                total_ms,
                blackout_ms,
                counted,
                ..Forecast::default()
            }),
            transfer_ms: Some(1000.0),
            ..Run::example(1, Side::Ours, 1000.0)
        }
    }

    #[test]
    fn first_migration_at_each_link_rate_does_not_count() {
        let mut history = History::default();
        let counted = [None, None, Some(1000), Some(1000), None, None].map(|link| history.note(link));
        assert_eq!(counted, [false, true, false, true, false, true]);
    }

    #[test]
    fn accuracy_is_the_share_within_a_factor_of_two() {
        let runs = [
            run(Some(1.0), Some(1.0), false),
            run(Some(500.0), Some(20.0), true),
            run(Some(2000.0), Some(4.9), true),
            run(Some(1000.0), Some(20.1), true),
            run(None, None, true),
        ];
        let expected = Accuracy {
            migrations: 4,
            total: 0.75,
            blackout: 0.25,
            both: 0.25,
        };
        assert_eq!(Accuracy::of(&runs), Some(expected));
        assert_eq!(Accuracy::of(&runs[..1]), None);
    }
}
