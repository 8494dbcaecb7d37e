//! Work that has no operation: the cluster or the team's user has reached the limit of operations, or the feature level is
//! below 3. `ctl` then polls the object, without progress.

use drover_proto::{ApiError, Code, rpc, v1};
use drover_views::{ReasonView, SnapshotPhase, SnapshotView, VolumeState, VolumeView};

use crate::client::Client;
use crate::failure::{CliError, Exit, Result};
use crate::wait::{Wait, WaitStatus};

/// Work in progress, with the response that has started it.
#[derive(Clone, Copy)]
pub enum Job<'a> {
    Snapshot(&'a SnapshotView),
    SnapshotDeletion(&'a SnapshotView),
    /// The restore of the VM with this name.
    Restore(&'a str),
    VolumeCreation(&'a VolumeView),
    VolumeMove(&'a VolumeView),
}

impl Job<'_> {
    /// Waits for its success.
    pub async fn wait(self, client: &Client, wait: Wait) -> Result<()> {
        let status = |pending: &Option<String>| pending.clone().map_or(WaitStatus::Done, WaitStatus::Pending);
        wait.until(async || self.pending(client).await, status).await?;
        Ok(())
    }

    /// What the job waits for, which may be empty; `None` if it is done.
    async fn pending(self, client: &Client) -> Result<Option<String>> {
        match self {
            Self::Snapshot(begun) => {
                let now = SnapshotView::from(client.snapshot(&begun.vm, &begun.id).await?);
                match now.phase {
                    SnapshotPhase::Creating => Ok(Some(String::new())),
                    SnapshotPhase::Ready => Ok(None),
                    _ => Err(failed(
                        now.reason.as_ref(),
                        Code::SnapshotNotReady,
                        now.sentence(),
                    )),
                }
            }
            Self::SnapshotDeletion(deleted) => match client.snapshot(&deleted.vm, &deleted.id).await {
                Ok(now) => Ok(Some(format!(
                    "a host with pool {} must remove its files",
                    now.pool
                ))),
                Err(failure) if failure.code == Code::SnapshotNotFound.as_str() => Ok(None),
                Err(failure) => Err(failure),
            },
            Self::Restore(vm) => pending_restore(vm, &client.vm(vm).await?),
            Self::VolumeCreation(begun) => {
                let now = client.volume_again(begun).await?;
                match now.state {
                    VolumeState::Importing => Ok(Some(now.pending_reason.unwrap_or_default())),
                    VolumeState::Ready => Ok(None),
                    VolumeState::Failed => {
                        Err(failed(now.reason.as_ref(), Code::VolumeNotReady, now.sentence()))
                    }
                }
            }
            Self::VolumeMove(begun) => {
                let now = client.volume_again(begun).await?;
                if now.content == Some(new_content(begun)) {
                    return Ok(None);
                }
                if now.moving == begun.moving {
                    return Ok(Some(now.pending_reason.unwrap_or_default()));
                }
                let (code, why) = match &now.move_failure {
                    Some(reason) => (reason.code.as_str(), reason.message.as_str()),
                    None => (Code::VolumeChanged.as_str(), "another move has begun"),
                };
                let message = format!("the move has ended with {} in pool {}: {why}", now.name, now.pool);
                Err(CliError::new(Exit::Failed, code, message))
            }
        }
    }

    /// Cancels a snapshot, or the creation or move of a volume.
    pub async fn cancel(self, client: &Client, wait: Wait) -> Result<()> {
        match self {
            Self::Snapshot(begun) => {
                delete_snapshot(client, begun).await?;
                Self::SnapshotDeletion(begun).wait(client, wait).await
            }
            Self::VolumeCreation(begun) => {
                let request = v1::DeleteVolumeRequest {
                    request_id: String::new(),
                    name: begun.name.clone(),
                    remove_content: true,
                    purge: true,
                };
                client.ask::<rpc::DeleteVolume>(request).await.map(drop)
            }
            Self::VolumeMove(begun) => {
                let request = v1::CancelVolumeMoveRequest {
                    request_id: String::new(),
                    name: begun.name.clone(),
                    content_id: new_content(begun),
                };
                client.ask::<rpc::CancelVolumeMove>(request).await.map(drop)
            }
            Self::SnapshotDeletion(_) | Self::Restore(_) => Ok(()),
        }
    }
}

fn new_content(volume: &VolumeView) -> u64 {
    volume.moving.as_ref().map_or(0, |moving| moving.content)
}

fn failed(reason: Option<&ReasonView>, otherwise: Code, message: String) -> CliError {
    match reason {
        Some(reason) => CliError::new(Exit::Failed, &reason.code, message),
        None => ApiError::new(otherwise, message).into(),
    }
}

fn pending_restore(name: &str, vm: &v1::Vm) -> Result<Option<String>> {
    let reason = vm.reason.clone().unwrap_or_default();
    let ended = |exit, code: &str, what: String| Err(CliError::new(exit, code, format!("{name} {what}")));
    match vm.state() {
        v1::VmState::Running if vm.restore.is_none() => Ok(None),
        v1::VmState::Failed => ended(Exit::Failed, &reason.code, format!("failed: {}", reason.message)),
        _ if !vm.desired_running => ended(
            Exit::Refused,
            Code::VmStopped.as_str(),
            "was stopped in the meantime".to_owned(),
        ),
        _ => Ok(Some(reason.message.clone())),
    }
}

async fn delete_snapshot(client: &Client, snapshot: &SnapshotView) -> Result<()> {
    let request = v1::DeleteSnapshotRequest {
        request_id: String::new(),
        vm: snapshot.vm.clone(),
        name: snapshot.id.clone(),
    };
    match client.ask::<rpc::DeleteSnapshot>(request).await {
        Err(failure) if failure.code != Code::SnapshotNotFound.as_str() => Err(failure),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_is_pending_until_the_vm_runs_from_the_snapshot_or_will_not() {
        use v1::VmState::{Failed, Pending, Running, Starting, Stopped};
        for (state, has_restore, desired_running, is_pending) in [
            (Pending, true, true, Ok(true)),
            (Starting, false, true, Ok(true)),
            (Running, true, true, Ok(true)),
            (Running, false, true, Ok(false)),
            (Failed, true, true, Err(Exit::Failed)),
            (Stopped, false, false, Err(Exit::Refused)),
        ] {
            let vm = v1::Vm {
                state: state.into(),
                desired_running,
                restore: has_restore.then(v1::Restore::default),
                ..v1::Vm::default()
            };
            let found = pending_restore("vm1", &vm).map(|pending| pending.is_some());
            assert_eq!(found.map_err(|failure| failure.exit), is_pending, "{vm:?}");
        }
    }
}
