//! `ctl backup …`: backups of VMs. `ctl cluster backup` saves the controllers' state to a file.
//!
//! The cluster does the work as operations, so Ctrl-C and a timeout only stop waiting.

mod credentials;
mod policy;
pub mod recovery_key;
mod restore;
pub mod status;
mod store;
mod text_file;
mod work;

use clap::{Args, Subcommand};
use drover_proto::{rpc, v1};
use drover_views::units::bytes;
use drover_views::{FreezePolicy, VmBackupView};

use self::work::{BackupName, Work, WorkArgs, parse_backup_name};
use crate::commands::Session;
use crate::failure::Result;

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
    /// Show each VM's last good backup, and the VMs that have none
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
        /// The backup, e.g. web@1a2b3c4d
        #[arg(value_parser = parse_backup_name, value_name = "VM@ID")]
        backup: BackupName,
        #[command(flatten)]
        work: WorkArgs,
    },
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
            session.out.list(&backups)
        }
        BackupCommand::Status { vm } => status::show(session, vm.unwrap_or_default()).await,
        BackupCommand::Verify { vm, work } => {
            let done = format!("the backups of {vm} are intact");
            let request = v1::VerifyVmBackupsRequest {
                request_id: String::new(),
                vm,
                store: work.store(),
            };
            let started = Work::start::<rpc::VerifyVmBackups>(session, request, &work).await?;
            started.report(&done).await
        }
        BackupCommand::Restore(args) => restore::restore(session, args).await,
        BackupCommand::Attach(args) => restore::attach(session, args).await,
        BackupCommand::Delete { backup, work } => {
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
    lines.join("\n")
}
