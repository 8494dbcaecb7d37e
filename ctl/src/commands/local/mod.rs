//! `ctl local` and `ctl host keep-running`: the VMs of this host, without controllers, certificate and agent.
//!
//! These commands find the sockets of the VMMs and the keeper in the agent's data folder. Any of those processes may hang, so
//! each call has a time limit.

mod console;
mod host;
pub mod keep_running;
mod list;
mod shutdown;
mod socket;
mod vmm;

use clap::{Args, Subcommand};

pub use self::host::Keeper;
use self::host::{Host, HostArgs};
use crate::commands::vm::console::ConsoleArgs;
use crate::failure::Result;
use crate::output::Output;

/// `ctl local …`
#[derive(Debug, Args)]
pub struct LocalArgs {
    /// The host.
    #[command(flatten)]
    pub host: HostArgs,
    /// The command.
    #[command(subcommand)]
    command: LocalCommand,
}

#[derive(Debug, Subcommand)]
enum LocalCommand {
    /// List the VMs of this host with their leases, and show its keeper
    #[command(alias = "ls")]
    List,
    /// Attach to the serial console of a VM of this host; Ctrl-] detaches
    Console(ConsoleArgs),
    /// Press the power button of VMs of this host, and wait until they are off
    Shutdown(shutdown::ShutdownArgs),
}

/// `ctl local …`
pub async fn run(args: &LocalArgs, out: Output) -> Result<()> {
    let host = Host::read(&args.host)?;
    match &args.command {
        LocalCommand::List => list::run(&host, out).await,
        LocalCommand::Console(args) => console::run(&host, args, out).await,
        LocalCommand::Shutdown(args) => shutdown::run(&host, args, out).await,
    }
}
