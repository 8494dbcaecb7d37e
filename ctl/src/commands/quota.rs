//! `ctl quota set|list|delete`.

use clap::{ArgGroup, Args, Subcommand};
use drover_proto::{rpc, v1};
use drover_views::requests::QuotaChange;
use drover_views::{QuotaView, units};

use super::Session;
use crate::failure::Result;
use crate::output::Tabular;
use crate::units::parse_mib;

/// `ctl quota …`
#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// Create a team's quota, or change some of its limits
    Set(SetQuotaArgs),
    /// List quotas and their usage
    #[command(alias = "ls")]
    List,
    /// Remove all limits of a team
    #[command(alias = "rm")]
    Delete {
        /// Label of the team, e.g. team=web
        label: String,
    },
}

/// `ctl quota set …`
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("limits").required(true).multiple(true))]
pub struct SetQuotaArgs {
    /// Label of the team, e.g. team=web
    label: String,
    /// vCPUs of all its VMs, including stopped ones; `none` for no limit
    #[arg(long, group = "limits", value_parser = parse_count, value_name = "COUNT")]
    vcpus: Option<Limit>,
    /// Memory of all its VMs, including stopped ones, e.g. 64G; `none` for no limit
    #[arg(long, group = "limits", value_parser = parse_size, value_name = "SIZE")]
    memory: Option<Limit>,
    /// Provisioned size of its volumes and snapshots, e.g. 2T; `none` for no limit
    #[arg(long, group = "limits", value_parser = parse_size, value_name = "SIZE")]
    storage: Option<Limit>,
}

/// `None`: no limit.
#[derive(Clone, Copy, Debug)]
struct Limit(Option<u64>);

fn parse_count(text: &str) -> std::result::Result<Limit, String> {
    match text.parse::<u64>() {
        Ok(count) if count > 0 => Ok(Limit(Some(count))),
        _ if text == "none" => Ok(Limit(None)),
        _ => Err("expected a positive number, or none".to_owned()),
    }
}

fn parse_size(text: &str) -> std::result::Result<Limit, String> {
    if text == "none" {
        return Ok(Limit(None));
    }
    parse_mib(text).map(|mib| Limit(Some(mib)))
}

/// `ctl quota …`
pub async fn run(session: &Session, command: QuotaCommand) -> Result<()> {
    let (client, out) = (&session.client, session.out);
    match command {
        QuotaCommand::Set(args) => {
            let change = QuotaChange {
                label: args.label,
                vcpus: args.vcpus.map(|limit| limit.0),
                memory_mib: args.memory.map(|limit| limit.0),
                storage_mib: args.storage.map(|limit| limit.0),
            };
            let view = QuotaView::from(client.ask::<rpc::SetQuota>(change.into_request()?).await?);
            let cells = view.row();
            let sentence = format!(
                "quota of {} set; vCPUs: {}, memory: {}, storage: {}",
                view.label, cells[1], cells[2], cells[3]
            );
            out.done(&view, &sentence)
        }
        QuotaCommand::List => {
            let quotas = client.ask::<rpc::ListQuotas>(Default::default()).await?.quotas;
            out.list_as(quotas, QuotaView::from)
        }
        QuotaCommand::Delete { label } => {
            let request = v1::DeleteQuotaRequest {
                request_id: String::new(),
                label,
            };
            let view = QuotaView::from(client.ask::<rpc::DeleteQuota>(request).await?);
            out.done(&view, &format!("quota of {} deleted", view.label))
        }
    }
}

impl Tabular for QuotaView {
    const HEAD: &'static [&'static str] = &["LABEL", "VCPUS", "MEMORY", "STORAGE"];

    fn id(&self) -> &str {
        &self.label
    }

    fn row(&self) -> Vec<String> {
        let size = |mib: u64| units::bytes(mib.saturating_mul(1 << 20));
        vec![
            self.label.clone(),
            usage(self.used_vcpus, self.vcpus, |count| count.to_string()),
            usage(self.used_memory_mib, self.memory_mib, size),
            usage(self.used_storage_mib, self.storage_mib, size),
        ]
    }
}

/// `3 of 8`
fn usage(used: u64, limit: Option<u64>, shown: impl Fn(u64) -> String) -> String {
    match limit {
        Some(limit) => format!("{} of {}", shown(used), shown(limit)),
        None => format!("{} (no limit)", shown(used)),
    }
}
