//! Maintenance runs, their schedule, and the updates that hosts need.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::drain::OnStuck;
use crate::enums::view_enum;
use crate::reason::ReasonView;
use crate::wire::some;

/// The updates that a host needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct HostUpdatesView {
    /// Number of packages with a pending update, without Drover's own; null if it is unknown.
    pub packages: Option<u32>,
    /// Number of Drover's packages with a pending update; null if it is unknown.
    pub drover_packages: Option<u32>,
    /// Whether a newer kernel is installed than the running one, or the distribution asks for a reboot.
    pub reboot_needed: bool,
    /// Whether a Ceph daemon still runs a replaced program or library, or was started before it had to encrypt. A maintenance
    /// run reboots the host for that.
    pub ceph_restart_needed: bool,
    /// Release of the running kernel.
    pub kernel: String,
    /// Reason why the numbers of packages are unknown; null if they are known.
    pub problem: Option<String>,
}

impl From<v1::HostUpdates> for HostUpdatesView {
    fn from(updates: v1::HostUpdates) -> Self {
        let is_known = updates.problem.is_empty();
        Self {
            packages: is_known.then_some(updates.packages),
            drover_packages: is_known.then_some(updates.drover_packages),
            reboot_needed: updates.reboot_needed,
            ceph_restart_needed: updates.ceph_restart_needed,
            kernel: updates.kernel,
            problem: some(updates.problem),
        }
    }
}

view_enum! {
    /// State of a maintenance run.
    MaintenanceState from MaintenanceState {
        /// The run is in progress.
        Running = "running",
        /// No drain, installation, command or reboot begins until the run is resumed.
        Paused = "paused",
        /// Every host is done, needed nothing, or was skipped.
        Done = "done",
        /// A user or a restore of the cluster has ended the run.
        Aborted = "aborted",
        /// The schedule's window closed before all hosts were done.
        Expired = "expired",
        /// A value that this version does not know.
        Unspecified = "unspecified",
    }
}

view_enum! {
    /// Step of a host in a maintenance run.
    MaintenanceStep from MaintenanceStep {
        /// The host waits for its turn to download its updates.
        Queued = "queued",
        /// The host downloads its updates.
        Downloading = "downloading",
        /// The host waits for its turn to be drained.
        Ready = "ready",
        /// The host's VMs are being migrated away.
        Draining = "draining",
        /// The host installs its updates, or the run's client runs its command.
        Updating = "updating",
        /// The run waits for the host's reboot.
        Rebooting = "rebooting",
        /// The run checks that the host has everything that it had before.
        Verifying = "verifying",
        /// The host gets VMs again.
        Refilling = "refilling",
        /// The host is healthy, and its VMs run.
        Done = "done",
        /// The host needed neither updates nor a reboot.
        UpToDate = "up-to-date",
        /// The run has left the host alone.
        Skipped = "skipped",
        /// A value that this version does not know.
        Unspecified = "unspecified",
    }
}

/// The options of a maintenance run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct MaintenanceOptionsView {
    /// Names of the hosts, in this order; empty for all hosts with `label`.
    pub hosts: Vec<String>,
    /// Label that a host must have; null for any host.
    pub label: Option<String>,
    /// Names of the hosts that the run leaves alone. It goes on even if they are down or drained.
    pub skip: Vec<String>,
    /// Number of hosts at a time.
    pub parallel: u32,
    /// Action for a VM that cannot be migrated.
    pub on_stuck: OnStuck,
    /// Whether the drains end without asking Ceph.
    pub ignore_ceph: bool,
    /// Whether each updated host gets the VMs of the next one, instead of its own.
    pub rotate: bool,
    /// Whether Drover's own packages are updated too.
    pub with_drover: bool,
    /// Time limit of a download, an installation, a command and a reboot, in milliseconds.
    pub timeout_ms: u64,
}

impl From<v1::MaintenanceOptions> for MaintenanceOptionsView {
    fn from(options: v1::MaintenanceOptions) -> Self {
        Self {
            on_stuck: options.on_stuck().into(),
            hosts: options.hosts,
            label: some(options.label),
            skip: options.skip,
            parallel: options.parallel,
            ignore_ceph: options.ignore_ceph,
            rotate: options.rotate,
            with_drover: options.with_drover,
            timeout_ms: options.timeout_ms,
        }
    }
}

/// One host of a maintenance run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct MaintenanceHostView {
    /// Name of the host.
    pub host: String,
    /// Current step of the host, or its last one in a run that has ended.
    pub step: MaintenanceStep,
    /// Time at which the step began, in Unix milliseconds.
    pub step_since_ms: u64,
    /// Reason why the step does not advance; null if nothing unusual holds it up. The host's drain has its own reasons.
    pub waits_for: Option<ReasonView>,
    /// Reason why the step has failed, or why the host was skipped; null if there is none.
    pub failure: Option<ReasonView>,
    /// End of the output of the update program or command that has failed; null if there is none.
    pub output: Option<String>,
    /// Time at which the host's drain began, in Unix milliseconds; null if the host was not drained.
    pub began_ms: Option<u64>,
    /// Whether the host has rebooted since its drain.
    pub rebooted: bool,
    /// Number of packages that the host has updated. It is 0 in a run with `exec`.
    pub packages: u32,
    /// Release of the host's kernel before the maintenance; null if it is unknown.
    pub old_kernel: Option<String>,
    /// Release of the host's kernel after the maintenance; null if it is unknown.
    pub new_kernel: Option<String>,
    /// Human-readable description of the step or the result, such as `host1 is done: 12 packages updated, rebooted`.
    pub summary: String,
}

