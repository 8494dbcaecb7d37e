//! Plans the commands and calls for all Cephs. A new leader starts with an empty planner, so all periods begin again.
//!
//! During a recovery the planner only observes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CallCephResponse, CephAction, CephCluster, CephQuestion, CephStatus, DrainPhase, NoteCeph,
};
use drover_proto::{ApiError, Code};
use drover_state::State;
use drover_state::trash_space::{Demand, for_removal};

use super::changes::Change;
use super::drain_start::DrainStart;
use super::gate::Gate;
use super::inventory::addresses_to_locate;
use super::locations::Locations;
use super::observer::{
    AgentCall, FAST_INTERVAL, IDLE_INTERVAL, MAINTENANCE_INTERVAL, key_of, offering_hosts,
};
use super::reading::{Reading, stop_question};
use super::removal_checks::{awaits_room, trash_demand};
use super::verdict::{SILENT, Verdict, judge, rival, waiting_for};
use super::watch::{Watch, Watches, gating, records};
use super::{removal, status};

/// How long the end of a drain waits for the search for daemons on its host.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a cluster shutdown waits for its flags. The machines may be running on a battery.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(crate) struct Planner {
    watches: Watches,
    locations: Locations,
    gate: Gate,
    /// When this leader first saw each moving drain, by host.
    drains_seen: BTreeMap<String, (DrainStart, Instant)>,
    shutdown_seen: Option<Instant>,
}

impl Planner {
    /// Whether only a change of the state can lead to work.
    pub(crate) fn is_idle(&self) -> bool {
        self.watches.is_empty()
    }

    /// The commands that are due, in their order. Plan again after one is applied, because it may change the revision.
    pub(crate) fn commands(&mut self, state: &State, now: Instant) -> Vec<Kind> {
        self.refresh(state, now);
        if state.recovery().is_some() {
            return Vec::new();
        }
        let mut commands = Vec::new();
        for record in records(state) {
            let Some(watch) = self.watches.get(key_of(&record)) else {
                continue;
            };
            let Some(latest) = watch.observer.current(state) else {
                continue;
            };
            let mut notes = Vec::from_iter(watch.inventory.note(state, &record, latest, &self.locations));
            if let Some(reading) = watch.observer.fresh(state, &record, now) {
                notes.push(watch.flags.note(reading));
                notes.push(watch.removals.note(state, &record, reading, &watch.attempts));
            }
            for note in notes.into_iter().filter(|note| *note != NoteCeph::default()) {
                let (revision, fsid) = (state.ceph().revision, latest.reading.map.fsid.clone());
                commands.push(Kind::NoteCeph(NoteCeph {
                    revision,
                    fsid,
                    ..note
                }));
            }
        }
        commands.extend(self.gate.plan(state, &self.watches, now));
        commands
    }

    /// Returns the calls to begin. Each one must be followed by [`Self::on_answer`].
    pub(crate) fn begin_calls(&mut self, state: &State, now: Instant) -> Vec<AgentCall> {
        self.refresh(state, now);
        let mut calls = self.locations.begin_calls(state, now);
        for record in records(state) {
            calls.extend(self.begin_call(state, &record, now));
        }
        calls
    }

    fn begin_call(&mut self, state: &State, record: &CephCluster, now: Instant) -> Option<AgentCall> {
        let watch = self
            .watches
            .get_mut(key_of(record))
            .filter(|watch| !watch.observer.is_calling())?;
        let fresh = watch.observer.fresh(state, record, now);
        let change =
            fresh.and_then(|reading| watch.attempts.select(watch.changes(state, record, reading), now));
        if let Some(call) = change.and_then(|change| watch.observer.begin_change(state, record, change, now))
        {
            return Some(call);
        }
        let intervals = [
            self.gate.interval(state, record),
            removal::is_pending(record).then_some(FAST_INTERVAL),
            (!record.flagged_osds.is_empty()).then_some(MAINTENANCE_INTERVAL),
            (record.managed || !record.daemons.is_empty()).then_some(IDLE_INTERVAL),
        ];
        if !watch
            .observer
            .is_due(state, record, intervals.into_iter().flatten().min(), now)
        {
            return None;
        }
        // The trash would give up more entries than needed if the disks' usage were outdated.
        let last = watch.observer.last(record);
        if last.is_some_and(|reading| record.osds().any(|osd| awaits_room(record, reading, osd))) {
            watch.observer.request_disks();
        }
        let mut questions = self.gate.questions(record);
        questions.extend(removal::questions(record));
        Some(watch.observer.begin_observation(state, record, questions, now))
    }

