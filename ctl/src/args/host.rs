//! `ctl host …` and `ctl maintenance …`

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use drover_proto::v1;

use crate::units::parse_duration;

/// What `ctl maintenance run --help` ends with.
const MAINTENANCE_HELP: &str = "\
The first failure stops the run; the same command continues it.

Example:
  ctl maintenance run --exec 'ssh root@$DROVER_ADDRESS \\
    \"apt-get -y upgrade && systemd-run --on-active=2 systemctl reboot\"'";

/// `ctl host …`
#[derive(Debug, Subcommand)]
pub enum HostCommand {
    /// List hosts
    #[command(alias = "ls")]
    List,
    /// Show a host
    Show {
        /// Name of the host
        host: String,
    },
    /// Check a host for configuration and performance problems and suggest fixes; exit with 1 if a check fails
    Check {
        /// Name of the host [default: all hosts]
        host: Option<String>,
        /// Also list the checks that have passed
        #[arg(long)]
        all: bool,
    },
    /// Enable NAT and VXLAN networks on this host; restarts its agent
    EnableTunnels {
        /// Tunnel endpoint address [default: address of the agent]
        #[arg(long, value_name = "IP")]
        address: Option<IpAddr>,
    },
    /// Confirm that a lost host is powered off, so that its VMs can start on other hosts
    ConfirmOff {
        /// Name of the host
        host: String,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Change the labels of a host, or the BMC that powers it off when it is lost
    Set(SetHostArgs),
    /// Remove a host permanently; its identity is no longer accepted
    Remove {
        /// Name of the host
        host: String,
    },
    /// Place no new VMs on a host; its VMs stay
    Cordon {
        /// Name of the host
        host: String,
        /// Reason, shown with the host
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// Allow new VMs on a host again
    Uncordon {
        /// Name of the host
        host: String,
    },
    /// Cordon a host and migrate its VMs away, before a restart or power-off
    Drain(DrainArgs),
    /// End the maintenance of a drained host and migrate its VMs back
    Restore {
        /// Name of the host
        host: String,
        /// Migrate only these VMs back
        #[arg(long, value_name = "VM", num_args = 1.., conflicts_with = "none")]
        only: Vec<String>,
        /// Migrate no VMs back
        #[arg(long)]
        none: bool,
        /// Do not wait until the VMs are back
        #[arg(long)]
        no_wait: bool,
    },
    /// Release a host from quarantine
    Release {
        /// Name of the host
        host: String,
    },
}

/// `ctl maintenance …`
#[derive(Debug, Subcommand)]
pub enum MaintenanceCommand {
    /// Drain each host, run a command for it, wait until it is up, and migrate its VMs back
    #[command(after_help = MAINTENANCE_HELP)]
    Run(MaintenanceArgs),
}

/// `ctl maintenance run …`
#[derive(Debug, Args)]
pub struct MaintenanceArgs {
    /// Command for each drained host, run by `sh -c` on this machine with $DROVER_HOST (name) and $DROVER_ADDRESS
    #[arg(long, value_name = "COMMAND")]
    pub exec: String,
    /// Hosts, in this order [default: all]
    #[arg(long, value_delimiter = ',', value_name = "HOST,…")]
    pub hosts: Vec<String>,
    /// Only hosts with this label (see `ctl host set`)
    #[arg(long, value_name = "KEY=VALUE", conflicts_with = "hosts")]
    pub label: Option<String>,
    /// Number of hosts at a time, 1 to 64; a host that also runs a controller is maintained alone
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=64), default_value_t = 1, value_name = "N")]
    pub parallel: u32,
    /// If a VM cannot be migrated: fail, wait or stop, as in `ctl host drain`
    #[arg(long, value_enum, hide_possible_values = true, value_name = "ACTION")]
    pub on_stuck: Option<OnStuck>,
    /// Time to wait for a reboot to begin; a host that stays up longer counts as not rebooted
    #[arg(long, value_parser = parse_duration, default_value = "20s", value_name = "DURATION")]
    pub settle: Duration,
    /// Timeout for the command, and for the host to be up again
    #[arg(long, value_parser = parse_duration, default_value = "60m", value_name = "DURATION")]
    pub timeout: Duration,
    /// Discard an unfinished run and start this one
    #[arg(long)]
    pub anew: bool,
}

/// `ctl host drain …`
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// Name of the host
    pub host: String,
    /// Show the target host of each VM; do not drain
    #[arg(long, conflicts_with_all = ["abort", "deadline", "on_stuck", "no_wait"])]
    pub dry_run: bool,
    /// Abort the drain; the host stays cordoned
    #[arg(long, conflicts_with_all = ["deadline", "on_stuck", "no_wait"])]
    pub abort: bool,
    /// Fail the drain after this time [default: 30m]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub deadline: Option<Duration>,
    /// If a VM cannot be migrated: migrate the others and `fail` (default), retry (`wait`) until the deadline, or shut the guest down
    /// (`stop`) and start the VM elsewhere
    #[arg(long, value_enum, hide_possible_values = true, value_name = "ACTION")]
    pub on_stuck: Option<OnStuck>,
    /// Reason, shown with the host
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
    /// Do not wait until the host is drained
    #[arg(long)]
    pub no_wait: bool,
}

/// What a drain does with a VM that cannot be migrated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OnStuck {
    /// Migrate the others, then fail the drain
    Fail,
    /// Retry until the deadline
    Wait,
    /// Shut the guest down and start the VM elsewhere
    Stop,
}

impl From<OnStuck> for v1::OnStuck {
    fn from(on_stuck: OnStuck) -> Self {
        match on_stuck {
            OnStuck::Fail => Self::Fail,
            OnStuck::Wait => Self::Wait,
            OnStuck::Stop => Self::Stop,
        }
    }
}

/// `ctl host set`
#[derive(Clone, Debug, Args)]
#[command(group(clap::ArgGroup::new("change").required(true).multiple(true)))]
pub struct SetHostArgs {
    /// Name of the host
    pub host: String,
    /// Set a label, e.g. rack=a; can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", group = "change")]
    pub labels: Vec<String>,
    /// Remove the label with this key; can be repeated
    #[arg(long = "no-label", value_name = "KEY", group = "change")]
    pub remove: Vec<String>,
    /// Set the BMC (Redfish) that powers the host off when it is lost, before its VMs start elsewhere
    #[arg(long, value_name = "URL", group = "change", requires = "bmc_credentials")]
    pub bmc: Option<String>,
    /// File with USER:PASSWORD for the BMC
    #[arg(long, value_name = "FILE", requires = "bmc")]
    pub bmc_credentials: Option<PathBuf>,
    /// Certificate of the BMC or of its CA; required for https
    #[arg(long, value_name = "FILE", requires = "bmc")]
    pub bmc_certificate: Option<PathBuf>,
    /// Remove the BMC
    #[arg(long, group = "change", conflicts_with = "bmc")]
    pub no_bmc: bool,
}
