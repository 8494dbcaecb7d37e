//! Makes the list from the findings of all topics, without IO.
//!
//! A pass reads all hosts, but finds VMs by the state's indexes. The few checks that examine every VM form the *scan*, whose
//! result is kept until the log has a new entry. Both pause in proportion to the cluster's size.

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_failpoints::seeded_bug;
use drover_proto::text::Text;
use drover_proto::v1::Problem;
use drover_state::State;
use drover_state::limits::HOSTS_MAX;

use super::causes::Causes;
use super::finding::{Finding, Key, Origin, Sources};
use super::kinds::{self, KINDS, ProblemKind};
use super::list::{ProblemList, VmProblem};
use super::silences::Silences;
use super::successions::{self, Open, Starts};
use super::{backups, ceph, cluster, hosts, late_runs, pools, vms};

/// Maximum number of listed problems of one kind. It lets every host be listed.
pub(super) const PER_KIND_MAX: usize = HOSTS_MAX;
/// Maximum length of a detail, in bytes.
const DETAIL_BYTES_MAX: usize = 1_024;
/// Pause for each host, VM or problem that a pass or a scan has read. Reading one takes a few microseconds.
const PAUSE_PER_OBJECT: Duration = Duration::from_millis(1);
/// Number of objects that cause no pause, so that a small cluster's list is always current.
const OBJECTS_WITHOUT_PAUSE: usize = 100;
/// Maximum pause between two passes. It is part of the time until a dead host is reported.
const PASS_PAUSE_MAX: Duration = Duration::from_secs(2);
/// Age at which the previous pass no longer shows that a problem has lasted.
const PASS_AGE_MAX: Duration = Duration::from_secs(60);
/// Time in which a new leader hears all hosts and controllers, and probes the witnesses.
pub(super) const WARM_UP: Duration = Duration::from_secs(30);

/// The kinds that depend on reports and probes, which a new leader lacks.
const REPORTED_KINDS: &[ProblemKind] = &[
    kinds::CONTROLLER_UNREACHABLE,
    kinds::CONTROLLER_DISK_NEARLY_FULL,
    kinds::RELEASE_TOO_OLD,
    kinds::CLOCK_SKEW,
    kinds::CERTIFICATE_ENDS,
    kinds::FEATURE_LEVEL_HELD,
    kinds::WITNESS_MISSING,
    kinds::FAILOVER_IMPOSSIBLE,
    kinds::FAILOVER_AT_RISK,
    kinds::NO_WITNESSES,
    kinds::KEEPER_MISSING,
    kinds::WITNESSES_UNREACHED,
    kinds::LEASE_TOO_SHORT,
    kinds::HOST_REBOOTED,
    kinds::CONNECTION_TABLE_NEARLY_FULL,
    kinds::POOL_NEARLY_FULL,
    kinds::POOL_UNUSABLE,
];
/// The kinds that are not searched for during a cluster shutdown or a recovery.
const SUSPENDED_KINDS: &[ProblemKind] = &[kinds::NO_FAILOVER_HOST, kinds::NO_SPARE_CAPACITY];

/// A controller's memory of problems, for one term as the leader or for the time between two.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    first_pass: Option<Instant>,
    last_pass: Option<Pass>,
    scan: Option<Scan>,
}

#[derive(Debug)]
struct Pass {
    made: Instant,
    made_ms: u64,
    pause: Duration,
    seen: Starts,
    open: Open,
    list: Arc<ProblemList>,
}

#[derive(Debug)]
struct Scan {
    applied: u64,
    pause_ends: Instant,
    findings: Vec<Finding>,
    uses_firewall: bool,
    is_suspended: bool,
}

impl Scan {
    fn new(state: &State, applied: u64, now: Instant) -> Self {
        let (uses_firewall, mut findings) = vms::scan_firewalls(state);
        let is_suspended = state.shutdown().is_some() || state.recovery().is_some();
        if !is_suspended {
            findings.extend(cluster::scan(state));
        }
        findings.extend(backups::scan(state));
        Self {
            applied,
            pause_ends: now + pause_after(state.vm_count()),
            findings,
            uses_firewall,
            is_suspended,
        }
    }
}

