//! A file or folder for each subject: its subcommands with their arguments and help texts, and what they ask of the cluster.

pub mod alert;
pub mod audit;
pub mod backup;
pub mod ca;
mod calendar;
pub mod ceph;
pub mod cluster;
pub mod controller;
mod deletion;
pub mod events;
pub mod firewall;
pub mod host;
pub mod image;
pub mod local;
pub mod maintenance;
pub mod migrate;
pub mod network;
mod network_forward;
pub mod notify;
pub mod operation;
pub mod password;
pub mod placement;
pub mod pool;
mod pool_ceph;
mod pool_scan;
pub mod publication;
pub mod quota;
mod silence;
pub mod token;
pub mod top;
pub mod trash;
pub mod user;
pub mod vm;
pub mod volume;
pub mod volume_export;
pub mod volume_move;

use std::path::PathBuf;
use std::time::Instant;

use clap::Args;

use crate::client::Client;
use crate::context::{self, Context};
use crate::failure::Result;
pub use crate::name::parse_name;
use crate::output::{Format, Output};
use crate::setup::root_context;
use crate::wait::POLL_INTERVAL;

/// Heading of the options that every command takes.
const GLOBAL: &str = "Global options";

/// Options that every command takes.
#[derive(Clone, Debug, Args)]
pub struct Global {
    /// Output format: table or json
    #[arg(short, long, value_enum, hide_possible_values = true, default_value_t, global = true, value_name = "FORMAT", help_heading = GLOBAL)]
    pub output: Format,
    /// Print only names in lists, and nothing for actions
    #[arg(short, long, global = true, help_heading = GLOBAL)]
    pub quiet: bool,
    /// Context file [default: this machine's cluster]
    #[arg(long, global = true, env = "DROVER_CONTEXT", hide_env_values = true, value_name = "FILE", help_heading = GLOBAL)]
    pub context: Option<PathBuf>,
}

impl Global {
    /// Where results go, and in which form.
    pub fn out(&self) -> Output {
        Output {
            format: self.output,
            quiet: self.quiet,
        }
    }
}

/// What every command that talks to a cluster needs.
pub struct Session {
    /// The cluster.
    pub client: Client,
    /// Where results go.
    pub out: Output,
}

impl Session {
    /// Finds the context and makes the client.
    pub async fn open(global: &Global) -> Result<Self> {
        let path = context::find(global.context.as_deref())?;
        let token = std::env::var(context::TOKEN_VAR)
            .ok()
            .filter(|token| !token.is_empty());
        let out = global.out();
        let mut context = Context::load(&path, token)?;
        if path.as_os_str() == context::MACHINE_CONTEXT {
            root_context::refresh(&mut context, out).await?;
        }
        let client = Client::new(&context)?;
        Ok(Self { client, out })
    }
}

/// The new list from a repeated option; `None` if the option is absent. One empty value gives the empty list.
fn replacement(values: Vec<String>) -> Option<Vec<String>> {
    (!values.is_empty()).then(|| values.into_iter().filter(|value| !value.is_empty()).collect())
}

/// Keeps a long poll that came back empty-handed at once from becoming a busy loop.
async fn not_too_soon(asked: Instant) {
    tokio::time::sleep(POLL_INTERVAL.saturating_sub(asked.elapsed())).await;
}
