//! Chooses a pool when the user has not specified one. Pure, like the placement of VMs.

use std::cmp::Reverse;

use drover_proto::pool_mark::{LOCAL_KIND, kind_and_host};
use drover_proto::v1::{Host, MovedDisk, VmSpec, Volume};
use drover_proto::{ApiError, Code};

use crate::hosts::{has_pool, host_name};
use crate::levels::{HOST_DATA, LOCAL_POOLS};
use crate::limits::POOL_DEFAULT;
use crate::state::State;
use crate::storage::growth::check_fits;
use crate::storage::local_pools::{is_local, local_pools, named_pools, pool_owner};
use crate::storage::pool_space::{load, room_bytes, shortage, wanted_bytes};

/// Tracks the free space in one host's pools while several volumes are assigned to them.
pub(crate) struct HostPools<'a> {
    state: &'a State,
    host: &'a Host,
    /// The pool and the bytes of each assigned volume.
    taken: Vec<(String, u64)>,
    /// The worst [`shortage`] of an assigned volume.
    shortage: u32,
}

impl<'a> HostPools<'a> {
    pub(crate) fn new(state: &'a State, host: &'a Host) -> Self {
        Self {
            state,
            host,
            taken: Vec::new(),
            shortage: 0,
        }
    }

    fn room(&self, pool: &str) -> u64 {
        let taken = self.taken.iter().filter(|(into, _)| into == pool);
        let room = room_bytes(self.state, self.host, pool);
        taken.fold(room, |room, (_, bytes)| room.saturating_sub(*bytes))
    }

    /// The best local pool for `bytes` from the pool `from`: one of the same kind if the data fits, else the one with
    /// the most free space. Pools that cannot hold a file of `file_bytes` come last.
    pub(crate) fn best(&self, bytes: u64, file_bytes: u64, from: &str) -> Option<&'a str> {
        local_pools(self.host).min_by_key(|pool| {
            let (room, is_same) = (self.room(pool), kind_of(pool) == kind_of(from));
            let is_allowed = allows(self.state, pool, file_bytes);
            Reverse((is_allowed, is_same && bytes <= room, room, is_same))
        })
    }

    /// Assigns `bytes` to the pool.
    pub(crate) fn take(&mut self, pool: &str, bytes: u64) {
        self.shortage = self.shortage.max(shortage(bytes, self.room(pool)));
        self.taken.push((pool.to_owned(), bytes));
    }

    /// Assigns the VM's unplaced volumes. Returns the name and the pool of each; none if the host has no local pool.
    pub(crate) fn place(&mut self, spec: &VmSpec) -> Vec<(&'a str, &'a str)> {
        let (state, mut placed) = (self.state, Vec::new());
        let volumes = spec.disks.iter().filter_map(|disk| state.volume(&disk.volume));
        for volume in volumes.filter(|volume| volume.unplaced) {
            let bytes = wanted_bytes(state, volume);
            if let Some(pool) = self.best(bytes, volume.size_bytes, &volume.pool) {
                self.take(pool, bytes);
                placed.push((volume.name.as_str(), pool));
            }
        }
        placed
    }
}

fn allows(state: &State, pool: &str, file_bytes: u64) -> bool {
    check_fits(state, "", pool, file_bytes).is_ok()
}

fn kind_of(pool: &str) -> &str {
    kind_and_host(pool).map_or(pool, |(kind, _)| kind)
}

/// The [`shortage`] of the host's pools for the VM's unplaced volumes, and for the disks that move with it.
pub(crate) fn shortage_on(state: &State, host: &Host, spec: &VmSpec, moved: &[MovedDisk]) -> u32 {
    if host.pool_space.is_empty() {
        return 0;
    }
    let mut pools = HostPools::new(state, host);
    pools.place(spec);
    for disk in moved {
        let volume = state.volume(&disk.volume);
        pools.take(
            &disk.to_pool,
            volume.map_or(0, |volume| wanted_bytes(state, volume)),
        );
    }
    pools.shortage
}

pub(crate) fn is_open(host: &Host) -> bool {
    host.cordon.is_none() && host.quarantined_ms == 0
}

/// The owner of a local pool, if that host is cordoned. It then gets volumes only on explicit request.
pub(crate) fn cordoned_owner<'a>(state: &'a State, pool: &str) -> Option<&'a Host> {
    pool_owner(state, pool).filter(|host| host.cordon.is_some() && state.feature_level() >= HOST_DATA)
}

