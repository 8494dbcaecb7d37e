//! A problem ends only when its harm has ended. Some problems hide others: a host that is down is not unreachable any more, and
//! a VM that waits for a host is not on a lost one. The earlier problem is then *superseded*. It leaves the list, but its end is
//! not reported while a successor is listed, and the successor is at least as severe. The problems of a renamed VM are
//! superseded by those under its new name.
//!
//! Kinds that supersede each other are forms of one harm, and share its start time. Any other successor is a new or a greater
//! harm: a controller whose certificate has been old for a month has not been unreachable for a month.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{Event, Severity, Vm};
use drover_state::{State, uuid_of};

use super::finding::{Finding, Key};
use super::kinds::{self, ProblemKind};
use super::vms;

/// The problems of a VM whose guest should work and does not.
pub(crate) const VM_DOWN: &[ProblemKind] = &[
    kinds::VM_UNKNOWN,
    kinds::VM_FAILED,
    kinds::VM_WAITS,
    kinds::VM_UNRESPONSIVE,
    kinds::DISK_TROUBLE,
];
const HOST_LOST: &[ProblemKind] = &[kinds::HOST_DOWN, kinds::HOST_UNREACHABLE];
/// The problems that only a machine in contact with the leader reports.
const REPORTED_BY_MACHINE: &[ProblemKind] = &[
    kinds::LINK_LOST,
    kinds::RELEASE_TOO_OLD,
    kinds::CONNECTION_TABLE_NEARLY_FULL,
];
const REPORTED_BY_CONTROLLER: &[ProblemKind] = &[
    kinds::CLOCK_SKEW,
    kinds::CERTIFICATE_ENDS,
    kinds::CONTROLLER_DISK_NEARLY_FULL,
];
const RESTORE_UNFINISHED: &[ProblemKind] = &[kinds::RESTORE_WAITS, kinds::RESTORE_UNCONFIRMED];
const WITHOUT_WITNESSES: &[ProblemKind] = &[
    kinds::NO_WITNESSES,
    kinds::KEEPER_MISSING,
    kinds::WITNESSES_UNREACHED,
];
const CEPH_TROUBLE: &[ProblemKind] = &[
    kinds::CEPH_NO_ANSWER,
    kinds::CEPH_ERROR,
    kinds::CEPH_DEGRADED,
    kinds::CEPH_NEAR_FULL,
    kinds::CEPH_WARNING,
];

/// Each kind on the left is superseded by each kind on the right, for the same subject. A real improvement, such as from
/// `failover_impossible` to `failover_at_risk`, has no row. `deploy/prometheus/alerts.yml` repeats the rows.
pub(super) const SUCCESSIONS: &[(&[ProblemKind], &[ProblemKind])] = &[
    (VM_DOWN, VM_DOWN),
    (HOST_LOST, HOST_LOST),
    (REPORTED_BY_MACHINE, HOST_LOST),
    (REPORTED_BY_MACHINE, &[kinds::CONTROLLER_UNREACHABLE]),
    (REPORTED_BY_CONTROLLER, &[kinds::CONTROLLER_UNREACHABLE]),
    (RESTORE_UNFINISHED, RESTORE_UNFINISHED),
    (WITHOUT_WITNESSES, WITHOUT_WITNESSES),
    (&[kinds::FAILOVER_AT_RISK], &[kinds::FAILOVER_IMPOSSIBLE]),
    (CEPH_TROUBLE, &[kinds::CEPH_NO_ANSWER, kinds::CEPH_ERROR]),
    (
        &[kinds::BACKUP_FAILED, kinds::BACKUP_OVERDUE],
        &[kinds::BACKUP_UNSCHEDULED],
    ),
    (&[kinds::BACKUP_MAINTENANCE_FAILED], &[kinds::BACKUP_DAMAGED]),
];

/// The listed and the superseded problems that can have a successor.
pub(super) type Open = BTreeMap<Key, Harm>;

/// The start time of each problem in Unix milliseconds, and whether it is planned.
pub(super) type Starts = BTreeMap<Key, (u64, bool)>;

/// What the successors of a problem inherit.
#[derive(Clone, Debug, Default)]
pub(super) struct Harm {
    is_critical: bool,
    /// The UUID of the subject. Empty if that is not a VM, or has none.
    vm_uuid: String,
}

impl Harm {
    /// The present name of `subject`, which differs after a VM was renamed.
    fn present_subject(&self, state: &State, subject: &str) -> String {
        state
            .vm_with_uuid(&self.vm_uuid)
            .map_or_else(|| subject.to_owned(), vm_subject)
    }
}

fn vm_subject(vm: &Vm) -> String {
    format!("vm/{}", vm.spec.as_ref().map_or("", |spec| spec.name.as_str()))
}

fn has_kind(kinds: &[ProblemKind], name: &str) -> bool {
    kinds.iter().any(|kind| kind.name == name)
}

/// The keys that the successors of this problem would have.
fn successors((name, subject): &Key) -> Vec<Key> {
    let rows = SUCCESSIONS.iter().filter(|(earlier, _)| has_kind(earlier, name));
    let later = rows.flat_map(|(_, later)| later.iter());
    later.map(|kind| (kind.name, subject.clone())).collect()
}

fn is_successor(name: &str) -> bool {
    SUCCESSIONS.iter().any(|(_, later)| has_kind(later, name))
}