fn pause_after(objects: usize) -> Duration {
    PAUSE_PER_OBJECT * u32::try_from(objects.saturating_sub(OBJECTS_WITHOUT_PAUSE)).unwrap_or(u32::MAX)
}

impl Tracker {
    /// The last list, while it is too early for another pass.
    pub(crate) fn recent(&self, now: Instant) -> Option<Arc<ProblemList>> {
        let pass = self.last_pass.as_ref()?;
        (now < pass.made + pass.pause).then(|| pass.list.clone())
    }

    /// Whether the last pass began at `time` or later.
    pub(crate) fn has_passed_since(&self, time: Instant) -> bool {
        self.last_pass.as_ref().is_some_and(|pass| pass.made >= time)
    }

    /// Makes a new list.
    pub(crate) fn pass(&mut self, state: &State, sources: &Sources, now: Instant) -> Arc<ProblemList> {
        let previous = (self.last_pass.take()).filter(|pass| now < pass.made + PASS_AGE_MAX);
        let has_memory = previous.is_some();
        let (previous_ms, mut seen, mut open) = previous
            .map(|pass| (pass.made_ms, pass.seen, pass.open))
            .unwrap_or_default();
        self.scan
            .take_if(|scan| scan.applied != sources.applied && now >= scan.pause_ends);
        let scan = &*self
            .scan
            .get_or_insert_with(|| Scan::new(state, sources.applied, now));

        let causes = Causes::new(state);
        let (mut found, mut unknown_subjects) = pools::find(state, sources, &causes);
        found.extend(cluster::find(state, sources));
        found.extend(hosts::find(
            state,
            &causes,
            scan.uses_firewall,
            &mut unknown_subjects,
        ));
        found.extend(hosts::full_connection_tables(sources));
        found.extend(vms::find(state, previous_ms, sources.now_ms));
        found.extend(late_runs::frozen(state, sources));
        found.extend(ceph::find(state, &sources.ceph));
        found.extend(backups::find(state, sources.now_ms));
        found.extend(scan.findings.iter().cloned());

        let mut unknown_kinds: BTreeSet<&'static str> =
            ceph::unknown_kinds(&sources.ceph).map(|kind| kind.name).collect();
        let is_warming_up = now < *self.first_pass.get_or_insert(now) + WARM_UP;
        if is_warming_up {
            unknown_kinds.extend(REPORTED_KINDS.iter().map(|kind| kind.name));
        }
        if scan.is_suspended {
            unknown_kinds.extend(SUSPENDED_KINDS.iter().map(|kind| kind.name));
        }

        if !has_memory {
            successions::add_from_events(state, &mut open, &mut seen);
            cluster::add_start_from_events(state, &scan.findings, &mut seen);
        }
        if is_warming_up || !has_memory {
            successions::add_announced(state, &mut open);
        }
        if seeded_bug("successions-forgotten") {
            open.clear();
        }
        if seeded_bug("failed-vms-unlisted") {
            found.retain(|finding| finding.kind.name != kinds::VM_FAILED.name);
        }
        for key in late_runs::overdue(state, sources.now_ms, sources.leads && !has_memory) {
            open.entry(key).or_default();
        }
        let mut found = merged(found);
        let open = successions::follow(state, open, &mut seen, &mut found);
        let (mut problems, mut now_seen) = (Vec::new(), BTreeMap::new());
        for (key, finding) in found {
            let problem = settled(state, &causes, &finding, seen.get(&key).copied(), sources.now_ms);
            now_seen.insert(key, (problem.since_ms, problem.planned));
            problems.push((problem, finding));
        }
        let mut list = bounded(problems, unknown_kinds, unknown_subjects);
        for (kind, subject) in open.keys().filter(|key| !now_seen.contains_key(*key)) {
            let subjects = list.superseded.entry(*kind).or_default();
            subjects.insert(subject.clone());
            // A problem without an item of its own may be part of the item for all further subjects.
            if state.announced(kind, subject).is_none() {
                subjects.insert(String::new());
            }
        }
        for (kind, subject) in ceph::superseded(state, &list.problems) {
            list.superseded.entry(kind).or_default().insert(subject);
        }
        add_silences(state, &mut list.problems, sources.now_ms);
        let list = Arc::new(list);
        self.last_pass = Some(Pass {
            made: now,
            made_ms: sources.now_ms,
            pause: pause_after(state.host_count() + now_seen.len()).min(PASS_PAUSE_MAX),
            seen: now_seen,
            open,
            list: list.clone(),
        });
        list
    }
}

