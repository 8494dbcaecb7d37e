//! The free space of local pools, as the state knows it.
//!
//! The leader records free space only after a relative change, so a large cluster writes few log entries and nearly
//! full pools are tracked most precisely. Only an upper bound is known for a thin volume's data. So free space ranks
//! pools and hosts but never excludes them: the copying host decides whether the data fits.

use drover_proto::POOL_RESERVE_BYTES;
use drover_proto::v1::{Host, LocalPoolSpace, NotePoolSpace, PoolStatus, Volume};

use crate::levels::LOCAL_POOLS;
use crate::state::State;
use crate::state::index::PoolLoad;
use crate::storage::local_pools::{pool_owner, pools_lost_with};

/// Free space is recorded again when it changes by 1/`STEP_DIVISOR`, and by at least [`STEP_BYTES_MIN`].
const STEP_DIVISOR: u64 = 16;
const STEP_BYTES_MIN: u64 = 128 << 20;

/// Maximum space assumed for an empty volume, in bytes: enough for an operating system.
const EMPTY_VOLUME_BYTES_MAX: u64 = 16 << 30;

fn step_bytes(free_bytes: u64) -> u64 {
    (free_bytes / STEP_DIVISOR).max(STEP_BYTES_MIN)
}

/// The command that records the reported space of a host's local pools; `None` if the change is insignificant.
pub fn pool_space_update(state: &State, host: &str, reported: &[PoolStatus]) -> Option<NotePoolSpace> {
    if state.feature_level() < LOCAL_POOLS || reported.is_empty() {
        return None;
    }
    let known = &state.host(host)?.pool_space;
    let measured = |pool: &str| {
        let status = reported.iter().find(|status| status.name == pool)?;
        (status.problem.is_empty() && status.size_bytes > 0).then(|| LocalPoolSpace {
            pool: pool.to_owned(),
            size_bytes: status.size_bytes,
            free_bytes: status.free_bytes,
        })
    };
    let pools: Vec<LocalPoolSpace> = pools_lost_with(state, host)
        .into_iter()
        .filter_map(measured)
        .collect();
    let is_close = |(old, new): (&LocalPoolSpace, &LocalPoolSpace)| {
        old.pool == new.pool && old.free_bytes.abs_diff(new.free_bytes) < step_bytes(old.free_bytes)
    };
    let is_known = known.len() == pools.len() && known.iter().zip(&pools).all(is_close);
    (!is_known).then(|| NotePoolSpace {
        host: host.to_owned(),
        pools,
    })
}

/// The bytes in use on the file system of the host's pool, if they are known.
pub(crate) fn used_bytes(state: &State, pool: &str) -> Option<u64> {
    let space = recorded(pool_owner(state, pool)?, pool)?;
    Some(space.size_bytes.saturating_sub(space.free_bytes))
}

fn recorded<'a>(host: &'a Host, pool: &str) -> Option<&'a LocalPoolSpace> {
    host.pool_space.iter().find(|space| space.pool == pool)
}

/// Pending use of the pool that its recorded free space does not reflect yet.
pub(crate) fn load(state: &State, pool: &str) -> PoolLoad {
    state.volumes.totals().get(pool).copied().unwrap_or_default()
}

/// The usable free space of the host's pool, in bytes; `u64::MAX` if unknown.
pub(crate) fn room_bytes(state: &State, host: &Host, pool: &str) -> u64 {
    recorded(host, pool).map_or(u64::MAX, |space| {
        let usable = space.free_bytes.saturating_sub(POOL_RESERVE_BYTES);
        usable.saturating_sub(load(state, pool).incoming_bytes)
    })
}

/// Estimated bytes that the volume needs in another pool: at most its size, and at most its current pool's usage.
pub(crate) fn wanted_bytes(state: &State, volume: &Volume) -> u64 {
    if !volume.initialized && volume.image.is_empty() {
        return volume.size_bytes.min(EMPTY_VOLUME_BYTES_MAX);
    }
    let space = pool_owner(state, &volume.pool).and_then(|host| recorded(host, &volume.pool));
    let used_bytes = space.map_or(u64::MAX, |space| {
        let used = space.size_bytes.saturating_sub(space.free_bytes);
        used.saturating_add(step_bytes(space.free_bytes))
    });
    volume.size_bytes.min(used_bytes)
}

/// Logarithmic rank of a space shortage: 0 if `bytes` fit, plus one for each halving of the free space.
pub(crate) fn shortage(bytes: u64, room_bytes: u64) -> u32 {
    if bytes <= room_bytes {
        return 0;
    }
    (bytes / room_bytes.max(1)).ilog2() + 1
}
