//! Pools that belong to one host, and where a new volume goes in a cluster without a default pool.

use std::cmp::Reverse;

use drover_proto::v1::{Host, HostState, VmSpec, Volume};

use crate::hosts::{has_pool, host_name};
use crate::limits::POOL_DEFAULT;
use crate::state::State;

/// The host's own pool, if it is usable.
pub(crate) fn local_pool(host: &Host) -> Option<&str> {
    let pool = host.spec.as_ref()?.local_pool.as_str();
    has_pool(host, pool).then_some(pool)
}

/// Whether the pool belongs to a host.
pub(crate) fn is_local(state: &State, pool: &str) -> bool {
    // Its name contains the host's.
    let owner = pool.strip_prefix("local-").and_then(|host| state.host(host));
    owner
        .and_then(|host| host.spec.as_ref())
        .is_some_and(|spec| spec.local_pool == pool)
}

/// The local pool that replaces a missing default pool for a new volume: that of the host with the most free memory, since the
/// volume's VM will run there.
pub(crate) fn instead_of_default<'a>(state: &'a State, volume: &Volume) -> Option<&'a str> {
    if volume.pool != POOL_DEFAULT || state.hosts().any(|host| has_pool(host, POOL_DEFAULT)) {
        return None;
    }
    let usages = state.usages();
    let rank = |host: &&Host| {
        let spec = host.spec.iter();
        let has_image = (spec.clone().flat_map(|spec| &spec.images)).any(|image| image.name == volume.image);
        let memory_mib: u64 = spec
            .filter_map(|spec| spec.capacity)
            .map(|has| has.memory_mib)
            .sum();
        let used_mib = usages.get(host_name(host)).map_or(0, |usage| usage.memory_mib);
        let is_open = host.cordon.is_none() && host.quarantined_ms == 0;
        let is_up = host.state() == HostState::Up;
        Reverse((is_up, has_image, is_open, memory_mib.saturating_sub(used_mib)))
    };
    let hosts = state.hosts().filter(|host| local_pool(host).is_some());
    local_pool(hosts.min_by_key(rank)?)
}

/// Whether the VM has disks that would have to move with it.
pub(crate) fn has_local_disks(state: &State, spec: &VmSpec) -> bool {
    let mut volumes = spec.disks.iter().filter_map(|disk| state.volume(&disk.volume));
    volumes.any(|volume| is_local(state, &volume.pool))
}
