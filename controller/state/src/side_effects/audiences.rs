//! Records who may see each subject of an effect. The API cannot look that up, because the change may delete the subject.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::side_effects::{AUDIENCES_MAX, SUBJECTS_MAX};
use drover_proto::text::Text;
use drover_proto::trash::entry_number;
use drover_proto::v1::{ArgumentKind, SideEffect, SideEffectAudience, SideEffectKind};

use super::Change;
use crate::networks::forwards::port_text;
use crate::requests::labels::labels_of;
use crate::state::State;
use crate::state::index::By;
use crate::storage::snapshots::labels_of_snapshot;
use crate::vms::uuid::uuid_of;

/// Maximum number of labels of an audience. Only a read-only volume can have more owners.
const LABELS_MAX: usize = 32;

/// Fills in the audiences of effects that still list all their subjects. Owners before and after the change count.
pub(super) fn fill_in(change: Change<'_>, effects: &mut [SideEffect]) {
    if effects.is_empty() {
        return;
    }
    let of_users = change.after.users.values().flat_map(|user| &user.roles);
    let of_tokens = change.after.tokens.values().flat_map(|token| &token.roles);
    let teams: BTreeSet<&str> = of_users.chain(of_tokens).map(|role| role.vms.as_str()).collect();
    // A warning about impersonation would tell a team what it can pose as.
    let is_for_teams = |effect: &&mut SideEffect| effect.kind() != SideEffectKind::PeerImpersonable;
    for effect in effects.iter_mut().filter(is_for_teams) {
        effect.audiences = audiences([change.before, change.after], &teams, effect);
    }
}

fn audiences(states: [&State; 2], teams: &BTreeSet<&str>, effect: &SideEffect) -> Vec<SideEffectAudience> {
    let of_teams = |labels: BTreeSet<&str>| -> Vec<String> {
        let labels = labels
            .into_iter()
            .filter(|label| !label.is_empty() && teams.contains(*label));
        labels.take(LABELS_MAX).map(str::to_owned).collect()
    };
    let mut groups: BTreeMap<(Vec<String>, String), SideEffectAudience> = BTreeMap::new();
    for subject in &effect.subjects {
        let labels = states.iter().flat_map(|state| owner_labels(state, subject));
        let user = states.iter().find_map(|state| owner_user(state, subject));
        let group = groups
            .entry((of_teams(labels.collect()), user.unwrap_or_default()))
            .or_default();
        group.subjects.push(subject.clone());
        group.subject_count += 1;
    }
    let text = Text::from(effect);
    for named in text.arguments().iter().filter(|it| it.kind() == ArgumentKind::Vm) {
        let vms = states.iter().filter_map(|state| state.vm(&named.vm));
        let labels = vms.filter(|vm| uuid_of(vm) == named.vm_uuid).flat_map(labels_of);
        let labels = of_teams(labels.map(String::as_str).collect());
        let group = groups.entry((labels, String::new())).or_default();
        group.vm_uuids.push(named.vm_uuid.clone());
    }
    groups.retain(|(labels, user), _| !labels.is_empty() || !user.is_empty());
    // The audiences share the room for subjects.
    let share = (SUBJECTS_MAX / groups.len().max(1)).max(1);
    let audiences = groups
        .into_iter()
        .take(AUDIENCES_MAX)
        .map(|((labels, user), mut group)| {
            group.subjects.truncate(share);
            SideEffectAudience {
                labels,
                user,
                ..group
            }
        });
    audiences.collect()
}

/// The labels whose roles cover the subject. Networks and backup policies have none.
fn owner_labels<'a>(state: &'a State, subject: &str) -> Vec<&'a str> {
    let parts: Vec<&str> = subject.split('/').collect();
    let lists: Vec<&'a [String]> = match parts[..] {
        ["vm", name] => Vec::from_iter(state.vm(name).map(labels_of)),
        ["volume", name] => {
            let mut owners: Vec<&'a [String]> = state.vms_with_volume(name).map(labels_of).collect();
            if owners.is_empty() {
                owners.extend(state.volume(name).map(|volume| volume.kept_for.as_slice()));
            }
            owners
        }
        ["snapshot", vm, name] => {
            let all = state.snapshots.find(By::Vm, vm);
            let named = all.filter(|snapshot| snapshot.name == name || snapshot.id == name);
            named
                .map(|snapshot| labels_of_snapshot(state, snapshot))
                .collect()
        }
        ["trash", id] => {
            let entry = entry_number(id).and_then(|number| state.trash.get(&number));
            entry.map(|entry| state.trash_owners(entry)).unwrap_or_default()
        }
        ["backups", vm] => {
            let uuids = state.backed_up_uuids(vm);
            let owners = uuids.iter().filter_map(|uuid| state.backup_owner(uuid));
            owners.map(|(_, labels)| labels).collect()
        }
        ["forward", network, protocol, port] => {
            let port = format!("{protocol}/{port}");
            let mut forwards = state
                .network(network)
                .into_iter()
                .flat_map(|found| &found.forwards);
            let forward = forwards.find(|forward| port_text(forward.udp, forward.port) == port);
            Vec::from_iter(forward.and_then(|forward| state.vm(&forward.vm)).map(labels_of))
        }
        ["firewall", name] => {
            let policy = state.firewall_policies.get(name);
            return policy
                .into_iter()
                .flat_map(|policy| policy.vms.split(','))
                .collect();
        }
        _ => Vec::new(),
    };
    lists.into_iter().flatten().map(String::as_str).collect()
}

/// The user whose credentials the subject names, such as `user/ada`.
fn owner_user(state: &State, subject: &str) -> Option<String> {
    match subject.split_once('/')? {
        ("user", _) => Some(subject.to_owned()),
        ("token", id) => state.token(id).map(|token| format!("user/{}", token.user)),
        _ => None,
    }
}
