//! Validates and normalizes a firewall policy.

use drover_proto::firewall::{
    CLUSTER_RULES_MAX, CONNECT, PEERS_MAX, POLICIES_MAX, POLICY_BYTES_MAX, Peer, RULES_MAX, Rule, Service,
    parse_selector,
};
use drover_proto::v1::{FirewallPolicy, FirewallRule, FirewallRules};
use drover_proto::{ApiError, Code};
use prost::Message;

use crate::fields::{self, invalid, quoted};
use crate::levels::CONNECT_PEERS;
use crate::state::State;
use crate::state::firewall_policies::peers_in;

pub(crate) fn not_found(field: &str, name: &str) -> ApiError {
    let message = format!(
        "firewall policy {} not found; see `ctl firewall list`",
        quoted(name)
    );
    ApiError::new(Code::FirewallPolicyNotFound, message).field(field)
}

/// The policy with canonical values, and without members.
pub(crate) fn checked_policy(
    state: &State,
    asked: Option<&FirewallPolicy>,
) -> Result<FirewallPolicy, ApiError> {
    let asked = asked.ok_or_else(|| invalid("policy", "policy is missing".to_owned()))?;
    fields::name("policy.name", &asked.name)?;
    let vms = parse_selector(&asked.vms).map_err(|fault| fault.field("policy.vms"))?;
    if asked.inbound.is_none() && asked.outbound.is_none() {
        let message =
            "the policy would filter no direction; add a rule, or deny all inbound or outbound connections";
        return Err(invalid("policy", message.to_owned()));
    }
    let (count, split) = (rules_of(asked).count(), "split the policy");
    check_limit("policy", count, RULES_MAX, "rules in one policy", split)?;
    check_single_values("policy.inbound", asked.inbound.as_ref())?;
    check_single_values("policy.outbound", asked.outbound.as_ref())?;
    let policy = FirewallPolicy {
        name: asked.name.clone(),
        vms,
        inbound: checked_rules(state, "policy.inbound", asked.inbound.as_ref())?,
        outbound: checked_rules(state, "policy.outbound", asked.outbound.as_ref())?,
        revision: asked.revision,
        ..FirewallPolicy::default()
    };
    if peers_in([&policy.outbound, &None]).any(|peer| peer == CONNECT) {
        let message = "the peer connect only opens connections to VMs; use it in an inbound rule";
        return Err(invalid("policy.outbound", message.to_owned()));
    }
    check_limit(
        "policy",
        policy.encoded_len(),
        POLICY_BYTES_MAX,
        "bytes in one policy",
        split,
    )?;
    let others = state
        .firewall_policies
        .values()
        .filter(|other| other.name != policy.name);
    let all: Vec<&FirewallPolicy> = others.chain([&policy]).collect();
    check_limit(
        "policy",
        all.len(),
        POLICIES_MAX,
        "firewall policies",
        "delete some first",
    )?;
    let count = all
        .into_iter()
        .flat_map(rules_of)
        .map(|rule| rule.peers.len().max(1))
        .sum();
    let remedy = "a rule counts once for each peer, so use labels or larger CIDRs";
    check_limit(
        "policy",
        count,
        CLUSTER_RULES_MAX,
        "rules in all policies",
        remedy,
    )?;
    Ok(policy)
}

fn rules_of(policy: &FirewallPolicy) -> impl Iterator<Item = &FirewallRule> {
    policy
        .inbound
        .iter()
        .chain(&policy.outbound)
        .flat_map(|list| &list.rules)
}

/// Names the remedy for the lists and ranges that only `ctl` expands.
fn check_single_values(field: &str, asked: Option<&FirewallRules>) -> Result<(), ApiError> {
    let is_several =
        |peer: &&String| peer.contains(['.', ':']) && peer.contains([',', '-']) && !peer.contains('=');
    for rule in asked.into_iter().flat_map(|list| &list.rules) {
        let (what, value, remedy) = match rule.peers.iter().find(is_several) {
            Some(peer) => (
                "peer",
                peer,
                "give each address as a peer of its own, and a range as CIDRs",
            ),
            None if rule.service.contains(',') => ("service", &rule.service, "add a rule for each service"),
            None => continue,
        };
        return Err(invalid(
            field,
            format!("invalid {what} {}: {remedy}", quoted(value)),
        ));
    }
    Ok(())
}

fn checked_rules(
    state: &State,
    field: &str,
    asked: Option<&FirewallRules>,
) -> Result<Option<FirewallRules>, ApiError> {
    let Some(asked) = asked else { return Ok(None) };
    let mut rules = Vec::new();
    for rule in &asked.rules {
        check_limit(
            field,
            rule.peers.len(),
            PEERS_MAX,
            "peers in one rule",
            "use labels or larger CIDRs",
        )?;
        let parsed = match state.feature_level() >= CONNECT_PEERS {
            true => Rule::try_from(rule),
            false => Rule::parse(rule, Peer::parse_without_connect),
        };
        let parsed = parsed.map_err(|fault| fault.field(field))?;
        let rule = FirewallRule::from(&parsed);
        let may_be_tcp = matches!(parsed.service, Service::Any | Service::Tcp(..));
        if !may_be_tcp && rule.peers.iter().any(|peer| peer == CONNECT) {
            let message = format!(
                "the peer connect opens only TCP connections, so it never matches {}; use a TCP service, or remove this peer from the rule",
                quoted(&rule.service)
            );
            return Err(invalid(field, message));
        }
        if !rules.contains(&rule) {
            rules.push(rule);
        }
    }
    Ok(Some(FirewallRules { rules }))
}

fn check_limit(field: &str, count: usize, max: usize, what: &str, remedy: &str) -> Result<(), ApiError> {
    if count <= max {
        return Ok(());
    }
    Err(invalid(
        field,
        format!("{count} {what} are too many, at most {max} are allowed; {remedy}"),
    ))
}
