//! Records the progress of `ctl ceph join`. Each request can be repeated, because `ctl` may be killed at any step.

use drover_proto::ceph::MONITORS;
use drover_proto::v1::{CephCluster, CephDaemon, CephIdentity, CephPhase, Host, JoinCephRequest, StoredCeph};
use drover_proto::{ApiError, Code};

use super::records::{assign_pool, cluster_entry, conflict, managed_mut, position, put};
use super::validate::{self, require};
use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::fields::{check_count, invalid, non_empty_or, quoted};
use crate::limits::{CEPH_CHANGES_MAX, CEPH_MONITORS_MAX, POOL_DEFAULT};
use crate::state::State;
use crate::storage::ceph::{has_managed_settings, managed_settings};
use crate::storage::local_pools::{named_pools, offers_forgotten_pool};

impl Tx<'_> {
    pub(crate) fn join_ceph(&mut self, asked: &JoinCephRequest) -> Applied {
        let caller = self.caller;
        self.known_host("host", &asked.host)?;
        let mut ceph = self.state.ceph().clone();
        let new_identity = asked.identity.as_ref().filter(|_| ceph.identity.is_none());
        if let Some(identity) = new_identity {
            create(&mut ceph, identity, &asked.daemons)?;
        }
        if asked.replace_keys {
            replace_keys(&mut ceph, &asked.identity.clone().unwrap_or_default())?;
        }
        let mut added = Vec::new();
        if asked.pool_created || !asked.daemons.is_empty() {
            let Some(cluster) = managed_mut(&mut ceph).filter(|cluster| cluster.fsid == asked.fsid) else {
                let message = format!(
                    "fsid is {}, which is not the Ceph that this cluster manages; see `ctl ceph status`",
                    quoted(&asked.fsid)
                );
                return Err(conflict("fsid", message));
            };
            added = join_daemons(cluster, asked)?;
        }
        if asked.pool_created && self.state.managed_pool_name().is_none() {
            let name = self.add_managed_pool()?;
            assign_pool(&mut ceph, &asked.fsid, &name);
            self.forget_foreign_cephs(&mut ceph);
        }
        self.store_ceph(ceph);
        if let Some(identity) = new_identity {
            self.cluster_event(
                event_kind!("ceph.created"),
                format!("{caller} created Ceph {}", identity.fsid),
            );
        }
        for daemon in added {
            let kind = if daemon.is_osd() {
                event_kind!("ceph.disk_added")
            } else {
                event_kind!("ceph.monitor_added")
            };
            let message = format!("{caller} added {} on {} to Ceph", daemon.name(), daemon.host);
            self.host_event(kind, &daemon.host, message);
        }
        Ok(applied())
    }

    /// Adds the managed pool, unless a user has added it by hand after a cluster restore. Returns its name.
    fn add_managed_pool(&mut self) -> Result<String, ApiError> {
        if let Some(pool) = self
            .state
            .ceph_pools
            .values()
            .find(|pool| has_managed_settings(pool))
        {
            return Ok(pool.name.clone());
        }
        let name = free_pool_name(self.state);
        self.insert_pool("pool_created", &managed_settings(&name))?;
        Ok(name)
    }
}

/// Records the managed Ceph. With a ready monitor it exists already, and a restored cluster may know it as an unmanaged one.
fn create(ceph: &mut StoredCeph, identity: &CephIdentity, daemons: &[CephDaemon]) -> Result<(), ApiError> {
    validate::identity(identity)?;
    let cluster = cluster_entry(ceph, &identity.fsid);
    let exists = daemons
        .iter()
        .any(|daemon| !daemon.is_osd() && daemon.phase() == CephPhase::Ready);
    if let Some(pool) = cluster.pools.first().filter(|_| !exists) {
        let message = format!(
            "Ceph {} is in use as an unmanaged Ceph; remove its pool {pool} first",
            identity.fsid
        );
        return Err(conflict("identity.fsid", message));
    }
    cluster.managed = true;
    ceph.identity = Some(identity.clone());
    Ok(())
}

/// Records the keys that an administrator has rotated in Ceph.
fn replace_keys(ceph: &mut StoredCeph, current: &CephIdentity) -> Result<(), ApiError> {
    validate::identity(current)?;
    let Some(recorded) = (ceph.identity.as_mut()).filter(|recorded| recorded.fsid == current.fsid) else {
        let message = format!(
            "identity.fsid is {}, which is not the Ceph that this cluster manages; see `ctl ceph status`",
            quoted(&current.fsid)
        );
        return Err(conflict("identity.fsid", message));
    };
    *recorded = CephIdentity {
        network: recorded.network.clone(),
        ..current.clone()
    };
    Ok(())
}

/// The first unused one of `default`, `ceph`, `ceph-2` and so on. Volumes reserve no name, so that a restored cluster's volumes
/// get their pool back.
fn free_pool_name(state: &State) -> String {
    let is_folder = |host: &Host, name: &str| {
        host.dropped_pools.iter().any(|pool| pool == name)
            || (named_pools(host).contains(name) && !offers_forgotten_pool(state, host, name))
    };
    let first = [POOL_DEFAULT, "ceph"].into_iter().map(str::to_owned);
    first
        .chain((2..u32::MAX).map(|number| format!("ceph-{number}")))
        .find(|name| !state.ceph_pools.contains_key(name) && !state.hosts().any(|host| is_folder(host, name)))
        .expect("the number of pools is bounded")
}