/// The start of `earlier`, if `heir` is new and continues the same harm.
fn inherited_start(state: &State, starts: &Starts, earlier: &Key, heir: &Key) -> Option<(u64, bool)> {
    // `host_down` keeps its own start time, by which the notifier recognises an outage.
    if starts.contains_key(heir) || earlier == heir || heir.0 == kinds::HOST_DOWN.name {
        return None;
    }
    if earlier.0 != heir.0 && successors(heir).iter().all(|later| later.0 != earlier.0) {
        return None;
    }
    let announced = || Some((state.problem_since(earlier.0, &earlier.1)?, false));
    let start = starts.get(earlier).copied().or_else(announced);
    start.filter(|(since_ms, _)| *since_ms > 0)
}

/// Adds the problems whose end the targets have not got. Only a new leader needs them, because some have ended already.
pub(super) fn add_announced(state: &State, open: &mut Open) {
    let renames = LazyCell::new(|| last_renames(state));
    for announced in &state.notices().current {
        if let Some(item) = &announced.item
            && let Some(kind) = kinds::kind(&item.kind)
        {
            let harm = open.entry((kind.name, item.subject.clone())).or_default();
            harm.is_critical |= item.critical;
            if let Some(name) = item.subject.strip_prefix("vm/")
                && harm.vm_uuid.is_empty()
            {
                let uuid = match renames.get(item.subject.as_str()) {
                    Some(rename) if rename.time_ms >= item.since_ms => rename.vm_uuid.as_str(),
                    _ => state.vm(name).map_or("", uuid_of),
                };
                uuid.clone_into(&mut harm.vm_uuid);
            }
        }
    }
}

/// The last event `vm.renamed` of each subject.
fn last_renames(state: &State) -> BTreeMap<&str, &Event> {
    let events = state.events_after(0, usize::MAX);
    let renames = events.filter(|event| event.kind == "vm.renamed");
    renames.map(|event| (event.subject.as_str(), event)).collect()
}

/// Adds the critical problems of the VMs that have neither worked nor been stopped since. Only the events tell a new leader
/// about those that no target has got.
pub(super) fn add_from_events(state: &State, open: &mut Open, starts: &mut Starts) {
    let mut unresolved: BTreeMap<&str, (&'static str, &Event, u64)> = BTreeMap::new();
    for event in state.events_after(0, usize::MAX) {
        let vm = match event.vm_uuid.as_str() {
            "" => event.subject.as_str(),
            uuid => uuid,
        };
        let since_ms = unresolved
            .get(vm)
            .map_or(event.time_ms, |(_, _, since_ms)| *since_ms);
        match event.kind.as_str() {
            "vm.unknown" => unresolved.insert(vm, (kinds::VM_UNKNOWN.name, event, since_ms)),
            "vm.unresponsive" => unresolved.insert(vm, (kinds::VM_UNRESPONSIVE.name, event, since_ms)),
            "vm.running" | "vm.resumed" | "vm.responsive" | "vm.adopted" | "vm.stop" | "vm.stopped"
            | "vm.start_cancelled" | "vm.deleted" => unresolved.remove(vm),
            _ => None,
        };
    }
    for (kind, event, since_ms) in unresolved.into_values() {
        if state.vm_of_event(event).is_some() {
            let harm = Harm {
                is_critical: true,
                vm_uuid: event.vm_uuid.clone(),
            };
            open.insert((kind, event.subject.clone()), harm);
            starts.insert((kind, event.subject.clone()), (since_ms, false));
        }
    }
}

/// Continues the problems that were `open` in the previous pass. Raises and adds findings, adds the `starts` that they
/// inherit, and returns what is open now.
pub(super) fn follow(
    state: &State,
    open: Open,
    starts: &mut Starts,
    found: &mut BTreeMap<Key, Finding>,
) -> Open {
    for ((name, subject), harm) in open.iter().filter(|((name, _), _)| has_kind(VM_DOWN, name)) {
        let key = (*name, harm.present_subject(state, subject));
        if !successors(&key).iter().any(|later| found.contains_key(later))
            && let Some(finding) = vms::still_down(state, &key.1)
        {
            found.insert((finding.kind.name, key.1), finding);
        }
    }
    let (mut still_open, mut inherited) = (Open::new(), Starts::new());
    for (key, harm) in open {
        // The findings of the scan keep a VM's former name for a while.
        for subject in BTreeSet::from([key.1.clone(), harm.present_subject(state, &key.1)]) {
            let own = (key.0, subject);
            let heirs = if !found.contains_key(&own) {
                successors(&own)
            } else if is_successor(key.0) || own != key {
                // It keeps a severity that it has inherited.
                vec![own]
            } else {
                continue;
            };
            for heir in heirs {
                let Some(finding) = found.get_mut(&heir) else {
                    continue;
                };
                if harm.is_critical {
                    finding.severity = Severity::Critical;
                }
                if let Some(start) = inherited_start(state, starts, &key, &heir) {
                    let earliest = inherited.entry(heir).or_insert(start);
                    *earliest = start.min(*earliest);
                }
                still_open.insert(key.clone(), harm.clone());
            }
        }
    }
    starts.extend(inherited);
    for (key, finding) in found.iter() {
        if finding.vm_uuid.is_some() || is_successor(key.0) || !successors(key).is_empty() {
            let harm = Harm {
                is_critical: finding.severity == Severity::Critical,
                vm_uuid: finding.vm_uuid.clone().unwrap_or_default(),
            };
            still_open.insert(key.clone(), harm);
        }
    }
    still_open
}
