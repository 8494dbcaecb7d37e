//! The leader checks each BMC regularly, so that a changed password or certificate is found before the host is lost. A new
//! leader checks all BMCs, because it may be unable to reach some that the previous leader could.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, BmcIdentity, BmcSystem, NoteBmcCheck};
use drover_proto::{ApiError, Code};
use drover_state::levels::{BMC_CHECKS, BMC_IDENTITY, BMC_RETRIES};
use drover_state::{BmcAccess, State, bmc_access, changed_bmc_system};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::driver::{Bmc, BmcError, Power};
use super::leader::Leader;
use super::logins::{RETRY_DELAY, Refusals};

const INTERVAL: Duration = Duration::from_secs(3600);
/// Interval between checks of a BMC whose last check failed, or that does not match its host.
const INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(300);
/// Delay before a failed check is retried. By then a host that was just switched off has been declared down.
const CONFIRM_DELAY: Duration = Duration::from_secs(10);
/// Timeout of a check: five slow requests to log in and read the system, and the lookup of the role.
const CHECK_TIMEOUT: Duration = Duration::from_secs(180);
/// How often the leader looks for checks that are due.
const TICK: Duration = Duration::from_secs(2);
const AT_ONCE_MAX: usize = 32;

/// Checks that the BMC is able to switch its host off. `is_up` is true if the host is responding.
/// Also returns the BMC's system if that could be read, even if the check fails.
pub(crate) async fn check(
    bmc: Box<dyn Bmc>,
    is_up: bool,
    within: Duration,
) -> (Result<(), BmcError>, Option<BmcSystem>) {
    let mut system = None;
    let checking = async {
        system = bmc.read().await?.1;
        match bmc.check().await? {
            Power::Off if is_up => Err(BmcError::MisreportsOff),
            _ => Ok(()),
        }
    };
    let result = timeout(within, checking).await.unwrap_or_else(|_| {
        Err(BmcError::Other(format!(
            "the BMC did not complete its check within {} s",
            within.as_secs()
        )))
    });
    (result, system)
}

/// Checks the BMCs periodically. Never returns.
pub(super) async fn check_regularly(leader: &Arc<Leader>) {
    // When each host's last check began.
    let mut began: BTreeMap<String, Instant> = BTreeMap::new();
    let mut in_progress: BTreeMap<String, AbortHandle> = BTreeMap::new();
    let mut checks = JoinSet::new();
    let mut level = 0;
    loop {
        while checks.try_join_next().is_some() {}
        in_progress.retain(|_, check| !check.is_finished());
        let now = Instant::now();
        let mut due = leader.consensus.read(|state| {
            // A higher feature level may record more of a check.
            if std::mem::replace(&mut level, state.feature_level()) != level {
                began.clear();
            }
            began.retain(|host, _| state.host(host).is_some());
            due_hosts(state, &began, &leader.refusals.lock(), now)
        });
        due.retain(|host| !in_progress.contains_key(host));
        for host in due.into_iter().take(AT_ONCE_MAX - checks.len()) {
            began.insert(host.clone(), now);
            in_progress.insert(host.clone(), checks.spawn(check_and_record(leader.clone(), host)));
        }
        sleep(TICK).await;
    }
}

/// The hosts whose BMC check is due. `began` has the time of each host's last check.
fn due_hosts(
    state: &State,
    began: &BTreeMap<String, Instant>,
    refusals: &Refusals,
    now: Instant,
) -> Vec<String> {
    if state.feature_level() < BMC_CHECKS || state.recovery().is_some() {
        return Vec::new();
    }
    let due = state.hosts().filter_map(|host| {
        let (name, bmc) = (&host.spec.as_ref()?.name, host.bmc.as_ref()?);
        let interval = if bmc.login_rejected && bmc.check_problem.is_none() {
            RETRY_DELAY
        } else if bmc.check_problem.is_some() || bmc.identity() == BmcIdentity::Mismatch {
            INTERVAL_AFTER_FAILURE
        } else {
            INTERVAL
        };
        let is_due = began.get(name).is_none_or(|began| now >= *began + interval);
        (is_due && may_check(name, bmc, refusals, now)).then(|| name.clone())
    });
    due.collect()
}

