//! One file a noun: what each command asks of the cluster and how it waits for the end.

pub mod audit;
pub mod backup;
mod bar;
pub mod ca;
mod change;
mod cloud;
mod connect;
pub mod console;
pub mod controller;
mod devices;
pub mod drain;
mod dry_run;
pub mod events;
mod follow;
pub mod host;
pub mod host_check;
pub mod image;
pub mod maintenance;
mod memory;
pub mod migrate;
pub mod network;
pub mod objects;
pub mod password;
pub mod placement;
pub mod pool;
mod progress;
mod snapshot;
mod terminal;
pub mod token;
pub mod upgrade;
pub mod user;
pub mod vm;
pub mod volume;

use std::time::{Duration, Instant};

use crate::args::Global;
use crate::client::Client;
use crate::context::{self, Context};
use crate::failure::Result;
use crate::output::Output;
use crate::setup::root_context;

/// How often a state that is waited for is asked for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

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
        let out = Output {
            format: global.output,
            quiet: global.quiet,
        };
        let mut context = Context::load(&path, token)?;
        if path.as_os_str() == context::MACHINE_CONTEXT {
            root_context::refresh(&mut context, out).await?;
        }
        let client = Client::new(&context)?;
        Ok(Self { client, out })
    }
}

/// Keeps a long poll that came back empty-handed at once from becoming a busy loop.
async fn not_too_soon(asked: Instant) {
    tokio::time::sleep(POLL_INTERVAL.saturating_sub(asked.elapsed())).await;
}
