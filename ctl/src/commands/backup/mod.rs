//! `ctl backup …`: backups of VMs. `ctl cluster backup` saves the controllers' state to a file.
//!
//! The cluster does the work as operations, so Ctrl-C and a timeout only stop waiting.

pub(super) mod ca_file;
pub(super) mod credentials;
mod policy;
mod prune;
pub mod recovery_key;
mod restore;
pub mod status;
mod store;
mod work;

use clap::{Args, Subcommand};
use drover_proto::{rpc, v1};
use drover_views::units::bytes;
use drover_views::{FreezePolicy, VmBackupView, VolumeView};

use self::work::{BackupName, Work, WorkArgs, parse_backup_name};
use crate::commands::Session;
use crate::confirm::Consent;
use crate::failure::Result;
use crate::output::Output;

/// `ctl backup …`
#[derive(Debug, Args)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
    /// Same as --output json
    #[arg(long, global = true)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Add, change and remove the places that hold backups
    #[command(subcommand)]
    Store(store::StoreCommand),
    /// Schedule backups, and choose how long they are kept
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Back up a running or stopped VM now
    Create(CreateArgs),
    /// List the backups in the stores, newest first
    #[command(alias = "ls")]
    List {
        /// Name or UUID of the VM [default: only the newest backup of each VM]
        vm: Option<String>,
        /// Read only this store
        #[arg(long)]
        store: Option<String>,
    },
    /// Show each VM's last good backup, and what is wrong with its backups
    Status {
        /// Only the VM with this name or UUID
        vm: Option<String>,
    },
    /// Read all backups of a VM, and check them against their hashes
    Verify {
        /// Name or UUID of the VM
        vm: String,
        #[command(flatten)]
        work: WorkArgs,
    },
    /// Restore a backup in place or as a new VM (--as); the VM stays stopped
    Restore(restore::RestoreArgs),
    /// Attach copies of a backup's disks to a VM, to get single files
    Attach(restore::AttachArgs),
    /// Delete a backup and free its space
    #[command(alias = "rm")]
    Delete {
        #[command(flatten)]
        args: OneBackupArgs,
        #[command(flatten)]
        consent: Consent,
    },
    /// Delete the backups that the policies no longer keep, and free unused space
    Prune(prune::PruneArgs),
    /// Protect a backup from retention, expiry and deletion
    Protect(OneBackupArgs),
    /// End the protection of a backup
    Unprotect(OneBackupArgs),
    /// Leave a volume out of future backups
    Exclude {
        /// Name of the volume
        volume: String,
    },
    /// Back up an excluded volume again
    Include {
        /// Name of the volume
        volume: String,
    },
}

#[derive(Debug, Args)]
struct OneBackupArgs {
    /// The backup, e.g. web@1a2b3c4d
    #[arg(value_parser = parse_backup_name, value_name = "VM@ID")]
    backup: BackupName,
    #[command(flatten)]
    work: WorkArgs,
}

#[derive(Debug, Args)]
struct CreateArgs {
    /// Name of the VM
    vm: String,
    /// Freeze the guest's file systems through its agent: auto (if possible), require or never [default: auto]
    #[arg(long, value_enum, hide_possible_values = true, value_name = "POLICY")]
    freeze: Option<FreezePolicy>,
    /// Read all blocks, and check the tracking of changed blocks
    #[arg(long)]
    full_read: bool,
    #[command(flatten)]
    work: WorkArgs,
}

/// `ctl backup …`
pub async fn run(session: &Session, args: BackupArgs) -> Result<()> {
    match args.command {
        BackupCommand::Store(command) => store::run(session, command).await,
        BackupCommand::Policy(command) => policy::run(session, command).await,
        BackupCommand::Create(args) => create(session, args).await,
        BackupCommand::List { vm, store } => {
            let backups = work::list(session, vm.unwrap_or_default(), store.unwrap_or_default()).await?;
            session.out.list(&backups)?;
            for backup in &backups {
                if let Some(damage) = &backup.damage {
                    session
                        .out
                        .note(&format!("{}@{}: {}", backup.vm, backup.id, damage.line()));
                }
            }
            Ok(())
        }
        BackupCommand::Status { vm } => status::show(session, vm.unwrap_or_default()).await,
        BackupCommand::Verify { vm, work } => verify(session, &vm, &work).await,
        BackupCommand::Restore(args) => restore::restore(session, args).await,
        BackupCommand::Attach(args) => restore::attach(session, args).await,
        BackupCommand::Prune(args) => prune::run(session, &args).await,
        BackupCommand::Protect(args) => set_protected(session, args, true).await,
        BackupCommand::Unprotect(args) => set_protected(session, args, false).await,
        BackupCommand::Exclude { volume } => set_excluded(session, volume, true).await,
        BackupCommand::Include { volume } => set_excluded(session, volume, false).await,
        BackupCommand::Delete { args, consent } => {
            let OneBackupArgs { backup, work } = args;
            consent.ask_final(&format!("Delete backup {backup}"))?;
            let done = format!("backup {backup} deleted");
            let request = v1::DeleteVmBackupRequest {
                request_id: String::new(),
                vm: backup.vm,
                store: work.store(),
                backup: backup.id,
            };
            let started = Work::start::<rpc::DeleteVmBackup>(session, request, &work).await?;
            started.report(&done).await
        }
    }
}

