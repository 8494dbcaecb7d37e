//! `ctl backup store add|set|list|remove|undelete`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use drover_proto::{rpc, v1};
use drover_views::requests::BackupStoreSettings;
use drover_views::{BackupStoreView, UndeletedFilesView};

use super::work::ask;
use super::{credentials, recovery_key, text_file};
use crate::commands::{Session, parse_name};
use crate::failure::{CliError, Result};
use crate::output::Output;
use crate::units::parse_bandwidth_limit;

/// `ctl backup store …`
#[derive(Debug, Subcommand)]
pub enum StoreCommand {
    /// Add a folder, an S3 bucket or a restic REST server
    Add(AddArgs),
    /// Change the settings or the credentials of a store
    Set(SetArgs),
    /// List the stores
    #[command(alias = "ls")]
    List,
    /// Remove a store from the cluster; its contents stay
    #[command(alias = "rm", alias = "delete")]
    Remove {
        /// Name of the store
        name: String,
    },
    /// Recover the deleted files of a store with S3 Object Lock
    Undelete {
        /// Name of the store
        name: String,
    },
}

/// `ctl backup store add …`
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("recovery_key").required(true))]
pub struct AddArgs {
    /// Name of the store
    #[arg(value_parser = parse_name)]
    name: String,
    #[arg(help = "An absolute path, s3:https://HOST/BUCKET[/PREFIX] or rest:https://HOST[/PREFIX]")]
    url: String,
    /// Write a new recovery key to this file; if the file exists, its key is used
    #[arg(long, group = "recovery_key", value_name = "FILE")]
    new_key: Option<PathBuf>,
    /// Read the recovery key from this file, for a store that has backups
    #[arg(long, group = "recovery_key", value_name = "FILE")]
    key: Option<PathBuf>,
    #[command(flatten)]
    settings: SettingsArgs,
}

/// `ctl backup store set …`
#[derive(Debug, Args)]
pub struct SetArgs {
    /// Name of the store
    name: String,
    /// New address of the same contents
    #[arg(long)]
    url: Option<String>,
    /// Trust the system's certificates again
    #[arg(long, conflicts_with = "ca")]
    no_ca: bool,
    /// Let the cluster prune again
    #[arg(long, conflicts_with = "append_only")]
    no_append_only: bool,
    #[command(flatten)]
    settings: SettingsArgs,
}

#[derive(Debug, Args)]
struct SettingsArgs {
    /// File with the S3 access key, or with user= and password= lines
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Profile in the credentials file [default: its only profile, or "default"]
    #[arg(long, requires = "credentials", value_name = "NAME")]
    profile: Option<String>,
    /// Region of the S3 bucket [default: that in the credentials file, or us-east-1]
    #[arg(long, requires = "credentials")]
    region: Option<String>,
    /// Trust the certificates in this PEM file instead of the system's
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// The server refuses deletions, so its owner prunes instead of the cluster
    #[arg(long)]
    append_only: bool,
    /// Protect kept backups with S3 Object Lock for this many days; 0 for no lock
    #[arg(long, value_name = "DAYS")]
    object_lock_days: Option<u32>,
    /// Jobs that use the store at a time [new store: 8]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=256), value_name = "COUNT")]
    concurrency: Option<u32>,
    /// Bandwidth limit of each job, e.g. 100MiB, or unlimited
    #[arg(long, value_parser = parse_bandwidth_limit, value_name = "RATE")]
    bandwidth: Option<u64>,
    /// Minutes between two backups of the cluster's own state; 0 for none [new store: 60]
    #[arg(long, value_name = "MINUTES")]
    cluster_backup_minutes: Option<u32>,
}

