//! The calls to one Ceph: when they are due, which agent makes them, and the latest answer.
//!
//! A Ceph has one call at a time, so an observation always reflects the changes before it. A *round* is an observation
//! with its immediate retries through other agents.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use drover_proto::v1::{
    CallCephRequest, CallCephResponse, CephAction, CephCluster, CephPhase, CephQuestion, Host,
};
use drover_proto::{ApiError, Code};
use drover_state::{State, has_pool};

use super::changes::{CHANGE_WINDOW, Change};
use super::reading::Reading;

/// The interval of observations while a drain or a removal waits for Ceph.
pub(super) const FAST_INTERVAL: Duration = Duration::from_secs(2);
/// The interval while a host is in maintenance, or a flag is recorded.
pub(super) const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at all other times, and that of the disks' statistics.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_secs(15);
/// The longest backoff for a silent Ceph that is not on the hosts, and how long an agent is avoided after a failure.
const BACKOFF_MAX: Duration = Duration::from_secs(300);
const ROUND_CALLS_MAX: usize = 3;
/// Number of failed observations in a row after which users are told that Ceph does not answer. A single one may be due to a
/// busy host, a lost agent or an election of the monitors.
const OUTAGE_CALLS_MIN: u32 = 3;
/// A round starts no retry after this time.
const ROUND_TIME: Duration = Duration::from_secs(10);
/// Maximum age of a reading on which a decision rests.
const DECISION_AGE_MAX: Duration = Duration::from_secs(8);
/// Maximum age of the agent's clock reading in a change. The rest of [`CHANGE_WINDOW`] is for sending it.
const CLOCK_AGE_MAX: Duration = Duration::from_secs(3);
/// Maximum number of questions in one call.
const QUESTIONS_MAX: usize = 64;
/// Maximum number of those that are asked for users, who must not crowd out the gate's.
const REQUESTED_MAX: usize = 8;

/// A call that the leader must make.
#[derive(Debug)]
pub(crate) struct AgentCall {
    /// The [key](key_of) of the Ceph. Unused for `LOCATE`.
    pub(super) key: String,
    /// Empty: no host can make the call.
    pub(crate) host: String,
    pub(crate) request: CallCephRequest,
}

/// Identifies a Ceph even before its fsid is known: by its first pool, or as "" if it is the managed one.
pub(super) fn key_of(record: &CephCluster) -> &str {
    record
        .pools
        .first()
        .filter(|_| !record.managed)
        .map_or("", String::as_str)
}

/// A reading, and how it was obtained.
#[derive(Debug)]
pub(super) struct Latest {
    pub(super) reading: Reading,
    pub(super) pool: String,
    host: String,
    boot_id: String,
    boottime_ns: u64,
    /// The records' revision at the start of the call. `None`: Ceph may have changed since.
    revision: Option<u64>,
}

/// A summary of the state. A Ceph is observed again when it changes.
#[derive(Debug, Default, PartialEq, Eq)]
struct Circumstances {
    revision: u64,
    reachable_hosts: usize,
    offering_hosts: usize,
}

#[derive(Debug, Default)]
pub(super) struct Observer {
    latest: Option<Latest>,
    /// The error of the last observation.
    failure: Option<ApiError>,
    /// Number of observations that have failed since the last answer.
    failed_calls: u32,
    failed_rounds: u32,
    /// Start of the call in progress.
    calling_since: Option<Instant>,
    /// Start of the round in progress, and its remaining retries.
    round: Option<(Instant, usize)>,
    /// Start and end of the last finished round.
    finished: Option<(Instant, Instant)>,
    /// The circumstances at the start of the last observation.
    circumstances: Circumstances,
    disks_read_at: Option<Instant>,
    failed_agents: BTreeMap<String, Instant>,
    is_requested: bool,
    /// Users' questions, with the times of their requests.
    requested: Vec<(CephQuestion, Instant)>,
}

impl Observer {
    pub(super) fn is_calling(&self) -> bool {
        self.calling_since.is_some()
    }

    /// Whether the whole last round has failed.
    pub(super) fn is_silent(&self) -> bool {
        self.failed_rounds > 0
    }

    /// Whether so many observations have failed that the status reports an error. Decisions do not wait for this.
    pub(super) fn is_in_outage(&self) -> bool {
        self.failed_calls >= OUTAGE_CALLS_MIN
    }

    /// The last reading of this Ceph, however old it is.
    pub(super) fn last(&self, record: &CephCluster) -> Option<&Reading> {
        let reading = &self.latest.as_ref()?.reading;
        (record.fsid.is_empty() || reading.map.fsid == record.fsid).then_some(reading)
    }

    /// The last answer, if the records have not changed since before its call. It may be from another Ceph than expected.
    pub(super) fn current(&self, state: &State) -> Option<&Latest> {
        let revision = Some(state.ceph().revision);
        self.latest
            .as_ref()
            .filter(|latest| self.failure.is_none() && latest.revision == revision)
    }

    /// The reading on which a decision may rest.
    pub(super) fn fresh(&self, state: &State, record: &CephCluster, now: Instant) -> Option<&Reading> {
        self.current(state)?;
        self.last(record)
            .filter(|reading| now <= reading.began + DECISION_AGE_MAX)
    }

