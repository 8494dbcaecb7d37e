//! The effects of a change on what the firewall allows.
//!
//! A verdict depends on the rules of both ends (`rules`), and on the peers that each end counts as (`peers`). A name of a
//! policy is tied to one of its VMs, because a team may see only the policies of its own VMs.

mod addresses;
mod peers;
mod rules;

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::firewall::selects;
use drover_proto::text;
use drover_proto::text::Text;
use drover_proto::v1::{Network, SideEffectKind, Vm};

use super::{Change, Found};
use crate::fields::{listed, listed_texts};
use crate::firewall::groups::plugged_nics;
use crate::firewall::impostors::{Impostors, Teams, teams_of};
use crate::reasons::vm_name;
use crate::state::{State, spec_of};
use crate::vms::uuid::uuid_of;

/// The old and the new record of a VM.
type Versions<'a> = (Option<&'a Vm>, Option<&'a Vm>);

pub(super) fn find(change: Change<'_>, found: &mut Found) {
    if change.before.firewall_policies.is_empty() && change.after.firewall_policies.is_empty() {
        return;
    }
    let policies = changed_policies(change);
    let is_relevant = |(old, new): &Versions<'_>| match (old, new) {
        (Some(old), Some(new)) => spec_of(old).labels != spec_of(new).labels || !has_same_addresses(old, new),
        _ => true,
    };
    let vms: Vec<Versions<'_>> = change.vm_versions().filter(is_relevant).collect();
    let mut shifts = Shifts::default();
    rules::find(change, &policies, &vms, &mut shifts);
    rules::find_unfiltered(change, &vms, &mut shifts.unfiltered);
    rules::find_name_queries(change, &mut shifts);
    peers::find(change, &vms, &mut shifts);
    shifts.report(found);
    addresses::find_left_in_rules(change, found);
    find_idle_policies(change, &policies, &vms, found);
    find_impostors(change, &policies, &vms, found);
}

/// The names of the policies that were created, changed or deleted.
fn changed_policies(change: Change<'_>) -> BTreeSet<&str> {
    let (before, after) = (&change.before.firewall_policies, &change.after.firewall_policies);
    if before.is_shared_with(after) {
        return BTreeSet::new();
    }
    let names = before.keys().chain(after.keys()).map(String::as_str);
    names
        .filter(|name| before.get(*name) != after.get(*name))
        .collect()
}

fn has_same_addresses(old: &Vm, new: &Vm) -> bool {
    let [old, new] = [old, new].map(|vm| plugged_nics(vm).map(|nic| (&nic.network, &nic.ip, &nic.addresses)));
    old.eq(new)
}

/// How a policy contributes to an effect.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause<'a> {
    Applies,
    Ended,
    Changed,
    Moved,
    NewPeer,
    FormerPeer,
    /// DNS queries to a gateway that resolves names pass every policy.
    SkipsDns,
    JudgesDns,
    /// The other policy allows more in the direction.
    OverriddenBy(&'a str, &'static str),
}

/// The VMs of one effect, and its causes.
#[derive(Default)]
struct Shift<'a> {
    vms: BTreeMap<&'a str, &'a Vm>,
    /// The name of a policy and its part, with a VM that entitles a reader to that name.
    causes: BTreeMap<(&'a str, Cause<'a>), &'a Vm>,
}

