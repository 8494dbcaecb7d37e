//! `ctl backup policy create|set|list|delete`.

use clap::{Args, Subcommand};
use drover_proto::{rpc, v1};
use drover_views::requests::{BackupPolicySettings, BackupRetention};
use drover_views::{BackupPolicyView, FreezePolicy};

use super::status;
use crate::commands::calendar::{Days, parse_time, parse_weekdays};
use crate::commands::{Session, parse_name};
use crate::confirm::Consent;
use crate::failure::Result;
use crate::output::Output;
use crate::units::{instant, parse_bandwidth_limit};

/// `ctl backup policy …`
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Create a policy that backs up VMs at fixed times; needs --store, --at and --keep
    Create {
        /// Name of the policy
        #[arg(value_parser = parse_name, requires_all = ["store", "times", "keep"])]
        name: String,
        /// Settings of the policy
        #[command(flatten)]
        settings: SettingsArgs,
    },
    /// Change, pause or resume a policy; a list option replaces the whole list
    Set {
        /// Name of the policy
        name: String,
        /// Settings of the policy
        #[command(flatten)]
        settings: SettingsArgs,
        /// Select all VMs, whatever their labels
        #[arg(long, conflicts_with = "labels")]
        all_vms: bool,
        /// Run on every day of the week
        #[arg(long, conflicts_with = "days")]
        every_day: bool,
        /// Take backups again
        #[arg(long, conflicts_with = "pause")]
        resume: bool,
    },
    /// List the policies
    #[command(alias = "ls")]
    List,
    /// Delete a policy; its backups stay
    #[command(alias = "rm")]
    Delete {
        /// Name of the policy
        name: String,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
    },
}

/// The options that `create` and `set` share.
#[derive(Debug, Args)]
pub struct SettingsArgs {
    /// Name of the store that gets the backups
    #[arg(long)]
    store: Option<String>,
    /// Only VMs with this label; can be repeated, and all must match [new policy: all VMs]
    #[arg(long = "label", value_name = "KEY=VALUE")]
    labels: Option<Vec<String>>,
    /// Times of day, e.g. 02:00 or 06:00,18:00
    #[arg(long = "at", value_delimiter = ',', value_parser = parse_time, value_name = "HH:MM")]
    times: Option<Vec<String>>,
    /// Days of the week, e.g. sat,sun or mon..fri [new policy: every day]
    #[arg(long, value_delimiter = ',', value_parser = parse_weekdays)]
    days: Option<Vec<Days>>,
    /// Time zone, e.g. Europe/Berlin [new policy: UTC]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Backups to keep, e.g. daily=7,monthly=12; also last, hourly, weekly and yearly
    #[arg(long, value_parser = parse_retention, value_name = "PERIOD=COUNT")]
    keep: Option<BackupRetention>,
    /// Freeze the guest's file systems: auto (if possible), require or never [new policy: auto]
    #[arg(long, value_enum, hide_possible_values = true, value_name = "POLICY")]
    freeze: Option<FreezePolicy>,
    /// Backups of this policy at a time; 0 for only the store's limit
    #[arg(long, value_name = "COUNT")]
    concurrency: Option<u32>,
    /// Bandwidth limit of each backup, e.g. 100MiB, or unlimited
    #[arg(long, value_parser = parse_bandwidth_limit, value_name = "RATE")]
    bandwidth: Option<u64>,
    /// Verify all stored data once in this many days; 0 for never [new policy: 30]
    #[arg(long, value_name = "DAYS")]
    verify_days: Option<u32>,
    /// Read whole disks after this many days, to check the tracking; 0 for never [new policy: 30]
    #[arg(long, value_name = "DAYS")]
    audit_days: Option<u32>,
    /// Take no backups until the policy is resumed
    #[arg(long)]
    pause: bool,
}

impl From<SettingsArgs> for BackupPolicySettings {
    fn from(args: SettingsArgs) -> Self {
        Self {
            store: args.store,
            labels: args.labels,
            times: args.times,
            days: args.days.map(|ranges| ranges.concat()),
            time_zone: args.time_zone,
            keep: args.keep,
            freeze: args.freeze,
            concurrency: args.concurrency,
            bandwidth_mib_s: args.bandwidth,
            verify_days: args.verify_days,
            audit_days: args.audit_days,
            paused: args.pause.then_some(true),
        }
    }
}

