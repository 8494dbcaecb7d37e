//! `ctl dev …`

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::parse::parse_image;
use crate::units::parse_duration;

/// `ctl dev …`
#[derive(Debug, Subcommand)]
pub enum DevCommand {
    /// Start the cluster, or restart its stopped processes
    Up {
        /// Folder of the cluster
        #[command(flatten)]
        dir: StateDir,
        /// Copy an image to all hosts; can be repeated
        #[arg(long = "image", value_name = "NAME=PATH", value_parser = parse_image)]
        images: Vec<NamedImage>,
        /// Do not add the Linux guest, whose kernel is downloaded once
        #[arg(long)]
        no_linux: bool,
        /// Emulate the hosts even if /dev/kvm works [default: only without /dev/kvm]
        #[arg(long)]
        emulate: bool,
        /// Fail if the cluster is not ready after this time
        #[arg(long, value_parser = parse_duration, default_value = "90s", value_name = "DURATION")]
        timeout: Duration,
    },
    /// Stop the VMs, hosts and controllers
    Down {
        /// Folder of the cluster
        #[command(flatten)]
        dir: StateDir,
        /// Also delete the cluster's folder
        #[arg(long)]
        purge: bool,
    },
    /// Show the cluster's processes
    Status {
        /// Folder of the cluster
        #[command(flatten)]
        dir: StateDir,
    },
    /// Run a program on the emulated hosts, in the cluster's folder there
    Exec {
        /// Folder of the cluster
        #[command(flatten)]
        dir: StateDir,
        /// Program with arguments, from busybox, e.g. `tail host1/daemon.log`
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        program: Vec<String>,
    },
    /// Start, stop or show only agents and VMMs; run by `ctl dev` on the emulated hosts
    #[command(hide = true)]
    Hosts {
        /// Folder of the cluster
        #[command(flatten)]
        dir: StateDir,
        /// Action
        #[command(subcommand)]
        command: HostsCommand,
    },
}

/// `ctl dev hosts …`
#[derive(Clone, Copy, Debug, Subcommand)]
pub enum HostsCommand {
    /// Start the agents that are not running
    Up,
    /// Stop the agents, then the VMMs
    Down,
    /// Show agents and VMMs
    Status,
}

/// Where the development cluster is.
#[derive(Clone, Debug, Args)]
pub struct StateDir {
    /// Folder of the cluster [default: $XDG_STATE_HOME/drover/dev or ~/.local/state/drover/dev]
    #[arg(long, env = crate::context::DEV_DIR_VAR, hide_env_values = true, value_name = "DIR")]
    pub state_dir: Option<PathBuf>,
}

/// `--image NAME=PATH`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedImage {
    /// The name by which VMs refer to it.
    pub name: String,
    /// The file to copy.
    pub path: PathBuf,
}