impl<'a> Shift<'a> {
    fn add_vms(&mut self, vms: &[&'a Vm]) {
        self.vms
            .extend(vms.iter().map(|&vm| (spec_of(vm).name.as_str(), vm)));
    }

    fn add_cause(&mut self, policy: &'a str, cause: Cause<'a>, member: &'a Vm) {
        self.causes.entry((policy, cause)).or_insert(member);
    }

    fn subjects(&self) -> Vec<String> {
        self.vms.keys().map(|name| format!("vm/{name}")).collect()
    }

    fn vm_names(&self) -> Text {
        listed_texts(&Vec::from_iter(self.vms.values().copied().map(vm_name)))
    }

    fn reasons(&self) -> Text {
        let mut reasons = Vec::new();
        for (&(policy, cause), &member) in &self.causes {
            let name = |policy: &str| Text::about_vm(policy, &spec_of(member).name, uuid_of(member));
            reasons.push(match cause {
                Cause::Applies => text!["policy ", name(policy), " applies"],
                Cause::Ended => text!["policy ", name(policy), " no longer applies"],
                Cause::Changed => text!["policy ", name(policy), " has changed"],
                Cause::Moved => text!["policy ", name(policy), " applies in another network"],
                Cause::NewPeer => text!["policy ", name(policy), " gains a peer"],
                Cause::FormerPeer => text!["policy ", name(policy), " loses a peer"],
                Cause::SkipsDns => text!["policy ", name(policy), " no longer filters DNS to the gateway"],
                Cause::JudgesDns => text!["policy ", name(policy), " now filters all DNS queries"],
                Cause::OverriddenBy(other, direction) => text![
                    "policy ",
                    name(other),
                    format!(" allows {direction} connections that "),
                    name(policy),
                    " leaves out"
                ],
            });
        }
        listed_texts(&reasons)
    }
}

/// The effects whose subjects are VMs. Each pair is for allowed and for dropped connections.
#[derive(Default)]
struct Shifts<'a> {
    connections: [Shift<'a>; 2],
    /// The VMs whose peers gain or lose a declared address, which any VM or machine may be using.
    declared: [Shift<'a>; 2],
    copies: Shift<'a>,
    /// The copies that lack a policy of their original.
    unfiltered: Shift<'a>,
    overridden: Shift<'a>,
}

const ALLOWED: usize = 0;
const DROPPED: usize = 1;

impl Shifts<'_> {
    fn report(&self, found: &mut Found) {
        let kinds = [
            (
                ALLOWED,
                SideEffectKind::ConnectionsAllowed,
                "allow further connections",
            ),
            (DROPPED, SideEffectKind::ConnectionsDropped, "drop connections"),
        ];
        for (at, kind, does) in kinds {
            let (own, declared) = (&self.connections[at], &self.declared[at]);
            let (start, check) = (
                format!("the firewall may now {does}"),
                "; check them with `ctl firewall explain`",
            );
            let message = text![&start, " of ", own.vm_names(), ": ", own.reasons(), check];
            found.add(kind, own.subjects(), message);
            let message = text![
                &start,
                " with addresses that a NIC declares: ",
                declared.reasons(),
                check
            ];
            found.add(kind, declared.subjects(), message);
        }
        let Self {
            copies,
            unfiltered,
            overridden,
            ..
        } = self;
        let message = text![
            "the new VM ",
            copies.vm_names(),
            " gets firewall rights from its labels or addresses: ",
            copies.reasons(),
            "; a copy for tests can be made with `--no-label KEY` or `--link-down`"
        ];
        found.add(SideEffectKind::ConnectionsAllowed, copies.subjects(), message);
        let message = text![
            "the new VM ",
            unfiltered.vm_names(),
            " is open to connections that its original drops: ",
            unfiltered.reasons(),
            "; give it a label that a firewall policy selects, or keep its links down"
        ];
        found.add(SideEffectKind::ConnectionsAllowed, unfiltered.subjects(), message);
        let message = text![
            "policies add up, so for ",
            overridden.vm_names(),
            " ",
            overridden.reasons(),
            "; to drop them, narrow the wider policy or its selector"
        ];
        found.add(SideEffectKind::PolicyOverridden, overridden.subjects(), message);
    }
}

/// Reports the changed policies that select no VM, and those whose last VM has got other labels.
fn find_idle_policies(change: Change<'_>, changed: &BTreeSet<&str>, vms: &[Versions<'_>], found: &mut Found) {
    let after = change.after;
    let mut names = changed.clone();
    for (old, new) in vms.iter().filter_map(|(old, new)| old.zip(*new)) {
        let left = change.before.firewall_policies_of(spec_of(old)).into_iter();
        let left = left.filter(|policy| !selects(&policy.vms, &spec_of(new).labels));
        names.extend(left.map(|policy| policy.name.as_str()));
    }
    let policies = names
        .into_iter()
        .filter_map(|name| after.firewall_policies.get(name));
    let idle = policies.filter(|policy| after.find_selected_vm(&policy.vms, None, |_| true).is_none());
    let (subjects, described): (Vec<String>, Vec<String>) = idle
        .map(|policy| {
            (
                format!("firewall/{}", policy.name),
                format!("{} ({})", policy.name, policy.vms),
            )
        })
        .unzip();
    // A team gets the effect only if a selector has its label. It must not learn about the VMs of further policies.
    let names = match described.as_slice() {
        [only] => Text::from(only),
        several => Text::by_administrator(&listed(several)),
    };
    let message = text![
        "no VM has all labels of the firewall policy ",
        names,
        ", so it filters nothing"
    ];
    found.add(SideEffectKind::PolicySelectsNoVm, subjects, message);
}

