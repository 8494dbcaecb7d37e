//! `ctl vm snapshot create|list|show|restore|delete` and `ctl vm clone`.
//!
//! A snapshot belongs to the cluster: this process only watches it. Ctrl-C asks for its end and goes on watching until that has come; a second
//! one stops watching. What is restored goes on without us: there Ctrl-C only stops waiting.

use std::time::Duration;

use drover_proto::{Code, v1};
use drover_views::{BytesView, SnapshotPhase, SnapshotView, VmState, VmView};
use tokio::signal::unix::{SignalKind, signal};

use super::bar::Bar;
use super::{POLL_INTERVAL, Session};
use crate::args::SnapshotCommand;
use crate::failure::{CliError, Exit, Result};
use crate::wait::{Wait, WaitStatus};

/// `ctl vm snapshot …`
pub async fn run(session: &Session, command: &SnapshotCommand) -> Result<()> {
    match command {
        SnapshotCommand::Create {
            vm, name, no_wait, ..
        } => {
            let name = name.as_deref().unwrap_or_default();
            let begun = SnapshotView::from(session.client.create_snapshot(vm, name).await?);
            if *no_wait {
                return session.out.done(&begun, &begun.sentence());
            }
            let view = taken(session, begun).await?;
            session.out.done(&view, &view.sentence())
        }
        SnapshotCommand::List { vm } => {
            let snapshots = session
                .client
                .snapshots(vm.as_deref().unwrap_or_default())
                .await?;
            let views: Vec<_> = snapshots.into_iter().map(SnapshotView::from).collect();
            session.out.list(&views)
        }
        SnapshotCommand::Show { vm, snapshot } => {
            let snapshot = session.client.snapshot(vm, snapshot).await?;
            session.out.show(&SnapshotView::from(snapshot))
        }
        SnapshotCommand::Restore {
            vm,
            snapshot,
            clone,
            new_addresses,
            no_wait,
            timeout,
        } => {
            let clone = clone.as_deref().unwrap_or_default();
            let accepted = session
                .client
                .restore_vm(vm, snapshot, clone, *new_addresses)
                .await?;
            if *no_wait {
                let view = VmView::from(accepted);
                let sentence = format!("starting {} from snapshot {snapshot} of {vm}", view.name);
                return session.out.done(&view, &sentence);
            }
            let view = restored(session, &VmView::from(accepted).name, *timeout).await?;
            let sentence = format!("{}, restored from {snapshot}", view.sentence());
            session.out.done(&view, &sentence)
        }
        SnapshotCommand::Delete {
            vm,
            snapshot,
            no_wait,
            timeout,
        } => {
            let deleted = SnapshotView::from(session.client.delete_snapshot(vm, snapshot).await?);
            let sentence = match no_wait {
                true => deleted.sentence(),
                false => {
                    gone(session, &deleted, *timeout).await?;
                    format!("{} of {vm} deleted", deleted.name)
                }
            };
            session.out.done(&deleted, &sentence)
        }
    }
}

/// `ctl vm clone`: by a snapshot that goes when the clone runs.
pub async fn clone(session: &Session, vm: &str, name: &str) -> Result<()> {
    let begun = SnapshotView::from(session.client.create_snapshot(vm, "").await?);
    let snapshot = taken(session, begun).await?.id;
    let cloned = async {
        session.client.restore_vm(vm, &snapshot, name, true).await?;
        restored(session, name, None).await
    };
    let cloned = cloned.await;
    let deleted = session.client.delete_snapshot(vm, &snapshot).await;
    let view = cloned.map_err(|mut failure| {
        if deleted.is_err() {
            failure.message = format!(
                "{}; the temporary snapshot {snapshot} of {vm} was not deleted",
                failure.message
            );
        }
        failure
    })?;
    deleted.map_err(|mut failure| {
        failure.message = format!(
            "{name} runs, but the temporary snapshot {snapshot} of {vm} was not deleted: {}",
            failure.message
        );
        failure
    })?;
    let sentence = format!("{}, cloned from {vm}", view.sentence());
    session.out.done(&view, &sentence)
}

