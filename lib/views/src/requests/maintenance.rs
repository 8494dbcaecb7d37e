//! The requests that start and resume a maintenance run, and set the schedule.

use drover_proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::OnStuck;

/// The options of a maintenance run.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"rotate": true}))]
pub struct MaintenanceOptions {
    /// Names of the hosts, in this order. Default: all hosts, those with a Ceph monitor first.
    pub hosts: Option<Vec<String>>,
    /// Label that a host must have, such as `rack=a`. Cannot be combined with `hosts`.
    pub label: Option<String>,
    /// Names of hosts that the run leaves alone. It goes on even if they are down or drained.
    pub skip: Option<Vec<String>>,
    /// Number of hosts at a time, 1 to 64. A host that runs a controller or Ceph is maintained alone. Default: 1.
    pub parallel: Option<u32>,
    /// Action for a VM that cannot be migrated. Default: `fail`, which pauses the run.
    pub on_stuck: Option<OnStuck>,
    /// Do not wait until Ceph can do without each host. The run may then stop all writes to Ceph. Default: `false`.
    pub ignore_ceph: Option<bool>,
    /// Give each updated host the VMs of the next one, so that most VMs migrate only once. Default: `false`.
    pub rotate: Option<bool>,
    /// Also update Drover's own packages, on the controllers' machines first. Default: `false`.
    pub with_drover: Option<bool>,
    /// Time limit of a download, an installation and a reboot, in milliseconds; at most a week. Default: 60 minutes.
    pub timeout_ms: Option<u64>,
}

impl From<MaintenanceOptions> for v1::MaintenanceOptions {
    fn from(options: MaintenanceOptions) -> Self {
        let MaintenanceOptions {
            hosts,
            label,
            skip,
            parallel,
            on_stuck,
            ignore_ceph,
            rotate,
            with_drover,
            timeout_ms,
        } = options;
        Self {
            hosts: hosts.unwrap_or_default(),
            label: label.unwrap_or_default(),
            skip: skip.unwrap_or_default(),
            parallel: parallel.unwrap_or_default(),
            on_stuck: on_stuck.map(v1::OnStuck::from).unwrap_or_default().into(),
            ignore_ceph: ignore_ceph.unwrap_or_default(),
            rotate: rotate.unwrap_or_default(),
            with_drover: with_drover.unwrap_or_default(),
            timeout_ms: timeout_ms.unwrap_or_default(),
            settle_ms: None,
        }
    }
}

/// The options for resuming a maintenance run.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceResumption {
    /// Names of hosts that the run leaves as they are from now on. It goes on even if they are down or drained.
    pub skip: Option<Vec<String>>,
}

/// A schedule of maintenance runs. It replaces the previous one.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"time": "03:00", "days": ["sun"], "time_zone": "Europe/Berlin"}))]
pub struct NewMaintenanceSchedule {
    /// Time of day at which a run starts, such as `03:00`.
    pub time: String,
    /// Days of the week, `mon` to `sun`. Default, or empty: every day.
    pub days: Option<Vec<String>>,
    /// Time zone, such as `Europe/Berlin`. Default: `UTC`.
    pub time_zone: Option<String>,
    /// Time after `time` in which a run may drain hosts, in milliseconds; 1 minute to 7 days. Default: 4 hours.
    pub window_ms: Option<u64>,
    /// Options of the runs.
    pub options: Option<MaintenanceOptions>,
}

impl From<NewMaintenanceSchedule> for v1::MaintenanceSchedule {
    fn from(schedule: NewMaintenanceSchedule) -> Self {
        let NewMaintenanceSchedule {
            time,
            days,
            time_zone,
            window_ms,
            options,
        } = schedule;
        Self {
            time,
            days: days.unwrap_or_default(),
            time_zone: time_zone.unwrap_or_default(),
            window_ms: window_ms.unwrap_or_default(),
            options: options.map(Into::into),
            since_ms: 0,
            next_run_ms: 0,
        }
    }
}