/// Records the request's daemons. Returns those that have become ready.
fn join_daemons(cluster: &mut CephCluster, asked: &JoinCephRequest) -> Result<Vec<CephDaemon>, ApiError> {
    check_count("daemons", asked.daemons.len(), CEPH_CHANGES_MAX)?;
    let mut added = Vec::new();
    for daemon in &asked.daemons {
        let daemon = checked(daemon, &asked.host)?;
        let known = match position(cluster, &daemon) {
            Ok(_) if daemon.host != asked.host => continue,
            Ok(at) => cluster.daemons[at].clone(),
            Err(_) if !is_wanted(cluster, &daemon, asked.extra_monitor)? => continue,
            Err(_) => CephDaemon::default(),
        };
        let record = merged(&known, daemon)?;
        if record.phase() == CephPhase::Ready && known.phase() != CephPhase::Ready {
            added.push(record.clone());
        }
        put(cluster, "daemons", record)?;
    }
    if !asked.daemons.is_empty() {
        check_no_other_founder(cluster, &asked.host)?;
    }
    Ok(added)
}

/// Checks a daemon that `host` sends, and fills in its host.
fn checked(asked: &CephDaemon, host: &str) -> Result<CephDaemon, ApiError> {
    let mut daemon = validate::daemon("daemons", asked)?;
    non_empty_or(&asked.host, host).clone_into(&mut daemon.host);
    let is_ready = daemon.phase() == CephPhase::Ready;
    let is_allowed = is_ready || daemon.phase() == CephPhase::Joining;
    require(
        is_allowed,
        "daemons.phase",
        &daemon.phase.to_string(),
        "1 (joining) or 2 (ready)",
    )?;
    let may_be_elsewhere = is_ready && !daemon.is_osd();
    require(
        may_be_elsewhere || daemon.host == host,
        "daemons.host",
        &daemon.host,
        host,
    )?;
    Ok(daemon)
}

/// Whether a new daemon gets a record. A ready monitor exists already, so no limit applies to it.
fn is_wanted(cluster: &CephCluster, daemon: &CephDaemon, is_extra: bool) -> Result<bool, ApiError> {
    if daemon.is_osd() || daemon.phase() == CephPhase::Ready {
        return Ok(true);
    }
    let monitors = cluster.monitors().filter(|monitor| !monitor.is_leaving()).count();
    if is_extra && monitors >= CEPH_MONITORS_MAX {
        let message = format!(
            "Ceph has {monitors} monitors, and at most {CEPH_MONITORS_MAX} are allowed; omit --monitor"
        );
        return Err(conflict("extra_monitor", message));
    }
    Ok(is_extra || monitors < MONITORS)
}

/// The record `known` with the fields that `asked` sets. `known` is empty for a new daemon.
fn merged(known: &CephDaemon, asked: CephDaemon) -> Result<CephDaemon, ApiError> {
    let (name, host) = (known.name(), &known.host);
    if known.is_leaving() {
        let mut message = format!("{name} is being removed; wait until `ctl ceph status` no longer lists it");
        if known.phase() == CephPhase::Leaving {
            message += &format!(", or run `ctl ceph remove-disk {host}:{name} --cancel`");
        }
        return Err(conflict("daemons", message));
    }
    if !asked.is_osd() && !host.is_empty() && *host != asked.host {
        return Err(conflict(
            "daemons.id",
            format!("{name} is on {host}; a monitor cannot change its host"),
        ));
    }
    let is_ready = asked.phase() == CephPhase::Ready;
    let non_zero_or = |new: u64, old: u64| if new == 0 { old } else { new };
    let record = CephDaemon {
        phase: match known.phase() {
            CephPhase::Ready | CephPhase::Returning => known.phase,
            _ => asked.phase,
        },
        address: non_empty_or(&asked.address, &known.address).to_owned(),
        memory_mib: non_zero_or(asked.memory_mib, known.memory_mib),
        osd: asked.osd.or(known.osd),
        device: non_empty_or(&asked.device, &known.device).to_owned(),
        serial: non_empty_or(&asked.serial, &known.serial).to_owned(),
        size_bytes: non_zero_or(asked.size_bytes, known.size_bytes),
        lost: false,
        abandon_data: false,
        reported_down: known.reported_down,
        last_trash_entry: 0,
        ..asked
    };
    let missing = match record.is_osd() {
        true if is_ready && record.osd.is_none() => "daemons.osd",
        false if is_ready && record.address.is_empty() => "daemons.address",
        _ => return Ok(record),
    };
    Err(invalid(
        missing,
        format!("{missing} is required for {}", record.name()),
    ))
}

/// Makes other hosts wait for the first monitor. Two hosts that each created one would get two Cephs with the same ID.
fn check_no_other_founder(cluster: &CephCluster, host: &str) -> Result<(), ApiError> {
    let is_founded = cluster
        .monitors()
        .any(|monitor| monitor.phase() == CephPhase::Ready);
    let other = (cluster.monitors()).find(|monitor| monitor.host != host && !monitor.is_leaving());
    match other {
        Some(founder) if !is_founded => {
            let message = format!(
                "{} is creating Ceph; repeat `ctl ceph join` there if it was interrupted",
                founder.host
            );
            Err(ApiError::new(Code::CephUnavailable, message).field("daemons"))
        }
        _ => Ok(()),
    }
}
