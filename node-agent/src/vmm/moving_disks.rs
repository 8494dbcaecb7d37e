//! The target agent's part for disks that move with their VM: it stores their copies before it proposes the commit, and
//! removes incomplete ones.

use drover_proto::ApiError;
use drover_proto::v1::{VmDesired, VmRole, Volume};

use crate::context::Context;
use crate::pause::pause_point;

/// The volumes that an incoming VMM receives.
pub(super) fn received_volumes(desired: &VmDesired) -> Vec<Volume> {
    let migration = desired
        .migration
        .iter()
        .filter(|_| desired.role() == VmRole::Incoming);
    let moved: Vec<&str> = migration
        .flat_map(|migration| &migration.disks)
        .map(|disk| disk.volume.as_str())
        .collect();
    let volumes = desired.volumes.iter();
    let volumes = volumes.filter(|volume| moved.contains(&volume.name.as_str()));
    volumes.cloned().collect()
}

/// Stores the copies of a migration whose target is ready, and returns their number. That is 0 as long as a restarted agent has
/// no desired state; the controllers then refuse the commit of a migration with disks.
pub(super) async fn store_copies(context: &Context, migration: &str) -> Result<u32, ApiError> {
    let volumes: Vec<Volume> = {
        let desired = context.desired.lock().expect("the lock is never poisoned");
        let is_it = |vm: &&VmDesired| vm.migration.as_ref().is_some_and(|known| known.id == migration);
        desired
            .vms
            .iter()
            .filter(is_it)
            .flat_map(received_volumes)
            .collect()
    };
    let mut stored = 0;
    for volume in &volumes {
        context.storage.complete_mirror(volume).await?;
        pause_point("agent.disk_stored").await;
        stored += 1;
    }
    Ok(stored)
}

/// Removes incomplete copies after their VMM has ended. The controllers order that too, but another host may have executed
/// the order before this one created the file.
pub(super) async fn discard_copies(context: &Context, volumes: &[Volume]) {
    for volume in volumes {
        if let Err(fault) = context.storage.discard_mirror(volume).await {
            tracing::warn!("cannot remove an incomplete copy: {fault}");
        }
    }
}
