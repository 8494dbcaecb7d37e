//! Frees the probe's names between two checks. Each removal succeeds if there is nothing to remove. At the end of a run,
//! the cluster removes all objects.

use drover_proto::{ApiError, Code, rpc, v1};

use super::Run;
use super::objects::{self, IDLE_VM, SECOND_VM, VM, VOLUME};
use crate::commands::vm::{Goal, await_goal, snapshot};
use crate::commands::volume;
use crate::failure::Result;

/// Refuses a run that needs the name of a user's object. Earlier runs have left nothing, so each object is a user's.
pub async fn check_names_are_free(run: &Run) -> Result<()> {
    for name in [VM, SECOND_VM, IDLE_VM] {
        if run.session.client.find_vm(name).await?.is_some() {
            let message = format!("the validation needs the name of VM {name}; delete that VM first");
            return Err(ApiError::new(Code::VmExists, message).into());
        }
    }
    if find_volume(run).await?.is_some() {
        let message = format!("the validation needs the name of volume {VOLUME}; delete that volume first");
        return Err(ApiError::new(Code::VolumeExists, message).into());
    }
    Ok(())
}

/// Removes everything but the idle VM and the image. The VM is first, because a pending restore keeps its snapshot.
pub async fn remove_probe(run: &Run) -> Result<()> {
    [
        remove_vm(run, VM).await,
        remove_vm(run, SECOND_VM).await,
        remove_snapshots(run).await,
        remove_volume(run).await,
    ]
    .into_iter()
    .collect()
}

/// Deletes a temporary VM, which also ends its migration, and waits until it is gone.
pub async fn remove_vm(run: &Run, name: &str) -> Result<()> {
    let client = &run.session.client;
    let found = client.find_vm(name).await?;
    if !found.is_some_and(|vm| objects::is_temporary(vm.spec.as_ref())) {
        return Ok(());
    }
    let request = v1::DeleteVmRequest {
        request_id: String::new(),
        name: name.to_owned(),
        purge: true,
    };
    unless_missing(client.ask::<rpc::DeleteVm>(request).await)?;
    await_goal(&run.session, name, run.timeout, Goal::Gone).await?;
    Ok(())
}

pub async fn remove_snapshots(run: &Run) -> Result<()> {
    let session = &run.session;
    let request = v1::ListSnapshotsRequest {
        vm: VM.to_owned(),
        allow_stale: false,
    };
    let listed = unless_missing(session.client.ask::<rpc::ListSnapshots>(request).await)?;
    for found in listed.unwrap_or_default().snapshots {
        if objects::is_temporary(found.spec.as_ref())
            && let Some(deleted) = unless_missing(snapshot::delete(session, VM, &found.id).await)?
        {
            snapshot::gone(session, &deleted, run.deadline()).await?;
        }
    }
    Ok(())
}

pub async fn find_volume(run: &Run) -> Result<Option<v1::Volume>> {
    let request = v1::ListVolumesRequest {
        name: Some(VOLUME.to_owned()),
        ..v1::ListVolumesRequest::default()
    };
    let listed = run.session.client.ask::<rpc::ListVolumes>(request).await?;
    Ok(listed.volumes.into_iter().find(|volume| volume.name == VOLUME))
}

async fn remove_volume(run: &Run) -> Result<()> {
    if find_volume(run)
        .await?
        .as_ref()
        .is_some_and(objects::is_temporary_volume)
    {
        volume::delete(&run.session, VOLUME, volume::Data::Purged).await?;
    }
    Ok(())
}

fn unless_missing<T>(result: Result<T>) -> Result<Option<T>> {
    let missing = [Code::VmNotFound, Code::SnapshotNotFound];
    match result {
        Err(failure) if missing.iter().any(|code| failure.code == code.as_str()) => Ok(None),
        result => result.map(Some),
    }
}
