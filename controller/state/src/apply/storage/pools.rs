//! Adds and removes pools on Ceph. The state has only the paths of the configuration and the keyring: the files are on the
//! hosts, so no key is in the log, a backup or a response. Only the managed Ceph has its keys in the state.

use drover_proto::v1::{AddPoolRequest, CephPool, CommandResponse, RemovePoolRequest, SnapshotPhase};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::fields::{self, invalid, quoted};
use crate::hosts::has_pool;
use crate::limits::CEPH_POOLS_MAX;
use crate::state::trash::{TrashBy, id_of};
use crate::storage::ceph::has_managed_settings;

/// Longest path of a file, bytes.
const PATH_BYTES_MAX: usize = 512;
/// Longest name of a pool or user in Ceph, bytes.
const CEPH_NAME_BYTES_MAX: usize = 128;
/// The Ceph user if the request names none.
const USER_DEFAULT: &str = "admin";

/// Validates a file path. Errors omit the value, because a user may have passed the key instead of its path.
fn path(field: &str, path: &str) -> Result<String, ApiError> {
    // Ceph splits lists of files at these characters, and expands variables.
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !b",;=$".contains(&byte);
    if !path.starts_with('/') || path.len() > PATH_BYTES_MAX || !path.bytes().all(is_plain) {
        let message = format!(
            "{field} must be the absolute path of a file on the hosts: at most {PATH_BYTES_MAX} ASCII characters, without blanks and without any of ,;=$"
        );
        return Err(invalid(field, message));
    }
    Ok(path.to_owned())
}

fn ceph_name(field: &str, name: &str) -> Result<String, ApiError> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if !(1..=CEPH_NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
        let message = format!(
            "{field} is {}, must be 1 to {CEPH_NAME_BYTES_MAX} letters, digits, dots, hyphens or underscores",
            quoted(name)
        );
        return Err(invalid(field, message));
    }
    Ok(name.to_owned())
}

fn optional_ceph_name(field: &str, name: &str) -> Result<String, ApiError> {
    match name {
        "" => Ok(String::new()),
        name => ceph_name(field, name),
    }
}

/// Whether two pools differ only in their data pool, and so would list each other's RBD images.
fn differ_only_in_data(one: &CephPool, other: &CephPool) -> bool {
    (&one.conf, &one.rbd_pool, &one.namespace) == (&other.conf, &other.rbd_pool, &other.namespace)
        && one.data_pool != other.data_pool
}

fn answer(pool: CephPool) -> CommandResponse {
    CommandResponse {
        ceph_pool: Some(pool),
        ..applied()
    }
}

