//! The old and new values in an audit record.
//!
//! They come from a comparison of the states before and after a command, so no command has code for them. `fields` lists
//! what is shown of each object, and `values` compares it. `filter` finds the records of one object.

mod fields;
mod filter;
mod values;

use std::collections::BTreeMap;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{CephDaemon, ChangeList, Host, Revocation, Vm};
use prost::Message;

pub(crate) use self::filter::concerns;
use self::values::{Audited, differences};
use crate::levels::AUDIT_VALUES;
use crate::limits::AUDIT_CHANGES_BYTES_MAX;
use crate::requests::subjects::{POLICY, action_and_subject};
use crate::state::collections::{Row, Table};
use crate::state::{Pieces, Requests, State, trash};

/// Maximum number of objects whose fields are compared. A command may change every VM, and a record has room for few.
const OBJECTS_MAX: usize = 64;

/// What an accepted command has changed. `None` if the feature level is too low, or the command acts outside the state or
/// replaces all of it.
pub(crate) fn changes(before: &State, after: &State, command: &Kind) -> Option<ChangeList> {
    if before.feature_level.min(after.feature_level) < AUDIT_VALUES
        || matches!(command, Kind::NoteAction(_) | Kind::RestoreCluster(_))
    {
        return None;
    }
    let mut objects = changed_objects(before, after);
    if matches!(command, Kind::RenameVm(_) | Kind::RenameVolume(_)) {
        objects = with_renames(objects);
    }
    let (_, subject) = action_and_subject(command);
    objects.sort_by_key(|object| object.subject != subject);
    let (mut list, mut bytes) = (ChangeList::default(), 0);
    let mut omitted = objects.len().saturating_sub(OBJECTS_MAX);
    for object in objects.iter().take(OBJECTS_MAX) {
        for change in differences(&object.subject, object.old, object.new) {
            // The list needs up to three more bytes for each change.
            let size = change.encoded_len() + 3;
            if bytes + size <= AUDIT_CHANGES_BYTES_MAX {
                bytes += size;
                list.fields.push(change);
            } else {
                omitted += 1;
            }
        }
    }
    list.omitted = u32::try_from(omitted).unwrap_or(u32::MAX);
    list.unchanged = list.fields.is_empty() && is_same(before, after);
    Some(list)
}

/// An object before and after a command. `None`: it does not exist.
struct Changed<'a> {
    subject: String,
    old: Option<&'a dyn Audited>,
    new: Option<&'a dyn Audited>,
}

#[derive(Default)]
struct Objects<'a>(Vec<Changed<'a>>);

impl<'a> Objects<'a> {
    fn add<V: Audited + PartialEq>(
        &mut self,
        old: Option<&'a V>,
        new: Option<&'a V>,
        subject: impl FnOnce(&V) -> String,
    ) {
        if let Some(object) = new.or(old).filter(|_| old != new) {
            self.0.push(Changed {
                subject: subject(object),
                old: old.map(|old| old as &dyn Audited),
                new: new.map(|new| new as &dyn Audited),
            });
        }
    }

    fn add_table<K: Ord + Clone, V: Row + Audited>(
        &mut self,
        old: &'a Table<K, V>,
        new: &'a Table<K, V>,
        subject: impl Fn(&K, &V) -> String,
    ) {
        for key in new.changed_keys() {
            self.add(old.get(key), new.get(key), |row| subject(key, row));
        }
    }

    fn add_map<K: Ord, V: Audited + PartialEq>(
        &mut self,
        old: &'a BTreeMap<K, V>,
        new: &'a BTreeMap<K, V>,
        subject: impl Fn(&K) -> String,
    ) {
        // Two states share a map until one of them changes it.
        if std::ptr::eq(old, new) {
            return;
        }
        for key in new.keys().chain(old.keys().filter(|key| !new.contains_key(*key))) {
            self.add(old.get(key), new.get(key), |_| subject(key));
        }
    }

    fn add_list<V: Audited + PartialEq>(
        &mut self,
        old: Vec<&'a V>,
        new: Vec<&'a V>,
        subject: fn(&V) -> String,
    ) {
        if old == new {
            return;
        }
        let mut old: BTreeMap<String, &V> = old.into_iter().map(|item| (subject(item), item)).collect();
        for item in new {
            self.add(old.remove(&subject(item)), Some(item), subject);
        }
        for item in old.into_values() {
            self.add(Some(item), None, subject);
        }
    }
}

