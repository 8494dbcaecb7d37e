//! Placement rules: affinity, anti-affinity and required host labels.
//!
//! Rules belong to the VM. A group consists of the VMs whose rules name it, so deleting a VM leaves nothing behind. The
//! other members of a group are looked up once, then all rules are checked for each host.

use std::collections::BTreeMap;

use drover_proto::text::Text;
use drover_proto::v1::{DrainPhase, Host, Obstacle, PlacementRule, PlacementRuleKind, Snapshot, Vm, VmSpec};
use drover_proto::{ApiError, text};

use crate::fields::{self, invalid};
use crate::hosts::drain_phase;
use crate::hosts::outages::must_leave;
use crate::levels::CLONED_RULES;
use crate::limits::{NAME_BYTES_MAX, PLACEMENT_RULES_MAX};
use crate::reasons::unsuitable;
use crate::requests::labels::check_label;
use crate::state::digest::digest;
use crate::state::index::VmBy;
use crate::state::{State, Usage, host_of, is_committed, occupies, spec_of};
use crate::storage::snapshots::snapshot_spec;
use crate::vms::purpose::Purpose;

/// The rules of one VM that is being placed.
pub(crate) struct Rules<'a> {
    rules: Vec<Rule<'a>>,
    /// The source host of a migration, else empty.
    from: &'a str,
}

struct Rule<'a> {
    rule: &'a PlacementRule,
    /// Other members of the group, one per host. Affinity rules omit members on lost hosts, so that a VM can restart
    /// elsewhere.
    others: BTreeMap<&'a str, &'a VmSpec>,
    /// Affinity members on the source host, which will follow this VM.
    followers: Vec<&'a VmSpec>,
    /// Whether the source host has lost a pool or uplink that this VM needs.
    is_evacuated: bool,
}

/// The VMs in the group that the rule names, whether they run or not.
pub fn group_members<'a>(state: &'a State, rule: &'a PlacementRule) -> impl Iterator<Item = &'a Vm> {
    let same = move |their: &PlacementRule| their.kind == rule.kind && their.name == rule.name;
    let named = state.vms.find(VmBy::Group, &rule.name);
    named.filter(move |vm| spec_of(vm).rules.iter().any(same))
}

/// The rules for a clone: those that the snapshot's VM has now, so that it joins no group that the VM has left.
pub fn rules_of_clone<'a>(state: &'a State, snapshot: &'a Snapshot) -> &'a [PlacementRule] {
    let vm = state
        .vm_of_snapshot(snapshot)
        .filter(|_| state.feature_level() >= CLONED_RULES);
    &vm.map_or(snapshot_spec(snapshot), spec_of).rules
}

/// A template's rules for the clone of one team. Each team gets groups of its own, so that its VMs constrain no others.
pub(crate) fn rules_for_team(rules: &[PlacementRule], team: &str) -> Vec<PlacementRule> {
    const SUFFIX_DIGITS: usize = 8;
    let mut rules = rules.to_vec();
    for rule in &mut rules {
        if rule.kind() != PlacementRuleKind::HostLabel {
            let suffix = format!("{:016x}", digest(format!("{}/{team}", rule.name).as_bytes()));
            fields::truncate(&mut rule.name, NAME_BYTES_MAX - 1 - SUFFIX_DIGITS);
            rule.name = format!("{}-{}", rule.name, &suffix[suffix.len() - SUFFIX_DIGITS..]);
        }
    }
    rules.sort_by(|one, other| (one.kind, &one.name).cmp(&(other.kind, &other.name)));
    rules
}

/// Where the VM will be after its migration.
fn destination<'a>(state: &'a State, vm: &'a Vm) -> &'a str {
    match state.migration(&vm.migration) {
        Some(migration) if !migration.is_upgrade() && !is_committed(migration) => &migration.to,
        _ => host_of(vm),
    }
}

