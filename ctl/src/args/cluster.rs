//! `ctl cluster …`

use std::path::PathBuf;

use clap::Subcommand;

use super::{InitArgs, JoinTokenArgs, PolicyCommand};

/// `ctl cluster …`
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Set this machine up as the first member of a new cluster
    Init(InitArgs),
    /// Print a `ctl join` command to run on a new machine
    JoinToken(JoinTokenArgs),
    /// Show the controllers, and whether all VMs could restart if a host was lost
    Status,
    /// Change the placement policy
    #[command(subcommand)]
    Set(PolicyCommand),
    /// Save the controllers' state to a file, to recover if all controllers are lost
    Backup {
        /// File to create
        file: PathBuf,
        /// Accept the state of any controller, even without a leader
        #[arg(long)]
        stale: bool,
    },
    /// Restore a backup into a newly formed cluster; VMs keep running
    Restore {
        /// File written by `ctl cluster backup`
        #[arg(required_unless_present = "end")]
        file: Option<PathBuf>,
        /// Stop waiting for hosts that have not reported their VMs; they count as lost
        #[arg(long, conflicts_with = "file")]
        end: bool,
    },
}
