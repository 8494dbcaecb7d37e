//! `ctl backup store add|set|list|check|export-key|remove|undelete`.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use drover_proto::{ApiError, Code, rpc, v1};
use drover_views::requests::BackupStoreSettings;
use drover_views::{BackupStoreView, HostChecksView, UndeletedFilesView};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::work::ask;
use super::{ca_file, credentials, recovery_key};
use crate::commands::host::check as host_check;
use crate::commands::{Session, parse_name};
use crate::confirm::Consent;
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::units::{parse_bandwidth_limit, parse_bandwidth_limit_kib};

/// Machines that test a store at the same time.
const CONCURRENT_CHECKS_MAX: usize = 8;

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
    /// Test a store from the leader and from every host
    Check {
        /// Name of the store
        name: String,
        /// Test only from this host
        #[arg(long)]
        host: Option<String>,
    },
    /// Write a store's recovery key to a new file; the audit log records this
    ExportKey {
        /// Name of the store
        name: String,
        /// File for the key
        file: PathBuf,
    },
    /// Remove a store from the cluster; its contents stay
    #[command(alias = "rm", alias = "delete")]
    Remove {
        /// Name of the store
        name: String,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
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
    /// Read the recovery key from this file, for a store that already exists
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
    /// Let the cluster write to the store again
    #[arg(long, conflicts_with = "read_only")]
    no_read_only: bool,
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
    /// Region of the S3 bucket [default: that in the credentials file, the current one, or us-east-1]
    #[arg(long, requires = "credentials")]
    region: Option<String>,
    /// Trust the certificates in this PEM file instead of the system's
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// The server refuses deletions, so its owner prunes instead of the cluster
    #[arg(long)]
    append_only: bool,
    /// Only list, verify and restore; write nothing to the store
    #[arg(long)]
    read_only: bool,
    /// Delete a VM's backups this many days after its deletion; 0 for never [new store: 0]
    #[arg(long, value_name = "DAYS")]
    expire_deleted_days: Option<u32>,
    /// Protect kept backups with S3 Object Lock for this many days; 0 for no lock
    #[arg(long, value_name = "DAYS")]
    object_lock_days: Option<u32>,
    /// Jobs that use the store at a time [new store: 8]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=256), value_name = "COUNT")]
    concurrency: Option<u32>,
    /// Bandwidth limit of each job, e.g. 100MiB, or unlimited
    #[arg(long, value_parser = parse_bandwidth_limit, value_name = "RATE")]
    bandwidth: Option<u64>,
    /// Bandwidth limit of all jobs together except restores, e.g. 800KiB, or unlimited
    #[arg(long, value_parser = parse_bandwidth_limit_kib, value_name = "RATE")]
    total_bandwidth: Option<u64>,
    /// Minutes between two backups of the cluster's own state; 0 for none [new store: 60]
    #[arg(long, value_name = "MINUTES")]
    cluster_backup_minutes: Option<u32>,
}