    /// The reading for the checks of a request that began at `since`. Any later failure invalidates it.
    pub(super) fn answered_since(&self, record: &CephCluster, since: Instant) -> Option<&Reading> {
        self.last(record)
            .filter(|reading| self.failure.is_none() && since <= reading.arrived)
    }

    /// The reading for the status. It outlasts a single failure, because a gap in the metrics restarts the alerts' timers.
    pub(super) fn shown(&self, record: &CephCluster, now: Instant, age_max: Duration) -> Option<&Reading> {
        self.last(record)
            .filter(|reading| !self.is_in_outage() && now <= reading.arrived + age_max)
    }

    /// Says why there is no recent reading.
    pub(super) fn describe_silence(&self) -> String {
        match &self.failure {
            Some(fault) => format!("Ceph does not answer: {}", fault.message),
            None => "Ceph has not answered in time".to_owned(),
        }
    }

    /// Makes an observation due at once, and keeps decisions from using the last one.
    pub(super) fn invalidate(&mut self) {
        self.is_requested = true;
        if let Some(latest) = &mut self.latest {
            latest.revision = None;
        }
    }

    /// Whether a round has ended that began at `since` or later. If not, requests one that asks `question` too.
    pub(super) fn poll(&mut self, state: &State, since: Instant, question: Option<CephQuestion>) -> bool {
        if self.finished.is_some_and(|(began, _)| began >= since) {
            return self.is_silent() || self.current(state).is_some();
        }
        if let Some(question) = question {
            self.requested.retain(|(asked, _)| *asked != question);
            self.requested.insert(0, (question, since));
            self.requested.truncate(REQUESTED_MAX);
        }
        self.is_requested |= self.round.is_none_or(|(began, _)| began < since);
        self.request_disks();
        false
    }

    /// Makes the next observation read each disk's usage.
    pub(super) fn request_disks(&mut self) {
        self.disks_read_at = None;
    }

    /// Whether an observation should begin. Without an `interval`, only events and failures lead to one.
    pub(super) fn is_due(
        &self,
        state: &State,
        record: &CephCluster,
        interval: Option<Duration>,
        now: Instant,
    ) -> bool {
        let Some((_, ended)) = self.finished else {
            return true;
        };
        let is_outdated = !self.is_silent() && self.current(state).is_none();
        let backoff = FAST_INTERVAL.saturating_mul(2_u32.saturating_pow(self.failed_rounds));
        let intervals = [
            interval,
            self.is_silent().then_some(backoff.min(BACKOFF_MAX)),
            (self.circumstances != circumstances(state, record)).then_some(FAST_INTERVAL),
        ];
        self.is_requested
            || self.round.is_some()
            || is_outdated
            || intervals
                .into_iter()
                .flatten()
                .any(|interval| now >= ended + interval)
    }

    pub(super) fn begin_observation(
        &mut self,
        state: &State,
        record: &CephCluster,
        mut questions: Vec<CephQuestion>,
        now: Instant,
    ) -> AgentCall {
        let agents = self.ranked_agents(state, record);
        if self.round.is_none() {
            self.round = Some((now, agents.len().clamp(1, ROUND_CALLS_MAX) - 1));
            self.is_requested = false;
        }
        self.calling_since = Some(now);
        self.circumstances = circumstances(state, record);
        questions.truncate(QUESTIONS_MAX - REQUESTED_MAX);
        self.requested.retain(|(_, at)| now < *at + IDLE_INTERVAL);
        questions.extend(self.requested.iter().map(|(question, _)| question.clone()));
        questions.retain(|question| !question.osds.is_empty());
        let (host, pool) = agents.first().copied().unwrap_or_default();
        let mut call = new_call(state, record, host, pool, CephAction::Observe);
        call.request.questions = questions;
        call.request.with_disks = self.disks_read_at.is_none_or(|at| now >= at + IDLE_INTERVAL);
        let known = self
            .last(record)
            .into_iter()
            .flat_map(|reading| &reading.map.osds);
        let encrypting = known.filter(|osd| osd.encrypts == Some(true));
        call.request.encrypting_osds = encrypting.map(|osd| osd.uuid.clone()).collect();
        call
    }