impl<'a> Rules<'a> {
    pub(crate) fn new(state: &'a State, spec: &'a VmSpec, purpose: Purpose<'a>) -> Self {
        let rules = spec.rules.iter().map(|rule| {
            let (mut others, mut followers) = (BTreeMap::new(), Vec::new());
            if rule.kind() != PlacementRuleKind::HostLabel {
                let counts = |other: &&Vm| occupies(other) && spec_of(other).name != spec.name;
                for other in group_members(state, rule).filter(counts) {
                    let (host, other_spec) = (destination(state, other), spec_of(other));
                    if rule.kind() == PlacementRuleKind::AntiAffinity {
                        // Until the hand-over the VM occupies both hosts.
                        others.insert(host_of(other), other_spec);
                        others.insert(host, other_spec);
                    } else if purpose == (Purpose::Migrate { from: host }) {
                        followers.push(other_spec);
                    } else if state.host_is_up(host) && !must_leave(state, spec, host) {
                        others.insert(host, other_spec);
                    }
                }
            }
            Rule {
                rule,
                others,
                followers,
                is_evacuated: matches!(purpose, Purpose::Migrate { from } if must_leave(state, spec, from)),
            }
        });
        let from = match purpose {
            Purpose::Migrate { from } => from,
            Purpose::Start | Purpose::Restore { .. } => "",
        };
        Self {
            rules: rules.collect(),
            from,
        }
    }

    /// Capacity for the affinity members that will follow this VM to its host.
    pub(crate) fn followers(&self) -> Usage {
        let mut usage = Usage::default();
        let mut counted: Vec<&str> = Vec::new();
        for spec in self
            .rules
            .iter()
            .filter(|rule| !rule.rule.preferred)
            .flat_map(|rule| &rule.followers)
        {
            if !counted.contains(&spec.name.as_str()) {
                usage.add(spec);
                counted.push(&spec.name);
            }
        }
        usage
    }

    /// The number of preferences that the host does not meet.
    ///
    /// # Errors
    /// `no_host_fits`: a required rule is not met. Error messages omit the host's name.
    pub(crate) fn check(&self, state: &State, host: &Host) -> Result<u32, ApiError> {
        let mut unmet = 0;
        for rule in &self.rules {
            match rule.obstacle(state, self.from, host) {
                Some(_) if rule.rule.preferred => unmet += 1,
                Some(message) => return Err(unsuitable(rule.cause(), message)),
                None => {}
            }
        }
        Ok(unmet)
    }

    fn obstacles(&self, state: &State, host: &Host) -> Vec<Text> {
        let obstacles = self
            .rules
            .iter()
            .map(|rule| rule.obstacle(state, self.from, host));
        obstacles.flatten().collect()
    }
}

impl Rule<'_> {
    fn cause(&self) -> Obstacle {
        match self.rule.kind() {
            PlacementRuleKind::Unspecified => Obstacle::Unspecified,
            PlacementRuleKind::HostLabel => Obstacle::HostLabel,
            PlacementRuleKind::AntiAffinity => Obstacle::AntiAffinity,
            PlacementRuleKind::Affinity => Obstacle::Affinity,
        }
    }

    fn obstacle(&self, state: &State, from: &str, host: &Host) -> Option<Text> {
        let name = host.spec.as_ref().map_or("", |spec| spec.name.as_str());
        let group = &self.rule.name;
        match self.rule.kind() {
            PlacementRuleKind::Unspecified => None,
            PlacementRuleKind::HostLabel => (!host.labels.contains(group)).then(|| missing_label(group)),
            PlacementRuleKind::AntiAffinity => {
                let other = self.others.get(name)?;
                Some(text![
                    "runs ",
                    Text::vm(&other.name, &other.uuid),
                    ", anti-affinity group ",
                    group
                ])
            }
            PlacementRuleKind::Affinity => {
                if self.others.contains_key(name) {
                    return None;
                }
                // The first member to leave a drained or evacuated host is not held back by the others.
                let stay = |from: &str| {
                    let is_left = state.host(from).is_some_and(|from| from.cordon.is_some());
                    !is_left && !self.is_evacuated && drain_phase(host) != DrainPhase::Returning
                };
                let others = self.others.iter().next().map(|(at, other)| (*at, *other));
                let follower = self.followers.first().map(|spec| (from, *spec));
                let (at, other) = others.or(follower.filter(|(from, _)| stay(from)))?;
                Some(text![
                    "does not run ",
                    Text::vm(&other.name, &other.uuid),
                    format!(", affinity group {group}, which is on {at}")
                ])
            }
        }
    }
}