/// Refuses the pool that [`instead_of_default`] has chosen for a volume from `image`, if its host is cordoned.
pub(crate) fn check_not_cordoned(state: &State, pool: &str, image: &str) -> Result<(), ApiError> {
    let Some(host) = cordoned_owner(state, pool).map(host_name) else {
        return Ok(());
    };
    let message = format!(
        "{host} is cordoned, and no other host can create a volume from image {image}; copy the image to all hosts with `ctl image import`, or add `--pool {pool}`"
    );
    Err(ApiError::new(Code::NoHostFits, message).field("volume.pool"))
}

/// A pool on an available host other than `except` for `bytes` from pool `from`: a local pool with enough space, else a
/// shared pool, else the local pool with the most space. The pool must allow a file of `file_bytes`.
pub(crate) fn best_other_pool<'a>(
    state: &'a State,
    except: &str,
    bytes: u64,
    file_bytes: u64,
    from: &str,
) -> Option<&'a str> {
    let others = || {
        let hosts = state.hosts().filter(|host| host.is_reachable());
        hosts.filter(move |host| is_open(host) && host_name(host) != except)
    };
    let local = others()
        .filter_map(|host| {
            let pool = HostPools::new(state, host).best(bytes, file_bytes, from)?;
            allows(state, pool, file_bytes).then(|| (pool, room_bytes(state, host, pool)))
        })
        .min_by_key(|&(pool, room)| Reverse((bytes <= room && kind_of(pool) == kind_of(from), room)));
    if let Some((pool, _)) = local.filter(|&(_, room)| bytes <= room) {
        return Some(pool);
    }
    let offered = others().flat_map(|host| &host.spec).flat_map(|spec| &spec.pools);
    let shared = offered
        .map(String::as_str)
        .filter(|pool| *pool != from && pool_owner(state, pool).is_none() && allows(state, pool, file_bytes))
        .min_by_key(|pool| (*pool != POOL_DEFAULT, *pool));
    shared.or(local.map(|(pool, _)| pool))
}

/// A pool of a host other than `except`, for a volume without a file. The host may be down or cordoned. Local pools come first,
/// and among them those that allow a file of `file_bytes`.
pub(crate) fn any_other_pool<'a>(state: &'a State, except: &str, file_bytes: u64) -> Option<&'a str> {
    let others = state.hosts().filter(|host| host_name(host) != except);
    others
        .flat_map(named_pools)
        .filter(|pool| pool_owner(state, pool).is_none_or(|owner| host_name(owner) != except))
        .min_by_key(|pool| Reverse((is_local(state, pool), allows(state, pool, file_bytes))))
}

/// The local pool for a new volume when there is no default pool. The volume's VM will run on that host, so among hosts
/// with enough space, the one with the most free memory per still unused volume wins.
pub(crate) fn instead_of_default<'a>(state: &'a State, volume: &Volume) -> Option<&'a str> {
    if volume.pool != POOL_DEFAULT || state.hosts().any(|host| has_pool(host, POOL_DEFAULT)) {
        return None;
    }
    // A volume must not silently lose its replication because no host reaches Ceph at the moment.
    if state.managed_pool_name() == Some(POOL_DEFAULT) {
        return None;
    }
    let (usages, spreads) = (state.usages(), state.feature_level() >= LOCAL_POOLS);
    let ranked = state.hosts().filter_map(|host| {
        let spec = host.spec.as_ref()?;
        let image = spec.images.iter().find(|image| image.name == volume.image);
        let bytes = image.map_or_else(|| wanted_bytes(state, volume), |image| image.disk_bytes);
        let pool = HostPools::new(state, host).best(bytes, volume.size_bytes, LOCAL_KIND)?;
        let memory_mib = host.guest_capacity().memory_mib;
        let used_mib = usages.get(host_name(host)).map_or(0, |usage| usage.memory_mib);
        let waiting = local_pools(host).map(|pool| u64::from(load(state, pool).unused_volumes));
        let shares = if spreads { 1 + waiting.sum::<u64>() } else { 1 };
        let rank = (
            host.is_reachable(),
            allows(state, pool, volume.size_bytes),
            image.is_some(),
            is_open(host),
            Reverse(shortage(bytes, room_bytes(state, host, pool))),
            memory_mib.saturating_sub(used_mib) / shares,
        );
        Some((Reverse(rank), pool))
    });
    ranked.min_by_key(|(rank, _)| *rank).map(|(_, pool)| pool)
}
