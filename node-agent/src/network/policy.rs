//! The firewall rules of a NIC, and the groups that they refer to. Pure.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use drover_proto::ApiError;
use drover_proto::firewall::{Cidr, Peer, Service};
use drover_proto::v1::{FirewallRules, NetworkPeers, VmFirewall};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The rules of all firewall policies of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// See `VmFirewall.revision`.
    pub revision: u64,
    /// The inbound rules; `None` if inbound traffic is not filtered.
    pub(super) inbound: Option<Vec<Rule>>,
    pub(super) outbound: Option<Vec<Rule>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Rule {
    pub service: Text<Service>,
    /// The allowed peers. Empty: any peer.
    pub peers: Vec<Text<Peer>>,
}

impl Policy {
    /// Parses the rules of a desired state.
    ///
    /// # Errors
    /// `invalid_argument`, with the invalid value.
    pub fn parse(firewall: &VmFirewall) -> Result<Self, ApiError> {
        let parse = |rules: &FirewallRules| -> Result<Vec<Rule>, ApiError> {
            let mut parsed = Vec::new();
            for rule in &rules.rules {
                let rule = drover_proto::firewall::Rule::try_from(rule)?;
                parsed.push(Rule {
                    service: Text(rule.service),
                    peers: rule.peers.into_iter().map(Text).collect(),
                });
            }
            Ok(parsed)
        };
        Ok(Self {
            revision: firewall.revision,
            inbound: firewall.inbound.as_ref().map(parse).transpose()?,
            outbound: firewall.outbound.as_ref().map(parse).transpose()?,
        })
    }
}

/// The addresses of the VMs that match each selector, by network and selector. An unknown group has no members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Groups(BTreeMap<String, BTreeMap<String, Vec<Cidr>>>);

impl Groups {
    /// The groups among the entries of `HostDesired.peers`. Invalid addresses are left out.
    pub fn from_peers(peers: &[NetworkPeers]) -> Self {
        let mut groups = Self::default();
        for group in peers.iter().filter(|entry| !entry.selector.is_empty()) {
            let members = Cidr::disjoint(group.addresses.iter().filter_map(|text| text.parse().ok()));
            let of_network = groups.0.entry(group.network.clone()).or_default();
            of_network.insert(group.selector.clone(), members);
        }
        groups
    }

    /// The addresses of a group, without overlaps.
    pub(super) fn members(&self, network: &str, selector: &str) -> Vec<Cidr> {
        let members = self.0.get(network).and_then(|groups| groups.get(selector));
        members.cloned().unwrap_or_default()
    }
}

/// A value that is serialized as a string.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Text<T>(pub T);

impl<T: Display> Serialize for Text<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de, T: FromStr<Err = ApiError>> Deserialize<'de> for Text<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let parsed = String::deserialize(deserializer)?.parse::<T>();
        parsed.map(Self).map_err(|error| de::Error::custom(error.message))
    }
}