    /// Whether a change may be sent. After `call` was planned, the leader must confirm its lead and then read `state`.
    pub(crate) fn still_wants(&mut self, state: &State, call: &AgentCall, now: Instant) -> bool {
        self.refresh(state, now);
        let record = state
            .ceph()
            .clusters
            .iter()
            .find(|record| key_of(record) == call.key);
        let wanted = record
            .zip(self.watches.get(&call.key))
            .and_then(|(record, watch)| Some(watch.changes(state, record, watch.observer.last(record)?)));
        wanted.is_some_and(|wanted| wanted.contains(&Change::from_request(&call.request)))
    }

    /// Takes the result of a call. The code `cancelled` means that it was not sent.
    pub(crate) fn on_answer(
        &mut self,
        state: &State,
        call: &AgentCall,
        result: Result<CallCephResponse, ApiError>,
        now: Instant,
    ) {
        let action = call.request.action();
        if action == CephAction::Locate {
            self.locations
                .on_answer(&call.host, result.ok().map(|answer| answer.addresses));
            return;
        }
        let Some(watch) = self.watches.get_mut(&call.key) else {
            return;
        };
        if action.is_change() {
            watch.observer.on_changed(call, result.as_ref().err(), now);
            watch
                .attempts
                .on_result(Change::from_request(&call.request), result.err(), now);
            return;
        }
        let has_answered = watch.observer.on_observed(call, result, now);
        if let Some(record) = state
            .ceph()
            .clusters
            .iter()
            .find(|record| key_of(record) == call.key)
        {
            let reading = watch.observer.last(record).filter(|_| has_answered);
            if let Some(reading) = reading {
                watch.inventory.on_reading(state, record, reading);
            }
            watch.removals.on_observed(record, reading);
            self.gate.on_observed(record, reading);
        }
    }

    /// Starts and ends the periods that depend on the state.
    fn refresh(&mut self, state: &State, now: Instant) {
        let begins_shutdown = state.shutdown().is_some() && self.shutdown_seen.is_none();
        self.shutdown_seen = state.shutdown().map(|_| self.shutdown_seen.unwrap_or(now));
        let begins_drain = self.refresh_drains(state, now);
        let records = records(state);
        self.watches.retain(|key, watch| {
            watch.observer.is_calling() || records.iter().any(|record| key_of(record) == key.as_str())
        });
        let mut addresses = BTreeSet::new();
        for record in &records {
            let watch = self.watches.entry(key_of(record).to_owned()).or_default();
            if begins_drain || begins_shutdown {
                watch.observer.invalidate();
            }
            watch.attempts.refresh(record, now);
            watch.flags.refresh(state, record, now);
            watch.removals.refresh(record, now);
            if let Some(reading) = watch.observer.last(record) {
                addresses.extend(addresses_to_locate(record, reading));
            }
        }
        self.locations.refresh(state, addresses);
        self.gate.refresh(state, &self.watches, now);
    }

    /// Returns whether a drain is new.
    fn refresh_drains(&mut self, state: &State, now: Instant) -> bool {
        let (before, mut is_any_new) = (std::mem::take(&mut self.drains_seen), false);
        for host in state.hosts_with_drains() {
            if let (Some(spec), Some(drain)) = (&host.spec, &host.drain)
                && drain.phase() == DrainPhase::Moving
            {
                let start = DrainStart::new(state, drain);
                let known = before.get(&spec.name).filter(|(known, _)| known.is_same(start));
                let seen = known.map(|(_, seen)| *seen);
                if seen.is_none() {
                    self.locations.forget(&spec.name);
                    is_any_new = true;
                }
                self.drains_seen
                    .insert(spec.name.clone(), (start, seen.unwrap_or(now)));
            }
        }
        is_any_new
    }

    /// Whether the records reflect an observation that began at `since` or later, or that observation has failed. If there
    /// is none, requests one.
    fn poll_survey(&mut self, state: &State, record: &CephCluster, since: Instant) -> bool {
        let Some(watch) = self.watches.get_mut(key_of(record)) else {
            return false;
        };
        if !watch.observer.poll(state, since, None) {
            return false;
        }
        let latest = watch
            .observer
            .current(state)
            .filter(|_| state.recovery().is_none());
        latest.is_none_or(|latest| {
            watch.inventory.note(state, record, latest, &self.locations) == Some(NoteCeph::default())
        })
    }