impl From<v1::MaintenanceHost> for MaintenanceHostView {
    fn from(entry: v1::MaintenanceHost) -> Self {
        Self {
            summary: entry.summary(),
            step: entry.step().into(),
            host: entry.host,
            step_since_ms: entry.step_since_ms,
            waits_for: ReasonView::from_proto(entry.waits_for),
            failure: ReasonView::from_proto(entry.failure),
            output: some(entry.output),
            began_ms: some(entry.began_ms),
            rebooted: entry.rebooted,
            packages: entry.packages,
            old_kernel: some(entry.old_kernel),
            new_kernel: some(entry.new_kernel),
        }
    }
}

/// A maintenance run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct MaintenanceRunView {
    /// Number of the run.
    pub number: u64,
    /// Current state of the run.
    pub state: MaintenanceState,
    /// Whether `ctl maintenance run --exec` runs a command for each host. Otherwise the hosts update themselves.
    pub exec: bool,
    /// Options of the run.
    pub options: MaintenanceOptionsView,
    /// Identity that started the run, such as `user/admin`, or `schedule`.
    pub requested_by: String,
    /// Time at which the run started, in Unix milliseconds.
    pub started_ms: u64,
    /// Time at which the run ended, in Unix milliseconds; null if it is running or paused.
    pub ended_ms: Option<u64>,
    /// Time after which no further host is drained, in Unix milliseconds; null if the run has no window.
    pub window_end_ms: Option<u64>,
    /// Reason why the run is paused, was aborted or has expired; null otherwise. The code `cancelled` means that a user has
    /// asked for it.
    pub reason: Option<ReasonView>,
    /// Human-readable commands that continue or end a paused run; null if the run is not paused.
    pub remedy: Option<String>,
    /// Hosts of the run, in its order.
    pub hosts: Vec<MaintenanceHostView>,
    /// Names of the controllers whose machines have no agent, so that the run cannot patch them.
    pub unpatched_controllers: Vec<String>,
    /// Human-readable description of the progress or the result.
    pub summary: String,
}

impl From<v1::MaintenanceRun> for MaintenanceRunView {
    fn from(run: v1::MaintenanceRun) -> Self {
        let has_ended = !run.is_unfinished();
        let host_view = |entry: v1::MaintenanceHost| {
            let is_left = has_ended && !entry.step().is_final() && entry.failure.is_none();
            let mut view = MaintenanceHostView::from(entry);
            if is_left {
                view.summary = format!("{} was not finished", view.host);
            }
            view
        };
        Self {
            summary: run.summary(),
            remedy: run.remedy(),
            state: run.state().into(),
            ended_ms: has_ended.then_some(run.changed_ms),
            number: run.number,
            exec: run.exec,
            options: run.options.unwrap_or_default().into(),
            requested_by: run.requested_by,
            started_ms: run.started_ms,
            window_end_ms: some(run.window_end_ms),
            reason: ReasonView::from_proto(run.reason),
            hosts: run.hosts.into_iter().map(host_view).collect(),
            unpatched_controllers: run.unpatched_controllers,
        }
    }
}

/// The schedule that starts maintenance runs with updates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct MaintenanceScheduleView {
    /// Time of day at which a run starts, such as `03:00`.
    pub time: String,
    /// Days of the week, `mon` to `sun`; empty for every day.
    pub days: Vec<String>,
    /// Time zone, such as `Europe/Berlin`.
    pub time_zone: String,
    /// Time after `time` in which a run may drain hosts, in milliseconds.
    pub window_ms: u64,
    /// Options of the runs.
    pub options: MaintenanceOptionsView,
    /// Time of the next run, in Unix milliseconds; null if it is unknown.
    pub next_run_ms: Option<u64>,
}

impl From<v1::MaintenanceSchedule> for MaintenanceScheduleView {
    fn from(schedule: v1::MaintenanceSchedule) -> Self {
        Self {
            time: schedule.time,
            days: schedule.days,
            time_zone: schedule.time_zone,
            window_ms: schedule.window_ms,
            options: schedule.options.unwrap_or_default().into(),
            next_run_ms: some(schedule.next_run_ms),
        }
    }
}

/// The cluster's schedule of maintenance runs, if it has one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ScheduledMaintenanceView {
    /// The schedule; null if there is none.
    pub schedule: Option<MaintenanceScheduleView>,
}

impl From<Option<v1::MaintenanceSchedule>> for ScheduledMaintenanceView {
    fn from(schedule: Option<v1::MaintenanceSchedule>) -> Self {
        let schedule = schedule.map(MaintenanceScheduleView::from);
        Self { schedule }
    }
}
