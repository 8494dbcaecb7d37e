//! A dry run of a migration: what was looked at, and how it would go.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
use crate::moved_disk::MovedDiskView;
use crate::options::OptionsView;
use crate::reason::ReasonView;
use crate::units::{bytes, micros, millis};
use crate::wire::some;

/// The result of a migration's dry run: the preflight checks and the forecast.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DryRunView {
    /// Name of the VM.
    pub vm: String,
    /// Name of the source host; null if the VM has no host.
    pub from: Option<String>,
    /// Name of the target host; null if no host is suitable.
    pub to: Option<String>,
    /// The volumes that would move with the VM.
    pub disks: Vec<MovedDiskView>,
    /// Whether the migration would be accepted and is predicted to converge.
    pub feasible: bool,
    /// Old name of `feasible`, with the same value.
    pub works: bool,
    /// Results of the preflight checks.
    pub findings: Vec<FindingView>,
    /// Error with which the migration would be refused; null if it would be accepted.
    pub refusal: Option<ReasonView>,
    /// Field of the request that causes `refusal`; null if there is no refusal, or it names no field.
    pub refusal_field: Option<String>,
    /// Predicted course of the migration; null if it would be refused, is a VMM upgrade, or could not be predicted.
    pub forecast: Option<ForecastView>,
    /// Reason why the course could not be predicted; null if the prediction succeeded or was not attempted.
    pub unknown: Option<ReasonView>,
    /// Options of the migration, with the cluster's defaults filled in.
    pub options: OptionsView,
    /// Time after the migration during which the guest has no network, because a bridge on the target uses a spanning
    /// tree, in seconds; null if there is no delay.
    pub network_delay_s: Option<u32>,
}

/// The result of one preflight check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct FindingView {
    /// Name of the check, such as `options`, `state`, `target` or `memory`.
    pub check: String,
    /// Whether the check passed.
    pub passed: bool,
    /// Human-readable result of the check.
    pub message: String,
    /// Stable error code; null if the check passed.
    pub code: Option<String>,
}

/// The predicted course of a migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ForecastView {
    /// Whether the migration is predicted to finish within its limits.
    pub converges: bool,
    /// Predicted abort reason; null if the migration converges.
    pub reason: Option<ReasonView>,
    /// Predicted time until the guest runs on the target or the migration is aborted, in milliseconds.
    pub total_ms: u64,
    /// Expected range of `total_ms`, in milliseconds; null if the migration does not converge, or the VM's VMM is too
    /// old.
    pub total_range_ms: Option<ForecastRangeView>,
    /// Predicted amount of data sent, in bytes.
    pub bytes: u64,
    /// Predicted number of rounds, including the last pass during the blackout.
    pub rounds: u32,
    /// Data on the disks that would move, in bytes. Not part of `bytes`.
    pub disk_bytes: u64,
    /// The time for copying these disks, in milliseconds. It is part of `total_ms`, unless an abort comes first.
    pub disk_ms: u64,
    /// Predicted blackout, in microseconds. If the migration does not converge, this is the blackout of a switchover
    /// after the last round.
    pub blackout_us: u64,
    /// Expected range of `blackout_us`, in microseconds; null if `total_range_ms` is null.
    pub blackout_range_us: Option<ForecastRangeView>,
    /// Limit of the blackout used for the forecast, in milliseconds.
    pub max_downtime_ms: u32,
    /// Predicted maximum throttle, in percent of each vCPU's time.
    pub throttle_percent: u32,
    /// Memory size of the VM, in bytes.
    pub memory_bytes: u64,
    /// Guest memory that is backed by pages on the source, in bytes. The rest is sent as runs of zeros.
    pub populated_bytes: u64,
    /// Rate at which the guest wrote distinct pages in the shortest window, in bytes per second.
    pub dirty_bytes_per_s: u64,
    /// Size of the distinct pages that the guest wrote during the whole measurement, in bytes.
    pub working_set_bytes: u64,
    /// Measurements of the guest's writes, shortest window first.
    pub windows: Vec<WindowView>,
    /// Bandwidth assumed between the hosts, in bytes per second.
    pub bandwidth_bytes_per_s: u64,
    /// Source of the assumed bandwidth.
    pub bandwidth_source: BandwidthSource,
    /// Changes that would make the migration converge.
    pub needed: NeededView,
    /// Predicted duration of post-copy, in milliseconds; null if post-copy would not be used.
    pub post_copy_ms: Option<u64>,
    /// Time at which the forecast was made, in Unix milliseconds.
    pub made_ms: u64,
}

