//! Which pools a run has, and which hosts have them.
//!
//! Only its host's agent is configured with a local pool, so data reaches another host only by a transfer or a migration. The
//! copy of a host sees the same local pools, like a cloned system disk beside the original's data disks.

use std::sync::OnceLock;

use drover_proto::pool_mark::local_pool_name;

use crate::kernel::random;
use crate::shape::has_ceph;

/// The shared pool that a host can lose.
pub const DEFAULT: &str = "default";
/// The pool of a run with Ceph. A managed pool gets this name because [`DEFAULT`] exists.
pub const CEPH: &str = "ceph";
/// The second shared pool.
pub const FAST: &str = "fast";
const SHARED: [&str; 2] = [DEFAULT, FAST];
/// The kind of a host's second local pool.
pub const SECOND_KIND: &str = "nvme";

/// The name of each pool, and its host if it is local.
static POOLS: OnceLock<Vec<(String, Option<&'static str>)>> = OnceLock::new();

/// Half of the runs have only shared pools. The others give each host one or two local pools, with or without the shared ones.
pub fn choose(hosts: &[&'static str]) {
    let (has_shared, has_local) = random::one_of([(true, false), (true, false), (false, true), (true, true)]);
    let mut pools = Vec::new();
    if has_ceph() {
        pools.push((CEPH.to_owned(), None));
    }
    if has_shared || has_ceph() {
        pools.extend(SHARED.map(|name| (name.to_owned(), None)));
    }
    for &host in hosts.iter().filter(|_| has_local) {
        pools.push((local_pool_name(host), Some(host)));
        if random::chance(40) {
            pools.push((second_pool_name(host), Some(host)));
        }
    }
    POOLS.get_or_init(|| pools);
}

/// The name of a host's second local pool.
pub fn second_pool_name(host: &str) -> String {
    format!("{SECOND_KIND}-{host}")
}

/// The names of all pools.
pub fn all() -> impl Iterator<Item = &'static str> {
    POOLS.get().into_iter().flatten().map(|(name, _)| name.as_str())
}

/// The only host of a local pool.
pub fn owner(pool: &str) -> Option<&'static str> {
    POOLS.get()?.iter().find(|(name, _)| name == pool)?.1
}

/// Whether the hosts have local pools.
pub fn has_local() -> bool {
    all().any(|pool| owner(pool).is_some())
}

/// The shared pools, and the host's own.
pub fn of_host(host: &str) -> Vec<&'static str> {
    all()
        .filter(|pool| owner(pool).is_none_or(|only| only == host))
        .collect()
}

/// One of the host's pools, at random.
pub fn any_of(host: &str) -> String {
    random::take(&mut of_host(host)).unwrap_or_default().to_owned()
}

/// Another pool than `pool`, at random: often one of the same host, or a shared one.
pub fn other_than(pool: &str) -> Option<&'static str> {
    let mut others: Vec<_> = all().filter(|other| *other != pool).collect();
    let is_near = |other: &&str| owner(other).is_none() || owner(other) == owner(pool);
    if others.iter().any(is_near) && random::chance(40) {
        others.retain(is_near);
    }
    random::take(&mut others)
}
