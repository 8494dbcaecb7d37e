//! Removes the temporary objects, whichever run has created them. Each function succeeds if there is nothing to remove.

use std::collections::BTreeSet;

use drover_proto::{Code, rpc, v1};

use super::Run;
use super::objects::{self, SECOND_VM, VM, VOLUME};
use crate::client::RetryPolicy;
use crate::commands::vm::{Goal, await_goal, snapshot};
use crate::commands::{image, volume};
use crate::failure::{CliError, Exit, Result};

/// Removes everything but the lock and the images. The VM is first, because a pending restore keeps its snapshot.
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
        volume::delete(&run.session, VOLUME, true).await?;
    }
    Ok(())
}

/// This run's image, and those of earlier runs on hosts that are up.
pub async fn temporary_images(run: &Run) -> Result<BTreeSet<String>> {
    let hosts = run.session.client.hosts(RetryPolicy::default()).await?;
    let up = hosts.into_iter().filter(|host| host.state() == v1::HostState::Up);
    let images = up.filter_map(|host| host.spec).flat_map(|spec| spec.images);
    let names = images.map(|image| image.name).chain([run.image.clone()]);
    Ok(names.filter(|name| objects::is_temporary_image(name)).collect())
}

pub async fn remove_image(run: &Run, name: &str) -> Result<()> {
    let Some(deleted) = unless_missing(image::delete(&run.session, name).await)? else {
        return Ok(());
    };
    let failures = deleted.failures();
    let Some((host, reason)) = failures.first() else {
        return Ok(());
    };
    let message = format!("image {name} stays on {host}: {}", reason.message);
    Err(CliError::new(Exit::Failed, &reason.code, message))
}

fn unless_missing<T>(result: Result<T>) -> Result<Option<T>> {
    let missing = [Code::VmNotFound, Code::SnapshotNotFound, Code::ImageNotFound];
    match result {
        Err(failure) if missing.iter().any(|code| failure.code == code.as_str()) => Ok(None),
        result => result.map(Some),
    }
}