fn missing_label(label: &str) -> Text {
    text!["label ", Text::by_administrator(label), " missing"]
}

pub(crate) fn required_groups(vm: &Vm) -> impl Iterator<Item = &PlacementRule> {
    let rules = spec_of(vm).rules.iter();
    rules.filter(|rule| rule.kind() == PlacementRuleKind::Affinity && !rule.preferred)
}

/// Whether a required affinity rule keeps the two VMs on the same host.
pub(crate) fn are_together(one: &Vm, other: &Vm) -> bool {
    required_groups(one).any(|group| required_groups(other).any(|theirs| theirs == group))
}

/// Whether the host has all labels that the VM requires.
pub(crate) fn has_labels(spec: &VmSpec, host: &Host) -> Result<(), ApiError> {
    let lacks = |rule: &&PlacementRule| {
        rule.kind() == PlacementRuleKind::HostLabel && !rule.preferred && !host.labels.contains(&rule.name)
    };
    match spec.rules.iter().find(lacks) {
        None => Ok(()),
        Some(rule) => Err(unsuitable(Obstacle::HostLabel, missing_label(&rule.name))),
    }
}

/// The rules that the VM's current host does not meet, as sentences.
pub fn broken_rules(state: &State, vm: &Vm) -> Vec<String> {
    let texts = broken_rule_texts(state, vm);
    texts.iter().map(|text| text.full().to_owned()).collect()
}

/// [`broken_rules`] as texts with typed arguments.
pub fn broken_rule_texts(state: &State, vm: &Vm) -> Vec<Text> {
    let Some(host) = state.host(host_of(vm)).filter(|_| occupies(vm)) else {
        return Vec::new();
    };
    let obstacles = Rules::new(state, spec_of(vm), Purpose::Start).obstacles(state, host);
    let sentence = |obstacle: Text| text![host_of(vm), ": ", obstacle];
    obstacles.into_iter().map(sentence).collect()
}

/// Checks and sorts rules.
pub(crate) fn check_rules(field: &str, rules: &mut Vec<PlacementRule>) -> Result<(), ApiError> {
    for rule in rules.iter() {
        match PlacementRuleKind::try_from(rule.kind) {
            Ok(PlacementRuleKind::Affinity | PlacementRuleKind::AntiAffinity) => {
                fields::name(field, &rule.name)?;
            }
            Ok(PlacementRuleKind::HostLabel) => check_label(field, &rule.name)?,
            Ok(PlacementRuleKind::Unspecified) | Err(_) => {
                let message = format!(
                    "{field} has a rule of unknown kind {}, expected 1 (affinity), 2 (anti-affinity) or 3 (host label)",
                    rule.kind
                );
                return Err(invalid(field, message));
            }
        }
    }
    rules.sort_by(|one, other| (one.kind, &one.name).cmp(&(other.kind, &other.name)));
    rules.dedup();
    if let Some(pair) = rules
        .windows(2)
        .find(|pair| (pair[0].kind, &pair[0].name) == (pair[1].kind, &pair[1].name))
    {
        let message = format!(
            "{field} has {} as both a required rule and a preference",
            pair[0].name
        );
        return Err(invalid(field, message));
    }
    if rules.len() > PLACEMENT_RULES_MAX {
        let message = format!(
            "{field} has {} rules, at most {PLACEMENT_RULES_MAX} are allowed",
            rules.len()
        );
        return Err(invalid(field, message));
    }
    Ok(())
}
