//! The users of maintenance runs. Only seeds with such runs use this.
//!
//! The first run of a seed meets only VMs that can migrate, and at most one fault, so it must get through all its hosts. Later
//! runs meet all faults and commands, and must only end. Both are the rule `maintenance-ends`.

use std::time::Duration;

use drover_proto::v1::{
    self, MaintenanceOptions, MaintenanceRun, MaintenanceSchedule, MaintenanceState, MaintenanceStep, OnStuck,
};
use drover_state::State;
use tokio::time::sleep;

use super::choices::{Choices, host_name, sometimes};
use super::client::Request;
use super::commands::{Command, command};
use super::exec_client;
use super::steps::{self, ask};
use crate::ceph::ceph;
use crate::cluster::{cluster, until};
use crate::host::{Release, is_any_rebooting};
use crate::kernel::random::{self, chance, one_of};
use crate::kernel::{self, lock};
use crate::shape::has_ceph;
use crate::timeline::{note, violation};
use crate::{pools, vmm};

const ENDS: &str = "maintenance-ends";
/// How long a healthy cluster may take to start the first VMs, or a run. The next time of a schedule is a minute away at most.
const START_TIMEOUT: Duration = Duration::from_secs(75);
/// How long a run may stay unchanged without a fault. It is longer than the planner's longest wait.
const STALL_TIMEOUT: Duration = Duration::from_secs(400);
/// How often the first run may need a resumption after its fault has healed.
const RESUMPTIONS_MAX: u32 = 6;
/// The same for later runs, which are aborted then.
const LATER_RESUMPTIONS_MAX: u64 = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for the agents to report that a fault has healed.
const REPAIR_TIME: Duration = Duration::from_secs(2);

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    command!("StartMaintenance", 6, |_| StartMaintenanceRequest { options: Some(options(false)), anew: chance(20) }),
    command!("PauseMaintenance", 2, |_| PauseMaintenanceRequest {}),
    command!("ResumeMaintenance", 6, |_| ResumeMaintenanceRequest {}),
    command!("ResumeMaintenance", 6, |of| ResumeMaintenanceRequest { skip: hosts_to_skip(of)? }),
    command!("AbortMaintenance", 1, |_| AbortMaintenanceRequest {}),
    command!("RestoreHost", 3, |of| RestoreHostRequest { name: of.host(|host| host.cordon.is_some())? }),
    // The result of an order that is not in progress.
    command!("ReportMaintenanceCommand", 1, |_| ReportMaintenanceCommandRequest {
        host: host_name(), result: Some(v1::UpdateResult { order: "1-1-1".to_owned(), ..Default::default() }),
    }),
    command!("SetMaintenanceSchedule", 1, |of| SetMaintenanceScheduleRequest { schedule: schedule(of.0, options(false)).filter(|_| chance(70)) }),
];

/// The changing methods that no other seed calls.
pub fn methods() -> impl Iterator<Item = &'static str> {
    let all = COMMANDS.iter().map(|command| command.method);
    all.filter(|method| method.contains("Maintenance"))
}

/// The unfinished run in the newest state.
pub fn unfinished() -> Option<MaintenanceRun> {
    cluster().look(|state| state.unfinished_maintenance().cloned())
}

/// Options for a run of at most three hosts. A run that `is_first` has none that could pause it without a fault.
fn options(is_first: bool) -> MaintenanceOptions {
    let mut names: Vec<_> = cluster()
        .servers
        .iter()
        .map(|server| server.name.to_owned())
        .collect();
    let count = if has_ceph() {
        one_of([1, 2, 2])
    } else {
        one_of([2, 3, 3])
    };
    let takes_all = names.len() <= count;
    let chosen = (0..count).filter_map(|_| random::take(&mut names));
    let shares_machines = cluster().controllers().iter().all(|one| one.shares_machine);
    let parallel = one_of([0, 1, 2, 3]);
    MaintenanceOptions {
        hosts: if takes_all { Vec::new() } else { chosen.collect() },
        // A drain needs another host.
        parallel: parallel.min(u32::try_from(cluster().servers.len() - 1).unwrap_or(u32::MAX)),
        rotate: parallel < 2 && chance(50),
        on_stuck: one_of([OnStuck::Fail, OnStuck::Stop, OnStuck::Stop]).into(),
        with_drover: (!is_first || (takes_all && shares_machines)) && chance(40),
        skip: sometimes(if is_first { 0 } else { 15 }, vec![host_name()]),
        ignore_ceph: !is_first && chance(30),
        timeout_ms: one_of([20_000, 30_000]),
        settle_ms: Some(if *exec_client::REBOOTS { 10_000 } else { 500 }),
        label: String::new(),
    }
}

