//! `ctl vm snapshot create|list|show|restore|delete` and `ctl vm clone`.
//!
//! A snapshot belongs to the cluster: this process only watches it. Ctrl-C asks for its end and goes on watching until that has come; a second
//! one stops watching. What is restored goes on without us: there Ctrl-C only stops waiting.

use std::time::Duration;

use clap::Subcommand;
use drover_proto::{ApiError, Code, rpc, v1};
use drover_views::{SnapshotPhase, SnapshotView, VmView};

use super::state_and_reason;
use crate::commands::{Session, parse_name};
use crate::failure::{CliError, Exit, Result};
use crate::wait::{Deadline, TimeoutArg, Wait, WaitArgs, WaitStatus};

/// `ctl vm snapshot …`
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Take a snapshot of a running VM, memory and disks; Ctrl-C cancels it
    Create {
        /// Name of the VM
        vm: String,
        /// Name of the snapshot [default: its ID]
        name: Option<String>,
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
    /// Start a VM from a snapshot, in place or as a new VM (--as), and wait until it runs
    Restore {
        /// Name of the VM; it must be stopped unless --as is given
        vm: String,
        /// Name or ID of the snapshot
        snapshot: String,
        /// Create a new VM with this name and its own volumes
        #[arg(long = "as", value_name = "NAME")]
        clone: Option<String>,
        /// Give the new VM its own NICs and addresses; its guest is asked to release the old NICs
        #[arg(long, requires = "clone")]
        new_addresses: bool,
        /// Do not wait until the VM runs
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
    },
}

/// `ctl vm snapshot …`
pub async fn run(session: &Session, command: SnapshotCommand) -> Result<()> {
    match command {
        SnapshotCommand::Create {
            vm,
            name,
            no_wait,
            timeout,
            ..
        } => {
            let mut view = create(session, &vm, name.unwrap_or_default()).await?;
            if !no_wait {
                view = taken(session, &view, timeout.deadline(), "the operation continues").await?;
            }
            session.out.done(&view, &view.sentence())
        }
        SnapshotCommand::List { vm } => {
            let request = v1::ListSnapshotsRequest {
                vm: vm.unwrap_or_default(),
                allow_stale: false,
            };
            let answer = session.client.ask::<rpc::ListSnapshots>(request).await?;
            let views: Vec<_> = answer.snapshots.into_iter().map(SnapshotView::from).collect();
            session.out.list(&views)
        }
        SnapshotCommand::Show { vm, snapshot } => session.out.show(&get(session, &vm, &snapshot).await?),
        SnapshotCommand::Restore {
            vm,
            snapshot,
            clone,
            new_addresses,
            no_wait,
            timeout,
        } => {
            let clone = clone.unwrap_or_default();
            let accepted = restore(session, &vm, &snapshot, &clone, new_addresses).await?;
            if no_wait {
                let sentence = format!("starting {} from snapshot {snapshot} of {vm}", accepted.name);
                return session.out.done(&accepted, &sentence);
            }
            let view = restored(session, &accepted.name, timeout.deadline(), true).await?;
            let sentence = format!("{}, restored from {snapshot}", view.sentence());
            session.out.done(&view, &sentence)
        }
        SnapshotCommand::Delete { vm, snapshot, wait } => {
            let deleted = delete(session, &vm, &snapshot).await?;
            if wait.no_wait {
                return session.out.done(&deleted, &deleted.sentence());
            }
            gone(session, &deleted, Deadline::after(wait.timeout)).await?;
            let sentence = format!("{} of {vm} deleted", deleted.name);
            session.out.done(&deleted, &sentence)
        }
    }
}

/// Begins a snapshot. With an empty `name` the cluster numbers it.
pub async fn create(session: &Session, vm: &str, name: String) -> Result<SnapshotView> {
    let request = v1::CreateSnapshotRequest {
        request_id: String::new(),
        vm: vm.to_owned(),
        name,
    };
    Ok(session.client.ask::<rpc::CreateSnapshot>(request).await?.into())
}