view_enum! {
    /// Source of the bandwidth that a forecast assumes.
    BandwidthSource {
        /// Measured in recent migrations between the two hosts.
        Measured = "receipts",
        /// A default value, because no such migration was measured.
        Assumed = "default",
    }
}

/// A range that is meant to contain 90 % of the results, if the bandwidth was measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ForecastRangeView {
    /// Lower end of the range, in the unit of the predicted value.
    pub low: u64,
    /// Upper end of the range, at most four times `low`.
    pub high: u64,
}

impl From<v1::ForecastRange> for ForecastRangeView {
    fn from(v1::ForecastRange { low, high }: v1::ForecastRange) -> Self {
        Self { low, high }
    }
}

/// The guest's writes within one measurement window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct WindowView {
    /// Length of the window, in microseconds.
    pub us: u64,
    /// Size of the distinct pages written within the window, in bytes.
    pub bytes: u64,
}

/// Changes that would each be enough to make a migration converge. All are null if it converges already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct NeededView {
    /// Sufficient limit of the blackout, in milliseconds; null if no allowed limit is enough.
    pub max_downtime_ms: Option<u32>,
    /// Sufficient bandwidth, in bytes per second; null if no possible bandwidth is enough.
    pub bandwidth_bytes_per_s: Option<u64>,
    /// Sufficient throttle, in percent of each vCPU's time; null if no allowed throttle is enough.
    pub throttle_percent: Option<u32>,
}

impl From<v1::MigrationForecast> for DryRunView {
    fn from(reported: v1::MigrationForecast) -> Self {
        let forecast = reported.forecast.map(ForecastView::from);
        let is_upgrade = reported.from == reported.to;
        // An upgrade has no forecast: it sends no page.
        let feasible = reported.refusal.is_none()
            && forecast
                .as_ref()
                .map_or(is_upgrade, |forecast| forecast.converges);
        let finding = |finding: v1::PreflightCheck| FindingView {
            check: finding.check,
            passed: finding.passed,
            message: finding.message,
            code: some(finding.code),
        };
        Self {
            vm: reported.vm,
            from: some(reported.from),
            to: some(reported.to),
            disks: reported.disks.into_iter().map(MovedDiskView::from).collect(),
            feasible,
            works: feasible,
            findings: reported.findings.into_iter().map(finding).collect(),
            refusal: ReasonView::from_proto(reported.refusal),
            refusal_field: some(reported.refusal_field),
            forecast,
            unknown: ReasonView::from_proto(reported.unknown),
            options: OptionsView::from(reported.options.unwrap_or_default()),
            network_delay_s: some(reported.network_delay_s),
        }
    }
}

