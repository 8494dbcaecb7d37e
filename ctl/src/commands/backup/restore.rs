//! `ctl backup restore` and `ctl backup attach`.

use clap::Args;
use drover_proto::{ApiError, Code, rpc, v1};

use super::work::{self, BackupName, Work, WorkArgs, parse_backup_name};
use crate::client::RetryPolicy;
use crate::commands::deletion;
use crate::commands::vm::copy_options::CopyArgs;
use crate::commands::{Session, parse_name};
use crate::confirm::confirm;
use crate::failure::Result;
use crate::units::instant;

/// The feature level from which a restore keeps the replaced data that is out of reach.
const KEPT_DATA_LEVEL: u32 = 4;

/// `ctl backup restore …`
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The backup, e.g. web@1a2b3c4d or web@latest; a UUID can stand for the VM's name
    #[arg(value_parser = parse_backup_name, value_name = "VM@ID")]
    backup: BackupName,
    /// Create a new VM with this name and a new identity
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// With --as: keep the UUID, MAC addresses and cloud-init identity of a VM that is gone
    #[arg(long, requires = "new_name")]
    keep_identity: bool,
    #[command(flatten)]
    copy: CopyArgs,
    /// Pool for new volumes [default: the original pool if the cluster has it, or else the default]
    #[arg(long, value_parser = parse_name)]
    pool: Option<String>,
    /// Use another network than the backup names, or leave out its NICs with OLD=; can be repeated
    #[arg(long = "network", value_parser = parse_mapping, value_name = "OLD=NEW")]
    networks: Vec<v1::NetworkMapping>,
    /// Replace only this volume of the existing VM, and no setting; can be repeated
    #[arg(long = "volume", conflicts_with_all = ["new_name", "networks"], value_name = "NAME")]
    volumes: Vec<String>,
    /// Write zeros for the unreadable parts of a damaged backup, and list them
    #[arg(long)]
    allow_damage: bool,
    /// Replace the disks of an existing VM without a prompt
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    work: WorkArgs,
}

/// `ctl backup attach …`
#[derive(Debug, Args)]
pub struct AttachArgs {
    /// The backup, e.g. web@1a2b3c4d or web@latest; a UUID can stand for the VM's name
    #[arg(value_parser = parse_backup_name, value_name = "VM@ID")]
    backup: BackupName,
    /// Name of the VM that gets the disks
    #[arg(long, value_name = "VM")]
    to: String,
    /// Only this volume of the backup; can be repeated [default: all but the UEFI variables]
    #[arg(long = "volume", value_name = "NAME")]
    volumes: Vec<String>,
    /// Pool for the copies [default: that of the VM's first disk]
    #[arg(long, value_parser = parse_name)]
    pool: Option<String>,
    /// Write zeros for the unreadable parts of a damaged backup, and list them
    #[arg(long)]
    allow_damage: bool,
    #[command(flatten)]
    work: WorkArgs,
}

fn parse_mapping(text: &str) -> std::result::Result<v1::NetworkMapping, String> {
    let (from, to) = text
        .split_once('=')
        .ok_or("expected OLD=NEW, e.g. lan=test, or OLD= to leave out the NICs")?;
    Ok(v1::NetworkMapping {
        from: parse_name(from)?,
        // Without a new network, the NICs are left out.
        to: if to.is_empty() {
            String::new()
        } else {
            parse_name(to)?
        },
    })
}

/// `ctl backup restore`
pub async fn restore(session: &Session, args: RestoreArgs) -> Result<()> {
    args.copy.check_name(args.new_name.as_deref())?;
    if args.new_name.is_none() && !args.yes {
        confirm_overwriting(session, &args).await?;
    }
    let request = v1::RestoreVmBackupRequest {
        request_id: String::new(),
        vm: args.backup.vm.clone(),
        store: args.work.store(),
        backup: args.backup.id.clone(),
        new_name: args.new_name.clone().unwrap_or_default(),
        pool: args.pool.unwrap_or_default(),
        networks: args.networks,
        keep_identity: args.keep_identity,
        copy_options: args.copy.options(),
        allow_damage: args.allow_damage,
        volumes: args.volumes.clone(),
    };
    let started = Work::start::<rpc::RestoreVmBackup>(session, request, &args.work).await?;
    let backup = started.resolved(&args.backup);
    let done = match &args.new_name {
        Some(name) => format!("{backup} restored as {name}; the VM is stopped"),
        None if args.volumes.is_empty() => format!("{backup} restored; the VM is stopped"),
        None => format!(
            "{} restored from {backup}; the VM is stopped",
            args.volumes.join(", ")
        ),
    };
    let Some(ended) = started.finish().await? else {
        return Ok(());
    };
    session.out.done(&ended, &done)
}

