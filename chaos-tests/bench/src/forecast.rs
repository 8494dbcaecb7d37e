//! Compares the dry run before each of our migrations with what was then measured.

use drover_proto::ApiError;
use drover_proto::v1::{self, MigrationForecast, MigrationOptions};
use serde::Serialize;
use serde_json::{Value, json};

use crate::result::Run;
use crate::workload::Link;

/// A forecast is good if it is at most this many times too high or too low.
const FACTOR_MAX: f64 = 2.0;

/// The dry run's answer for one migration.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Forecast {
    /// Predicted total time. Null: there was no forecast.
    pub total_ms: Option<f64>,
    /// Predicted blackout. Null: there was no forecast.
    pub blackout_ms: Option<f64>,
    /// Lower and upper end of the predicted total time. Null: there was no range.
    pub total_range_ms: Option<[f64; 2]>,
    /// The same for the blackout.
    pub blackout_range_ms: Option<[f64; 2]>,
    /// Predicted rounds, bytes and throttle.
    pub course: Value,
    /// Everything from which the forecast was computed, so that it can be computed again.
    pub inputs: Value,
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
        let ends =
            |range: v1::ForecastRange, per_ms: f64| [range.low, range.high].map(|end| end as f64 / per_ms);
        Self {
            total_range_ms: forecast.total_range_ms.map(|range| ends(range, 1.0)),
            blackout_range_ms: forecast.blackout_range_us.map(|range| ends(range, 1000.0)),
            course: json!({
                "rounds": forecast.rounds, "bytes": forecast.bytes, "throttle_percent": forecast.throttle_percent,
            }),
            inputs: inputs(&forecast, &answer.options.unwrap_or_default()),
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

fn inputs(forecast: &v1::Forecast, options: &MigrationOptions) -> Value {
    let more = forecast.inputs.unwrap_or_default();
    let windows: Vec<[u64; 2]> = forecast
        .windows
        .iter()
        .map(|window| [window.us, window.bytes])
        .collect();
    json!({
        "memory_bytes": forecast.memory_bytes, "populated_bytes": forecast.populated_bytes, "windows_us_bytes": windows,
        "bandwidth_bytes_per_s": forecast.bandwidth_bytes_per_s, "bandwidth_source": forecast.bandwidth_source,
        "processors": more.processors, "vcpus": more.vcpus, "streams": more.streams,
        "pause_us": more.pause_us, "flush_us": more.flush_us, "state_us": more.state_us, "state_bytes": more.state_bytes,
        "commit_us": more.commit_us, "log_start_ms": more.log_start_ms, "disk_ms": forecast.disk_ms,
        "round_trip_us": more.round_trip_us,
        "max_downtime_ms": forecast.max_downtime_ms, "deadline_ms": options.deadline_ms,
        "bandwidth_mib_s": options.bandwidth_mib_s, "max_throttle_percent": options.max_throttle_percent,
        "allow_postcopy": options.allow_postcopy,
    })
}

/// Tells which forecasts count. The cluster learns a link's speed from migrations, so the first migration between the two hosts
/// does not count, nor does the first after the link was changed.
#[derive(Debug, Default)]
pub struct History {
    /// The link of the previous migration, if there was one.
    previous: Option<Link>,
}

impl History {
    /// Notes a finished migration over this link, and returns whether its forecast counts.
    pub fn note(&mut self, link: Link) -> bool {
        self.previous.replace(link) == Some(link)
    }
}

/// How good the counted forecasts were. A missing forecast or range is a miss.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Accuracy {
    /// Number of counted migrations.
    pub migrations: usize,
    /// Results within a factor of 2 of the forecast.
    #[serde(flatten)]
    pub close: Shares,
    /// Results within the forecast's range.
    pub in_range: Shares,
    /// The upper end of the widest range divided by its lower end. Null: there was no range.
    pub widest_range: Option<f64>,
}

/// Shares of the counted forecasts, from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Shares {
    /// Share with a good forecast of the total time.
    pub total: f64,
    /// Share with a good forecast of the blackout.
    pub blackout: f64,
    /// Share in which both were good.
    pub both: f64,
}

impl Shares {
    /// `hits`: for each migration, whether the forecasts of total time and blackout were good.
    fn of(hits: impl Iterator<Item = (bool, bool)>) -> Self {
        let hits: Vec<(bool, bool)> = hits.collect();
        let share =
            |good: fn(&&(bool, bool)) -> bool| hits.iter().filter(good).count() as f64 / hits.len() as f64;
        Self {
            total: share(|hit| hit.0),
            blackout: share(|hit| hit.1),
            both: share(|hit| hit.0 && hit.1),
        }
    }
}

impl Accuracy {
    /// `None` if no run has a counted forecast.
    pub fn of<'a>(runs: impl IntoIterator<Item = &'a Run>) -> Option<Self> {
        let counted: Vec<(&Forecast, f64, f64)> = runs.into_iter().filter_map(with_result).collect();
        let close = counted.iter().map(|&(forecast, total_ms, blackout_ms)| {
            (
                is_close(forecast.total_ms, total_ms),
                is_close(forecast.blackout_ms, blackout_ms),
            )
        });
        let in_range = counted.iter().map(|&(forecast, total_ms, blackout_ms)| {
            (
                contains(forecast.total_range_ms, total_ms),
                contains(forecast.blackout_range_ms, blackout_ms),
            )
        });
        let ranges = counted
            .iter()
            .flat_map(|(forecast, ..)| [forecast.total_range_ms, forecast.blackout_range_ms]);
        if counted.is_empty() {
            return None;
        }
        Some(Self {
            migrations: counted.len(),
            close: Shares::of(close),
            in_range: Shares::of(in_range),
            widest_range: ranges.flatten().map(|[low, high]| high / low).reduce(f64::max),
        })
    }
}

/// A run's forecast if it counts, with the measured total time and blackout.
fn with_result(run: &Run) -> Option<(&Forecast, f64, f64)> {
    let forecast = run.forecast.as_ref().filter(|forecast| forecast.counted)?;
    // A forecast is for the receipt's total time, which begins when the target's VMM has started.
    Some((forecast, run.transfer_ms?, run.measures?.blackout_ms))
}

fn contains(range: Option<[f64; 2]>, measured: f64) -> bool {
    range.is_some_and(|[low, high]| (low..=high).contains(&measured))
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
                total_range_ms: total_ms.map(|ms| [ms, 1.5 * ms]),
                blackout_range_ms: blackout_ms.map(|ms| [ms / 4.0, ms]),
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
        let (direct, limited) = (Link::Direct, Link::Limited(1000));
        let counted = [direct, direct, limited, limited, direct, direct].map(|link| history.note(link));
        assert_eq!(counted, [false, true, false, true, false, true]);
    }

    #[test]
    fn accuracy_is_the_share_within_a_factor_of_two_and_within_the_range() {
        let runs = [
            run(Some(1.0), Some(1.0), false),
            run(Some(500.0), Some(20.0), true),
            run(Some(2000.0), Some(4.9), true),
            run(Some(1000.0), Some(20.1), true),
            run(None, None, true),
        ];
        let expected = Accuracy {
            migrations: 4,
            close: Shares {
                total: 0.75,
                blackout: 0.25,
                both: 0.25,
            },
            in_range: Shares {
                total: 0.25,
                blackout: 0.5,
                both: 0.25,
            },
            widest_range: Some(4.0),
        };
        assert_eq!(Accuracy::of(&runs), Some(expected));
        assert_eq!(Accuracy::of(&runs[..1]), None);
    }
}
