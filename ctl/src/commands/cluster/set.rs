//! `ctl cluster set`: the placement policy, the settings with the migration policy, and the hold of the feature level.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use drover_proto::trash::RETENTION_DAYS_MAX;
use drover_proto::{Code, feature_hold, rpc, v1};
use drover_views::ClusterView;

use crate::client::RetryPolicy;
use crate::commands::Session;
use crate::commands::deletion;
use crate::commands::migrate::policy::{POLICY_OPTIONS, PolicyChangeArgs};
use crate::confirm::Consent;
use crate::failure::{CliError, Exit, Result};
use crate::units::{parse_duration, parse_up_to_days, to_ms};

/// The range of `--fence-after` that controllers accept, in ms.
const FENCE_AFTER_MS: std::ops::RangeInclusive<u64> = 10_000..=86_400_000;

/// The options that change a setting, apart from the migration policy.
const SETTING_OPTIONS: [&str; 7] = [
    "lease",
    "witnesses",
    "witness_hosts",
    "fence_after",
    "start_delay",
    "team_images",
    "trash_retention",
];

/// `ctl cluster set …`
#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true, arg_required_else_help = true)]
#[command(group(ArgGroup::new("what").required(true).multiple(true).args(SETTING_OPTIONS).arg("feature_level").args(POLICY_OPTIONS)))]
#[command(override_usage = "ctl cluster set <OPTIONS>\n       ctl cluster set <COMMAND>")]
pub struct SetArgs {
    /// Time for which highly available guests run without contact to the controllers and the witnesses, 2s to 30s;
    /// below 3500ms all hosts need witnesses. A longer lease tolerates longer interruptions, but delays failover
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    lease: Option<Duration>,
    /// controllers: a witness beside each controller (the default); hosts: three or five hosts that the cluster chooses,
    /// whose loss can prevent a failover; none: highly available guests pause without the controllers
    #[arg(long, value_enum, hide_possible_values = true, value_name = "MODE")]
    witnesses: Option<Witnesses>,
    /// Use these one, three or five hosts as witnesses, separated by commas
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "HOSTS",
        conflicts_with = "witnesses"
    )]
    witness_hosts: Vec<String>,
    /// Fence a host that is unreachable for this long, 10s to 24h, or off. Its highly available VMs then restart on
    /// other hosts, even if their guests are healthy
    #[arg(long, value_parser = parse_fence_after, value_name = "DURATION")]
    fence_after: Option<Duration>,
    /// Delay between the starts of VMs of different priorities after a power cut or a cluster shutdown, 0 to 1h
    #[arg(long, value_parser = parse_delay, value_name = "DURATION")]
    start_delay: Option<Duration>,
    /// on: teams can use and so read all images except `import-*`; off: only those that are published to them
    #[arg(long, value_enum, hide_possible_values = true, value_name = "MODE")]
    team_images: Option<Switch>,
    /// Time for which deleted VMs and volumes, and replaced disks, stay in the trash, up to 365d; 0 empties the trash and
    /// turns it off
    #[arg(long, value_parser = parse_retention, value_name = "DURATION")]
    trash_retention: Option<Duration>,
    /// hold: keep the current level, so that an upgrade can be rolled back; auto: raise it when all controllers support
    /// a higher one, which cannot be undone
    #[arg(long, value_enum, hide_possible_values = true, value_name = "MODE", conflicts_with_all = SETTING_OPTIONS, conflicts_with_all = POLICY_OPTIONS)]
    feature_level: Option<LevelMode>,
    #[command(flatten)]
    migration: PolicyChangeArgs,
    #[command(flatten)]
    consent: Consent,
    #[command(subcommand)]
    policy: Option<PolicyCommand>,
}

