//! The leader checks each BMC regularly, so that a changed password or certificate is found before the host is lost. A new
//! leader checks all BMCs, because it may be unable to reach some that the previous leader could.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{BmcIdentity, BmcSystem};
use drover_proto::{ApiError, Code};
use drover_state::levels::{BMC_CHECKS, BMC_IDENTITY};
use drover_state::{State, bmc_access, changed_bmc_system};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::driver::{Bmc, BmcError, Bmcs, Power};
use crate::consensus::Consensus;

const INTERVAL: Duration = Duration::from_secs(3600);
/// Interval between checks of a BMC whose last check failed, or that does not match its host.
const INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(300);
/// Delay before a failed check is retried. By then a host that was just switched off has been declared down.
const CONFIRM_DELAY: Duration = Duration::from_secs(10);
/// Timeout of a check, which needs one request per BMC account.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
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

/// Checks the BMCs periodically whenever this controller is the leader. Never returns.
pub(crate) async fn check_regularly(consensus: Consensus, bmcs: Arc<dyn Bmcs>) {
    let mut leadership = consensus.leadership();
    while leadership.wait_for(Option::is_some).await.is_ok() {
        tokio::select! {
            () = check_while_leading(&consensus, &bmcs) => {}
            _ = leadership.changed() => {}
        }
    }
}

async fn check_while_leading(consensus: &Consensus, bmcs: &Arc<dyn Bmcs>) {
    // When each host's last check began.
    let mut began: BTreeMap<String, Instant> = BTreeMap::new();
    let mut checks = JoinSet::new();
    let mut level = 0;
    loop {
        while checks.try_join_next().is_some() {}
        let now = Instant::now();
        let due = consensus.read(|state| {
            // A higher feature level may record more of a check.
            if std::mem::replace(&mut level, state.feature_level()) != level {
                began.clear();
            }
            began.retain(|host, _| state.host(host).is_some());
            due_hosts(state, |host| began.get(host).map(|began| now - *began))
        });
        for host in due.into_iter().take(AT_ONCE_MAX - checks.len()) {
            began.insert(host.clone(), now);
            checks.spawn(check_and_record(consensus.clone(), bmcs.clone(), host));
        }
        sleep(TICK).await;
    }
}

/// The hosts whose BMC check is due. `age` returns the time since a host's last check.
fn due_hosts(state: &State, age: impl Fn(&str) -> Option<Duration>) -> Vec<String> {
    if state.feature_level() < BMC_CHECKS || state.recovery().is_some() {
        return Vec::new();
    }
    let due = state.hosts().filter_map(|host| {
        let (name, bmc) = (&host.spec.as_ref()?.name, host.bmc.as_ref()?);
        let has_failed = bmc.check_problem.is_some() || bmc.identity() == BmcIdentity::Mismatch;
        let interval = if has_failed {
            INTERVAL_AFTER_FAILURE
        } else {
            INTERVAL
        };
        let is_busy = bmc.switching_off_ms != 0 || bmc.switching_on;
        (!bmc.login_rejected && !is_busy && age(name).is_none_or(|age| age >= interval)).then(|| name.clone())
    });
    due.collect()
}

async fn check_and_record(consensus: Consensus, bmcs: Arc<dyn Bmcs>, name: String) {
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
        match bmcs.open(&access.url, &access.login) {
            Ok(bmc) => check(bmc, matches!(host(), Some((true, _))), CHECK_TIMEOUT).await,
            Err(fault) => (Err(BmcError::Other(fault.message)), None),
        }
    };
    let is_rejected = |result: &Result<(), BmcError>| matches!(result, Err(BmcError::LoginRejected(_)));
    let (mut result, mut system) = attempt().await;
    if result.is_err() && !is_rejected(&result) {
        sleep(CONFIRM_DELAY).await;
        (result, system) = attempt().await;
    }
    let login_rejected = is_rejected(&result);
    let problem = result.err().map(|error| match error {
        // Power orders recognize a misreporting BMC by this error code.
        BmcError::MisreportsOff => ApiError::new(Code::HostUp, error.to_string()),
        _ => error.into(),
    });
    let Some((is_running, Some(bmc))) = host() else {
        return;
    };
    let mut note = access.note(problem, login_rejected);
    // Only a check while the host is running can show that the BMC no longer misreports "off".
    let misreports = bmc
        .check_problem
        .as_ref()
        .is_some_and(|why| why.code == Code::HostUp.as_str());
    if misreports && !is_running && !login_rejected {
        note.problem.clone_from(&bmc.check_problem);
    }
    if consensus.read(State::feature_level) >= BMC_IDENTITY {
        note.system = system.filter(|system| changed_bmc_system(&bmc, system).is_some());
    }
    let is_new = note.problem != bmc.check_problem || note.system.is_some();
    if is_new && let Err(fault) = consensus.propose_as_leader(Kind::NoteBmcCheck(note)).await {
        tracing::info!(host = name, %fault, "the result of a BMC's check was not recorded");
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{RaiseFeatureLevel, SetHostBmcRequest};

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster};

    #[test]
    fn bmc_check_interval_depends_on_the_last_result() {
        let mut state = cluster();
        apply(
            &mut state,
            Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: BMC_CHECKS }),
        );
        let set = Kind::SetHostBmc(SetHostBmcRequest {
            name: "host1".into(),
            url: "http://bmc1".into(),
            ..SetHostBmcRequest::default()
        });
        let first_due_minute = |state: &State| {
            (0..600)
                .find(|minutes| due_hosts(state, |_| Some(Duration::from_secs(minutes * 60))) == ["host1"])
        };
        assert_eq!(first_due_minute(&state), None);
        apply(&mut state, set.clone());
        assert_eq!(due_hosts(&state, |_| None), ["host1"]);
        assert_eq!(first_due_minute(&state), Some(60));
        for (login_rejected, expected) in [(false, Some(5)), (true, None)] {
            let problem = BmcError::Other("no".to_owned()).into();
            let note = bmc_access(&state, "host1")
                .unwrap()
                .note(Some(problem), login_rejected);
            apply(&mut state, Kind::NoteBmcCheck(note));
            assert_eq!(first_due_minute(&state), expected);
        }
        apply(&mut state, set);
        assert_eq!(first_due_minute(&state), Some(60));
    }
}
