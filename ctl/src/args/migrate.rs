//! `ctl migrate …` and `ctl migration …`

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use drover_proto::v1;

use super::WAIT_DEFAULT;
use crate::units::{parse_bandwidth, parse_duration, parse_percent, parse_streams};

/// `ctl migrate …`
#[derive(Debug, Args)]
pub struct MigrateArgs {
    /// Name of the VM
    pub vm: String,
    /// Target host [default: chosen by placement]
    pub host: Option<String>,
    /// Maximum blackout, e.g. 100ms [default: cluster setting]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub max_downtime: Option<Duration>,
    /// Abort the migration after this time; with --allow-postcopy, switch to post-copy
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub deadline: Option<Duration>,
    /// Bandwidth limit in MiB per second or with a unit, e.g. 1.5G (1G = 1GB = 1024 MiB)
    #[arg(long, value_parser = parse_bandwidth, value_name = "SIZE")]
    pub bandwidth: Option<u64>,
    /// Throttle the vCPUs by at most this percentage (1 to 99) if the migration does not converge
    /// [default: abort instead]
    #[arg(long, value_parser = parse_percent, value_name = "PERCENT")]
    pub throttle: Option<u32>,
    /// Switch to post-copy if the migration does not converge. If the source or the network fails then, the VM is lost
    #[arg(long)]
    pub allow_postcopy: bool,
    /// Number of TCP streams for pages, 1 to 16 [default: automatic]
    #[arg(long, value_parser = parse_streams, value_name = "N")]
    pub streams: Option<u32>,
    /// Compress pages: auto, off, lz4 or zstd
    #[arg(long, value_enum, hide_possible_values = true, default_value_t = Compression::Auto, value_name = "METHOD")]
    pub compression: Compression,
    /// Send pages unencrypted, if the cluster allows it
    #[arg(long)]
    pub plaintext: bool,
    /// Check whether the VM can migrate and estimate duration and blackout; do not migrate
    #[arg(long, conflicts_with = "detach")]
    pub dry_run: bool,
    /// Do not wait until the migration has ended
    #[arg(long)]
    pub detach: bool,
}

/// How pages are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Compression {
    /// If it is faster than sending pages uncompressed
    Auto,
    /// Never
    Off,
    /// Always with LZ4
    Lz4,
    /// Always with Zstandard
    Zstd,
}

impl From<Compression> for v1::Compression {
    fn from(compression: Compression) -> Self {
        match compression {
            Compression::Auto => Self::Auto,
            Compression::Off => Self::Off,
            Compression::Lz4 => Self::Lz4,
            Compression::Zstd => Self::Zstd,
        }
    }
}

/// `ctl migration …`
#[derive(Debug, Subcommand)]
pub enum MigrationCommand {
    /// List migrations, newest first
    #[command(alias = "ls")]
    List {
        /// Only migrations of this VM
        #[arg(long)]
        vm: Option<String>,
        /// Only migrations from or to this host
        #[arg(long)]
        host: Option<String>,
        /// Only migrations in this state: active, ended, done or aborted
        #[arg(long, value_enum, hide_possible_values = true)]
        state: Option<MigrationState>,
    },
    /// Show a migration and its receipt
    Show {
        /// ID of the migration, e.g. m1
        id: String,
        /// Show the progress until the migration ends, and exit with its exit code; Ctrl-C only stops watching
        #[arg(short, long)]
        follow: bool,
    },
    /// Switch a migration that was started with --allow-postcopy to post-copy now
    Postcopy {
        /// ID of the migration, e.g. m1
        id: String,
    },
    /// Cancel a migration and wait until it has ended; the VM stays on its host
    Cancel {
        /// ID of the migration, e.g. m1
        id: String,
        /// Do not wait until the migration has ended
        #[arg(long)]
        no_wait: bool,
        /// Stop waiting after this time
        #[arg(long, value_parser = parse_duration, default_value = WAIT_DEFAULT, value_name = "DURATION")]
        timeout: Duration,
    },
}

/// How far a migration is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum MigrationState {
    /// In progress
    Active,
    /// Done or aborted
    Ended,
    /// Done: the VM runs on the target
    Done,
    /// Aborted: the VM stayed on the source
    Aborted,
}
