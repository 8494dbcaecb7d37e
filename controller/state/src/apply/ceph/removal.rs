//! Removes daemons, hosts and pools from the records about Ceph, and forgets a Ceph that nothing uses.

use drover_proto::v1::{
    CephCluster, CephDaemon, CephPhase, CommandResponse, RemoveCephDiskRequest, StoredCeph,
};
use drover_proto::{ApiError, Code};

use super::records::{conflict, managed_mut, put, unassign_pool};
use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::fields::{invalid, listed};
use crate::state::State;

/// Puts the daemon into a phase in which it is not being removed.
fn keep(daemon: &mut CephDaemon, phase: CephPhase) {
    daemon.set_phase(phase);
    (daemon.lost, daemon.abandon_data, daemon.last_trash_entry) = (false, false, 0);
}

fn flagged_names(cluster: &CephCluster) -> String {
    let names: Vec<String> = cluster
        .flagged_osds
        .iter()
        .map(|number| format!("osd.{number}"))
        .collect();
    listed(&names)
}

fn check_options(asked: &RemoveCephDiskRequest) -> Result<(), ApiError> {
    if asked.cancel && (asked.lost || asked.abandon_data) {
        return Err(invalid(
            "cancel",
            "cancel keeps the disk: omit lost and abandon_data".to_owned(),
        ));
    }
    if asked.abandon_data && !asked.lost {
        return Err(invalid(
            "abandon_data",
            "abandon_data is only for a dead disk: add lost".to_owned(),
        ));
    }
    Ok(())
}

fn check_cancellable(state: &State, disk: &CephDaemon) -> Result<(), ApiError> {
    let why = if disk.phase() == CephPhase::Purging {
        "Ceph is already deleting it"
    } else if !disk.host.is_empty() && state.host(&disk.host).is_none() {
        "its host was removed"
    } else {
        return Ok(());
    };
    let message = format!(
        "the removal of {} cannot be cancelled, because {why}; add it again with `ctl ceph join`",
        disk.name()
    );
    Err(conflict("cancel", message))
}

/// A monitor can be removed alone only to dismantle Ceph, or to give up a failed set-up.
fn check_removable(state: &State, daemon: &CephDaemon) -> Result<(), ApiError> {
    let pool = state.ceph.managed().and_then(|cluster| cluster.pools.first());
    let Some(pool) = pool.filter(|_| !daemon.is_osd()) else {
        return Ok(());
    };
    let message = format!(
        "{} serves pool {pool}; remove the monitor's host instead, or remove the pool first to dismantle Ceph",
        daemon.name()
    );
    Err(conflict("disk", message))
}