/// Whether a check now would neither follow a refused login too soon, nor add its logins to those of a power order.
fn may_check(host: &str, bmc: &v1::Bmc, refusals: &Refusals, now: Instant) -> bool {
    bmc.switching_off_ms == 0 && !bmc.switching_on && now >= refusals.next_check(host, bmc)
}

async fn check_and_record(leader: Arc<Leader>, name: String) {
    let consensus = &leader.consensus;
    let Some(access) = consensus.read(|state| bmc_access(state, &name)) else {
        return;
    };
    let host = || {
        consensus.read(|state| {
            state
                .host(&name)
                .map(|host| (host.is_reachable(), host.bmc.clone()))
        })
    };
    let attempt = || async {
        match leader.bmcs.open(&access.url, &access.login) {
            Ok(bmc) => check(bmc, matches!(host(), Some((true, _))), CHECK_TIMEOUT).await,
            Err(fault) => (Err(BmcError::Other(fault.message)), None),
        }
    };
    let (mut result, mut system) = attempt().await;
    if result.is_err() && !is_refusal(&result) {
        sleep(CONFIRM_DELAY).await;
        let bmc = host().and_then(|(_, bmc)| bmc);
        if !bmc.is_some_and(|bmc| may_check(&name, &bmc, &leader.refusals.lock(), Instant::now())) {
            return;
        }
        (result, system) = attempt().await;
    }
    if is_refusal(&result) {
        leader.refusals.lock().note(&name, Instant::now());
    }
    let Some((is_running, Some(bmc))) = host() else {
        return;
    };
    let level = consensus.read(State::feature_level);
    let mut note = note_of(&access, &bmc, result, system.is_some(), is_running, level);
    if level >= BMC_IDENTITY {
        note.system = system.filter(|system| changed_bmc_system(&bmc, system).is_some());
    }
    let is_new = note.problem != bmc.check_problem
        || note.login_rejected != bmc.login_rejected
        || note.refusal_unconfirmed != bmc.refusal_unconfirmed
        || note.system.is_some();
    if is_new && let Err(fault) = consensus.propose_as_leader(Kind::NoteBmcCheck(note)).await {
        tracing::info!(host = name, %fault, "the result of a BMC's check was not recorded");
    }
}

fn is_refusal(result: &Result<(), BmcError>) -> bool {
    matches!(result, Err(BmcError::LoginRejected(_)))
}

