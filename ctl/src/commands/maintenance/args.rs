//! The command line of `ctl maintenance`.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use drover_views::OnStuck;
use drover_views::requests::MaintenanceOptions;

use crate::commands::calendar::{Days, parse_time, parse_weekdays};
use crate::units::{parse_duration, parse_up_to_days, to_ms};

/// What `ctl maintenance run --help` ends with.
const RUN_HELP: &str = "\
The first failure pauses the run. A run with --update continues without ctl, and after a pause with
`ctl maintenance resume`. A run with --exec pauses without ctl; the same command continues it.

Examples:
  ctl maintenance run --update
  ctl maintenance run --exec 'ssh root@$DROVER_ADDRESS \\
    \"apt-get update && apt-get -y --with-new-pkgs upgrade &&
     systemd-run --on-active=2 --timer-property=AccuracySec=1s systemctl reboot\"'";

/// `ctl maintenance …`
#[derive(Debug, Subcommand)]
pub enum MaintenanceCommand {
    /// Drain each host, update it or run a command for it, and migrate its VMs back
    #[command(after_help = RUN_HELP)]
    Run(RunArgs),
    /// Show a run and the schedule
    Status {
        /// Number of the run [default: the newest]
        run: Option<u64>,
    },
    /// List the last runs
    #[command(alias = "ls")]
    List,
    /// Pause the run; steps that have begun continue
    Pause,
    /// Resume the paused run, and repeat its failed steps
    Resume {
        /// Go on without these hosts, and leave them as they are
        #[arg(long, value_delimiter = ',', value_name = "HOST,…")]
        skip: Vec<String>,
        /// Do not wait for the end of the run
        #[arg(long)]
        no_wait: bool,
    },
    /// End the run; a host that it has drained stays cordoned
    Abort,
    /// Show, set or remove the schedule of runs with --update
    Schedule(ScheduleArgs),
}

/// `ctl maintenance run …`
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("work").required(true)))]
pub struct RunArgs {
    /// Let each host install its distribution's updates, and reboot if it needs to
    #[arg(long, group = "work")]
    pub update: bool,
    /// Command for each drained host, run by `sh -c` on this machine with $DROVER_HOST (name) and $DROVER_ADDRESS
    #[arg(long, value_name = "COMMAND", group = "work", conflicts_with_all = ["with_drover", "no_wait"])]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub exec: Option<String>,
    /// Options of the run
    #[command(flatten)]
    pub options: OptionsArgs,
    /// With --exec: time to wait for a reboot to begin; a host that stays up longer counts as not rebooted
    #[arg(long, value_parser = parse_duration, default_value = "20s", value_name = "DURATION", conflicts_with = "update")]
    pub settle: Duration,
    /// Abort a paused run and start this one
    #[arg(long)]
    pub anew: bool,
    /// Show what the drain of each host would do now, with its side effects; change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// With --update: do not wait for the end of the run
    #[arg(long)]
    pub no_wait: bool,
}

/// `ctl maintenance schedule …`
#[derive(Debug, Args)]
#[command(mut_group("OptionsArgs", |options| options.requires("time")))]
pub struct ScheduleArgs {
    /// Start runs at this time of day, e.g. 03:00; replaces the whole schedule
    #[arg(long = "at", value_parser = parse_time, value_name = "HH:MM")]
    pub time: Option<String>,
    /// Days of the week, e.g. sat,sun or mon..fri [default: every day]
    #[arg(long, value_delimiter = ',', value_parser = parse_weekdays, requires = "time")]
    pub days: Option<Vec<Days>>,
    /// Time zone, e.g. Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE", requires = "time")]
    pub time_zone: Option<String>,
    /// Drain no further host this long after the scheduled time [default: 4h]
    #[arg(long, value_parser = parse_up_to_days::<7>, value_name = "DURATION", requires = "time")]
    pub window: Option<Duration>,
    /// Options of the runs
    #[command(flatten)]
    pub options: OptionsArgs,
    /// Remove the schedule
    #[arg(long, conflicts_with_all = ["time", "days", "time_zone", "window", "OptionsArgs"])]
    pub off: bool,
}

/// The options that `run` and `schedule` share.
#[derive(Debug, Args)]
pub struct OptionsArgs {
    /// Hosts, in this order [default: all, those with a Ceph monitor first]
    #[arg(long, value_delimiter = ',', value_name = "HOST,…")]
    pub hosts: Vec<String>,
    /// Only hosts with this label (see `ctl host set`)
    #[arg(long, value_name = "KEY=VALUE", conflicts_with = "hosts")]
    pub label: Option<String>,
    /// Leave these hosts alone, and go on even if they are down or drained
    #[arg(long, value_delimiter = ',', value_name = "HOST,…")]
    pub skip: Vec<String>,
    /// Number of hosts at a time, 1 to 64; a host that also runs a controller or Ceph is maintained alone
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=64), default_value_t = 1, value_name = "N")]
    pub parallel: u32,
    /// If a VM cannot be migrated: fail, wait or stop, as in `ctl host drain`
    #[arg(long, value_enum, hide_possible_values = true, value_name = "ACTION")]
    pub on_stuck: Option<OnStuck>,
    /// Do not wait until Ceph can do without each host; the run may then stop all writes to Ceph
    #[arg(long)]
    pub ignore_ceph: bool,
    /// Give each updated host the VMs of the next one, so that most VMs migrate only once
    #[arg(long, conflicts_with = "parallel")]
    pub rotate: bool,
    /// Also update Drover's own packages, on the controllers' machines first
    #[arg(long)]
    pub with_drover: bool,
    /// Time limit of each download, installation, command and reboot
    #[arg(long, value_parser = parse_duration, default_value = "60m", value_name = "DURATION")]
    pub timeout: Duration,
}

impl From<&OptionsArgs> for MaintenanceOptions {
    fn from(args: &OptionsArgs) -> Self {
        Self {
            hosts: Some(args.hosts.clone()),
            label: args.label.clone(),
            skip: Some(args.skip.clone()),
            parallel: Some(args.parallel),
            on_stuck: args.on_stuck,
            ignore_ceph: Some(args.ignore_ceph),
            rotate: Some(args.rotate),
            with_drover: Some(args.with_drover),
            timeout_ms: Some(to_ms(args.timeout)),
        }
    }
}