fn parse_retention(text: &str) -> std::result::Result<BackupRetention, String> {
    let expected =
        "expected PERIOD=COUNT with last, hourly, daily, weekly, monthly or yearly, e.g. daily=7,monthly=12";
    let mut keep = BackupRetention::default();
    for part in text.split(',') {
        let (period, count) = part.trim().split_once('=').ok_or(expected)?;
        let field = match period {
            "last" => &mut keep.last,
            "hourly" => &mut keep.hourly,
            "daily" => &mut keep.daily,
            "weekly" => &mut keep.weekly,
            "monthly" => &mut keep.monthly,
            "yearly" => &mut keep.yearly,
            _ => return Err(expected.to_owned()),
        };
        if field
            .replace(count.parse::<u32>().map_err(|_| expected)?)
            .is_some()
        {
            return Err(format!("{period} is given twice"));
        }
    }
    Ok(keep)
}

/// `ctl backup policy …`
pub async fn run(session: &Session, command: PolicyCommand) -> Result<()> {
    match command {
        PolicyCommand::Create { name, settings } => {
            let request = BackupPolicySettings::from(settings).create(name)?;
            set(session, request, "created").await
        }
        PolicyCommand::Set {
            name,
            settings,
            all_vms,
            every_day,
            resume,
        } => {
            let mut settings = BackupPolicySettings::from(settings);
            settings.labels = settings.labels.or(all_vms.then(Vec::new));
            settings.days = settings.days.or(every_day.then(Vec::new));
            settings.paused = settings.paused.or(resume.then_some(false));
            let request = settings.change(&name, policies(session).await?)?;
            set(session, request, "changed").await
        }
        PolicyCommand::List => {
            let views: Vec<BackupPolicyView> = policies(session).await?.into_iter().map(Into::into).collect();
            session.out.list(&views)
        }
        PolicyCommand::Delete { name, consent } => {
            consent.ask_final(&format!("Delete backup policy {name}"))?;
            let request_id = String::new();
            let request = v1::DeleteBackupPolicyRequest { request_id, name };
            let view = BackupPolicyView::from(session.client.ask::<rpc::DeleteBackupPolicy>(request).await?);
            session
                .out
                .done(&view, &format!("policy {} deleted; its backups stay", view.name))
        }
    }
}

async fn policies(session: &Session) -> Result<Vec<v1::BackupPolicy>> {
    Ok(session
        .client
        .ask::<rpc::ListBackupPolicies>(Default::default())
        .await?
        .policies)
}

async fn set(session: &Session, request: v1::SetBackupPolicyRequest, verb: &str) -> Result<()> {
    let policy = session.client.ask::<rpc::SetBackupPolicy>(request).await?;
    if policy.keep.unwrap_or_default() == v1::BackupRetention::default() {
        Output::warn("all counts of --keep are 0, so every backup is kept");
    }
    let view = BackupPolicyView::from(policy);
    let count = match view.vm_count {
        Some(count) => Some(count as usize),
        None => status::count_selected(session, &view.name).await,
    };
    let selected = match count {
        None => String::new(),
        // A controller that counts the VMs also reports the side effect.
        Some(0) if view.vm_count.is_some() => "; it selects no VM".to_owned(),
        Some(0) => {
            Output::warn(&format!(
                "policy {} selects no VM; a VM must have all of its labels",
                view.name
            ));
            String::new()
        }
        Some(1) => "; it selects 1 VM".to_owned(),
        Some(count) => format!("; it selects {count} VMs"),
    };
    let next = match view.next_run_ms {
        Some(time_ms) => format!("; next run: {}", instant(time_ms)),
        None if view.paused => "; it is paused".to_owned(),
        None => String::new(),
    };
    let (name, times, zone) = (&view.name, view.times.join(", "), &view.time_zone);
    session.out.done(
        &view,
        &format!("policy {name} {verb}: at {times} in time zone {zone}{selected}{next}"),
    )
}