/// Watches a snapshot that is being taken until it is there.
async fn taken(session: &Session, begun: SnapshotView) -> Result<SnapshotView> {
    // One listener for all the time, so that no Ctrl-C falls between two waits.
    let mut interrupts =
        signal(SignalKind::interrupt()).map_err(|error| CliError::io("cannot handle Ctrl-C", &error))?;
    let what = format!("{} of {}", begun.name, begun.vm);
    let mut bar = Bar::new(session.out, &what);
    let mut cancelled = false;
    let ended = loop {
        let poll = async {
            tokio::time::sleep(POLL_INTERVAL).await;
            if cancelled {
                let ended = session.client.delete_snapshot(&begun.vm, &begun.id).await;
                ended.map(drop)?;
            }
            session.client.snapshot(&begun.vm, &begun.id).await
        };
        tokio::select! {
            polled = poll => match polled.map(SnapshotView::from) {
                Ok(view) if view.phase == SnapshotPhase::Creating || cancelled => bar.show(&what, view.progress),
                Ok(view) => break Ok(view),
                Err(failure) => break Err(failure),
            },
            _ = interrupts.recv() => {
                if cancelled {
                    break Err(CliError::interrupted(format!("stopped watching {what}, it is being deleted")));
                }
                cancelled = true;
                bar.note(&format!("cancelling {what} (Ctrl-C again: stop watching)"));
            }
        }
    };
    bar.finish();
    match ended {
        Ok(view) if view.phase == SnapshotPhase::Ready => Ok(view),
        Ok(view) => Err(not_there(&view)),
        Err(failure) if failure.code == Code::SnapshotNotFound.as_str() && cancelled => Err(CliError::new(
            Exit::Interrupted,
            Code::Cancelled.as_str(),
            format!("{what} was cancelled and removed"),
        )),
        Err(mut failure) => {
            failure.message = format!("cannot watch {what} any more: {}", failure.message);
            Err(failure)
        }
    }
}

fn not_there(view: &SnapshotView) -> CliError {
    match &view.reason {
        Some(reason) => CliError::new(Exit::Failed, &reason.code, view.sentence()),
        None => CliError::new(Exit::Refused, Code::SnapshotNotReady.as_str(), view.sentence()),
    }
}

/// Waits until what a snapshot left is removed.
async fn gone(session: &Session, deleted: &SnapshotView, timeout: Duration) -> Result<()> {
    let SnapshotView {
        id, name, vm, pool, ..
    } = deleted;
    let wait = Wait {
        timeout: Some(timeout),
        interval: POLL_INTERVAL,
        on_interrupt: None,
    };
    let is_gone = async || match session.client.snapshot(vm, id).await {
        Ok(_) => Ok(false),
        Err(failure) if failure.code == Code::SnapshotNotFound.as_str() => Ok(true),
        Err(failure) => Err(failure),
    };
    let seconds = timeout.as_secs_f32();
    let status = |is_gone: &bool| match is_gone {
        true => WaitStatus::Done,
        false => WaitStatus::Pending(format!(
            "{name} of {vm} is still deleting after {seconds} s; its files are removed when a host with pool {pool} is up"
        )),
    };
    wait.until(is_gone, status).await.map(drop)
}

/// Waits until a restored VM runs.
async fn restored(session: &Session, name: &str, timeout: Option<Duration>) -> Result<VmView> {
    let wait = Wait {
        timeout,
        interval: POLL_INTERVAL,
        on_interrupt: Some(format!(
            "stopped waiting for {name}, the restore continues; `ctl vm stop {name}` cancels it"
        )),
    };
    let mut bar = Bar::new(session.out, name);
    let status = |vm: &v1::Vm| match outcome(name, vm) {
        Some(Ok(())) => WaitStatus::Done,
        Some(Err(failure)) => WaitStatus::Failed(failure),
        None => {
            let progress = vm.restore.as_ref().and_then(|restore| restore.progress);
            let state = VmState::from(vm.state());
            bar.show(&format!("{name} {state}"), progress.map(BytesView::from));
            WaitStatus::Pending(format!("timed out, {name} is {state}; the restore continues"))
        }
    };
    let ended = wait.until(async || session.client.vm(name).await, status).await;
    bar.finish();
    ended.map(VmView::from)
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