/// The entry that records the result of a check of `bmc`.
fn note_of(
    access: &BmcAccess,
    bmc: &v1::Bmc,
    result: Result<(), BmcError>,
    has_reading: bool,
    is_running: bool,
    level: u32,
) -> NoteBmcCheck {
    let (is_refused, retries) = (is_refusal(&result), level >= BMC_RETRIES);
    if is_refused && retries && !bmc.login_rejected {
        // The first refusal may be spurious.
        return NoteBmcCheck {
            problem: bmc.check_problem.clone(),
            refusal_unconfirmed: true,
            ..access.note(None, true)
        };
    }
    // A failure before the login says nothing about it.
    let stays_rejected = retries && bmc.login_rejected && result.is_err() && !has_reading;
    // Power orders recognize a misreporting BMC by the code `host_up`. Only a reading of the running host can end that.
    let problem = bmc.check_problem.as_ref();
    let misreports =
        problem.is_some_and(|why| why.code == Code::HostUp.as_str()) && (is_refused || !is_running);
    let code = if misreports { Code::HostUp } else { Code::BmcFailed };
    let problem = match result {
        Err(BmcError::LoginRejected(message)) => {
            Some(ApiError::new(code, format!("the login fails: {message}")))
        }
        result if misreports || result == Err(BmcError::MisreportsOff) => {
            Some(ApiError::new(Code::HostUp, BmcError::MisreportsOff.to_string()))
        }
        result => result.err().map(ApiError::from),
    };
    NoteBmcCheck {
        refusal_unconfirmed: stays_rejected && !is_refused,
        ..access.note(problem, is_refused || stays_rejected)
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{RaiseFeatureLevel, SetHostBmcRequest};

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster};

    fn cluster_with_bmc(level: u32) -> State {
        let mut state = cluster();
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        let set = SetHostBmcRequest {
            name: "host1".into(),
            url: "http://bmc1".into(),
            ..SetHostBmcRequest::default()
        };
        apply(&mut state, Kind::SetHostBmc(set));
        state
    }

    /// Records a check. Returns the code of the BMC's problem, and the minute in which the next check is due.
    fn record(state: &mut State, result: Result<(), BmcError>) -> (Option<String>, u64) {
        let bmc = |state: &State| state.host("host1").unwrap().bmc.clone().unwrap();
        let now = Instant::now();
        let (began, mut refusals) = (BTreeMap::from([("host1".to_owned(), now)]), Refusals::new(now));
        if is_refusal(&result) {
            refusals.note("host1", now);
        }
        let access = bmc_access(state, "host1").unwrap();
        let note = note_of(&access, &bmc(state), result, false, true, state.feature_level());
        apply(state, Kind::NoteBmcCheck(note));
        let is_due = |minute: &u64| {
            due_hosts(state, &began, &refusals, now + Duration::from_secs(minute * 60)) == ["host1"]
        };
        let minute = (0..600).find(is_due).unwrap();
        (bmc(state).check_problem.map(|why| why.code), minute)
    }

    fn refused() -> Result<(), BmcError> {
        Err(BmcError::LoginRejected("no".to_owned()))
    }

    fn problem(code: Code) -> Option<String> {
        Some(code.as_str().to_owned())
    }

    #[test]
    fn bmc_check_interval_depends_on_the_last_result() {
        let (mut state, now) = (cluster_with_bmc(BMC_RETRIES), Instant::now());
        assert_eq!(
            due_hosts(&state, &BTreeMap::new(), &Refusals::new(now), now),
            ["host1"]
        );
        let failed = Err(BmcError::Other("no".to_owned()));
        assert_eq!(record(&mut state, failed), (problem(Code::BmcFailed), 5));
        assert_eq!(record(&mut state, Ok(())), (None, 60));
    }

    #[test]
    fn only_a_repeated_refusal_is_a_problem_and_a_login_ends_it() {
        let mut state = cluster_with_bmc(BMC_RETRIES);
        assert_eq!(record(&mut state, refused()), (None, 2));
        assert_eq!(record(&mut state, Ok(())), (None, 60));
        assert_eq!(record(&mut state, refused()), (None, 2));
        assert_eq!(record(&mut state, refused()), (problem(Code::BmcFailed), 20));
        assert_eq!(record(&mut state, Ok(())), (None, 60));
    }

    #[test]
    fn first_refusal_is_a_problem_while_older_controllers_may_lead() {
        let mut state = cluster_with_bmc(BMC_RETRIES - 1);
        assert_eq!(record(&mut state, refused()), (problem(Code::BmcFailed), 20));
    }

    #[test]
    fn refusal_does_not_hide_that_a_bmc_misreports() {
        let mut state = cluster_with_bmc(BMC_RETRIES);
        record(&mut state, Err(BmcError::MisreportsOff));
        assert_eq!(record(&mut state, refused()), (problem(Code::HostUp), 5));
        assert_eq!(record(&mut state, refused()), (problem(Code::HostUp), 20));
    }

    #[test]
    fn other_failures_neither_confirm_nor_end_a_refusal() {
        let mut state = cluster_with_bmc(BMC_RETRIES);
        let failed = || Err(BmcError::Other("no".to_owned()));
        record(&mut state, failed());
        assert_eq!(record(&mut state, refused()).1, 5);
        record(&mut state, failed());
        assert_eq!(record(&mut state, refused()).1, 20);
    }
}