fn changed_objects<'a>(old: &'a State, new: &'a State) -> Vec<Changed<'a>> {
    let mut all = Objects::default();
    all.add_table(&old.vms, &new.vms, |name, _| format!("vm/{name}"));
    all.add_table(&old.hosts, &new.hosts, |name, _| format!("host/{name}"));
    all.add_table(&old.volumes, &new.volumes, |name, _| format!("volume/{name}"));
    all.add_table(&old.networks, &new.networks, |name, _| format!("network/{name}"));
    all.add_table(&old.snapshots, &new.snapshots, |_, row| {
        format!("snapshot/{}", row.id)
    });
    all.add_table(&old.trash, &new.trash, |_, row| {
        format!("trash/{}", trash::id_of(row))
    });

    macro_rules! maps {
        ($($kind:literal $($field:ident).+,)*) => {
            $(all.add_map(&old.$($field).+, &new.$($field).+, |name: &String| format!("{}/{name}", $kind));)*
        };
    }
    maps! {
        "backup-policy" backups.policies, "backup-store" backups.stores, "bmc" bmc_logins, "firewall" firewall_policies,
        "notify" notify_targets, "pool" ceph_pools, "publication" publications, "quota" quotas, "user" users,
        "token" tokens, "token" join_tokens,
    }
    all.add_map(&old.silences, &new.silences, |key: &(String, String)| {
        format!("silence/{}", key.0)
    });
    all.add_map(&old.awaited_controllers, &new.awaited_controllers, |id| {
        format!("controller/{id}")
    });
    all.add_list(revocations(old), revocations(new), |entry| {
        format!("revocation/{}", entry.subject)
    });
    all.add_list(ceph_daemons(old), ceph_daemons(new), |daemon| {
        format!("ceph/{}", daemon.id)
    });

    all.add(Some(&old.settings), Some(&new.settings), |_| {
        "settings".to_owned()
    });
    all.add(Some(&old.policy), Some(&new.policy), |_| POLICY.to_owned());
    all.add(old.shutdown(), new.shutdown(), |_| "shutdown".to_owned());
    all.add(old.authority(), new.authority(), |_| "ca".to_owned());
    all.add(old.witness_choice.as_ref(), new.witness_choice.as_ref(), |_| {
        "witnesses".to_owned()
    });
    all.add(old.maintenance_schedule(), new.maintenance_schedule(), |_| {
        "maintenance".to_owned()
    });

    // A command may also prune old entries of these lists, which is no change that its caller has made.
    let mut history = Objects::default();
    history.add_table(&old.migrations, &new.migrations, |_, row| {
        format!("migration/{}", row.id)
    });
    history.add_table(&old.operations, &new.operations, |number, _| {
        format!("operation/o{number}")
    });
    if let Some(run) = new.maintenance.runs.last() {
        let earlier = old.maintenance.runs.get(&run.number);
        history.add(earlier, Some(run), |run| format!("maintenance/{}", run.number));
    }
    history.0.retain(|object| object.new.is_some());
    all.0.extend(history.0);
    all.0
}

fn revocations(state: &State) -> Vec<&Revocation> {
    state.revocations.entries.iter().collect()
}

fn ceph_daemons(state: &State) -> Vec<&CephDaemon> {
    state
        .ceph
        .clusters
        .iter()
        .flat_map(|cluster| &cluster.daemons)
        .collect()
}

/// Joins each object that a rename has removed with the one of its kind that the rename has added.
fn with_renames(objects: Vec<Changed<'_>>) -> Vec<Changed<'_>> {
    let (added, mut others): (Vec<_>, Vec<_>) = objects.into_iter().partition(|object| object.old.is_none());
    for object in added {
        let kind = object.subject.split('/').next();
        let removed = others
            .iter()
            .position(|other| other.new.is_none() && other.subject.split('/').next() == kind);
        match removed {
            Some(at) => others[at].new = object.new,
            None => others.push(object),
        }
    }
    others
}

/// Whether two states differ only in events and times of change. This covers the fields that the audit log does not show.
fn is_same(before: &State, after: &State) -> bool {
    let same_vm = |old: &Vm, new: &Vm| {
        let changed_ms = old.changed_ms;
        *old == Vm {
            changed_ms,
            ..new.clone()
        }
    };
    let same_host = |old: &Host, new: &Host| {
        let changed_ms = old.changed_ms;
        *old == Host {
            changed_ms,
            ..new.clone()
        }
    };
    let has_same_rows = are_rows_same(&before.vms, &after.vms, same_vm)
        && are_rows_same(&before.hosts, &after.hosts, same_host)
        && are_rows_same(&before.volumes, &after.volumes, |old, new| old == new);
    if !has_same_rows {
        return false;
    }
    // Tables that both states share compare in constant time.
    let rest = |state: &State| State {
        vms: before.vms.clone(),
        hosts: before.hosts.clone(),
        volumes: before.volumes.clone(),
        events: before.events.clone(),
        next_event: 0,
        requests: Requests::default(),
        // Only a restore changes these, and their comparison would copy them.
        restoring: Pieces::default(),
        ..state.clone()
    };
    rest(before) == rest(after)
}

fn are_rows_same<K: Ord + Clone, V: Row>(
    old: &Table<K, V>,
    new: &Table<K, V>,
    is_same: impl Fn(&V, &V) -> bool,
) -> bool {
    new.changed_keys().all(|key| match (old.get(key), new.get(key)) {
        (Some(old), Some(new)) => is_same(old, new),
        (old, new) => old.is_none() && new.is_none(),
    })
}