/// A schedule for the next full minute.
fn schedule(state: &State, options: MaintenanceOptions) -> Option<MaintenanceSchedule> {
    let minute = cluster().newest()?.now_ms(state) / 60_000 + 1;
    Some(MaintenanceSchedule {
        time: format!("{:02}:{:02}", minute / 60 % 24, minute % 60),
        window_ms: one_of([60_000, 0]),
        options: Some(options),
        ..Default::default()
    })
}

/// The hosts that have failed in the run, or that are out although the run does not maintain them.
fn obstacles(state: &State) -> Option<Vec<String>> {
    let run = state.unfinished_maintenance()?;
    let out = state
        .hosts()
        .filter(|host| !host.is_reachable() || host.cordon.is_some());
    let others = (out.flat_map(|host| &host.spec).map(|spec| &spec.name))
        .filter(|name| run.host(name).is_none_or(|entry| !entry.step().is_out()));
    Some(
        run.failed_hosts()
            .map(|entry| &entry.host)
            .chain(others)
            .cloned()
            .collect(),
    )
}

fn hosts_to_skip(of: &Choices<'_>) -> Option<Vec<String>> {
    obstacles(of.0)
        .filter(|_| chance(85))
        .or_else(|| Some(vec![host_name()]))
}

/// Offers a release to each host in `percent` of 100 cases.
fn publish(release: Release, percent: u64) {
    for server in cluster().servers.iter().filter(|_| chance(percent)) {
        if release != Release::Ceph || ceph().runs_on(server.name) {
            lock(&server.host).updates().offer(release);
        }
    }
}

async fn start(options: MaintenanceOptions, with_client: bool) {
    if with_client {
        let options = MaintenanceOptions {
            with_drover: false,
            ..options
        };
        return exec_client::start(options, chance(20));
    }
    let request = |request_id| v1::StartMaintenanceRequest {
        request_id,
        options: Some(options),
        ..Default::default()
    };
    ask("StartMaintenance", request).await;
}

async fn set_schedule(schedule: Option<MaintenanceSchedule>) -> bool {
    let request = |request_id| v1::SetMaintenanceScheduleRequest { request_id, schedule };
    ask("SetMaintenanceSchedule", request).await
}

/// Aborts the unfinished run.
pub async fn abort() -> bool {
    ask("AbortMaintenance", |request_id| v1::AbortMaintenanceRequest {
        request_id,
    })
    .await
}

/// Continues a paused run as its remedy says. The client of a run leaves when that pauses, so a new one resumes it.
async fn resume(run: &MaintenanceRun, skip: Vec<String>) {
    if run.exec && !exec_client::any_runs() {
        let mut options = run.options.clone().unwrap_or_default();
        options.skip.extend(skip);
        return exec_client::start(options, false);
    }
    ask("ResumeMaintenance", |request_id| v1::ResumeMaintenanceRequest {
        request_id,
        skip,
    })
    .await;
}

/// Gives a new cluster VMs that can migrate and pending updates, and starts a run. `is_disturbed`: a fault will strike it.
pub async fn start_first_run(is_disturbed: bool) {
    vmm::allow_busy_guests(false);
    steps::create_unpinned_vm("vm2").await;
    if pools::all().any(|pool| pool == pools::DEFAULT) {
        steps::create_vm_in_pool("vm3", "", "d3", pools::DEFAULT).await;
    }
    let all_run =
        |state: &State| Some(vmm::observe().iter().filter(|vmm| vmm.runs).count() == state.vms().count());
    until(START_TIMEOUT, || cluster().look(all_run) == Some(true)).await;
    publish(Release::Tools, 90);
    publish(Release::Kernel, 80);
    publish(Release::Ceph, 30);
    publish(Release::Drover, 100);
    let mut options = options(true);
    if !is_disturbed {
        options.timeout_ms = 0;
    }
    note!("admin: starts a maintenance run: {options:?}");
    if !has_ceph() && chance(15) {
        let schedule = cluster().look(|state| schedule(state, options));
        set_schedule(schedule.map(|it| MaintenanceSchedule { window_ms: 0, ..it })).await;
    } else {
        start(options, chance(30)).await;
    }
    let has_started = |state: &State| Some(state.maintenance_runs().next().is_some());
    if !until(START_TIMEOUT, || cluster().look(has_started) == Some(true)).await {
        violation(ENDS, "the first run does not start".to_owned());
    }
}

