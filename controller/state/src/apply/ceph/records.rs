//! Stores the records about Ceph, and derives each host's summary from them.

use std::collections::BTreeSet;

use drover_proto::v1::{CephCluster, CephDaemon, Host, HostCeph, StoredCeph};
use drover_proto::{ApiError, Code};

use crate::apply::Tx;
use crate::fields::invalid;
use crate::hosts::host_name;
use crate::limits::CEPH_DAEMONS_MAX;
use crate::state::State;
use crate::storage::ceph::all_daemons;

pub(super) fn conflict(field: &str, message: String) -> ApiError {
    ApiError::new(Code::CephConflict, message).field(field)
}

/// Refuses a command that the leader has derived from older records.
pub(super) fn check_revision(state: &State, revision: u64) -> Result<(), ApiError> {
    let current = state.ceph.revision;
    if revision == current {
        return Ok(());
    }
    let message = format!("the records about Ceph were changed: their revision is {current}, not {revision}");
    Err(ApiError::new(Code::Changed, message).field("revision"))
}

pub(super) fn managed_mut(ceph: &mut StoredCeph) -> Option<&mut CephCluster> {
    ceph.clusters.iter_mut().find(|cluster| cluster.managed)
}

/// The record of the Ceph with this ID. It is added if it is missing.
pub(super) fn cluster_entry<'a>(ceph: &'a mut StoredCeph, fsid: &str) -> &'a mut CephCluster {
    let found = ceph
        .clusters
        .binary_search_by(|cluster| cluster.fsid.as_str().cmp(fsid));
    let at = found.unwrap_or_else(|at| {
        let cluster = CephCluster {
            fsid: fsid.to_owned(),
            ..CephCluster::default()
        };
        ceph.clusters.insert(at, cluster);
        at
    });
    &mut ceph.clusters[at]
}

/// The index of the daemon's record, or else the index at which it belongs.
pub(super) fn position(cluster: &CephCluster, daemon: &CephDaemon) -> Result<usize, usize> {
    (cluster.daemons).binary_search_by(|known| (known.kind, &known.id).cmp(&(daemon.kind, &daemon.id)))
}

/// Adds or replaces the daemon's record.
pub(super) fn put(cluster: &mut CephCluster, field: &str, daemon: CephDaemon) -> Result<(), ApiError> {
    match position(cluster, &daemon) {
        Ok(at) => cluster.daemons[at] = daemon,
        Err(at) if cluster.daemons.len() < CEPH_DAEMONS_MAX => cluster.daemons.insert(at, daemon),
        Err(_) => {
            let message = format!(
                "Ceph has {CEPH_DAEMONS_MAX} daemons, the maximum: {} cannot be added; remove a disk first",
                daemon.name()
            );
            return Err(invalid(field, message));
        }
    }
    Ok(())
}

pub(super) fn unassign_pool(ceph: &mut StoredCeph, name: &str) {
    for cluster in &mut ceph.clusters {
        cluster.pools.retain(|pool| pool != name);
    }
}

/// Records that the pool is on the Ceph `fsid`, and on no other.
pub(super) fn assign_pool(ceph: &mut StoredCeph, fsid: &str, name: &str) {
    unassign_pool(ceph, name);
    let pools = &mut cluster_entry(ceph, fsid).pools;
    pools.push(name.to_owned());
    pools.sort();
}

fn summary(ceph: &StoredCeph, host: &Host) -> Option<HostCeph> {
    let name = host_name(host);
    let mut summary = HostCeph {
        has_permit: ceph.has_permit(name),
        ..HostCeph::default()
    };
    for daemon in all_daemons(ceph).filter(|daemon| daemon.host == name) {
        summary.osds += u32::from(daemon.is_osd());
        summary.monitors += u32::from(!daemon.is_osd());
        summary.memory_mib = summary.memory_mib.saturating_add(daemon.memory_mib);
    }
    // A small machine keeps a quarter of its memory for guests.
    let offered_mib = host
        .spec
        .as_ref()?
        .capacity
        .map_or(0, |capacity| capacity.memory_mib);
    summary.memory_mib = summary.memory_mib.min(offered_mib - offered_mib.div_ceil(4));
    (summary != HostCeph::default()).then_some(summary)
}

impl Tx<'_> {
    /// Stores a copy of the records under the next revision, unless it is unchanged.
    pub(super) fn store_ceph(&mut self, mut ceph: StoredCeph) {
        if ceph == *self.state.ceph() {
            return;
        }
        let mut hosts: BTreeSet<String> = BTreeSet::new();
        for records in [&ceph, self.state.ceph()] {
            hosts.extend(all_daemons(records).map(|daemon| daemon.host.clone()));
            hosts.extend(records.permit.iter().map(|permit| permit.host.clone()));
        }
        ceph.revision += 1;
        self.state.ceph = ceph.into();
        for host in &hosts {
            self.refresh_ceph_of(host);
        }
    }

    /// The subject of an event about `host`, or about the cluster if `host` is empty.
    pub(super) fn ceph_subject(&self, host: &str) -> String {
        match host {
            "" => format!("cluster/{}", self.state.cluster_id),
            _ => format!("host/{host}"),
        }
    }

    /// Updates `Host.ceph` after a change of the records, or of the host's capacity.
    pub(crate) fn refresh_ceph_of(&mut self, name: &str) {
        if let Some(host) = self.state.hosts.get_mut(name) {
            host.ceph = summary(&self.state.ceph, host);
        }
    }
}
