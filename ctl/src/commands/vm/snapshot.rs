//! `ctl vm snapshot create|list|show|restore|move|delete`.
//!
//! A snapshot belongs to the cluster: this process only watches it. Ctrl-C asks for its end and goes on watching until that has come; a second
//! one stops watching. What is restored goes on without us: there Ctrl-C only stops waiting.

use clap::Subcommand;
use drover_proto::{Code, rpc, v1};
use drover_views::{FreezePolicy, OperationView, SnapshotView, VmView};

use super::copy_options::CopyArgs;
use crate::commands::operation::follow::{self, Started, with_wait_hint};
use crate::commands::operation::unrecorded::Job;
use crate::commands::{Session, deletion, parse_name};
use crate::confirm::Consent;
use crate::failure::{CliError, Exit, Result};
use crate::wait::{Deadline, TimeoutArg, Wait, WaitArgs};

/// `ctl vm snapshot …`
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Take a snapshot of a VM's memory and disks, or only of its disks; Ctrl-C cancels it
    Create {
        /// Name of the VM
        vm: String,
        /// Name of the snapshot [default: its ID]
        name: Option<String>,
        /// Leave out memory and device state; implied for a stopped VM
        #[arg(long)]
        disks_only: bool,
        /// Freeze the guest's file systems through its agent: auto (if possible), require or never [default: auto]
        #[arg(
            long,
            value_enum,
            hide_possible_values = true,
            requires = "disks_only",
            value_name = "POLICY"
        )]
        freeze: Option<FreezePolicy>,
        /// Wait until the snapshot is complete (default)
        #[arg(long, conflicts_with = "no_wait")]
        wait: bool,
        /// Do not wait until the snapshot is complete
        #[arg(long)]
        no_wait: bool,
        /// How long to wait
        #[command(flatten)]
        timeout: TimeoutArg,
    },
    /// List snapshots, oldest first
    #[command(alias = "ls")]
    List {
        /// Only snapshots of this VM
        vm: Option<String>,
    },
    /// Show a snapshot
    Show {
        /// Name of the VM
        vm: String,
        /// Name or ID of the snapshot
        snapshot: String,
    },
    /// Restore a snapshot in place or as a new VM (--as); the VM starts if its memory is restored
    Restore {
        /// Name of the VM; it must be stopped unless --as is given
        vm: String,
        /// Name or ID of the snapshot
        snapshot: String,
        /// Create a new VM with this name and its own volumes
        #[arg(long = "as", value_name = "NAME")]
        clone: Option<String>,
        /// Leave out the memory, e.g. if no host has a CPU that suits it; the VM stays stopped
        #[arg(long)]
        disks_only: bool,
        /// Give the new VM its own NICs and addresses; its guest is asked to release the old NICs
        #[arg(long, requires = "clone")]
        new_addresses: bool,
        /// Pool for the new VM's volumes [default: their original pools, if a host that is up has them]
        #[arg(long, requires = "clone", value_parser = parse_name)]
        pool: Option<String>,
        /// Labels and links of the new VM
        #[command(flatten)]
        copy: CopyArgs,
        /// Do not wait until the snapshot is restored
        #[arg(long)]
        no_wait: bool,
        /// How long to wait
        #[command(flatten)]
        timeout: TimeoutArg,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
    },
    /// Move a snapshot to another pool, also on another host
    Move {
        /// Name of the VM
        vm: String,
        /// Name or ID of the snapshot
        snapshot: String,
        /// Name of the target pool
        #[arg(long)]
        pool: String,
        /// Do not wait until the snapshot has moved; print its operation
        #[arg(long)]
        no_wait: bool,
        /// How long to wait
        #[command(flatten)]
        timeout: TimeoutArg,
    },
    /// Delete a snapshot, or cancel one in progress, and wait until its files are removed
    #[command(alias = "rm")]
    Delete {
        /// Name of the VM
        vm: String,
        /// Name or ID of the snapshot
        snapshot: String,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
    },
}

