//! Queries about Ceph on the hosts. `apply::ceph` changes the records.

use std::collections::BTreeSet;
use std::path::Path;

use drover_failpoints::seeded_bug;
use drover_proto::ceph::managed_pool;
use drover_proto::v1::{CephClient, CephDaemon, CephPhase, CephPool, DrainPhase, StoredCeph, Volume};
use drover_proto::{ApiError, Code};

use crate::fields::{listed, non_empty_or, quoted};
use crate::hosts::is_own_drain;
use crate::state::{State, host_of, occupies};

/// The agents' default data folder. The managed pool's stored paths are only shown: each agent uses its own folder.
const AGENT_DATA_DIR: &str = "/var/lib/drover/agent";

/// The stored settings of the managed pool.
pub(crate) fn managed_settings(name: &str) -> CephPool {
    managed_pool(name, Path::new(AGENT_DATA_DIR))
}

pub(crate) fn has_managed_settings(pool: &CephPool) -> bool {
    *pool == managed_settings(&pool.name)
}

/// The daemons of all Cephs.
pub(crate) fn all_daemons(ceph: &StoredCeph) -> impl Iterator<Item = &CephDaemon> {
    ceph.clusters.iter().flat_map(|cluster| &cluster.daemons)
}

impl State {
    /// The records about Ceph. They contain the managed Ceph's keys.
    pub fn ceph(&self) -> &StoredCeph {
        &self.ceph
    }

    /// The names of all Ceph pools, including the managed one, sorted.
    pub fn ceph_pool_names(&self) -> Vec<String> {
        self.ceph_pools.keys().cloned().collect()
    }

    /// The name of the pool that `ctl ceph join` has added. Users may have added further pools on the managed Ceph.
    pub fn managed_pool_name(&self) -> Option<&str> {
        let mut names = self.ceph.managed()?.pools.iter().map(String::as_str);
        names.find(|name| self.ceph_pools.get(*name).is_some_and(has_managed_settings))
    }

    /// Whether a pool depends on Ceph daemons of the host, so that its drain waits for Ceph.
    pub fn is_gated_by_ceph(&self, host: &str) -> bool {
        self.ceph.clusters.iter().any(|cluster| cluster.gates(host))
    }

    /// Describes another storage host that may go down at any time, which Ceph cannot know, with the remedy. `matters` says
    /// whether Ceph would miss a host that is not gated.
    pub fn ceph_rival(&self, host: &str, matters: impl Fn(&str) -> bool) -> Option<String> {
        match &self.ceph().permit {
            Some(permit) if permit.host == host && permit.was_cleared => return None,
            Some(permit) if permit.host != host && !seeded_bug("ceph-permit-shared") => {
                let holder = &permit.host;
                let otherwise = match self.host_is_reachable(holder) {
                    true => String::new(),
                    false => format!(" when that host is back, and otherwise `ctl host uncordon {holder}`"),
                };
                return Some(format!(
                    "{holder} holds the maintenance permit; `ctl host restore {holder}` returns it{otherwise}"
                ));
            }
            _ => {}
        }
        let name = (self.hosts_leaving_ungated()).find(|name| *name != host && matters(name))?;
        Some(format!(
            "{name} may go down without Ceph's consent; reboot it, or run `ctl host restore {name}`"
        ))
    }

    /// The hosts that may go down at any time although Ceph's gate has not cleared them.
    fn hosts_leaving_ungated(&self) -> impl Iterator<Item = &str> {
        self.hosts_with_drains().filter_map(|host| {
            let (spec, drain) = (host.spec.as_ref()?, host.drain.as_ref()?);
            let is_ungated = match drain.phase() {
                DrainPhase::Empty => drain.ignore_ceph,
                DrainPhase::Failed => is_own_drain(&spec.name, drain),
                _ => false,
            };
            (is_ungated && host.is_reachable() && drain.boot_id == spec.boot_id).then_some(spec.name.as_str())
        })
    }

    /// The OSD or monitor of the managed Ceph that `disk` names on `host`. The host may have been removed.
    ///
    /// # Errors
    /// `ceph_disk_not_found`, which lists the host's disks.
    pub fn ceph_disk(&self, host: &str, disk: &str) -> Result<&CephDaemon, ApiError> {
        let daemons = self
            .ceph
            .managed()
            .into_iter()
            .flat_map(|cluster| &cluster.daemons);
        let own = daemons.filter(|daemon| daemon.host == host);
        let is_named = |daemon: &&CephDaemon| daemon.is_disk(disk) || daemon.name() == disk;
        own.clone().find(is_named).ok_or_else(|| {
            let osds = own.filter(|daemon| daemon.is_osd());
            let names: Vec<String> = osds.map(CephDaemon::name).collect();
            let message = format!(
                "disk {} not found on host {}, which has {} in the managed Ceph; see `ctl ceph status`",
                quoted(disk),
                quoted(host),
                non_empty_or(&listed(&names), "no disk")
            );
            ApiError::new(Code::CephDiskNotFound, message).field("disk")
        })
    }

    /// The hosts that are not down, and run a VM with a volume that is in one of `pools` or moves there. Scans all volumes.
    pub fn hosts_using_pools(&self, pools: &[String]) -> BTreeSet<String> {
        let is_in_pools = |volume: &&Volume| {
            pools.contains(&volume.pool) || volume.moving.iter().any(|moving| pools.contains(&moving.pool))
        };
        let volumes = self.volumes.values().filter(is_in_pools);
        volumes
            .flat_map(|volume| self.vms_with_volume(&volume.name))
            .filter(|vm| occupies(vm) && self.host_is_up(host_of(vm)))
            .map(|vm| host_of(vm).to_owned())
            .collect()
    }

    /// How hosts reach the managed Ceph. `None` until its first monitor has been set up.
    pub(crate) fn ceph_client(&self) -> Option<CephClient> {
        let (identity, cluster) = (self.ceph.identity.as_ref()?, self.ceph.managed()?);
        if cluster
            .monitors()
            .all(|monitor| monitor.phase() == CephPhase::Joining)
        {
            return None;
        }
        let located = cluster.monitors().filter(|monitor| !monitor.address.is_empty());
        Some(CephClient {
            fsid: identity.fsid.clone(),
            monitors: located.map(|monitor| monitor.address.clone()).collect(),
            key: identity.client_key.clone(),
            pool: self.managed_pool_name().unwrap_or_default().to_owned(),
        })
    }
}
