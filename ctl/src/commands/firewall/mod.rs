//! `ctl firewall create|set|list|show|delete|explain`.

mod lists;
mod rules;

use std::collections::BTreeSet;

use clap::{ArgGroup, Args, Subcommand};
use drover_proto::firewall::Service;
use drover_proto::{ApiError, Code, rpc, v1};
use drover_views::{FirewallExplanationView, FirewallPolicyView, FirewallStatusView};

use self::lists::{Services, parse_services};
use self::rules::RuleArgs;
use super::Session;
use crate::confirm::Consent;
use crate::failure::{CliError, Result};
use crate::view::firewall::{PolicyWithStatus, explanation, summary};

const RULES_HELP: &str = "\
SERVICE is tcp/22, udp/5000-5010, tcp, udp, icmp, ip/112, any, or a list such as tcp/80,443.
PEER is an IP address, a CIDR, labels of VMs in the same network, or connect for `ctl vm connect --tcp`.
Addresses can also be a list, a range such as 10.0.0.5-10.0.0.20, or @FILE with one on each line.
Example: ctl firewall create db --vms tier=db --allow-in tcp/5432 --from tier=web";

/// `ctl firewall …`
#[derive(Debug, Subcommand)]
pub enum FirewallCommand {
    /// Create a policy for the VMs with certain labels
    #[command(after_help = RULES_HELP)]
    Create(CreateArgs),
    /// Add and remove rules of a policy; connections that are no longer allowed end
    #[command(after_help = RULES_HELP)]
    Set(SetArgs),
    /// List policies
    #[command(alias = "ls")]
    List,
    /// Show a policy, its VMs and their dropped packets
    Show {
        /// Name of the policy
        policy: String,
    },
    /// Delete a policy; VMs without another one are no longer filtered
    #[command(alias = "rm")]
    Delete {
        /// Name of the policy
        policy: String,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
    },
    /// Show whether the policies allow a connection, and by which rules
    Explain {
        /// VM or IP address that opens the connection, or connect for `ctl vm connect --tcp`
        from: String,
        /// VM, host or IP address that accepts or forwards it
        to: String,
        /// One port or protocol, e.g. tcp/5432 or icmp
        service: String,
    },
}

/// `ctl firewall create …`
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
pub struct CreateArgs {
    /// Name: lower-case letters, digits and '-'
    name: String,
    /// Labels that a VM must all have, e.g. tier=db or env=prod,tier=db
    #[arg(long, value_name = "SELECTOR")]
    vms: String,
    #[command(flatten)]
    rules: RuleArgs,
}

/// `ctl firewall set …`
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
pub struct SetArgs {
    /// Name of the policy
    policy: String,
    /// Replace the labels that a VM must all have
    #[arg(long, group = "change", value_name = "SELECTOR")]
    vms: Option<String>,
    #[command(flatten)]
    rules: RuleArgs,
    /// Remove the inbound rules of this service before adding any; can be repeated
    #[arg(long, group = "change", value_parser = parse_services, value_name = "SERVICE")]
    remove_in: Vec<Services>,
    /// Remove the outbound rules of this service before adding any; can be repeated
    #[arg(long, group = "change", value_parser = parse_services, value_name = "SERVICE")]
    remove_out: Vec<Services>,
    /// Stop filtering inbound connections, and remove their rules
    #[arg(long, group = "change", conflicts_with_all = ["allow_in", "deny_in", "remove_in"])]
    open_in: bool,
    /// Stop filtering outbound connections, and remove their rules
    #[arg(long, group = "change", conflicts_with_all = ["allow_out", "deny_out", "remove_out"])]
    open_out: bool,
}

/// `ctl firewall …`
pub async fn run(session: &Session, command: FirewallCommand) -> Result<()> {
    let (client, request_id) = (&session.client, String::new());
    match command {
        FirewallCommand::Create(CreateArgs { name, vms, rules }) => {
            let mut policy = v1::FirewallPolicy {
                name,
                vms,
                ..Default::default()
            };
            rules.add_to(&mut policy);
            let policy = Some(policy);
            let request = v1::CreateFirewallPolicyRequest { request_id, policy };
            let view = FirewallPolicyView::from(client.ask::<rpc::CreateFirewallPolicy>(request).await?);
            session.out.done(&view, &summary(&view, "created"))
        }
        FirewallCommand::Set(args) => {
            let current = find(session, &args.policy).await?;
            let policy = Some(changed(current, args)?);
            let request = v1::SetFirewallPolicyRequest { request_id, policy };
            let view = FirewallPolicyView::from(client.ask::<rpc::SetFirewallPolicy>(request).await?);
            session.out.done(&view, &summary(&view, "changed"))
        }
        FirewallCommand::List => {
            let all = client
                .ask::<rpc::ListFirewallPolicies>(Default::default())
                .await?;
            session.out.list_as(all.policies, FirewallPolicyView::from)
        }
        FirewallCommand::Show { policy: name } => {
            let policy = find(session, &name).await?.into();
            let request = v1::ListFirewallStatusRequest {
                policy: name,
                vm: String::new(),
            };
            let vms = client.ask::<rpc::ListFirewallStatus>(request).await?.vms;
            let status = vms.into_iter().map(FirewallStatusView::from).collect();
            session.out.show(&PolicyWithStatus { policy, status })
        }
        FirewallCommand::Delete {
            policy: name,
            consent,
        } => {
            consent.ask_final(&format!("Delete firewall policy {name}"))?;
            let request = v1::DeleteFirewallPolicyRequest { request_id, name };
            let view = FirewallPolicyView::from(client.ask::<rpc::DeleteFirewallPolicy>(request).await?);
            session.out.done(&view, &format!("{} deleted", view.name))
        }
        FirewallCommand::Explain { from, to, service } => {
            let request = v1::ExplainFirewallRequest { from, to, service };
            let view = FirewallExplanationView::from(client.ask::<rpc::ExplainFirewall>(request).await?);
            session.out.done(&view, &explanation(&view))
        }
    }
}

async fn find(session: &Session, name: &str) -> Result<v1::FirewallPolicy> {
    let all = session
        .client
        .ask::<rpc::ListFirewallPolicies>(Default::default());
    let found = all.await?.policies.into_iter().find(|policy| policy.name == name);
    found.ok_or_else(|| {
        let message = format!("firewall policy {name:?} not found");
        CliError::from(ApiError::new(Code::FirewallPolicyNotFound, message).field("name"))
    })
}

/// Keeps the revision, so that the cluster refuses to overwrite somebody else's change.
fn changed(mut policy: v1::FirewallPolicy, args: SetArgs) -> Result<v1::FirewallPolicy> {
    for (word, direction, opens, removed) in [
        ("inbound", &mut policy.inbound, args.open_in, args.remove_in),
        ("outbound", &mut policy.outbound, args.open_out, args.remove_out),
    ] {
        if opens {
            *direction = None;
        }
        let removed: BTreeSet<String> = removed.iter().flatten().map(Service::to_string).collect();
        for service in removed {
            let rules = &mut direction.get_or_insert_default().rules;
            if !rules.iter().any(|rule| rule.service == service) {
                let name = &args.policy;
                return Err(CliError::usage(format!(
                    "{name} has no {word} rule for {service}; `ctl firewall show {name}` lists its rules"
                )));
            }
            rules.retain(|rule| rule.service != service);
        }
    }
    args.rules.add_to(&mut policy);
    if let Some(vms) = args.vms {
        policy.vms = vms;
    }
    policy.members.clear();
    policy.also_allowed.clear();
    policy.warnings.clear();
    Ok(policy)
}
