//! Decides from the state whether a run may take a host out of service, or disturb a drained one.
//!
//! No failure may take a second host out. So any host that is down or drained stops the run, unless the run itself is
//! maintaining it, or a user has told the run to skip it.

use drover_proto::maintenance::CORDON_REASON;
use drover_proto::text::Text;
use drover_proto::v1::{DrainPhase, Host, MaintenanceHost, MaintenanceRun, MaintenanceStep};
use drover_proto::{ApiError, Code, text};

use crate::hosts::{drain_phase, host_name, is_drained};
use crate::scheduling::drain_end::has_vms;
use crate::state::State;

/// Whether this or an earlier run has cordoned the host.
pub(crate) fn is_left_by_run(host: &Host) -> bool {
    (host.cordon.as_ref()).is_some_and(|cordon| cordon.reason == CORDON_REASON)
}

/// Whether the host is down, or may be switched off at any time.
pub(crate) fn is_out(host: &Host) -> bool {
    !host.is_reachable() || is_drained(host) || is_left_by_run(host)
}

/// Refuses a host that somebody else has cordoned, because a run would give it VMs again.
pub(crate) fn check_own_cordon(host: &Host) -> Result<(), ApiError> {
    let Some(cordon) = host.cordon.as_ref().filter(|_| !is_left_by_run(host)) else {
        return Ok(());
    };
    let (name, by) = (host_name(host), &cordon.requested_by);
    let why = match cordon.reason.as_str() {
        "" => Text::default(),
        why => text![" (", Text::by_administrator(why), ")"],
    };
    let remedy = format!("; run `ctl host restore {name}`, or leave it out with `--skip {name}`");
    let message = text![format!("{name} is already cordoned by {by}"), why, remedy];
    Err(ApiError::typed(Code::Cordoned, message))
}

/// Refuses a host that is down or unreachable.
pub(crate) fn check_up(host: &Host) -> Result<(), ApiError> {
    if host.is_reachable() {
        return Ok(());
    }
    let (name, absence) = (host_name(host), host.absence());
    let message = format!(
        "{name} is {absence}; repair it, remove it with `ctl host remove {name}`, or go on without it with `--skip {name}`"
    );
    Err(ApiError::new(Code::HostDown, message))
}

/// Refuses to go on while a host is out that the run is not maintaining. The run may finish hosts that an earlier run has left
/// out in any order, if it `adds_none` to them.
pub(crate) fn check_no_other_out(
    state: &State,
    run: &MaintenanceRun,
    adds_none: bool,
) -> Result<(), ApiError> {
    if drover_failpoints::seeded_bug("maintenance-ignores-others") {
        return Ok(());
    }
    let skipped = run.options.as_ref().map_or(&[][..], |options| &options.skip);
    for host in state.hosts().filter(|host| is_out(host)) {
        let name = host_name(host);
        let step = run.host(name).map(MaintenanceHost::step);
        if skipped.iter().any(|skipped| skipped == name) || step.is_some_and(MaintenanceStep::is_out) {
            continue;
        }
        check_up(host)?;
        check_own_cordon(host)?;
        if !(adds_none && step.is_some_and(|step| !step.is_final())) {
            let message = format!(
                "{name} is still out of service after an earlier maintenance run; include it in this run, run `ctl host restore {name}`, or go on without it with `--skip {name}`"
            );
            return Err(ApiError::new(Code::Maintenance, message));
        }
    }
    Ok(())
}

/// Whether the number of hosts that the run has taken out allows this one too.
pub(crate) fn has_room_for(state: &State, run: &MaintenanceRun, entry: &MaintenanceHost) -> bool {
    let goes_alone = |entry: &MaintenanceHost| {
        entry.has_controller || state.host(&entry.host).is_some_and(|host| host.ceph.is_some())
    };
    let out: Vec<&MaintenanceHost> = run.hosts.iter().filter(|other| other.step().is_out()).collect();
    let parallel = run.options.as_ref().map_or(1, |options| options.parallel)
        + u32::from(drover_failpoints::seeded_bug("maintenance-exceeds-parallel"));
    out.is_empty()
        || (out.len() < parallel as usize && !goes_alone(entry) && !out.into_iter().any(goes_alone))
}

/// The host whose turn is next: one that is out already, or else the first one while the run's window is open.
pub(crate) fn next_host<'a>(
    state: &State,
    run: &'a MaintenanceRun,
    now_ms: u64,
) -> Option<&'a MaintenanceHost> {
    let ready = || {
        run.hosts
            .iter()
            .filter(|entry| entry.step() == MaintenanceStep::Ready)
    };
    let left = ready().find(|entry| state.host(&entry.host).is_some_and(is_left_by_run));
    left.or_else(|| ready().next().filter(|_| !is_window_closed(run, now_ms)))
}

pub(crate) fn is_window_closed(run: &MaintenanceRun, now_ms: u64) -> bool {
    run.window_end_ms != 0 && now_ms >= run.window_end_ms
}

/// Refuses to begin the host's drain.
pub(crate) fn check_may_drain(state: &State, run: &MaintenanceRun, host: &Host) -> Result<(), ApiError> {
    check_up(host)?;
    check_own_cordon(host)?;
    check_no_other_out(state, run, is_left_by_run(host))
}

/// Refuses to update or reboot a host unless it is up, the run's drain has ended and it has no guests.
pub(crate) fn check_drained(state: &State, host: &Host) -> Result<(), ApiError> {
    check_up(host)?;
    check_own_cordon(host)?;
    let name = host_name(host);
    if drain_phase(host) == DrainPhase::Empty && !has_vms(state, name) {
        return Ok(());
    }
    Err(
        match host.drain.as_ref().and_then(|drain| drain.reason.as_ref()) {
            Some(why) => {
                let code = Code::parse(&why.code).unwrap_or(Code::Internal);
                ApiError::typed(code, text!["the drain has failed: ", why])
            }
            None => ApiError::new(Code::Maintenance, "the drain was ended by another command"),
        },
    )
}