    /// The hosts that can call this Ceph, each with the pool to use. The best one comes first.
    fn ranked_agents<'a>(&self, state: &'a State, record: &'a CephCluster) -> Vec<(&'a str, &'a str)> {
        let mut ranked = Vec::new();
        for host in state.hosts().filter(|host| host.is_reachable()) {
            let Some(spec) = &host.spec else { continue };
            // Only storage hosts get the maintenance key.
            let mut own = record.daemons.iter().filter(|daemon| daemon.host == spec.name);
            if record.managed && !own.any(|daemon| daemon.phase() == CephPhase::Ready) {
                continue;
            }
            let pool = offered_pool(host, record).filter(|_| !record.managed);
            let is_other = self.latest.as_ref().is_none_or(|latest| latest.host != spec.name);
            let rank = (
                self.failed_agents.get(&spec.name),
                pool.is_none(),
                host.drain.is_some(),
                is_other,
            );
            ranked.push((rank, (spec.name.as_str(), pool.unwrap_or(key_of(record)))));
        }
        ranked.sort_unstable();
        ranked.into_iter().map(|(_, agent)| agent).collect()
    }

    /// Stores the result of an observation, and returns whether it is a reading.
    pub(super) fn on_observed(
        &mut self,
        call: &AgentCall,
        result: Result<CallCephResponse, ApiError>,
        now: Instant,
    ) -> bool {
        let (Some(began), Some((round_began, retries))) = (self.calling_since.take(), self.round.take())
        else {
            return false;
        };
        match result.and_then(|answer| self.accept(call, answer, began, now)) {
            Ok(latest) => {
                (self.latest, self.failure) = (Some(latest), None);
                (self.failed_calls, self.failed_rounds) = (0, 0);
                self.failed_agents
                    .retain(|host, at| *host != call.host && now < *at + BACKOFF_MAX);
                if call.request.with_disks {
                    self.disks_read_at = Some(began);
                }
            }
            Err(fault) => {
                self.failure = Some(fault);
                self.failed_calls = self.failed_calls.saturating_add(1);
                self.failed_agents.insert(call.host.clone(), now);
                if retries > 0 && now < round_began + ROUND_TIME {
                    self.round = Some((round_began, retries - 1));
                    return false;
                }
                self.failed_rounds = self.failed_rounds.saturating_add(1);
            }
        }
        self.finished = Some((round_began, now));
        self.failure.is_none()
    }

    fn accept(
        &self,
        call: &AgentCall,
        answer: CallCephResponse,
        began: Instant,
        now: Instant,
    ) -> Result<Latest, ApiError> {
        let AgentCall { host, request, .. } = call;
        let previous = self.latest.as_ref().map(|latest| &latest.reading);
        let reading = Reading::new(
            request,
            answer.observation.unwrap_or_default(),
            previous,
            began,
            now,
        )?;
        if !request.fsid.is_empty() && request.fsid != reading.map.fsid {
            let message = format!("{host} reaches another Ceph, {}", reading.map.fsid);
            return Err(ApiError::new(Code::CephConflict, message));
        }
        Ok(Latest {
            reading,
            pool: request.pool.clone(),
            host: host.clone(),
            boot_id: answer.boot_id,
            boottime_ns: answer.boottime_ns,
            revision: Some(self.circumstances.revision),
        })
    }

    /// Sends a change to the agent that has just answered, with a deadline on that agent's clock.
    pub(super) fn begin_change(
        &mut self,
        state: &State,
        record: &CephCluster,
        change: Change,
        now: Instant,
    ) -> Option<AgentCall> {
        let latest = self
            .latest
            .as_ref()
            .filter(|latest| now <= latest.reading.arrived + CLOCK_AGE_MAX)?;
        let mut call = new_call(state, record, &latest.host, &latest.pool, change.action);
        let request = &mut call.request;
        request.fsid.clone_from(&record.fsid);
        request.boot_id.clone_from(&latest.boot_id);
        request.deadline_boottime_ns = latest.boottime_ns.saturating_add(CHANGE_WINDOW.as_nanos() as u64);
        (request.osds, request.name) = (change.osds, change.name);
        self.calling_since = Some(now);
        self.invalidate();
        Some(call)
    }

    pub(super) fn on_changed(&mut self, call: &AgentCall, fault: Option<&ApiError>, now: Instant) {
        self.calling_since = None;
        if fault.is_some_and(|fault| !matches!(fault.code, Code::CephDenied | Code::Cancelled)) {
            self.failed_agents.insert(call.host.clone(), now);
        }
    }
}

fn new_call(state: &State, record: &CephCluster, host: &str, pool: &str, action: CephAction) -> AgentCall {
    let mut request = CallCephRequest {
        action: action.into(),
        pool: pool.to_owned(),
        ..CallCephRequest::default()
    };
    if let Some(identity) = state.ceph().identity.as_ref().filter(|_| record.managed) {
        request.maintenance_key.clone_from(&identity.maintenance_key);
        request.fsid.clone_from(&identity.fsid);
    }
    AgentCall {
        key: key_of(record).to_owned(),
        host: host.to_owned(),
        request,
    }
}

fn offered_pool<'a>(host: &Host, record: &'a CephCluster) -> Option<&'a str> {
    record
        .pools
        .iter()
        .map(String::as_str)
        .find(|pool| has_pool(host, pool))
}

/// The number of reachable hosts that offer a pool of this Ceph.
pub(super) fn offering_hosts(state: &State, record: &CephCluster) -> usize {
    state
        .hosts()
        .filter(|host| host.is_reachable() && offered_pool(host, record).is_some())
        .count()
}

fn circumstances(state: &State, record: &CephCluster) -> Circumstances {
    Circumstances {
        revision: state.ceph().revision,
        reachable_hosts: state.hosts().filter(|host| host.is_reachable()).count(),
        offering_hosts: offering_hosts(state, record),
    }
}