impl Tx<'_> {
    pub(crate) fn add_pool(&mut self, request: &AddPoolRequest) -> Applied {
        let name = &request.name;
        fields::name("name", name)?;
        let user = match request.user.as_str() {
            "" => USER_DEFAULT,
            user => user.strip_prefix("client.").unwrap_or(user),
        };
        let pool = CephPool {
            name: name.clone(),
            conf: path("conf", &request.conf)?,
            rbd_pool: ceph_name("rbd_pool", &request.rbd_pool)?,
            keyring: path("keyring", &request.keyring)?,
            user: ceph_name("user", user)?,
            namespace: optional_ceph_name("namespace", &request.namespace)?,
            data_pool: optional_ceph_name("data_pool", &request.data_pool)?,
            side_effects: Vec::new(),
        };
        // Volumes do not reserve a pool name: a restored cluster may have adopted volumes of a pool not in its backup.
        if self.state.ceph_pools.contains_key(name) || self.state.hosts().any(|host| has_pool(host, name)) {
            let message = format!("pool {} already exists; choose another name", quoted(name));
            return Err(ApiError::new(Code::PoolExists, message).field("name"));
        }
        if let Some(other) = (self.state.ceph_pools.values()).find(|other| differ_only_in_data(&pool, other))
        {
            let message = format!(
                "pool {} has its images in the same namespace of the Ceph pool {}; give {name} another namespace",
                other.name, pool.rbd_pool
            );
            return Err(invalid("namespace", message));
        }
        if let Some(managed) = self
            .state
            .managed_pool_name()
            .filter(|_| has_managed_settings(&pool))
        {
            let message = format!("pool {managed} has the same settings; use it, or give {name} a namespace");
            return Err(ApiError::new(Code::PoolExists, message).field("rbd_pool"));
        }
        self.insert_pool("name", &pool)?;
        Ok(answer(pool))
    }

    /// Stores a pool whose name is free, unless the cluster has too many.
    pub(crate) fn insert_pool(&mut self, field: &str, pool: &CephPool) -> Result<(), ApiError> {
        let name = &pool.name;
        if self.state.ceph_pools.len() >= CEPH_POOLS_MAX {
            let message = format!(
                "the cluster has {CEPH_POOLS_MAX} Ceph pools, the maximum: {name} cannot be added; remove one first"
            );
            return Err(invalid(field, message));
        }
        self.state.ceph_pools.insert(name.clone(), pool.clone());
        let message = format!("{} added {name} on the Ceph pool {}", self.caller, pool.rbd_pool);
        self.event(event_kind!("pool.added"), format!("pool/{name}"), message);
        Ok(())
    }

    pub(crate) fn remove_pool(&mut self, RemovePoolRequest { name, .. }: &RemovePoolRequest) -> Applied {
        let Some(pool) = self.state.ceph_pools.get(name).cloned() else {
            let message = format!(
                "Ceph pool {} not found; a folder pool is removed in the agents' configuration",
                quoted(name)
            );
            return Err(ApiError::new(Code::PoolNotFound, message).field("name"));
        };
        let in_use = |message| Err(ApiError::new(Code::PoolInUse, message).field("name"));
        let user = self.state.volumes.values().find(|volume| {
            volume.pool == *name || volume.moving.as_ref().is_some_and(|moving| moving.pool == *name)
        });
        if let Some(volume) = user {
            return in_use(format!(
                "pool {name} contains volume {}; move or delete it first",
                volume.name
            ));
        }
        let snapshots = || self.state.snapshots().filter(|snapshot| snapshot.pool == *name);
        if let Some(snapshot) = snapshots().find(|snapshot| snapshot.phase() != SnapshotPhase::Deleting) {
            return in_use(format!(
                "pool {name} contains snapshot {} of {}; delete it first",
                snapshot.name, snapshot.vm
            ));
        }
        // Wait for pending data removals only if some host offers the pool. Otherwise they might never end.
        let is_offered = self.state.hosts().any(|host| has_pool(host, name));
        if is_offered
            && (self.state.removals.values().any(|pool| pool == name) || snapshots().next().is_some())
        {
            return in_use(format!(
                "the data of deleted volumes or snapshots is still being removed from pool {name}; try again later"
            ));
        }
        let trashed: Vec<String> = self.state.trash.find(TrashBy::Pool, name).map(id_of).collect();
        if is_offered && !trashed.is_empty() {
            return in_use(format!(
                "pool {name} contains entries of the trash ({}); delete them with `ctl trash empty ID`",
                fields::listed(&trashed)
            ));
        }
        if is_offered {
            self.check_no_flags_need(name)?;
        }
        self.give_up_trash_in(name, "its pool was removed");
        let left = self.state.removals.iter().filter(|(_, pool)| *pool == name);
        let left: Vec<String> = left
            .map(|((volume, content), _)| format!("{volume}.{content}"))
            .collect();
        self.state.removals.retain(|_, pool| pool != name);
        self.state.snapshots.retain(|_, snapshot| snapshot.pool != *name);
        self.state.ceph_pools.remove(name);
        // Remove the pool from the hosts now, or volumes could be created in it until all have registered again.
        self.state.hosts.update_all(|host| {
            if let Some(spec) = &mut host.spec {
                spec.pools.retain(|pool| pool != name);
            }
        });
        let mut message = format!("{} removed {name}", self.caller);
        if !left.is_empty() {
            message += &format!(
                "; no host reached it, so the RBD images of deleted volumes remain: {}",
                crate::fields::listed(&left)
            );
        }
        self.event(event_kind!("pool.removed"), format!("pool/{name}"), message);
        self.remove_pool_from_ceph(name);
        Ok(answer(pool))
    }
}
