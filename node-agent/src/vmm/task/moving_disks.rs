//! Handles disks that migrate with their VM, on the target host: stores the disk copies before the commit is proposed,
//! and removes incomplete copies.

use drover_proto::ApiError;
use drover_proto::v1::{VmDesired, VmRole, Volume};
use futures_util::future::join_all;

use crate::context::Context;
use crate::util::pause::pause_point;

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

/// Stores the disk copies of a migration whose target is ready, and returns their count. It is 0 while a restarted agent has
/// no desired state; the controllers then refuse the commit of a migration with disks.
pub(super) async fn store_copies(context: &Context, migration: &str) -> Result<u32, ApiError> {
    let volumes: Vec<Volume> = {
        let desired = context.lock_desired();
        let is_it = |vm: &&VmDesired| vm.migration.as_ref().is_some_and(|known| known.id == migration);
        desired
            .vms
            .iter()
            .filter(is_it)
            .flat_map(received_volumes)
            .collect()
    };
    let stores: Vec<_> = volumes.iter().map(|volume| store_copy(context, volume)).collect();
    count_stored(stores).await
}

async fn store_copy(context: &Context, volume: &Volume) -> Result<(), ApiError> {
    context.storage.complete_mirror(volume).await?;
    pause_point("agent.disk_stored").await;
    Ok(())
}

/// Stores the copies in parallel, because the guest is paused. Waits for all of them even after a failure, so that none
/// overlaps the next attempt.
async fn count_stored(stores: Vec<impl Future<Output = Result<(), ApiError>>>) -> Result<u32, ApiError> {
    let results = join_all(stores).await;
    results
        .into_iter()
        .try_fold(0, |count, stored| stored.map(|()| count + 1))
}

/// Removes incomplete copies after their VMM has ended. The controllers also schedule a removal job, but another host
/// may have run that job before this host created the file.
pub(super) async fn discard_copies(context: &Context, volumes: &[Volume]) {
    for volume in volumes {
        if let Err(fault) = context.storage.discard_mirror(volume).await {
            tracing::warn!("cannot remove an incomplete copy: {fault}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use drover_proto::Code;
    use tokio::sync::Barrier;
    use tokio::time::timeout;

    use super::*;

    /// Runs `count_stored` with fake operations that finish only after all of them have started.
    async fn store_together(results: Vec<Result<(), ApiError>>) -> Result<u32, ApiError> {
        let all_begun = &Barrier::new(results.len());
        let stores = results.into_iter().map(|result| async move {
            all_begun.wait().await;
            result
        });
        let stored = timeout(Duration::from_secs(60), count_stored(stores.collect())).await;
        stored.expect("the copies are stored in parallel")
    }

    #[tokio::test]
    async fn disk_copies_are_stored_in_parallel_and_errors_propagate() {
        assert_eq!(store_together(vec![Ok(()); 3]).await, Ok(3));
        let full = ApiError::new(Code::DiskUnusable, "the pool is full");
        assert_eq!(store_together(vec![Ok(()), Err(full.clone())]).await, Err(full));
    }
}