/// `ctl vm snapshot …`
pub async fn run(session: &Session, command: SnapshotCommand) -> Result<()> {
    match command {
        SnapshotCommand::Create {
            vm,
            name,
            disks_only,
            freeze,
            no_wait,
            timeout,
            ..
        } => {
            let begun = create(session, &vm, name.unwrap_or_default(), disks_only, freeze).await?;
            if no_wait {
                let sentence = with_wait_hint(&begun.sentence(), begun.operation.as_deref());
                return session.out.done(&begun, &sentence);
            }
            let view = taken(session, &begun, timeout.deadline(), "the operation continues").await?;
            session.out.done(&view, &view.sentence())
        }
        SnapshotCommand::List { vm } => {
            let request = v1::ListSnapshotsRequest {
                vm: vm.unwrap_or_default(),
                allow_stale: false,
            };
            let answer = session.client.ask::<rpc::ListSnapshots>(request).await?;
            session.out.list_as(answer.snapshots, SnapshotView::from)
        }
        SnapshotCommand::Show { vm, snapshot } => session.out.show(&get(session, &vm, &snapshot).await?),
        SnapshotCommand::Restore {
            vm,
            snapshot,
            clone,
            disks_only,
            new_addresses,
            pool,
            copy,
            no_wait,
            timeout,
            consent,
        } => {
            copy.check_name(clone.as_deref())?;
            if clone.is_none() {
                deletion::confirm_restore(session, consent, &vm, &snapshot).await?;
            }
            let request = v1::RestoreVmRequest {
                request_id: String::new(),
                vm: vm.clone(),
                snapshot: snapshot.clone(),
                clone: clone.unwrap_or_default(),
                new_addresses,
                pool: pool.unwrap_or_default(),
                copy_options: copy.options(),
                disks_only,
            };
            let accepted = restore(session, request).await?;
            if no_wait {
                let verb = if accepted.wanted_running {
                    "starting"
                } else {
                    "restoring"
                };
                let sentence = format!("{verb} {} from snapshot {snapshot} of {vm}", accepted.name);
                let sentence = with_wait_hint(&sentence, accepted.operation.as_deref());
                return session.out.done(&accepted, &sentence);
            }
            let view = restored(session, &accepted, timeout.deadline()).await?;
            let sentence = format!("{}, restored from {snapshot}", view.sentence());
            session.out.done(&view, &sentence)
        }
        SnapshotCommand::Move {
            vm,
            snapshot,
            pool,
            no_wait,
            timeout,
        } => {
            let request = v1::MoveSnapshotRequest {
                request_id: String::new(),
                vm,
                name: snapshot,
                pool,
            };
            move_to_pool(session, request, (!no_wait).then(|| timeout.deadline())).await
        }
        SnapshotCommand::Delete {
            vm,
            snapshot,
            wait,
            consent,
        } => {
            consent.ask_final(&format!("Delete snapshot {snapshot} of {vm}"))?;
            let deleted = delete(session, &vm, &snapshot).await?;
            if wait.no_wait {
                let sentence = with_wait_hint(&deleted.sentence(), deleted.operation.as_deref());
                return session.out.done(&deleted, &sentence);
            }
            gone(session, &deleted, Deadline::after(wait.timeout)).await?;
            let sentence = format!("{} of {vm} deleted", deleted.name);
            session.out.done(&deleted, &sentence)
        }
    }
}

/// Begins a snapshot. With an empty `name` the cluster numbers it.
pub async fn create(
    session: &Session,
    vm: &str,
    name: String,
    disks_only: bool,
    freeze: Option<FreezePolicy>,
) -> Result<SnapshotView> {
    let request = v1::CreateSnapshotRequest {
        request_id: String::new(),
        vm: vm.to_owned(),
        name,
        disks_only,
        freeze: FreezePolicy::number(freeze),
    };
    Ok(session.client.ask::<rpc::CreateSnapshot>(request).await?.into())
}