impl Tx<'_> {
    pub(crate) fn remove_ceph_disk(&mut self, asked: &RemoveCephDiskRequest) -> Applied {
        check_options(asked)?;
        let known = self.state.ceph_disk(&asked.host, &asked.disk)?;
        let mut disk = known.clone();
        if asked.cancel {
            check_cancellable(self.state, known)?;
            if disk.is_leaving() {
                // A leaving monitor is unchanged in Ceph, so there is nothing to undo.
                let phase = match disk.is_osd() {
                    true => CephPhase::Returning,
                    false => CephPhase::Ready,
                };
                keep(&mut disk, phase);
            }
        } else if disk.phase() != CephPhase::Purging {
            check_removable(self.state, known)?;
            if !disk.is_leaving() || disk.lost != asked.lost {
                disk.last_trash_entry = self.state.last_trash_entry;
            }
            disk.set_phase(CephPhase::Leaving);
            (disk.lost, disk.abandon_data) = (asked.lost, asked.abandon_data);
        }
        if disk != *known {
            let mut ceph = self.state.ceph().clone();
            put(
                managed_mut(&mut ceph).expect("it has the disk"),
                "disk",
                disk.clone(),
            )?;
            self.announce_disk_removal(&disk);
            self.forget_managed_ceph(&mut ceph);
            self.store_ceph(ceph);
        }
        Ok(CommandResponse {
            ceph_daemon: Some(disk),
            ..applied()
        })
    }

    fn announce_disk_removal(&mut self, disk: &CephDaemon) {
        let (kind, verb) = match (disk.is_osd(), disk.is_leaving()) {
            (true, true) => (event_kind!("ceph.disk_leaving"), "started"),
            (true, false) => (event_kind!("ceph.disk_returning"), "cancelled"),
            (false, true) => (event_kind!("ceph.monitor_leaving"), "started"),
            (false, false) => (event_kind!("ceph.monitor_returning"), "cancelled"),
        };
        let manner = match (disk.lost, disk.abandon_data) {
            (_, true) => ", and abandoned its data",
            (true, false) => ", which is lost",
            (false, false) => "",
        };
        let message = format!("{} {verb} the removal of {}{manner}", self.caller, disk.name());
        self.event(kind, self.ceph_subject(&disk.host), message);
    }

    /// Begins the removal of a removed host's daemons, and frees its permit. The leader still has to clear its flags.
    pub(crate) fn remove_host_from_ceph(&mut self, host: &str) {
        let mut ceph = self.state.ceph().clone();
        if ceph.has_permit(host) {
            self.return_permit(&mut ceph);
        }
        for cluster in &mut ceph.clusters {
            if !cluster.managed {
                cluster.daemons.retain(|daemon| daemon.host != host);
            }
            for daemon in &mut cluster.daemons {
                if daemon.host == host && daemon.phase() != CephPhase::Purging {
                    daemon.set_phase(CephPhase::Leaving);
                    daemon.lost = true;
                }
            }
        }
        self.forget_managed_ceph(&mut ceph);
        self.store_ceph(ceph);
    }

    /// Refuses to remove the only pool through which the leader can clear its flags in an unmanaged Ceph.
    pub(crate) fn check_no_flags_need(&self, pool: &str) -> Result<(), ApiError> {
        let needs_pool = |cluster: &&CephCluster| {
            !cluster.managed && cluster.pools == [pool] && !cluster.flagged_osds.is_empty()
        };
        let Some(cluster) = self.state.ceph.clusters.iter().find(needs_pool) else {
            return Ok(());
        };
        let message = format!(
            "pool {pool} is needed to clear the flag noout of {}; end the maintenance with `ctl host restore`, and try again in a few minutes",
            flagged_names(cluster)
        );
        Err(ApiError::new(Code::PoolInUse, message).field("name"))
    }

    pub(crate) fn remove_pool_from_ceph(&mut self, pool: &str) {
        let mut ceph = self.state.ceph().clone();
        unassign_pool(&mut ceph, pool);
        self.forget_foreign_cephs(&mut ceph);
        self.forget_managed_ceph(&mut ceph);
        self.store_ceph(ceph);
    }

    /// Ends the removals of a restored backup. They may have been cancelled since, and the disks may have new data.
    pub(crate) fn end_restored_ceph_removals(&mut self) {
        let mut ceph = self.state.ceph().clone();
        let daemons = ceph.clusters.iter_mut().flat_map(|cluster| &mut cluster.daemons);
        for daemon in daemons.filter(|daemon| daemon.is_leaving()) {
            keep(daemon, CephPhase::Ready);
        }
        self.store_ceph(ceph);
    }

    /// Drops the unmanaged Cephs that have no pool.
    pub(super) fn forget_foreign_cephs(&mut self, ceph: &mut StoredCeph) {
        let unused = (ceph.clusters).extract_if(.., |cluster| !cluster.managed && cluster.pools.is_empty());
        for cluster in unused.filter(|cluster| !cluster.flagged_osds.is_empty()) {
            let message = format!(
                "no pool is left on Ceph {}, where the flag noout may remain on {}; clear it with `ceph osd unset-group noout OSD`",
                cluster.fsid,
                flagged_names(&cluster)
            );
            self.cluster_event(event_kind!("ceph.flags_left"), message);
        }
        self.return_needless_permit(ceph);
    }

    /// Drops the managed Ceph and its keys, if it has neither a pool nor a daemon that stays on a host. The last
    /// daemons are not awaited, because Ceph cannot delete its last monitor, and may no longer answer.
    pub(super) fn forget_managed_ceph(&mut self, ceph: &mut StoredCeph) {
        let Some(cluster) = ceph.managed() else { return };
        let stays = |daemon: &CephDaemon| !daemon.is_leaving() && self.state.host(&daemon.host).is_some();
        if cluster.daemons.iter().any(stays) || !cluster.pools.is_empty() {
            return;
        }
        let message = format!(
            "Ceph {} has no pool and no host any more: its records and keys are deleted; stop its remaining daemons on their machines",
            cluster.fsid
        );
        self.cluster_event(event_kind!("ceph.forgotten"), message);
        ceph.clusters.retain(|cluster| !cluster.managed);
        ceph.identity = None;
        self.return_needless_permit(ceph);
    }

    /// Frees the permit when the last Ceph is forgotten, because the leader then takes no more steps.
    fn return_needless_permit(&mut self, ceph: &mut StoredCeph) {
        if ceph.clusters.is_empty() {
            self.return_permit(ceph);
        }
    }
}
