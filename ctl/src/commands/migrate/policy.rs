//! The options for a migration policy, which `ctl vm create`, `ctl vm set` and `ctl cluster set` share.

use std::time::Duration;

use clap::{Args, ValueEnum};
use drover_proto::Code;
use drover_views::convergence_advice;
use drover_views::requests::MigrationPolicyChange;

use super::max_downtime_ms;
use crate::failure::{CliError, Result};
use crate::units::{parse_bandwidth_limit, parse_duration, parse_throttle};

const HEADING: &str = "Migration policy";

/// The ids of the options of [`PolicyChangeArgs`].
pub const POLICY_OPTIONS: [&str; 6] = [
    "max_downtime",
    "migration_throttle",
    "allow_postcopy",
    "no_postcopy",
    "migration_bandwidth",
    "reset_migration_policy",
];

/// The settings of a migration policy.
#[derive(Debug, Args)]
pub struct PolicyArgs {
    /// Maximum blackout of a migration, e.g. 300ms
    #[arg(long, value_parser = parse_duration, value_name = "DURATION", help_heading = HEADING)]
    max_downtime: Option<Duration>,
    /// Throttle the vCPUs by at most this percentage (1 to 99) if a migration does not converge, or off. By default only
    /// drains and evacuations throttle
    #[arg(long, value_parser = parse_throttle, value_name = "PERCENT", help_heading = HEADING)]
    migration_throttle: Option<u32>,
    /// Switch to post-copy if a migration does not converge. If the source fails then, the VM is lost
    #[arg(long, help_heading = HEADING)]
    allow_postcopy: bool,
    /// Forbid post-copy
    #[arg(long, conflicts_with = "allow_postcopy", help_heading = HEADING)]
    no_postcopy: bool,
    /// Bandwidth limit of each migration in MiB per second or with a unit, e.g. 1.5G, or unlimited
    #[arg(long, value_parser = parse_bandwidth_limit, value_name = "SIZE", help_heading = HEADING)]
    migration_bandwidth: Option<u64>,
}

/// Settings of a migration policy to set and to reset.
#[derive(Debug, Args)]
pub struct PolicyChangeArgs {
    #[command(flatten)]
    set: PolicyArgs,
    /// Reset these settings first: all, or a list of downtime, throttle, postcopy and bandwidth. A VM then inherits them from
    /// the cluster
    #[arg(long, value_enum, hide_possible_values = true, value_delimiter = ',', value_name = "LIST", help_heading = HEADING)]
    reset_migration_policy: Vec<Setting>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Setting {
    All,
    Downtime,
    Throttle,
    Postcopy,
    Bandwidth,
}

impl PolicyArgs {
    /// The policy of a new VM; `None` if no option was given.
    pub fn policy(&self) -> Result<Option<MigrationPolicyChange>> {
        self.after_reset(&[])
    }

    fn after_reset(&self, reset: &[Setting]) -> Result<Option<MigrationPolicyChange>> {
        let resets = |setting| reset.contains(&setting) || reset.contains(&Setting::All);
        let postcopy = (self.allow_postcopy || self.no_postcopy).then_some(self.allow_postcopy);
        let change = MigrationPolicyChange {
            max_downtime_ms: field(max_downtime_ms(self.max_downtime)?, resets(Setting::Downtime)),
            max_throttle_percent: field(self.migration_throttle, resets(Setting::Throttle)),
            allow_postcopy: field(postcopy, resets(Setting::Postcopy)),
            bandwidth_mib_s: field(self.migration_bandwidth, resets(Setting::Bandwidth)),
        };
        Ok((change != MigrationPolicyChange::default()).then_some(change))
    }
}

impl PolicyChangeArgs {
    /// The change; `None` if no option was given.
    pub fn change(&self) -> Result<Option<MigrationPolicyChange>> {
        self.set.after_reset(&self.reset_migration_policy)
    }
}

/// Adds the commands that help to the failure of a migration that does not converge.
pub fn with_advice(failure: CliError, vm: &str, is_upgrade: bool) -> CliError {
    if failure.code != Code::NoConvergence.as_str() {
        return failure;
    }
    failure.followed_by(&match is_upgrade {
        true => format!("use --max-downtime, or change the migration policy with `ctl vm set {vm} --max-downtime DURATION`"),
        false => format!(
            "`ctl migrate` takes --max-downtime, --throttle and --bandwidth for one migration; or {}",
            convergence_advice(vm)
        ),
    })
}

/// A field of [`MigrationPolicyChange`].
fn field<T>(value: Option<T>, is_reset: bool) -> Option<Option<T>> {
    (value.is_some() || is_reset).then_some(value)
}