impl From<v1::Forecast> for ForecastView {
    fn from(reported: v1::Forecast) -> Self {
        Self {
            converges: reported.converges,
            reason: ReasonView::from_proto(reported.reason),
            total_ms: reported.total_ms,
            total_range_ms: reported.total_range_ms.map(ForecastRangeView::from),
            bytes: reported.bytes,
            rounds: reported.rounds,
            disk_bytes: reported.disk_bytes,
            disk_ms: reported.disk_ms,
            blackout_us: reported.blackout_us,
            blackout_range_us: reported.blackout_range_us.map(ForecastRangeView::from),
            max_downtime_ms: reported.max_downtime_ms,
            throttle_percent: reported.throttle_percent,
            memory_bytes: reported.memory_bytes,
            populated_bytes: reported.populated_bytes,
            dirty_bytes_per_s: reported.dirty_bytes_per_s,
            working_set_bytes: reported.working_set_bytes,
            windows: reported
                .windows
                .iter()
                .map(|window| WindowView {
                    us: window.us,
                    bytes: window.bytes,
                })
                .collect(),
            bandwidth_bytes_per_s: reported.bandwidth_bytes_per_s,
            bandwidth_source: BandwidthSource::parse(&reported.bandwidth_source)
                .unwrap_or(BandwidthSource::Assumed),
            needed: NeededView {
                max_downtime_ms: some(reported.max_downtime_ms_needed),
                bandwidth_bytes_per_s: some(reported.bandwidth_bytes_per_s_needed),
                throttle_percent: some(reported.throttle_percent_needed),
            },
            post_copy_ms: reported.post_copy.then_some(reported.post_copy_ms),
            made_ms: reported.made_ms,
        }
    }
}

impl ForecastView {
    /// The expected course in a few words.
    pub fn line(&self) -> String {
        format!(
            "{}, {} in {} rounds, blackout {}",
            self.total(),
            bytes(self.bytes),
            self.rounds,
            self.blackout()
        )
    }

    /// The total time with its range: `4.2 s (2.1 s to 8.4 s)`.
    pub fn total(&self) -> String {
        with_range(self.total_ms, self.total_range_ms, millis)
    }

    /// The blackout with its range.
    pub fn blackout(&self) -> String {
        with_range(self.blackout_us, self.blackout_range_us, micros)
    }
}

fn with_range(value: u64, range: Option<ForecastRangeView>, unit: fn(u64) -> String) -> String {
    match range {
        Some(range) => format!("{} ({} to {})", unit(value), unit(range.low), unit(range.high)),
        None => unit(value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(converges: bool) -> v1::MigrationForecast {
        v1::MigrationForecast {
            vm: "vm1".into(),
            from: "host1".into(),
            to: "host2".into(),
            findings: vec![v1::PreflightCheck {
                check: "memory".into(),
                passed: true,
                message: "host2 has 768 MiB free of 1024 MiB, 256 MiB are needed".into(),
                code: String::new(),
                details: Vec::new(),
            }],
            forecast: Some(v1::Forecast {
                converges,
                max_downtime_ms: 100,
                max_downtime_ms_needed: if converges { 0 } else { 240 },
                throttle_percent_needed: if converges { 0 } else { 60 },
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn the_names_of_a_dry_run_in_json_stay_as_they_are() {
        let json = serde_json::to_value(DryRunView::from(reported(true))).unwrap();
        assert_eq!(json["feasible"], true);
        assert_eq!(json["works"], true);
        assert_eq!(json["findings"][0]["check"], "memory");
        assert_eq!(json["findings"][0]["code"], serde_json::Value::Null);
        assert_eq!(
            json["forecast"]["needed"]["throttle_percent"],
            serde_json::Value::Null
        );
        for name in [
            "vm",
            "from",
            "to",
            "refusal",
            "refusal_field",
            "unknown",
            "options",
        ] {
            assert!(json.get(name).is_some(), "{name}");
        }
        for name in [
            "converges",
            "reason",
            "total_ms",
            "total_range_ms",
            "blackout_range_us",
            "bytes",
            "rounds",
            "blackout_us",
            "max_downtime_ms",
            "throttle_percent",
            "memory_bytes",
            "populated_bytes",
            "dirty_bytes_per_s",
            "working_set_bytes",
            "windows",
            "bandwidth_bytes_per_s",
            "bandwidth_source",
            "made_ms",
        ] {
            assert!(json["forecast"].get(name).is_some(), "{name}");
        }
    }
}