    /// Whether the drain of `host` must not succeed yet, because the host may run daemons that are not recorded.
    pub(crate) fn holds_drain(&mut self, state: &State, host: &str, now: Instant) -> bool {
        let mut foreign = records(state);
        foreign.retain(|record| !record.managed && offering_hosts(state, record) > 0);
        let drain = state.host(host).and_then(|host| host.drain.as_ref());
        if drain.is_none_or(|drain| drain.ignore_ceph) || foreign.is_empty() {
            return false;
        }
        self.refresh(state, now);
        let seen = self.drains_seen.get(host).map(|(_, seen)| *seen);
        seen.is_some_and(|seen| {
            now < seen + SURVEY_TIMEOUT && !foreign.iter().all(|record| self.poll_survey(state, record, seen))
        })
    }

    /// Whether a cluster shutdown must not let the machines power off yet, because its flags are not set.
    pub(crate) fn holds_shutdown(&mut self, state: &State, now: Instant) -> bool {
        self.refresh(state, now);
        let awaits_flags = |record: &CephCluster| {
            self.watches
                .get(key_of(record))
                .is_some_and(|watch| watch.awaits_flags(state, record, now))
        };
        self.shutdown_seen
            .is_some_and(|seen| now < seen + SHUTDOWN_TIMEOUT)
            && state.ceph().clusters.iter().any(awaits_flags)
    }

    /// What the trash must give up in `pool`, so that the removal of a disk can begin.
    pub(crate) fn demand_in(&self, state: &State, pool: &str, now: Instant) -> Demand {
        let managed = state.ceph().managed();
        let excess = managed
            .filter(|record| record.pools.iter().any(|own| own == pool))
            .and_then(|record| {
                let reading = self
                    .watches
                    .get(key_of(record))?
                    .observer
                    .fresh(state, record, now)?;
                record
                    .osds()
                    .filter_map(|osd| trash_demand(record, reading, osd))
                    .filter(|demand| !for_removal(state, pool, *demand, 1).is_empty())
                    .max()
            });
        excess.unwrap_or_default()
    }

    /// Whether every Ceph was surveyed at `since` or later. Requests the missing observations.
    pub(crate) fn poll_status(&mut self, state: &State, since: Instant, now: Instant) -> bool {
        self.refresh(state, now);
        let mut missing = records(state);
        missing.retain(|record| !self.poll_survey(state, record, since));
        missing.is_empty()
    }

    /// The report for users. `now_ms` is the cluster's time at `now`. An answer older than `age_max` counts as none.
    pub(crate) fn status(&self, state: &State, now: Instant, now_ms: u64, age_max: Duration) -> CephStatus {
        let (unwatched, records) = (Watch::default(), records(state));
        let clusters = records.iter().map(|record| {
            let watch = self.watches.get(key_of(record)).unwrap_or(&unwatched);
            status::of_cluster(state, record, watch, now, now_ms, age_max)
        });
        CephStatus {
            clusters: clusters.collect(),
            permit: state.ceph().permit.clone(),
        }
    }

    /// The result of an observation with `question` that began at `since` or later. If there is none, requests one.
    pub(crate) fn poll_reading(
        &mut self,
        state: &State,
        record: &CephCluster,
        question: CephQuestion,
        since: Instant,
    ) -> Option<Result<&Reading, ApiError>> {
        let observer = &mut self
            .watches
            .entry(key_of(record).to_owned())
            .or_default()
            .observer;
        if !observer.poll(state, since, Some(question)) {
            return None;
        }
        Some(match observer.answered_since(record, since) {
            Some(reading) => Ok(reading),
            None => Err(ApiError::new(Code::CephUnavailable, observer.describe_silence())),
        })
    }

    /// Whether a drain of `host` would have to wait. `None` until its Cephs were asked at `since` or later.
    pub(crate) fn poll_drain(
        &mut self,
        state: &State,
        host: &str,
        since: Instant,
    ) -> Option<Result<(), ApiError>> {
        let (mut cause, mut is_complete) = (None, true);
        for record in gating(state, host) {
            let answer = self.poll_reading(state, record, stop_question(record, host), since);
            match answer.map(|answer| answer.map(|reading| judge(record, reading, host))) {
                None => is_complete = false,
                Some(Err(_)) => cause = Some(SILENT.to_owned()),
                Some(Ok(Verdict::No(why))) => cause = Some(why),
                Some(Ok(_)) => {}
            }
        }
        match rival(state, &self.watches, host).or(cause) {
            Some(cause) => Some(Err(ApiError::new(Code::CephUnsafe, waiting_for(&cause)))),
            None => is_complete.then_some(Ok(())),
        }
    }
}