async fn get(session: &Session, vm: &str, name: &str) -> Result<SnapshotView> {
    Ok(session.client.snapshot(vm, name).await?.into())
}

/// Moves a snapshot, and waits for that if there is a deadline.
async fn move_to_pool(
    session: &Session,
    request: v1::MoveSnapshotRequest,
    deadline: Option<Deadline>,
) -> Result<()> {
    let v1::MoveSnapshotRequest { vm, name, pool, .. } = &request;
    let operation = session.client.ask::<rpc::MoveSnapshot>(request.clone()).await?;
    let id = operation.id.clone();
    let Some(deadline) = deadline else {
        let sentence = with_wait_hint(
            &format!("moving {name} of {vm} to pool {pool}"),
            Some(id.as_str()),
        );
        return session.out.done(&OperationView::from(operation), &sentence);
    };
    let what = format!("{name} of {vm} to move to pool {pool}");
    let wait = Wait::new(session.out, what, deadline).with_cancel_hint(&id);
    follow::until_succeeded(&session.client, &id, wait).await?;
    let view = get(session, vm, name).await?;
    session
        .out
        .done(&view, &format!("{name} of {vm} moved to pool {pool}"))
}

/// Deletes a snapshot, or cancels one in progress.
pub async fn delete(session: &Session, vm: &str, name: &str) -> Result<SnapshotView> {
    let request = v1::DeleteSnapshotRequest {
        request_id: String::new(),
        vm: vm.to_owned(),
        name: name.to_owned(),
    };
    Ok(session.client.ask::<rpc::DeleteSnapshot>(request).await?.into())
}

/// Begins the restore of a snapshot.
pub async fn restore(session: &Session, request: v1::RestoreVmRequest) -> Result<VmView> {
    Ok(session.client.ask::<rpc::RestoreVm>(request).await?.into())
}

/// Waits until a snapshot is ready. Ctrl-C cancels it. `sequel` says what happens after a timeout.
pub async fn taken(
    session: &Session,
    begun: &SnapshotView,
    deadline: Deadline,
    sequel: &str,
) -> Result<SnapshotView> {
    let SnapshotView { id, name, vm, .. } = begun;
    let what = format!("snapshot {name} of {vm}");
    let wait = Wait::new(session.out, what, deadline).with_sequel(sequel);
    let message = format!("{name} of {vm} was cancelled and removed");
    let cancelled = CliError::with_code(Exit::Interrupted, Code::Cancelled, message);
    let started = Started::new(begun.operation.as_deref(), Job::Snapshot(begun));
    started.wait_or_cancel(&session.client, wait, cancelled).await?;
    get(session, vm, id).await
}

/// Waits until the files of a deleted snapshot are removed.
pub async fn gone(session: &Session, deleted: &SnapshotView, deadline: Deadline) -> Result<()> {
    let what = format!("{} of {} to be deleted", deleted.name, deleted.vm);
    let wait = Wait::new(session.out, what, deadline);
    let started = Started::new(deleted.operation.as_deref(), Job::SnapshotDeletion(deleted));
    started.wait(&session.client, wait).await
}

/// Waits until a restored VM runs, or has the disks of a snapshot without memory.
pub async fn restored(session: &Session, accepted: &VmView, deadline: Deadline) -> Result<VmView> {
    let name = &accepted.name;
    let (goal, cancel) = match (accepted.wanted_running, &accepted.operation) {
        (false, Some(id)) => ("get its disks", format!("ctl operation cancel {id}")),
        _ => ("be running", format!("ctl vm stop {name}")),
    };
    let what = format!("{name} to {goal}");
    let sequel = format!("the operation continues, `{cancel}` cancels it");
    let wait = Wait::new(session.out, what, deadline).with_sequel(sequel);
    let started = Started::new(accepted.operation.as_deref(), Job::Restore(name));
    started.wait(&session.client, wait).await?;
    Ok(session.client.vm(name).await?.into())
}