async fn get(session: &Session, vm: &str, name: &str) -> Result<SnapshotView> {
    let request = v1::GetSnapshotRequest {
        vm: vm.to_owned(),
        name: name.to_owned(),
        allow_stale: false,
    };
    Ok(session.client.ask::<rpc::GetSnapshot>(request).await?.into())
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

/// Starts a VM from a snapshot: a new VM named `clone`, or `vm` itself if that is empty.
pub async fn restore(
    session: &Session,
    vm: &str,
    snapshot: &str,
    clone: &str,
    new_addresses: bool,
) -> Result<VmView> {
    let request = v1::RestoreVmRequest {
        request_id: String::new(),
        vm: vm.to_owned(),
        snapshot: snapshot.to_owned(),
        clone: clone.to_owned(),
        new_addresses,
    };
    Ok(session.client.ask::<rpc::RestoreVm>(request).await?.into())
}

/// `ctl vm clone`: by a snapshot that is deleted when the clone runs. Waits for a suitable host only with a `timeout`.
pub async fn clone(session: &Session, vm: &str, name: &str, timeout: Option<Duration>) -> Result<()> {
    check_clone_name(session, vm, name).await?;
    let deadline = Deadline::after(timeout);
    let begun = create(session, vm, String::new()).await?;
    let id = &begun.id;
    let cloned = async {
        taken(session, &begun, deadline, &format!("{name} was not created")).await?;
        restore(session, vm, id, name, true).await?;
        restored(session, name, deadline, timeout.is_some()).await
    };
    let cloned = cloned.await;
    let kept = delete(session, vm, id).await.err();
    let kept = kept.filter(|failure| failure.code != Code::SnapshotNotFound.as_str());
    let remedy = format!("delete the temporary snapshot later with `ctl vm snapshot delete {vm} {id}`");
    match (cloned, kept) {
        (Ok(view), None) => session
            .out
            .done(&view, &format!("{}, cloned from {vm}", view.sentence())),
        (Ok(_), Some(mut failure)) => {
            failure.message = format!("{name} runs, but {remedy}: {}", failure.message);
            Err(failure)
        }
        (Err(mut failure), Some(_)) => {
            failure.message = format!("{}; {remedy}", failure.message);
            Err(failure)
        }
        (Err(failure), None) => Err(failure),
    }
}

/// Rejects a name that the cluster would reject only after the snapshot was taken.
async fn check_clone_name(session: &Session, vm: &str, name: &str) -> Result<()> {
    let refusal = |code: Code, message: String| CliError::from(ApiError::new(code, message).field("clone"));
    parse_name(name).map_err(|message| refusal(Code::InvalidArgument, message))?;
    if name.starts_with('-') || name.ends_with('-') {
        let message = format!("invalid name {name:?}, it must begin and end with a letter or digit");
        return Err(refusal(Code::InvalidArgument, message));
    }
    if session.client.find_vm(name).await?.is_some() {
        return Err(refusal(Code::VmExists, format!("VM {name:?} already exists")));
    }
    let spec = session.client.vm(vm).await?.spec.unwrap_or_default();
    let volumes = session.client.volumes().await?;
    for disk in spec.guest_disks().filter(|disk| !disk.read_only) {
        let copy = format!("{name}-{}", disk.volume);
        if parse_name(&copy).is_err() {
            let message = format!("the name {name} is too long for its volume {copy}");
            return Err(refusal(Code::InvalidArgument, message));
        }
        if volumes.iter().any(|volume| volume.name == copy) {
            let message = format!("volume {copy} already exists: choose another name than {name}");
            return Err(refusal(Code::VolumeExists, message));
        }
    }
    Ok(())
}

/// Watches a snapshot that is being taken until it is ready. `sequel` says what happens after a timeout.
pub async fn taken(
    session: &Session,
    begun: &SnapshotView,
    deadline: Deadline,
    sequel: &str,
) -> Result<SnapshotView> {
    let SnapshotView { id, name, vm, .. } = begun;
    let wait = Wait {
        sequel: sequel.to_owned(),
        ..Wait::new(session.out, format!("snapshot {name} of {vm}"), deadline)
    };
    let status = |view: &SnapshotView| match (view.phase, view.progress) {
        (SnapshotPhase::Creating, Some(progress)) if progress.bytes_total > 0 => {
            WaitStatus::Progress(progress)
        }
        (SnapshotPhase::Creating, _) => WaitStatus::Pending(String::new()),
        (SnapshotPhase::Ready, _) => WaitStatus::Done,
        _ => WaitStatus::Failed(not_there(view)),
    };
    match wait.until(async || get(session, vm, id).await, status).await {
        Err(failure) if failure.exit == Exit::Interrupted => {
            let note = format!("cancelling {name} of {vm} (Ctrl-C again: stop watching)");
            session.out.note(&note);
            delete(session, vm, id).await?;
            gone(session, begun, deadline).await?;
            let message = format!("{name} of {vm} was cancelled and removed");
            Err(CliError::new(
                Exit::Interrupted,
                Code::Cancelled.as_str(),
                message,
            ))
        }
        Err(mut failure) if failure.exit == Exit::Unreachable => {
            failure.message = format!("cannot watch {name} of {vm} any more: {}", failure.message);
            Err(failure)
        }
        ended => ended,
    }
}

fn not_there(view: &SnapshotView) -> CliError {
    match &view.reason {
        Some(reason) => CliError::new(Exit::Failed, &reason.code, view.sentence()),
        None => CliError::new(Exit::Refused, Code::SnapshotNotReady.as_str(), view.sentence()),
    }
}

/// Waits until the files of a deleted snapshot are removed.
pub async fn gone(session: &Session, deleted: &SnapshotView, deadline: Deadline) -> Result<()> {
    let SnapshotView {
        id, name, vm, pool, ..
    } = deleted;
    let is_gone = async || match get(session, vm, id).await {
        Ok(_) => Ok(false),
        Err(failure) if failure.code == Code::SnapshotNotFound.as_str() => Ok(true),
        Err(failure) => Err(failure),
    };
    let status = |is_gone: &bool| match is_gone {
        true => WaitStatus::Done,
        false => WaitStatus::Pending(format!("a host with pool {pool} must be up to remove its files")),
    };
    let wait = Wait::new(session.out, format!("{name} of {vm} to be deleted"), deadline);
    wait.until(is_gone, status).await.map(drop)
}

/// Waits until a restored VM runs. Unless it `awaits_host`, it fails as soon as the cluster finds no suitable host.
pub async fn restored(
    session: &Session,
    name: &str,
    deadline: Deadline,
    awaits_host: bool,
) -> Result<VmView> {
    let sequel = format!("the operation continues, `ctl vm stop {name}` cancels it");
    let status = |vm: &v1::Vm| {
        if let Some(outcome) = outcome(name, vm) {
            return outcome.map_or_else(WaitStatus::Failed, |()| WaitStatus::Done);
        }
        let reason = vm.reason.clone().unwrap_or_default();
        if !awaits_host && vm.state() == v1::VmState::Pending && reason.code == Code::NoHostFits.as_str() {
            let message = format!(
                "{name} was created, but waits for a host: {}; {sequel}",
                reason.message
            );
            return WaitStatus::Failed(CliError::new(Exit::Refused, &reason.code, message));
        }
        match vm.restore.as_ref().and_then(|restore| restore.progress) {
            Some(progress) => WaitStatus::Progress(progress.into()),
            None => WaitStatus::Pending(state_and_reason(vm)),
        }
    };
    let wait = Wait {
        sequel: sequel.clone(),
        ..Wait::new(session.out, format!("{name} to be running"), deadline)
    };
    let vm = wait.until(async || session.client.vm(name).await, status).await?;
    Ok(vm.into())
}

/// What became of the restore, once something has.
fn outcome(name: &str, vm: &v1::Vm) -> Option<Result<()>> {
    let begun = vm.restore.is_none();
    match vm.state() {
        v1::VmState::Running if begun => Some(Ok(())),
        v1::VmState::Failed => {
            let reason = vm.reason.clone().unwrap_or_default();
            let so_far = if begun { "" } else { "; its volumes are unchanged" };
            let message = format!("{name} failed: {}{so_far}", reason.message);
            Some(Err(CliError::new(Exit::Failed, &reason.code, message)))
        }
        _ if !vm.desired_running => {
            let message = format!("{name} was stopped in the meantime");
            Some(Err(CliError::new(
                Exit::Refused,
                Code::VmStopped.as_str(),
                message,
            )))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_vm_is_waited_for_until_it_runs_as_the_snapshot_or_will_not() {
        let vm = |state: v1::VmState, pending: bool, desired_running: bool| v1::Vm {
            state: state.into(),
            desired_running,
            restore: pending.then(v1::Restore::default),
            ..v1::Vm::default()
        };
        use v1::VmState::{Failed, Pending, Running, Starting, Stopped};
        for (vm, ends) in [
            (vm(Pending, true, true), None),
            (vm(Starting, true, true), None),
            (vm(Starting, false, true), None),
            (vm(Running, false, true), Some(Exit::Ok)),
            (vm(Failed, true, true), Some(Exit::Failed)),
            (vm(Stopped, false, false), Some(Exit::Refused)),
        ] {
            let exit =
                outcome("vm1", &vm).map(|outcome| outcome.map_or_else(|failure| failure.exit, |()| Exit::Ok));
            assert_eq!(exit, ends, "{vm:?}");
        }
    }
}