/// Waits until the unfinished run is paused, and returns it; `None` if there is none any more.
async fn await_pause() -> Option<MaintenanceRun> {
    let (mut seen, mut since) = (None, kernel::now());
    loop {
        cluster().switch_on_forgotten_hosts();
        let run = cluster().look(|state| Some(state.unfinished_maintenance().cloned()));
        let version = run.iter().flatten().map(|run| (run.number, run.revision)).next();
        if std::mem::replace(&mut seen, version) != version {
            since = kernel::now();
        }
        match run {
            Some(None) => return None,
            Some(Some(run)) if run.state() == MaintenanceState::Paused => return Some(run),
            _ if kernel::now() < since + STALL_TIMEOUT => sleep(POLL_INTERVAL).await,
            _ => {
                let hosts = run.iter().flatten().flat_map(|run| &run.hosts);
                let hosts: Vec<_> = hosts.map(v1::MaintenanceHost::summary).collect();
                violation(ENDS, format!("the run neither goes on nor pauses: {hosts:?}"));
            }
        }
    }
}

/// Resumes the first run until it has ended. Its fault must have healed.
pub async fn finish_first_run() {
    let mut resumptions = 0;
    while let Some(run) = await_pause().await {
        if resumptions == RESUMPTIONS_MAX {
            let why = run.reason.unwrap_or_default().message;
            violation(ENDS, format!("the run pauses again and again: {why}"));
        }
        resumptions += 1;
        let is_whole = |state: &State| Some(state.hosts().all(v1::Host::is_reachable));
        until(START_TIMEOUT, || cluster().look(is_whole) == Some(true)).await;
        resume(&run, Vec::new()).await;
        sleep(REPAIR_TIME * resumptions).await;
    }
    vmm::allow_busy_guests(true);
}

/// Until `end`, publishes updates, and starts and kills clients.
pub(super) async fn keep_updating(end: Duration) {
    publish(Release::Kernel, 80);
    start(options(false), chance(30)).await;
    while kernel::now() < end {
        match (random::below(10), unfinished()) {
            (0, _) => exec_client::kill_clients(),
            (1, _) => start(options(false), true).await,
            (2..=5, Some(run)) if run.exec => exec_client::start(run.options.unwrap_or_default(), chance(10)),
            _ => publish(
                one_of([Release::Tools, Release::Kernel, Release::Ceph, Release::Drover]),
                70,
            ),
        }
        sleep(random::millis(500, 6_000).min(end.saturating_sub(kernel::now()))).await;
    }
}

/// Removes the schedule, and ends the unfinished run and each later one. Call it after the repair. Never returns.
pub async fn end_runs() {
    let mut resumptions = random::below(LATER_RESUMPTIONS_MAX + 1);
    loop {
        if cluster().look(|state| Some(state.maintenance_schedule().is_some())) == Some(true) {
            set_schedule(None).await;
        }
        if let Some(run) = await_pause().await {
            if let Some(left) = resumptions.checked_sub(1) {
                resumptions = left;
                let skip = cluster().look(obstacles).filter(|_| left == 0);
                resume(&run, skip.unwrap_or_default()).await;
            } else {
                abort().await;
            }
        } else if cluster().look(|state| Some(state.has_maintenance_orders())) == Some(true) {
            abort().await;
        }
        sleep(REPAIR_TIME).await;
    }
}

/// Waits until [`end_runs`] has nothing left to do, and no host carries out an order any more.
pub async fn await_end_of_runs() {
    let has_ended = || {
        let is_idle = |state: &State| {
            let has_run = state.unfinished_maintenance().is_some() || state.has_maintenance_orders();
            Some(!has_run && state.maintenance_schedule().is_none())
        };
        let mut services = cluster()
            .servers
            .iter()
            .filter_map(|server| lock(&server.host).update_service());
        cluster().look(is_idle) == Some(true)
            && !is_any_rebooting()
            && services.all(|service| !service.is_busy())
    };
    if !until(STALL_TIMEOUT * 3, has_ended).await {
        let left = unfinished().into_iter().flat_map(|run| run.hosts);
        let left: Vec<_> = left
            .filter(|entry| entry.step() < MaintenanceStep::Done)
            .map(|entry| entry.summary())
            .collect();
        violation(ENDS, format!("the maintenance does not end: {left:?}"));
    }
}
