//! `ctl pool …`

use std::path::PathBuf;

use clap::Subcommand;

/// `ctl pool …`
#[derive(Debug, Subcommand)]
pub enum PoolCommand {
    /// Initialize a folder on this host as a pool; needed only if `ctl host show` says so
    Init {
        /// Folder of the pool, as in the agent's configuration
        folder: PathBuf,
        /// Name of the pool
        #[arg(long)]
        name: String,
        /// ID of the cluster, as in the agent's configuration
        #[arg(long, value_name = "ID")]
        cluster: String,
    },
}