/// Joins the findings of one kind and subject, such as failed backups in two stores.
fn merged(found: Vec<Finding>) -> BTreeMap<Key, Finding> {
    let mut merged: BTreeMap<Key, Finding> = BTreeMap::new();
    for finding in found {
        let first = match merged.entry((finding.kind.name, finding.subject.clone())) {
            Entry::Vacant(place) => place.insert(finding),
            Entry::Occupied(place) => {
                let first = place.into_mut();
                if first.origin != finding.origin {
                    first.origin = Origin::Own;
                }
                first.detail = Text::join([std::mem::take(&mut first.detail), finding.detail], "; ");
                first
            }
        };
        first.detail = std::mem::take(&mut first.detail).truncated(DETAIL_BYTES_MAX);
    }
    merged
}

/// The problem with its start time and cause. `seen` is its entry in [`Pass::seen`].
fn settled(
    state: &State,
    causes: &Causes<'_>,
    finding: &Finding,
    seen: Option<(u64, bool)>,
    now_ms: u64,
) -> Problem {
    let since_ms = (seen.map(|(since_ms, _)| since_ms))
        .or(finding.since_ms)
        .or_else(|| state.problem_since(finding.kind.name, &finding.subject))
        .unwrap_or(now_ms);
    let explanation = causes.explain(finding, since_ms);
    // A problem that outlasts its maintenance begins anew, so that daemons have time to start after their host.
    let begins_anew = !explanation.planned && seen.is_some_and(|(_, was_planned)| was_planned);
    Problem {
        kind: finding.kind.name.to_owned(),
        subject: finding.subject.clone(),
        severity: finding.severity.into(),
        since_ms: if begins_anew { now_ms } else { since_ms },
        title: finding.title.clone(),
        detail: finding.detail.full().to_owned(),
        remedy: finding.remedy.clone(),
        runbook: finding.kind.runbook.to_owned(),
        caused_by: explanation.caused_by,
        planned: explanation.planned,
        silenced_until_ms: 0,
    }
}

/// Sorts the problems, and keeps the first [`PER_KIND_MAX`] of each kind.
fn bounded(
    mut problems: Vec<(Problem, Finding)>,
    unknown_kinds: BTreeSet<&'static str>,
    unknown_subjects: BTreeSet<String>,
) -> ProblemList {
    problems.sort_by_cached_key(|(problem, _)| {
        let rank = KINDS.iter().position(|kind| kind.name == problem.kind);
        (problem.planned, Reverse(problem.severity), rank, problem.since_ms)
    });
    let mut list = ProblemList {
        unknown_kinds,
        unknown_subjects,
        ..ProblemList::default()
    };
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (problem, finding) in problems {
        let count = counts.entry(finding.kind.name).or_default();
        *count += 1;
        if *count > PER_KIND_MAX {
            list.omitted += 1;
            list.unknown_kinds.insert(finding.kind.name);
            continue;
        }
        if let Some(uuid) = finding.vm_uuid {
            list.of_vms.push(VmProblem {
                index: list.problems.len(),
                uuid,
                detail: finding.detail,
                code: finding.code,
            });
        }
        list.problems.push(problem);
    }
    list
}

fn add_silences(state: &State, problems: &mut [Problem], now_ms: u64) {
    let silences = Silences::new(state, problems, now_ms);
    let ends: Vec<_> = problems
        .iter()
        .map(|problem| silences.until_ms(problem))
        .collect();
    for (problem, until_ms) in problems.iter_mut().zip(ends) {
        problem.silenced_until_ms = until_ms.unwrap_or(0);
    }
}
