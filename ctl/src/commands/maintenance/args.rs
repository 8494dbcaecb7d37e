//! The command line of `ctl maintenance`.

use std::time::Duration;

use clap::{Args, Subcommand};
use drover_views::OnStuck;

use crate::units::parse_duration;

/// What `ctl maintenance run --help` ends with.
const MAINTENANCE_HELP: &str = "\
The first failure stops the run; the same command continues it.

Example:
  ctl maintenance run --exec 'ssh root@$DROVER_ADDRESS \\
    \"apt-get update && apt-get -y --with-new-pkgs upgrade &&
     systemd-run --on-active=2 --timer-property=AccuracySec=1s systemctl reboot\"'";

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
    /// Hosts, in this order [default: all, those with a Ceph monitor first]
    #[arg(long, value_delimiter = ',', value_name = "HOST,…")]
    pub hosts: Vec<String>,
    /// Only hosts with this label (see `ctl host set`)
    #[arg(long, value_name = "KEY=VALUE", conflicts_with = "hosts")]
    pub label: Option<String>,
    /// Number of hosts at a time, 1 to 64; a host that also runs a controller or Ceph is maintained alone
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=64), default_value_t = 1, value_name = "N")]
    pub parallel: u32,
    /// If a VM cannot be migrated: fail, wait or stop, as in `ctl host drain`
    #[arg(long, value_enum, hide_possible_values = true, value_name = "ACTION")]
    pub on_stuck: Option<OnStuck>,
    /// Do not wait until Ceph can do without each host; the run may then stop all writes to Ceph
    #[arg(long)]
    pub ignore_ceph: bool,
    /// Time to wait for a reboot to begin; a host that stays up longer counts as not rebooted
    #[arg(long, value_parser = parse_duration, default_value = "20s", value_name = "DURATION")]
    pub settle: Duration,
    /// Timeout for the command, and for the host to be up again
    #[arg(long, value_parser = parse_duration, default_value = "60m", value_name = "DURATION")]
    pub timeout: Duration,
    /// Discard an unfinished run and start this one
    #[arg(long)]
    pub anew: bool,
    /// Show what the drain of each host would do now, with its side effects; change nothing
    #[arg(long)]
    pub dry_run: bool,
}