/// Reports the impostors of changed policies, and those that are new for other policies.
fn find_impostors(change: Change<'_>, changed: &BTreeSet<&str>, vms: &[Versions<'_>], found: &mut Found) {
    let Change { before, after, .. } = change;
    let concerns_all = may_admit_impostors(change, vms);
    if changed.is_empty() && !concerns_all {
        return;
    }
    let (mut now, mut earlier) = (Impostors::new(after), None);
    let (mut subjects, mut warnings) = (Vec::new(), Vec::new());
    for (name, policy) in after.firewall_policies.iter() {
        let is_changed = changed.contains(name.as_str());
        if !is_changed && !concerns_all {
            continue;
        }
        let mut impostors = now.of_policy(policy);
        if !is_changed && !impostors.is_empty() {
            let known = earlier
                .get_or_insert_with(|| Impostors::new(before))
                .of_policy(policy);
            impostors.retain(|peer, _| !known.contains_key(peer));
        }
        for (peer, impostor) in impostors {
            subjects.push(format!("firewall/{name}"));
            warnings.push(format!("in policy {name}, {}", impostor.warning(&peer)));
        }
    }
    if let [first, others @ ..] = warnings.as_slice() {
        let message = match others.len() {
            0 => first.clone(),
            more => format!("{first}. `ctl firewall show` explains this and {more} more"),
        };
        let message = text![
            "a firewall policy has an unsafe peer: ",
            Text::by_administrator(&message)
        ];
        found.add(SideEffectKind::PeerImpersonable, subjects, message);
    }
}

/// A cheap test that spares most commands the search for impostors, which visits all VMs of teams.
fn may_admit_impostors(change: Change<'_>, vms: &[Versions<'_>]) -> bool {
    let Change { before, after, .. } = change;
    let checks = |network: &Network| (network.allow_spoofing, network.allow_vlan_tags, network.isolate);
    let has_other_networks = !before.publications.is_shared_with(&after.publications)
        || change.networks().any(|(old, new)| checks(old) != checks(new));
    let has_same_accounts =
        before.users.is_shared_with(&after.users) && before.tokens.is_shared_with(&after.tokens);
    if vms.is_empty() && has_same_accounts {
        return has_other_networks;
    }
    let teams = teams_of(after);
    let is_novel = |&(old, new): &Versions<'_>| {
        new.is_some_and(|new| {
            is_first_of_kind(change, &teams, new)
                || ends_trust(change, &teams, new)
                || addresses::may_admit_impostor(change, &teams, old, new)
        })
    };
    !teams.is_empty()
        && (has_other_networks || !has_same_accounts && teams != teams_of(before) || vms.iter().any(is_novel))
}

/// Whether the VM is the first of its team, policy or peer group in one of its networks.
fn is_first_of_kind(change: Change<'_>, teams: &Teams<'_>, new: &Vm) -> bool {
    let (policies, labels) = (&change.after.firewall_policies, &spec_of(new).labels);
    let mut selectors = policies.peer_selectors_of(labels);
    selectors.extend(
        policies
            .selecting(labels)
            .into_iter()
            .map(|policy| policy.vms.as_str()),
    );
    let mut kinds: Vec<String> = selectors.iter().map(|selector| (*selector).to_owned()).collect();
    for team in labels.iter().filter(|label| teams.contains_key(label.as_str())) {
        kinds.push(team.clone());
        kinds.extend(selectors.iter().map(|selector| format!("{team},{selector}")));
    }
    plugged_nics(new).any(|nic| {
        let network = Some(nic.network.as_str());
        (kinds.iter()).any(|kind| connected_vm(change.before, kind, network).is_none())
    })
}

/// Whether a team had all VMs of one of the VM's policies, and does not have this one.
fn ends_trust(change: Change<'_>, teams: &Teams<'_>, new: &Vm) -> bool {
    let (before, labels) = (change.before, &spec_of(new).labels);
    let policies = change.after.firewall_policies.selecting(labels);
    policies.into_iter().any(|policy| {
        let member = before.find_selected_vm(&policy.vms, None, |_| true);
        let of_member = member.into_iter().flat_map(|vm| &spec_of(vm).labels);
        let mut lacking =
            of_member.filter(|label| teams.contains_key(label.as_str()) && !labels.contains(label));
        lacking.any(|team| {
            let is_foreign = |vm: &Vm| !spec_of(vm).labels.contains(team);
            before.find_selected_vm(&policy.vms, None, is_foreign).is_none()
        })
    })
}

/// A VM that has the labels of `selector` and a NIC, in `network` if one is given.
fn connected_vm<'a>(state: &'a State, selector: &str, network: Option<&str>) -> Option<&'a Vm> {
    let is_connected = |vm: &Vm| plugged_nics(vm).any(|nic| network.is_none_or(|name| nic.network == name));
    state.find_selected_vm(selector, network, is_connected)
}