impl SettingsArgs {
    /// Reads the files that the options name, for the store at `url`.
    fn read(self, url: &str) -> Result<BackupStoreSettings> {
        let wanted = credentials::Wanted {
            url,
            profile: self.profile.as_deref(),
            region: self.region.as_deref(),
        };
        let credentials = self.credentials.map(|path| credentials::read(&path, wanted));
        Ok(BackupStoreSettings {
            url: None,
            credentials: credentials.transpose()?,
            recovery_key: None,
            must_exist: None,
            ca_pem: self.ca.as_deref().map(ca_file::read).transpose()?,
            read_only: self.read_only.then_some(true),
            expire_deleted_days: self.expire_deleted_days,
            total_bandwidth_kib_s: self.total_bandwidth,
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
            let stores = stores(session).await?;
            let current = find(&stores, &args.name)?;
            let mut settings = args.settings.read(args.url.as_ref().unwrap_or(&current.url))?;
            settings.url = args.url;
            settings.ca_pem = settings.ca_pem.or(args.no_ca.then(String::new));
            settings.append_only = settings.append_only.or(args.no_append_only.then_some(false));
            settings.read_only = settings.read_only.or(args.no_read_only.then_some(false));
            let view = save(session, settings.change(&args.name, stores)?).await?;
            out.done(&view, &format!("store {} changed", view.name))
        }
        StoreCommand::List => {
            let views: Vec<BackupStoreView> = stores(session).await?.into_iter().map(Into::into).collect();
            out.list(&views)?;
            for store in &views {
                if let Some(reason) = &store.failure {
                    out.note(&format!("{}: {}", store.name, reason.line()));
                }
                if let Some(reason) = &store.cluster_backup_failure {
                    let (name, why) = (&store.name, reason.line());
                    out.note(&format!(
                        "{name}: the last backup of the cluster's state failed: {why}"
                    ));
                }
            }
            Ok(())
        }
        StoreCommand::Check { name, host } => check(session, &name, host).await,
        StoreCommand::ExportKey { name, file } => export_key(session, name, &file).await,
        StoreCommand::Remove { name, consent } => {
            consent.ask_final(&format!(
                "Remove store {name} and its credentials from the cluster"
            ))?;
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

/// All stores.
pub async fn stores(session: &Session) -> Result<Vec<v1::BackupStore>> {
    Ok(session
        .client
        .ask::<rpc::ListBackupStores>(Default::default())
        .await?
        .stores)
}

/// The store with this name.
pub fn find<'a>(stores: &'a [v1::BackupStore], name: &str) -> Result<&'a v1::BackupStore> {
    stores.iter().find(|store| store.name == name).ok_or_else(|| {
        let message = format!("backup store {name:?} not found");
        ApiError::new(Code::BackupNotFound, message).field("name").into()
    })
}

/// Adds or changes a store, and prints the warnings of its test.
async fn save(session: &Session, request: v1::AddBackupStoreRequest) -> Result<BackupStoreView> {
    let view = BackupStoreView::from(ask::<rpc::AddBackupStore>(session, request).await?);
    for warning in &view.warnings {
        Output::warn(&warning.line());
    }
    Ok(view)
}

async fn check(session: &Session, name: &str, host: Option<String>) -> Result<()> {
    let hosts = match host {
        Some(host) => vec![host],
        // The empty name stands for the leader.
        None => [vec![String::new()], host_check::names(&session.client).await?].concat(),
    };
    let checks = stream::iter(hosts).map(|host| {
        let name = name.to_owned();
        ask::<rpc::CheckBackupStore>(session, v1::CheckBackupStoreRequest { name, host })
    });
    let results = checks
        .buffered(CONCURRENT_CHECKS_MAX)
        .map_ok(HostChecksView::from);
    host_check::report(session, &results.try_collect::<Vec<_>>().await?, false)
}

async fn add(session: &Session, args: AddArgs) -> Result<()> {
    let mut settings = args.settings.read(&args.url)?;
    settings.must_exist = args.key.is_some().then_some(true);
    settings.url = Some(args.url);
    let mut advice = String::new();
    if let Some(path) = &args.new_key {
        // The file stays after a failure, because the store may already be bound to its key.
        if !recovery_key::create(path)? {
            recovery_key::read(path)?;
            Output::warn(&format!("{} exists, so its key is used", path.display()));
        }
        advice = format!(
            "\nKeep a copy of {} outside the cluster. Without this key, the backups are lost with the cluster.",
            path.display()
        );
    }
    let key_file = args.new_key.or(args.key);
    settings.recovery_key = key_file.as_deref().map(recovery_key::read).transpose()?;
    let view = save(session, settings.create(args.name)?).await?;
    session
        .out
        .done(&view, &format!("store {} added{advice}", view.name))
}

async fn export_key(session: &Session, name: String, file: &Path) -> Result<()> {
    if file.exists() {
        let message = format!("{} already exists; choose another file", file.display());
        return Err(CliError::new(Exit::Refused, "file_exists", message));
    }
    let request = v1::ExportRecoveryKeyRequest { name: name.clone() };
    let exported = session.client.ask::<rpc::ExportRecoveryKey>(request).await?;
    recovery_key::save(file, &exported.key)?;
    let sentence = format!(
        "wrote the recovery key of store {name} to {}; keep it secret, and outside the cluster",
        file.display()
    );
    let made = serde_json::json!({ "store": name, "file": file.to_string_lossy() });
    session.out.done(&made, &sentence)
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