/// Prompts if the cluster has the backup's VM. It is found by its UUID, because it may have been renamed.
async fn confirm_overwriting(session: &Session, args: &RestoreArgs) -> Result<()> {
    let name = &args.backup;
    let backups = work::list(session, name.vm.clone(), args.work.store()).await?;
    let found = backups
        .iter()
        .find(|backup| name.id == "latest" || backup.id == name.id);
    let Some(backup) = found else {
        let message = format!("backup {name} not found; see `ctl backup list {}`", name.vm);
        return Err(ApiError::new(Code::BackupNotFound, message)
            .field("backup")
            .into());
    };
    let vms = session.client.vms(RetryPolicy::default()).await?;
    let existing = vms.into_iter().find_map(|vm| {
        let spec = vm.spec.filter(|spec| spec.uuid == backup.uuid)?;
        Some((spec.name, vm.desired_running))
    });
    let Some((vm, is_running)) = existing else {
        return Ok(());
    };
    if is_running {
        let message = format!("VM {vm} is not stopped; stop it first, or restore a copy with --as NAME");
        return Err(ApiError::new(Code::VmState, message).into());
    }
    let disks = match args.volumes.is_empty() {
        true => "the disks".to_owned(),
        false => args.volumes.join(", "),
    };
    let loss = format!("{disks} of {vm} with the backup of {}", instant(backup.time_ms));
    let fate = fate_of_later_changes(session, &vm).await?;
    confirm(
        &format!("This replaces {loss}. {fate}.\nType the VM's name to continue: "),
        &vm,
        &format!(
            "this would replace {loss}. {fate}. Confirm it with --yes, or restore a copy with --as NAME"
        ),
    )
}

/// Says what a restore does with the VM's present data, including the volumes whose host is away.
async fn fate_of_later_changes(session: &Session, vm: &str) -> Result<String> {
    let mut away = session.client.volumes().await?;
    away.retain(|volume| !volume.unavailable_reason.is_empty() && volume.vms.iter().any(|user| user == vm));
    let level = session.client.feature_level().await?;
    if away.is_empty() {
        let has_trash = deletion::keeps_replaced_disks(session, vm).await?;
        let undo = has_trash.then_some(", unless you restore the replaced disks from the trash in time");
        return Ok(format!("All later changes are lost{}", undo.unwrap_or_default()));
    }
    let names: Vec<String> = away
        .iter()
        .map(|volume| format!("{} in pool {}", volume.name, volume.pool))
        .collect();
    let names = names.join(", ");
    Ok(match level >= KEPT_DATA_LEVEL {
        true => format!(
            "Later changes are lost, except in the volumes that are out of reach ({names}): their data stays for `ctl volume adopt`"
        ),
        false => format!(
            "All later changes are lost, also in the volumes that are out of reach ({names}): their data is deleted when their host returns"
        ),
    })
}

/// `ctl backup attach`
pub async fn attach(session: &Session, args: AttachArgs) -> Result<()> {
    let request = v1::AttachVmBackupRequest {
        request_id: String::new(),
        vm: args.backup.vm.clone(),
        store: args.work.store(),
        backup: args.backup.id.clone(),
        to: args.to.clone(),
        allow_damage: args.allow_damage,
        volumes: args.volumes,
        pool: args.pool.unwrap_or_default(),
    };
    let started = Work::start::<rpc::AttachVmBackup>(session, request, &args.work).await?;
    let backup = started.resolved(&args.backup);
    let done = format!(
        "copies of the disks of {backup} are attached to {to}; `ctl vm show {to}` names their volumes",
        to = args.to
    );
    started.report(&done).await
}