impl SetArgs {
    fn witness_choice(&self) -> Option<v1::WitnessChoice> {
        let mode = match self.witnesses {
            Some(Witnesses::Controllers) => v1::WitnessMode::Controllers,
            Some(Witnesses::Hosts) => v1::WitnessMode::Hosts,
            Some(Witnesses::None) => v1::WitnessMode::None,
            None if self.witness_hosts.is_empty() => return None,
            None => v1::WitnessMode::Named,
        };
        Some(v1::WitnessChoice {
            mode: mode.into(),
            hosts: self.witness_hosts.clone(),
        })
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Witnesses {
    Controllers,
    Hosts,
    None,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LevelMode {
    Hold,
    Auto,
}

/// A change of the placement policy.
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Check that all VMs could restart after losing this many hosts
    FailuresToTolerate {
        /// Number of hosts; 0 turns the check off
        hosts: u32,
        /// Refuse starts, resizes and drains that would violate this (admission control)
        #[arg(long)]
        enforce: bool,
    },
    /// Balance the hosts' load automatically
    Balance {
        /// on: balance automatically; off: only by `ctl balance`
        #[arg(hide_possible_values = true)]
        balance: Switch,
    },
}

/// On or off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// Enabled
    On,
    /// Disabled
    Off,
}

fn parse_delay(text: &str) -> std::result::Result<Duration, String> {
    match text {
        "0" | "0ms" | "0s" | "0m" | "0min" | "0h" | "0d" => Ok(Duration::ZERO),
        _ => parse_duration(text),
    }
}

fn parse_retention(text: &str) -> std::result::Result<Duration, String> {
    match parse_delay(text)? {
        Duration::ZERO => Ok(Duration::ZERO),
        _ => parse_up_to_days::<RETENTION_DAYS_MAX>(text),
    }
}

fn parse_fence_after(text: &str) -> std::result::Result<Duration, String> {
    match text {
        "off" => Ok(Duration::ZERO),
        _ => parse_duration(text)
            .ok()
            .filter(|after| FENCE_AFTER_MS.contains(&to_ms(*after)))
            .ok_or_else(|| "expected a duration from 10s to 24h, or off".to_owned()),
    }
}

/// `ctl cluster set`
pub async fn run(session: &Session, args: &SetArgs) -> Result<()> {
    let request = v1::UpdateSettingsRequest {
        request_id: String::new(),
        lease_ms: args.lease.map(to_ms),
        start_delay_ms: args.start_delay.map(to_ms),
        team_images: args.team_images.map(|mode| mode == Switch::On),
        trash_retention_ms: args.trash_retention.map(to_ms),
        migration_policy: args.migration.change()?.map(v1::MigrationPolicyChange::from),
        fence_after_ms: args.fence_after.map(to_ms),
        witnesses: args.witness_choice(),
    };
    let has_settings = request != v1::UpdateSettingsRequest::default();
    match (&args.policy, args.feature_level, has_settings) {
        (Some(command), None, false) => set_policy(session, command).await,
        // Clap's check for this would also reject global options before the subcommand.
        (Some(_), ..) => {
            let message = "settings such as --lease and --feature-level cannot be combined with a subcommand; run two commands";
            Err(CliError::with_code(Exit::Usage, Code::InvalidArgument, message))
        }
        (None, Some(mode), _) => set_level_mode(session, mode).await,
        (None, None, _) => {
            if let Some(retention) = args.trash_retention {
                deletion::confirm_retention(session, args.consent, retention).await?;
            }
            update_settings(session, request).await
        }
    }
}

async fn update_settings(session: &Session, request: v1::UpdateSettingsRequest) -> Result<()> {
    let (team_images, sets_trash) = (request.team_images, request.trash_retention_ms.is_some());
    let (sets_fence, sets_witnesses) = (request.fence_after_ms.is_some(), request.witnesses.is_some());
    let view = ClusterView::from(session.client.ask::<rpc::UpdateSettings>(request).await?);
    let mut sentence = format!(
        "lease: {} ms; start delay: {} ms; migration policy: {}",
        view.settings.lease_ms, view.settings.start_delay_ms, view.settings.migration_policy
    );
    if team_images.is_some() {
        sentence += match view.settings.team_images {
            true => "; team images: on",
            false => "; team images: off",
        };
    }
    if sets_trash {
        sentence += &format!("; trash retention: {}", view.settings.trash_retention());
    }
    if sets_fence {
        sentence += &match view.settings.fence_after_ms {
            0 => "; fence after: off".to_owned(),
            after_ms => format!("; fence after: {after_ms} ms"),
        };
    }
    let choice = view
        .availability
        .as_ref()
        .and_then(|found| found.witness_choice.as_ref());
    if let Some(choice) = choice.filter(|_| sets_witnesses) {
        sentence += &format!("; witness mode: {choice}; `ctl cluster status` shows when it is in effect");
    }
    session.out.done(&view, &sentence)
}

/// Uses only calls that older controllers know, because the level is held before they are upgraded.
async fn set_level_mode(session: &Session, mode: LevelMode) -> Result<()> {
    crate::dry_run::refuse("--feature-level")?;
    let client = &session.client;
    let (answer, unchanged, sentence) = match mode {
        LevelMode::Hold => (
            client
                .ask::<rpc::CreateUser>(feature_hold::hold(String::new()))
                .await,
            Code::UserExists,
            "the feature level is held; `ctl cluster set --feature-level auto` lets it rise again",
        ),
        LevelMode::Auto => (
            client
                .ask::<rpc::DeleteUser>(feature_hold::release(String::new()))
                .await,
            Code::UserNotFound,
            "the feature level rises when all controllers support a higher one",
        ),
    };
    if let Err(failure) = answer
        && failure.code != unchanged.as_str()
    {
        return Err(failure);
    }
    let cluster = client.cluster(false, RetryPolicy::default()).await?;
    session.out.done(&ClusterView::from(cluster), sentence)
}

async fn set_policy(session: &Session, command: &PolicyCommand) -> Result<()> {
    let mut change = v1::PolicyChange::default();
    match command {
        PolicyCommand::FailuresToTolerate { hosts, enforce } => {
            (change.failures_to_tolerate, change.enforce) = (Some(*hosts), Some(*enforce));
        }
        PolicyCommand::Balance { balance } => change.balance = Some(*balance == Switch::On),
    }
    let request = v1::SetPolicyRequest {
        request_id: String::new(),
        policy: None,
        change: Some(change),
    };
    let view = ClusterView::from(session.client.ask::<rpc::SetPolicy>(request).await?);
    let sentence = view.policy_line();
    session.out.done(&view, &sentence)
}
