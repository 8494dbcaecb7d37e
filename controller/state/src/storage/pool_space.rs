//! The free space of local pools, as the state knows it.
//!
//! The leader records a figure only after it has changed by a part of itself, so a large cluster writes little, and a pool that
//! is nearly full is known best. The data in a thin volume is known only by an upper bound. Therefore space ranks pools and
//! hosts, and never refuses one: the host that copies decides whether the data fits.

use drover_proto::POOL_RESERVE_BYTES;
use drover_proto::v1::{Host, LocalPoolSpace, NotePoolSpace, PoolStatus, Volume};

use crate::levels::LOCAL_POOLS;
use crate::state::State;
use crate::state::index::PoolLoad;
use crate::storage::local_pools::{pool_owner, pools_lost_with};

/// A figure is recorded again after a change by this part of it, and by at least [`STEP_BYTES_MIN`].
const STEP_DIVISOR: u64 = 16;
const STEP_BYTES_MIN: u64 = 128 << 20;

/// The room that an empty volume wants at most: enough for an operating system.
const EMPTY_VOLUME_BYTES_MAX: u64 = 16 << 30;

fn step_bytes(free_bytes: u64) -> u64 {
    (free_bytes / STEP_DIVISOR).max(STEP_BYTES_MIN)
}

/// The command that records the space which a host reports for its own pools; `None` if the state is close enough.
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

/// What the recorded space of the pool does not show yet.
pub(crate) fn load(state: &State, pool: &str) -> PoolLoad {
    state.volumes.totals().get(pool).copied().unwrap_or_default()
}

/// The bytes that the host's pool can still take; `u64::MAX` if that is unknown.
pub(crate) fn room_bytes(state: &State, host: &Host, pool: &str) -> u64 {
    recorded(host, pool).map_or(u64::MAX, |space| {
        let usable = space.free_bytes.saturating_sub(POOL_RESERVE_BYTES);
        usable.saturating_sub(load(state, pool).incoming_bytes)
    })
}

/// The room that the volume wants in another pool. Its data is at most its size, and at most all data in its pool.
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

/// 0 if the bytes fit, and one more for each halving of the room. Pools with similar room rank the same.
pub(crate) fn shortage(bytes: u64, room_bytes: u64) -> u32 {
    if bytes <= room_bytes {
        return 0;
    }
    (bytes / room_bytes.max(1)).ilog2() + 1
}
