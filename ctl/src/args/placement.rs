//! Placement: rules of a VM, the cluster's policy, `ctl placement …`

use clap::{Args, Subcommand, ValueEnum};
use drover_proto::v1::{PlacementRule, PlacementRuleKind};

/// Heading of the options for placement and restart.
pub const PLACEMENT: &str = "Placement and restart";

/// The placement rules of a VM.
#[derive(Debug, Default, Args)]
pub struct RuleArgs {
    /// Affinity: same host as the group's other VMs; `GROUP:should` is a preference; can be repeated
    #[arg(long, value_name = "GROUP", value_parser = parse_rule, help_heading = PLACEMENT)]
    pub together: Vec<Named>,
    /// Anti-affinity: different host than the group's other VMs; accepts `:should`; can be repeated
    #[arg(long, value_name = "GROUP", value_parser = parse_rule, help_heading = PLACEMENT)]
    pub apart: Vec<Named>,
    /// Only hosts with this label, e.g. rack=a (see `ctl host set`); accepts `:should`; can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_rule, help_heading = PLACEMENT)]
    pub on: Vec<Named>,
}

/// A group or a label, and whether it is only preferred.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Named {
    name: String,
    preferred: bool,
}

fn parse_rule(text: &str) -> Result<Named, String> {
    let (name, preferred) = match text.split_once(':') {
        None => (text, false),
        Some((name, "should")) => (name, true),
        Some((_, other)) => return Err(format!("invalid suffix \"{other}\", expected \"should\"")),
    };
    if name.is_empty() {
        return Err("missing name, expected NAME or NAME:should".to_owned());
    }
    Ok(Named {
        name: name.to_owned(),
        preferred,
    })
}

impl RuleArgs {
    /// As a request has them.
    pub fn rules(&self) -> Vec<PlacementRule> {
        let rules = |kind: PlacementRuleKind, named: &[Named]| -> Vec<PlacementRule> {
            let rule = |named: &Named| PlacementRule {
                kind: kind.into(),
                name: named.name.clone(),
                preferred: named.preferred,
            };
            named.iter().map(rule).collect()
        };
        [
            rules(PlacementRuleKind::Affinity, &self.together),
            rules(PlacementRuleKind::AntiAffinity, &self.apart),
            rules(PlacementRuleKind::HostLabel, &self.on),
        ]
        .concat()
    }
}

/// `ctl placement …`
#[derive(Debug, Subcommand)]
pub enum PlacementCommand {
    /// Show which hosts are suitable for a VM, and why others are not
    Explain {
        /// Name of the VM
        vm: String,
    },
}

/// `ctl cluster set …`
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Check that all VMs could restart after losing this many hosts
    FailuresToTolerate {
        /// Number of hosts; 0 turns the check off
        hosts: u32,
        /// Refuse starts, resizes and drains that would violate this (admission control)
        #[arg(long)]
        enforce: bool,
    },
    /// Balance the hosts' load automatically
    Balance {
        /// on: balance automatically; off: only by `ctl balance`
        #[arg(hide_possible_values = true)]
        balance: Switch,
    },
}

/// On or off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// Balance automatically
    On,
    /// Balance only by `ctl balance`
    Off,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_a_name_and_perhaps_a_preference() {
        let named = |name: &str, preferred| Named {
            name: name.to_owned(),
            preferred,
        };
        assert_eq!(parse_rule("web"), Ok(named("web", false)));
        assert_eq!(parse_rule("rack=a:should"), Ok(named("rack=a", true)));
        assert!(parse_rule("web:must").unwrap_err().contains("\"must\""));
        assert!(parse_rule(":should").is_err());
    }
}
