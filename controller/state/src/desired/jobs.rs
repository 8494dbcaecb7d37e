//! The jobs of a host. They are derived from the objects that wait for them, and each is assigned to one host that is up.

use drover_proto::v1::job::Work;
use drover_proto::v1::{Job, Removal, SnapshotPhase, Transfer};

use crate::backups::tasks::job_of;
use crate::hosts::has_pool;
use crate::limits::HOST_TASKS_MAX;
use crate::state::backups::TaskBy;
use crate::state::index::{By, READS_VOLUMES_TASK, VmBy};
use crate::state::{State, is_importing};
use crate::storage::disk_snapshots::restore_job;
use crate::storage::snapshots::files_id;
use crate::storage::stored_names::work_for_agent;
use crate::vms::cloud::snapshot_for_agent;

/// The jobs that the host must do now.
pub(super) fn jobs_of(state: &State, host: &str) -> Vec<Job> {
    let imports = (state.volumes.find(By::Task, ""))
        .filter(|volume| is_importing(volume) && state.import_host(volume) == Some(host));
    let moves =
        (state.volumes.find(By::Task, "")).filter(|volume| state.local_move_host(volume) == Some(host));
    let growths = (state.growing_volumes()).filter(|volume| state.growth_host(volume) == Some(host));
    let transfers = all_transfers(state).filter(|transfer| transfer.to == host);
    let snapshots = (state.snapshots.find(By::Task, READS_VOLUMES_TASK))
        .filter(|snapshot| snapshot.phase() == SnapshotPhase::Creating && snapshot.host == host)
        .map(snapshot_for_agent);
    let restores = (state.vms.find(VmBy::DiskRestore, ""))
        .filter(|vm| vm.restore.as_ref().is_some_and(|restore| restore.host == host))
        .filter_map(|vm| restore_job(state, vm));
    let backups = (state.backups.tasks.find(TaskBy::Host, host)).filter_map(|task| job_of(state, task));
    (removals(state, host).into_iter().map(Work::Removal))
        .chain(imports.take(HOST_TASKS_MAX).cloned().map(Work::ImageImport))
        .chain(moves.take(HOST_TASKS_MAX).cloned().map(Work::VolumeMove))
        .chain(snapshots.take(HOST_TASKS_MAX).map(Work::DiskSnapshot))
        .chain(restores.take(HOST_TASKS_MAX).map(Work::DiskRestore))
        .chain(transfers.take(HOST_TASKS_MAX).map(Work::Transfer))
        .chain(growths.take(HOST_TASKS_MAX).cloned().map(Work::VolumeGrowth))
        .chain(backups.map(Work::Backup))
        .map(work_for_agent)
        .map(Job::from)
        .collect()
}

/// All transfers that other hosts may read from `host`. Not truncated, because each target chooses its own order.
pub(super) fn offers_of(state: &State, host: &str) -> Vec<Transfer> {
    let is_offered = |transfer: &Transfer| transfer.from == host && transfer.to != host;
    let mut offers: Vec<Transfer> = all_transfers(state).filter(is_offered).collect();
    for volume in offers.iter_mut().flat_map(|offer| &mut offer.volume) {
        volume.use_stored_name();
    }
    offers
}

fn all_transfers(state: &State) -> impl Iterator<Item = Transfer> {
    let volumes = state.volumes.find(By::Task, "");
    let snapshots = state.snapshots.find(By::Moving, "");
    (volumes.filter_map(move |volume| state.volume_transfer(volume)))
        .chain(snapshots.filter_map(move |snapshot| state.snapshot_transfer(snapshot)))
}

/// The snapshots and volume data that the host must remove. Each item is assigned to one host that is up and has the
/// pool, preferably the one that created it.
fn removals(state: &State, host: &str) -> Vec<Removal> {
    let snapshots = state.snapshots.find(By::Task, "");
    let snapshots = snapshots
        .filter(|snapshot| state.removal_host(&snapshot.pool, &snapshot.host) == Some(host))
        .map(|snapshot| Removal {
            pool: snapshot.pool.clone(),
            snapshot: files_id(snapshot),
            ..Removal::default()
        });
    let mut contents = Vec::new();
    for pool in state.removals.totals().keys() {
        if state.host(host).is_some_and(|host| has_pool(host, pool))
            && state.removal_host(pool, "") == Some(host)
        {
            let keys = state.removals.tagged((), pool);
            contents.extend(
                keys.keys()
                    .take(HOST_TASKS_MAX)
                    .map(|(_, key)| (key.clone(), pool.clone())),
            );
        }
    }
    contents.sort_unstable();
    let contents = contents.into_iter().map(|((volume, content_id), pool)| {
        if let Some(id) = volume.strip_prefix("snapshot/") {
            return Removal::of_snapshot_copy(&pool, id, content_id);
        }
        Removal {
            pool,
            volume,
            content_id,
            ..Removal::default()
        }
    });
    snapshots.chain(contents.take(HOST_TASKS_MAX)).collect()
}