async fn verify(session: &Session, vm: &str, work: &WorkArgs) -> Result<()> {
    let request = v1::VerifyVmBackupsRequest {
        request_id: String::new(),
        vm: vm.to_owned(),
        store: work.store(),
    };
    let started = Work::start::<rpc::VerifyVmBackups>(session, request, work).await?;
    let Some(ended) = started.finish().await? else {
        return Ok(());
    };
    // A note names the backups that were skipped.
    let sentence = match ended.notes.is_empty() {
        true => format!("the backups of {vm} are intact"),
        false => format!("the backups of {vm} were verified only in part"),
    };
    session.out.done(&ended, &sentence)
}

async fn set_protected(session: &Session, args: OneBackupArgs, protected: bool) -> Result<()> {
    let OneBackupArgs { backup, work } = args;
    let done = match protected {
        true => format!("backup {backup} is protected"),
        false => format!("backup {backup} is no longer protected"),
    };
    let request = v1::ProtectVmBackupRequest {
        request_id: String::new(),
        vm: backup.vm,
        store: work.store(),
        backup: backup.id,
        protected,
    };
    let started = Work::start::<rpc::ProtectVmBackup>(session, request, &work).await?;
    started.report(&done).await
}

async fn set_excluded(session: &Session, name: String, excluded: bool) -> Result<()> {
    let request = v1::SetVolumeBackupRequest {
        request_id: String::new(),
        name,
        excluded,
    };
    let view = VolumeView::from(session.client.ask::<rpc::SetVolumeBackup>(request).await?);
    let state = if excluded { "excluded from" } else { "included in" };
    session
        .out
        .done(&view, &format!("volume {} is {state} future backups", view.name))
}

async fn create(session: &Session, args: CreateArgs) -> Result<()> {
    let (vm, store) = (args.vm, args.work.store());
    let request = v1::CreateVmBackupRequest {
        request_id: String::new(),
        vm: vm.clone(),
        store: store.clone(),
        freeze: FreezePolicy::number(args.freeze),
        full_read: args.full_read,
    };
    let started = Work::start::<rpc::CreateVmBackup>(session, request, &args.work).await?;
    let Some(operation) = started.finish().await? else {
        return Ok(());
    };
    // The backup exists even if this read fails, for example because the VM was renamed meanwhile.
    let statuses = status::read(session, vm.clone()).await.unwrap_or_default();
    let newest = statuses
        .into_iter()
        .filter(|status| store.is_empty() || status.store.as_ref() == Some(&store))
        .filter_map(|status| status.last_good)
        .max_by_key(|backup| backup.time_ms);
    for warning in newest.iter().flat_map(|backup| &backup.warnings) {
        if !operation.notes.contains(warning) {
            Output::warn(&warning.line());
        }
    }
    match newest {
        Some(backup) => session.out.done(&backup, &created(&backup)),
        None => session.out.done(&operation, &format!("{vm} is backed up")),
    }
}

fn created(backup: &VmBackupView) -> String {
    let mut lines = vec![format!(
        "backup {}@{} created in store {} ({}); read {}, stored {}",
        backup.vm,
        backup.id,
        backup.store,
        backup.consistency,
        bytes(backup.bytes_read),
        bytes(backup.bytes_stored)
    )];
    for disk in &backup.disks {
        let name = &disk.name;
        if let Some(why) = &disk.full_read {
            lines.push(format!("{name} was read completely: {why}"));
        }
        if disk.untracked_blocks > 0 {
            let count = disk.untracked_blocks;
            lines.push(format!(
                "{name} had {count} untracked changed blocks, which earlier backups may lack"
            ));
        }
    }
    lines.extend(backup.excluded.iter().map(|name| format!("{name} is excluded")));
    lines.join("\n")
}