impl SettingsArgs {
    /// Reads the files that the options name.
    fn read(self) -> Result<BackupStoreSettings> {
        let mut credentials = match &self.credentials {
            Some(path) => Some(credentials::read(path, self.profile.as_deref())?),
            None => None,
        };
        if let (Some(credentials), Some(region)) = (&mut credentials, self.region) {
            credentials.region = Some(region);
        }
        let ca_pem = self.ca.as_deref().map(text_file::read).transpose()?;
        if ca_pem.as_ref().is_some_and(|pem| pem.contains("PRIVATE KEY")) {
            return Err(CliError::usage(
                "the file of --ca contains a private key, expected only certificates",
            ));
        }
        Ok(BackupStoreSettings {
            url: None,
            credentials,
            recovery_key: None,
            ca_pem,
            append_only: self.append_only.then_some(true),
            object_lock_days: self.object_lock_days,
            concurrency: self.concurrency,
            bandwidth_mib_s: self.bandwidth,
            cluster_backup_minutes: self.cluster_backup_minutes,
        })
    }
}

/// `ctl backup store …`
pub async fn run(session: &Session, command: StoreCommand) -> Result<()> {
    let out = session.out;
    match command {
        StoreCommand::Add(args) => add(session, args).await,
        StoreCommand::Set(args) => {
            let mut settings = args.settings.read()?;
            settings.url = args.url;
            settings.ca_pem = settings.ca_pem.or(args.no_ca.then(String::new));
            settings.append_only = settings.append_only.or(args.no_append_only.then_some(false));
            let request = settings.change(&args.name, stores(session).await?)?;
            let view = BackupStoreView::from(ask::<rpc::AddBackupStore>(session, request).await?);
            out.done(&view, &format!("store {} changed", view.name))
        }
        StoreCommand::List => {
            let views: Vec<BackupStoreView> = stores(session).await?.into_iter().map(Into::into).collect();
            out.list(&views)?;
            for store in &views {
                if let Some(reason) = &store.cluster_backup_failure {
                    let (name, why) = (&store.name, reason.line());
                    out.note(&format!(
                        "{name}: the last backup of the cluster's state failed: {why}"
                    ));
                }
            }
            Ok(())
        }
        StoreCommand::Remove { name } => {
            let request_id = String::new();
            let request = v1::RemoveBackupStoreRequest { request_id, name };
            let view = BackupStoreView::from(session.client.ask::<rpc::RemoveBackupStore>(request).await?);
            let sentence = format!(
                "store {} removed; its backups stay, and need its recovery key",
                view.name
            );
            out.done(&view, &sentence)
        }
        StoreCommand::Undelete { name } => undelete(session, name).await,
    }
}

async fn stores(session: &Session) -> Result<Vec<v1::BackupStore>> {
    Ok(session
        .client
        .ask::<rpc::ListBackupStores>(Default::default())
        .await?
        .stores)
}

async fn add(session: &Session, args: AddArgs) -> Result<()> {
    let mut settings = args.settings.read()?;
    settings.url = Some(args.url);
    let mut advice = String::new();
    if let Some(path) = &args.new_key {
        // The file stays after a failure, because the store may already be bound to its key.
        if !recovery_key::create(path)? {
            Output::warn(&format!("{} exists, so its key is used", path.display()));
        }
        advice = format!(
            "\nKeep a copy of {} outside the cluster. Without this key, the backups are lost with the cluster.",
            path.display()
        );
    }
    let key_file = args.new_key.or(args.key);
    settings.recovery_key = key_file.as_deref().map(recovery_key::read).transpose()?;
    let view = BackupStoreView::from(ask::<rpc::AddBackupStore>(session, settings.create(args.name)?).await?);
    session
        .out
        .done(&view, &format!("store {} added{advice}", view.name))
}

async fn undelete(session: &Session, name: String) -> Result<()> {
    let mut total = UndeletedFilesView {
        files: 0,
        incomplete: true,
    };
    while total.incomplete {
        let request = v1::UndeleteBackupStoreRequest { name: name.clone() };
        let part = ask::<rpc::UndeleteBackupStore>(session, request).await?;
        total.files = total.files.saturating_add(part.files);
        total.incomplete = part.incomplete;
    }
    session.out.done(
        &total,
        &format!("recovered {} files of store {name}", total.files),
    )
}
