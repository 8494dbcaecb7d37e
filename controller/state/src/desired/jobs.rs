//! The jobs of a host. They are derived from the objects that wait for them, and each is assigned to one host that is up.

use drover_proto::v1::job::Work;
use drover_proto::v1::{Job, Removal};

use crate::hosts::has_pool;
use crate::limits::HOST_TASKS_MAX;
use crate::state::index::By;
use crate::state::{State, is_importing};

/// The jobs that the host must do now.
pub(super) fn jobs_of(state: &State, host: &str) -> Vec<Job> {
    let imports = (state.volumes.find(By::Task, ""))
        .filter(|volume| is_importing(volume) && state.import_host(volume) == Some(host));
    let moves = (state.volumes.find(By::Task, "")).filter(|volume| state.move_host(volume) == Some(host));
    (removals(state, host).into_iter().map(Work::Removal))
        .chain(imports.take(HOST_TASKS_MAX).cloned().map(Work::ImageImport))
        .chain(moves.take(HOST_TASKS_MAX).cloned().map(Work::VolumeMove))
        .map(Job::from)
        .collect()
}

/// What the host must remove. Each item is assigned to one host that is up and has the pool, preferably the one
/// that created it.
fn removals(state: &State, host: &str) -> Vec<Removal> {
    let snapshots = state.snapshots.find(By::Task, "");
    let snapshots = snapshots
        .filter(|snapshot| state.removal_host(&snapshot.pool, &snapshot.host) == Some(host))
        .map(|snapshot| Removal {
            pool: snapshot.pool.clone(),
            snapshot: snapshot.id.clone(),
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
    let contents = contents.into_iter().map(|((volume, content_id), pool)| Removal {
        pool,
        volume,
        content_id,
        ..Removal::default()
    });
    snapshots.chain(contents.take(HOST_TASKS_MAX)).collect()
}
