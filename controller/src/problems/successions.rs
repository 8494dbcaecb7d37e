//! A problem ends only when its harm has ended. Some problems hide others: a host that is down is not unreachable any more, and
//! a VM that waits for a host is not on a lost one. The earlier problem is then *superseded*. It leaves the list, but its end is
//! not reported while a successor is listed, and the successor is at least as severe.

use std::collections::BTreeMap;

use drover_proto::v1::Severity;
use drover_state::State;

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
/// `failover_impossible` to `failover_at_risk`, has no row.
const SUCCESSIONS: &[(&[ProblemKind], &[ProblemKind])] = &[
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

/// The listed and the superseded problems that have a part in a succession, and whether each is critical.
pub(super) type Open = BTreeMap<Key, bool>;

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

/// Adds the problems whose end the targets have not got. Only a new leader needs them, because some have ended already.
pub(super) fn add_announced(state: &State, open: &mut Open) {
    for announced in &state.notices().current {
        if let Some(item) = &announced.item
            && let Some(kind) = kinds::kind(&item.kind)
        {
            *open.entry((kind.name, item.subject.clone())).or_default() |= item.critical;
        }
    }
}

/// Continues the problems that were `open` in the previous pass. Raises and adds findings, and returns what is open now.
pub(super) fn follow(state: &State, open: Open, found: &mut BTreeMap<Key, Finding>) -> Open {
    for key in open.keys().filter(|(name, _)| has_kind(VM_DOWN, name)) {
        if !successors(key).iter().any(|later| found.contains_key(later))
            && let Some(finding) = vms::still_down(state, &key.1)
        {
            found.insert((finding.kind.name, key.1.clone()), finding);
        }
    }
    let mut still_open = Open::new();
    for (key, is_critical) in open {
        let heirs = if !found.contains_key(&key) {
            successors(&key)
        } else if is_successor(key.0) {
            // It keeps a severity that it has inherited.
            vec![key.clone()]
        } else {
            continue;
        };
        for heir in heirs {
            let Some(finding) = found.get_mut(&heir) else {
                continue;
            };
            if is_critical {
                finding.severity = Severity::Critical;
            }
            still_open.insert(key.clone(), is_critical);
        }
    }
    for (key, finding) in found.iter() {
        if is_successor(key.0) || !successors(key).is_empty() {
            still_open.insert(key.clone(), finding.severity == Severity::Critical);
        }
    }
    still_open
}
