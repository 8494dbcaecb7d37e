//! The firewall policies by name, with indexes. Policies change rarely, but each desired state and each change of a VM reads them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use drover_proto::firewall::{Cidr, Peer, selects};
use drover_proto::v1::{FirewallPolicy, FirewallRules};

type ByName = BTreeMap<String, FirewallPolicy>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct FirewallPolicies {
    by_name: ByName,
    /// Policy names, indexed by each policy's VM selector.
    members: ByLabel,
    /// Index of the selectors that rules use as peers. Each selector is both key and value.
    peers: ByLabel,
    /// The addresses and CIDRs that firewall rules name as peers.
    blocks: BTreeSet<Cidr>,
}

impl FirewallPolicies {
    pub(crate) fn insert(&mut self, name: String, policy: FirewallPolicy) {
        self.by_name.insert(name, policy);
        *self = std::mem::take(&mut self.by_name).into();
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.by_name.remove(name);
        *self = std::mem::take(&mut self.by_name).into();
    }

    /// The policies that select a VM with these labels, sorted by name.
    pub(crate) fn selecting(&self, labels: &[String]) -> Vec<&FirewallPolicy> {
        let names = self.members.find(labels).into_iter();
        names.map(|name| &self.by_name[name]).collect()
    }

    /// The selectors among the peers of all policies.
    pub(crate) fn peer_selectors(&self) -> BTreeSet<&str> {
        let entries = self.peers.0.values().flatten();
        entries.map(|(selector, _)| selector.as_str()).collect()
    }

    /// The [`Self::peer_selectors`] that match a VM with `labels`.
    pub(crate) fn peer_selectors_of(&self, labels: &[String]) -> BTreeSet<&str> {
        self.peers.find(labels)
    }

    /// The addresses and CIDRs among the peers of all policies.
    pub(crate) fn peer_blocks(&self) -> &BTreeSet<Cidr> {
        &self.blocks
    }
}

impl From<ByName> for FirewallPolicies {
    fn from(by_name: ByName) -> Self {
        let mut indexed = Self::default();
        for (name, policy) in &by_name {
            indexed.members.add(&policy.vms, name);
            for peer in peers_in([&policy.inbound, &policy.outbound]) {
                match Peer::is_selector(peer) {
                    true => indexed.peers.add(peer, peer),
                    false => indexed.blocks.extend(peer.parse::<Cidr>()),
                }
            }
        }
        Self { by_name, ..indexed }
    }
}

impl Deref for FirewallPolicies {
    type Target = ByName;

    fn deref(&self) -> &ByName {
        &self.by_name
    }
}

/// The peers of all rules of both directions.
pub(crate) fn peers_in(directions: [&Option<FirewallRules>; 2]) -> impl Iterator<Item = &str> {
    let rules = directions.into_iter().flatten().flat_map(|list| &list.rules);
    rules.flat_map(|rule| &rule.peers).map(String::as_str)
}

/// An index of (selector, value) pairs, keyed by one label of each selector.
#[derive(Clone, Debug, Default, PartialEq)]
struct ByLabel(BTreeMap<String, BTreeSet<(String, String)>>);

impl ByLabel {
    /// Indexes the entry under its least-used label, so that a common label such as `env=prod` gets few entries.
    fn add(&mut self, selector: &str, value: &str) {
        let entries = |label: &&str| self.0.get(*label).map_or(0, BTreeSet::len);
        let label = selector.split(',').min_by_key(entries).unwrap_or_default();
        let entry = (selector.to_owned(), value.to_owned());
        self.0.entry(label.to_owned()).or_default().insert(entry);
    }

    /// The values whose selectors match `labels`.
    fn find(&self, labels: &[String]) -> BTreeSet<&str> {
        let entries = labels.iter().filter_map(|label| self.0.get(label)).flatten();
        let selecting = entries.filter(|(selector, _)| selects(selector, labels));
        selecting.map(|(_, value)| value.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::subsequence;

    use super::*;

    const LABELS: [&str; 5] = ["a=1", "b=1", "c=1", "d=1", "e=1"];

    proptest! {
        #[test]
        fn index_lookup_matches_full_scan(
            selectors in prop::collection::vec(subsequence(&LABELS, 1..4), 0..12),
            labels in subsequence(&LABELS, 0..=5),
        ) {
            let selectors: Vec<String> = selectors.iter().map(|labels| labels.join(",")).collect();
            let labels: Vec<String> = labels.into_iter().map(String::from).collect();
            let mut index = ByLabel::default();
            for selector in &selectors {
                index.add(selector, selector);
            }
            let scanned = selectors.iter().map(String::as_str).filter(|selector| selects(selector, &labels));
            prop_assert_eq!(index.find(&labels), scanned.collect::<BTreeSet<_>>());
        }
    }
}
