//! The space of a pool, from the reports of all hosts that have it.

use drover_proto::v1::PoolStatus;

/// Name, help text, and how to read the value.
type Figure = (&'static str, &'static str, fn(&PoolSpace) -> Option<u64>);

/// The gauges of a pool.
pub(super) const FIGURES: [Figure; 3] = [
    ("pool_size_bytes", "Size of a pool's file system", |pool| {
        pool.space.map(|(size, _)| size)
    }),
    (
        "pool_free_bytes",
        "What may still be written to a pool, as the host with the least says",
        |pool| pool.space.map(|(_, free)| free),
    ),
    (
        "pool_unusable_hosts",
        "Hosts that are configured with a pool and cannot use it",
        |pool| Some(pool.unusable_hosts),
    ),
];

/// The aggregated host reports for one pool.
#[derive(Debug, Default)]
pub(super) struct PoolSpace {
    /// Size and free space in bytes, from the host that reports the least free space. `None` if no host knows them.
    space: Option<(u64, u64)>,
    unusable_hosts: u64,
}

impl PoolSpace {
    /// Adds the report of one host.
    pub(super) fn add(&mut self, status: &PoolStatus) {
        if !status.problem.is_empty() {
            self.unusable_hosts += 1;
            return;
        }
        let space = (status.size_bytes, status.free_bytes);
        let has_less = self.space.is_none_or(|(_, free)| space.1 < free);
        // Hosts report the size 0 for a Ceph pool whose space they do not know.
        if has_less && status.size_bytes > 0 {
            self.space = Some(space);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_free_space_is_the_minimum_over_usable_hosts() {
        let mut pool = PoolSpace::default();
        let values = |pool: &PoolSpace| FIGURES.map(|(_, _, read)| read(pool));
        pool.add(&PoolStatus {
            problem: "not mounted".to_owned(),
            ..PoolStatus::default()
        });
        pool.add(&PoolStatus::default());
        assert_eq!(values(&pool), [None, None, Some(1)]);
        for free_bytes in [70, 40, 50] {
            pool.add(&PoolStatus {
                size_bytes: 100,
                free_bytes,
                ..PoolStatus::default()
            });
        }
        assert_eq!(values(&pool), [Some(100), Some(40), Some(1)]);
    }
}
