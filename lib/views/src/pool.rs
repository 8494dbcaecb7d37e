//! The pools of the cluster, from the reports of its hosts.

use std::collections::BTreeMap;

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

/// A pool: storage for volumes and snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct ClusterPoolView {
    /// Name of the pool.
    pub name: String,
    /// Kind of storage: `folder` or `ceph`; null if no host that is up has reported it.
    pub kind: Option<String>,
    /// Whether several hosts have the pool. Otherwise its VMs cannot fail over, and a migration copies their disks.
    pub shared: bool,
    /// Names of the hosts that offer the pool, up or not.
    pub hosts: Vec<String>,
    /// Names of the hosts that are configured with the pool, but cannot use it. The host shows the reason.
    pub unusable_hosts: Vec<String>,
    /// Size of the pool's file system, in bytes; null if no host that is up has reported it.
    pub size_bytes: Option<u64>,
    /// Free space, in bytes, as the host with the least reports it; null if `size_bytes` is null.
    pub free_bytes: Option<u64>,
    /// Size of the largest volume that the pool's file system allows, in bytes; null for Ceph, and if unknown.
    pub volume_bytes_max: Option<u64>,
    /// Whether all hosts that report it can clone data in the pool instantly, by reflinks or RBD clones; null if none does.
    pub clones_instantly: Option<bool>,
    /// Number of volumes in the pool.
    pub volumes: u64,
    /// Size to which these volumes may grow, in bytes.
    pub volumes_bytes: u64,
}

impl ClusterPoolView {
    /// All pools that a host or a volume names, by name.
    pub fn list(hosts: &[v1::Host], volumes: &[v1::Volume]) -> Vec<Self> {
        let mut pools: BTreeMap<&str, Self> = BTreeMap::new();
        for (host, spec) in hosts.iter().filter_map(|host| Some((host, host.spec.as_ref()?))) {
            for name in &spec.pools {
                pools.entry(name).or_default().hosts.push(spec.name.clone());
            }
            for limit in &spec.pool_limits {
                let pool = pools.entry(&limit.pool).or_default();
                pool.volume_bytes_max = pool.volume_bytes_max.max(Some(limit.file_bytes_max));
            }
            for status in host.pools.iter().filter(|_| host.is_reachable()) {
                let pool = pools.entry(&status.name).or_default();
                let kind = if status.kind.is_empty() {
                    "folder"
                } else {
                    &status.kind
                };
                pool.kind = Some(kind.to_owned());
                if let Some(clones) = status.clones_instantly {
                    pool.clones_instantly = Some(clones && pool.clones_instantly != Some(false));
                }
                if !status.problem.is_empty() {
                    pool.hosts.retain(|name| *name != spec.name);
                    pool.unusable_hosts.push(spec.name.clone());
                } else if status.size_bytes > 0 && pool.free_bytes.is_none_or(|free| status.free_bytes < free)
                {
                    (pool.size_bytes, pool.free_bytes) = (Some(status.size_bytes), Some(status.free_bytes));
                }
            }
        }
        for volume in volumes.iter().filter(|volume| !volume.is_on_export()) {
            let pool = pools.entry(&volume.pool).or_default();
            pool.volumes += 1;
            pool.volumes_bytes = pool.volumes_bytes.saturating_add(volume.size_bytes);
        }
        let named = |(name, pool): (&str, Self)| Self {
            name: name.to_owned(),
            shared: pool.hosts.len() + pool.unusable_hosts.len() > 1,
            ..pool
        };
        pools.into_iter().map(named).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(name: &str, state: v1::HostState, pool: &str, free_bytes: u64, problem: &str) -> v1::Host {
        let spec = v1::HostSpec {
            name: name.to_owned(),
            pools: vec![pool.to_owned()],
            ..v1::HostSpec::default()
        };
        let status = v1::PoolStatus {
            name: pool.to_owned(),
            size_bytes: 100,
            free_bytes,
            problem: problem.to_owned(),
            ..v1::PoolStatus::default()
        };
        v1::Host {
            spec: Some(spec),
            state: state.into(),
            pools: vec![status],
            ..v1::Host::default()
        }
    }

    #[test]
    fn a_pool_clones_instantly_if_all_hosts_that_know_say_so() {
        let of = |reports: [Option<bool>; 2]| {
            let hosts = reports.map(|report| {
                let mut host = host("host1", v1::HostState::Up, "default", 1, "");
                host.pools[0].clones_instantly = report;
                host
            });
            ClusterPoolView::list(&hosts, &[])[0].clones_instantly
        };
        assert_eq!(of([None, None]), None);
        assert_eq!(of([Some(true), None]), Some(true));
        assert_eq!(of([Some(false), Some(true)]), Some(false));
    }

    #[test]
    fn a_pool_has_the_least_free_space_of_its_working_hosts_and_stays_listed_without_any() {
        use v1::HostState::{Down, Up};
        let hosts = [
            host("host1", Up, "default", 70, ""),
            host("host2", Up, "default", 40, ""),
            host("host3", Up, "default", 0, "not mounted"),
            host("host4", Down, "default", 1, ""),
            host("host5", Up, "fast", 9, ""),
        ];
        let volumes = ["default", "default", "gone"].map(|pool| v1::Volume {
            pool: pool.to_owned(),
            size_bytes: 8,
            ..v1::Volume::default()
        });
        let [default, fast, gone] = ClusterPoolView::list(&hosts, &volumes).try_into().unwrap();
        assert_eq!(default.hosts, ["host1", "host2", "host4"]);
        assert_eq!(default.unusable_hosts, ["host3"]);
        assert_eq!((default.shared, default.free_bytes), (true, Some(40)));
        assert_eq!((default.volumes, default.volumes_bytes), (2, 16));
        assert_eq!((fast.shared, fast.free_bytes), (false, Some(9)));
        assert_eq!((&*gone.name, gone.size_bytes, gone.volumes), ("gone", None, 1));
    }
}
