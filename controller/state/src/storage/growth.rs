//! Pool size limits, and the choice of the host that tests a volume's new size. Derived from the state alone;
//! `apply::storage::growth` handles the log entries.

use std::collections::BTreeMap;

use drover_proto::ApiError;
use drover_proto::v1::{Host, Volume};

use crate::conflicts::{Intent, check_free};
use crate::fields::invalid;
use crate::hosts::{has_pool, host_name};
use crate::state::State;
use crate::state::index::{By, GROWTH_TASK};
use crate::vms::restore_waits::check_detached_is_unused;

impl State {
    /// The volumes with a pending resize whose new size a host has yet to test.
    pub(crate) fn growing_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.find(By::Task, GROWTH_TASK)
    }

    /// The host that tests the volume's new size. `None` while the volume or one of its VMs is busy.
    pub(crate) fn growth_host(&self, volume: &Volume) -> Option<&str> {
        volume.growth?;
        check_idle(self, volume).ok()?;
        self.trial_host(&volume.pool)
    }

    pub(crate) fn growth_pending_reason(&self, volume: &Volume) -> Option<String> {
        volume.growth?;
        if check_idle(self, volume).is_err() {
            return Some("a move, a migration, a snapshot or a restore must end first".to_owned());
        }
        let no_host = || format!("no host that is up can try the size in pool {}", volume.pool);
        self.trial_host(&volume.pool).is_none().then(no_host)
    }

    /// A host that can test new volume sizes in the pool.
    pub(crate) fn trial_host(&self, pool: &str) -> Option<&str> {
        let can = |host: &&Host| {
            let supports = host.spec.as_ref().is_some_and(|spec| spec.supports_growth_trials);
            supports && host.is_reachable() && has_pool(host, pool)
        };
        self.hosts().find(can).map(host_name)
    }
}

fn check_idle(state: &State, volume: &Volume) -> Result<(), ApiError> {
    check_free(Intent::UseVolume, "name", volume)?;
    check_users_idle(state, &volume.name)
}

/// Refuses a change of the volume's size while one of its VMs relies on that size.
pub(crate) fn check_users_idle(state: &State, name: &str) -> Result<(), ApiError> {
    check_detached_is_unused(state, name)?;
    for vm in state.vms_with_volume(name) {
        check_free(Intent::ResizeShared(name), "name", vm)?;
    }
    let writer = state.vms_with_volume(name).next();
    writer.map_or(Ok(()), |vm| check_free(Intent::ResizeWritten, "name", vm))
}

/// Refuses a volume of `bytes` in a pool in which no host can create such a file. Hosts have no limits below feature
/// level 3.
pub(crate) fn check_fits(state: &State, field: &str, pool: &str, bytes: u64) -> Result<(), ApiError> {
    let facts = state.hosts.totals();
    match facts.pool_limits.get_or_init(|| pool_limits(state)).get(pool) {
        Some(&limit) if bytes > limit => {
            let message = format!(
                "a volume of {} MiB is too large for pool {pool}, whose file system allows at most {} MiB; choose a smaller size or another pool",
                bytes >> 20,
                limit >> 20
            );
            Err(invalid(field, message))
        }
        _ => Ok(()),
    }
}

fn pool_limits(state: &State) -> BTreeMap<String, u64> {
    let mut limits: BTreeMap<String, u64> = BTreeMap::new();
    let specs = state.hosts().filter_map(|host| host.spec.as_ref());
    for limit in specs.flat_map(|spec| &spec.pool_limits) {
        let largest = limits.entry(limit.pool.clone()).or_default();
        *largest = limit.file_bytes_max.max(*largest);
    }
    limits
}

/// Whether the volume's recorded size exceeds its pool's file size limit, so no guest can have seen that size.
pub(crate) fn is_oversized(state: &State, volume: &Volume) -> bool {
    check_fits(state, "", &volume.pool, volume.size_bytes).is_err()
}
