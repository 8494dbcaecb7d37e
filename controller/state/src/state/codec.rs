//! Encodes the state as bytes. Equal states give equal bytes, and `decode` refuses everything that `encode` did not
//! write.

use std::collections::BTreeMap;

use drover_proto::firewall::POLICIES_MAX;
use drover_proto::v1::{
    CephCluster, ClusterClock, Lineage, Policy, Removal, RequestRecord, Revocations, StateSnapshot,
    StoredBackups, StoredCeph, StoredNotices, StoredOperation, StoredTrashEntry, VmRef,
};
use prost::Message;

use crate::desired::touched::Topic;
use crate::levels::FEATURE_LEVEL;
use crate::limits::{
    AUDIT_MAX, BACKUP_POLICIES_MAX, BACKUP_STORES_MAX, CEPH_DAEMONS_MAX, CEPH_POOLS_MAX,
    CONTROLLERS_AWAITED_MAX, EVENTS_MAX, HOSTS_MAX, JOIN_TOKENS_MAX, NETWORKS_MAX, NOTIFY_TARGETS_MAX,
    OPERATION_STEPS_MAX, OPERATIONS_ACTIVE_MAX, OPERATIONS_ENDED_MAX, PUBLICATIONS_MAX, QUOTAS_MAX,
    REMOVALS_MAX, REMOVED_HOSTS_MAX, REQUESTS_MAX, RETIRED_MAX, REVOCATIONS_MAX, REVOKED_CONTROLLERS_MAX,
    SILENCES_MAX, SNAPSHOT_BYTES_MAX, SNAPSHOTS_MAX, TOKENS_MAX, TRASH_BYTES_MAX, TRASH_ENTRY_BYTES_MIN,
    USERS_MAX, VMS_MAX, VOLUMES_MAX,
};
use crate::operations::kinds::{action_named, kind_named};
use crate::state::backups::Backups;
use crate::state::collections::Table;
use crate::state::maintenance::Maintenance;
use crate::state::notices::{PAST_ITEMS_MAX, key_of};
use crate::state::stored_response::StoredResponse;
use crate::state::view_cache::ViewCache;
use crate::state::{Pieces, Removals, Requests, SpareMigrations, State, migration_number, snapshot_number};

/// Why the bytes are not a valid state.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The encoded state exceeds the size limit.
    #[error("the state has {0} bytes, at most {SNAPSHOT_BYTES_MAX} are allowed")]
    TooLarge(usize),
    /// The bytes are not a valid protobuf message.
    #[error("not a StateSnapshot message")]
    Message(#[from] prost::DecodeError),
    /// A list is unsorted, incomplete or too long, or has duplicates.
    #[error("the list of {0} is unsorted, incomplete or too long, or has duplicates")]
    List(&'static str),
    /// A newer version wrote the state.
    #[error(
        "the state has feature level {0}, but this version supports only {FEATURE_LEVEL}: install the version of the other controllers"
    )]
    Newer(u32),
}

impl State {
    /// Encodes the state as a `StateSnapshot` message.
    pub fn encode(&self) -> Vec<u8> {
        let removals = self.removals.iter().map(|((volume, content), pool)| Removal {
            pool: pool.clone(),
            volume: volume.clone(),
            content_id: *content,
            ..Removal::default()
        });
        let requests = self
            .requests
            .order
            .iter()
            .filter_map(|id| Some(self.requests.by_id.get(id)?.to_record(id)));
        StateSnapshot {
            cluster_id: self.cluster_id.clone(),
            settings: Some(self.settings),
            hosts: self.hosts.values().cloned().collect(),
            vms: self.vms.values().cloned().collect(),
            migrations: self.migrations.values().cloned().collect(),
            operations: self.operations.values().cloned().collect(),
            last_operation: self.last_operation,
            backups: self.backups.stored(),
            maintenance: self.maintenance.stored(),
            events: self.events.values().cloned().collect(),
            notices: Some(self.notices().clone()).filter(|notices| notices.last_notice != 0),
            requests: requests.collect(),
            next_migration: self.next_migration,
            next_event: self.next_event,
            last_id: self.last_id,
            retired: self.retired_refs(),
            epoch_floor: self.epoch_floor,
            volumes: self.volumes.values().cloned().collect(),
            ceph_pools: self.ceph_pools.values().cloned().collect(),
            ceph: Some(self.ceph().clone()).filter(|ceph| *ceph != StoredCeph::default()),
            networks: self.networks.values().cloned().collect(),
            snapshots: self.snapshots.values().cloned().collect(),
            next_snapshot: self.next_snapshot,
            removals: removals.collect(),
            trash: self.trash.values().cloned().collect(),
            last_trash_entry: self.last_trash_entry,
            feature_level: self.feature_level,
            // Omit the default, like versions that had no policy.
            policy: Some(self.policy).filter(|policy| *policy != Policy::default()),
            removed_hosts: self.removed_hosts.values().cloned().collect(),
            awaited_controllers: self.awaited_controllers.values().cloned().collect(),
            last_controller: self.last_controller,
            lineage: Some(self.lineage).filter(|lineage| *lineage != Lineage::default()),
            recovery: self.recovery().cloned(),
            mass_loss: self.mass_loss,
            lease_change: self.lease_change,
            witnesses: self.witnesses().to_vec(),
            witness_choice: (*self.witness_choice).clone(),
            shutdown: self.shutdown().cloned(),
            restored_backup: self.restored_backup,
            restoring: self.restoring.concat(),
            authority: self.authority.clone(),
            revocations: Some(self.revocations().clone()).filter(|list| !list.entries.is_empty()),
            leaving_controllers: self.leaving_controllers.iter().cloned().collect(),
            controller_links: (self.controller_links.iter())
                .map(|(name, lost)| drover_proto::v1::NoteControllerLink {
                    name: name.clone(),
                    lost: (*lost).into(),
                })
                .collect(),
            bmc_logins: self.bmc_logins.values().cloned().collect(),
            controllers: self.controllers.clone(),
            has_vital_machine: self.has_vital_machine,
            users: self.users.values().cloned().collect(),
            tokens: self.tokens.values().cloned().collect(),
            join_tokens: self.join_tokens.values().cloned().collect(),
            quotas: self.quotas.values().cloned().collect(),
            publications: self.publications.values().cloned().collect(),
            notify_targets: self.notify_targets.values().cloned().collect(),
            silences: self.silences.values().cloned().collect(),
            firewall_policies: self.firewall_policies.values().cloned().collect(),
            audit: self.audit.values().cloned().collect(),
            clock: Some(self.clock.clone()).filter(|clock| *clock != ClusterClock::default()),
        }
        .encode_to_vec()
    }

    /// The last epochs of deleted VMs.
    pub(crate) fn retired_refs(&self) -> Vec<VmRef> {
        let retired = self.retired.iter().map(|(vm, epoch)| VmRef {
            vm: vm.clone(),
            epoch: *epoch,
            ..VmRef::default()
        });
        retired.collect()
    }

    /// Decodes what [`State::encode`] wrote.
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are not a valid encoded state.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        if bytes.len() > SNAPSHOT_BYTES_MAX {
            return Err(DecodeError::TooLarge(bytes.len()));
        }
        let snapshot = StateSnapshot::decode(bytes)?;
        if snapshot.feature_level > FEATURE_LEVEL {
            return Err(DecodeError::Newer(snapshot.feature_level));
        }
        let name_of_host = |host: &drover_proto::v1::Host| host.spec.as_ref().map(|spec| spec.name.clone());
        let name_of_vm = |vm: &drover_proto::v1::Vm| {
            vm.placement.as_ref()?;
            vm.spec.as_ref().map(|spec| spec.name.clone())
        };
        check_logs(&snapshot)?;
        let migrations = keyed(snapshot.migrations, usize::MAX, "migrations", |m| {
            migration_number(&m.id)
        })?;
        if migrations
            .last_key_value()
            .is_some_and(|(number, _)| *number >= snapshot.next_migration)
        {
            return Err(DecodeError::List("migrations"));
        }
        // Older versions wrote no value.
        let next_snapshot = snapshot.next_snapshot.max(1);
        let snapshots = keyed(snapshot.snapshots, SNAPSHOTS_MAX, "snapshots", |snapshot| {
            snapshot.spec.as_ref().and(snapshot_number(&snapshot.id))
        })?;
        if snapshots
            .last_key_value()
            .is_some_and(|(number, _)| *number >= next_snapshot)
        {
            return Err(DecodeError::List("snapshots"));
        }
        let removed_hosts = keyed(
            snapshot.removed_hosts,
            REMOVED_HOSTS_MAX,
            "removed hosts",
            |host| Some(host.name.clone()),
        )?;
        let awaited_controllers = keyed(
            snapshot.awaited_controllers,
            CONTROLLERS_AWAITED_MAX,
            "awaited controllers",
            |awaited| Some(awaited.id),
        )?;
        let retired = keyed(snapshot.retired, RETIRED_MAX, "retired", |vm| Some(vm.vm.clone()))?;
        let mut state = Self {
            cluster_id: snapshot.cluster_id,
            settings: snapshot.settings.ok_or(DecodeError::List("settings"))?,
            hosts: Table::from_iter(keyed(snapshot.hosts, HOSTS_MAX, "hosts", name_of_host)?),
            vms: Table::from_iter(keyed(snapshot.vms, VMS_MAX, "vms", name_of_vm)?),
            volumes: Table::from_iter(keyed(snapshot.volumes, VOLUMES_MAX, "volumes", |volume| {
                Some(volume.name.clone())
            })?),
            ceph_pools: keyed(snapshot.ceph_pools, CEPH_POOLS_MAX, "Ceph pools", |pool| {
                Some(pool.name.clone())
            })?
            .into(),
            ceph: checked_ceph(snapshot.ceph.unwrap_or_default())?.into(),
            networks: Table::from_iter(keyed(snapshot.networks, NETWORKS_MAX, "networks", |network| {
                Some(network.name.clone())
            })?),
            snapshots: Table::from_iter(snapshots),
            removals: removals_of(snapshot.removals)?,
            trash: trash_of(snapshot.trash, snapshot.last_trash_entry)?,
            last_trash_entry: snapshot.last_trash_entry,
            next_snapshot,
            migrations: Table::from_iter(migrations),
            spare_migrations: SpareMigrations::default(),
            operations: operations_of(snapshot.operations, snapshot.last_operation)?,
            last_operation: snapshot.last_operation,
            backups: backups_of(snapshot.backups.unwrap_or_default())?,
            maintenance: Maintenance::of_stored(snapshot.maintenance.unwrap_or_default())
                .ok_or(DecodeError::List("maintenance runs"))?,
            events: snapshot
                .events
                .into_iter()
                .map(|event| (event.seq, event))
                .collect(),
            notices: checked_notices(snapshot.notices.unwrap_or_default())?.into(),
            requests: requests_of(snapshot.requests)?,
            retired: retired.into_iter().map(|(name, vm)| (name, vm.epoch)).collect(),
            epoch_floor: snapshot.epoch_floor,
            next_migration: snapshot.next_migration,
            next_event: snapshot.next_event,
            last_id: snapshot.last_id,
            feature_level: snapshot.feature_level,
            policy: snapshot.policy.unwrap_or_default(),
            removed_hosts: removed_hosts.into(),
            awaited_controllers,
            last_controller: snapshot.last_controller,
            lineage: snapshot.lineage.unwrap_or_default(),
            recovery: snapshot.recovery.into(),
            mass_loss: snapshot.mass_loss,
            lease_change: snapshot.lease_change,
            witnesses: snapshot.witnesses.into(),
            witness_choice: snapshot.witness_choice.into(),
            shutdown: snapshot.shutdown.into(),
            restored_backup: snapshot.restored_backup,
            restoring: Pieces::default(),
            authority: snapshot.authority,
            revocations: checked_revocations(snapshot.revocations.unwrap_or_default())?.into(),
            leaving_controllers: snapshot.leaving_controllers.into_iter().collect(),
            controller_links: (snapshot.controller_links.iter())
                .map(|note| (note.name.clone(), note.lost()))
                .collect(),
            bmc_logins: keyed(snapshot.bmc_logins, HOSTS_MAX, "BMC logins", |login| {
                Some(login.host.clone())
            })?
            .into(),
            controllers: snapshot.controllers,
            has_vital_machine: snapshot.has_vital_machine,
            users: keyed(snapshot.users, USERS_MAX, "users", |user| Some(user.name.clone()))?.into(),
            tokens: keyed(snapshot.tokens, TOKENS_MAX, "tokens", |token| {
                Some(token.id.clone())
            })?
            .into(),
            join_tokens: keyed(snapshot.join_tokens, JOIN_TOKENS_MAX, "join tokens", |token| {
                Some(token.id.clone())
            })?
            .into(),
            firewall_policies: keyed(
                snapshot.firewall_policies,
                POLICIES_MAX,
                "firewall policies",
                |policy| Some(policy.name.clone()),
            )
            .map(super::firewall_policies::FirewallPolicies::from)?
            .into(),
            publications: keyed(
                snapshot.publications,
                PUBLICATIONS_MAX,
                "publications",
                |publication| Some(publication.subject.clone()),
            )?
            .into(),
            quotas: keyed(snapshot.quotas, QUOTAS_MAX, "quotas", |quota| {
                Some(quota.label.clone())
            })?
            .into(),
            notify_targets: keyed(
                snapshot.notify_targets,
                NOTIFY_TARGETS_MAX,
                "notification targets",
                |stored| Some(stored.target.as_ref()?.name.clone()),
            )?
            .into(),
            silences: keyed(snapshot.silences, SILENCES_MAX, "silences", |silence| {
                Some((silence.subject.clone(), silence.kind.clone()))
            })?
            .into(),
            audit: snapshot
                .audit
                .into_iter()
                .map(|record| (record.seq, record))
                .collect(),
            clock: snapshot.clock.unwrap_or_default(),
            views: ViewCache::default(),
        };
        state.restoring.push(snapshot.restoring);
        state.index_all_migrations();
        state.invalidate(&Topic::Everything);
        Ok(state)
    }
}

/// Checks the order and the number of the events and the audit records.
fn check_logs(snapshot: &StateSnapshot) -> Result<(), DecodeError> {
    let events_rise = snapshot.events.windows(2).all(|pair| pair[0].seq < pair[1].seq);
    let events_end = snapshot
        .events
        .last()
        .is_none_or(|event| event.seq < snapshot.next_event);
    if !events_rise || !events_end || snapshot.events.len() > EVENTS_MAX || snapshot.next_event == 0 {
        return Err(DecodeError::List("events"));
    }
    let audit_rises = snapshot.audit.windows(2).all(|pair| pair[0].seq < pair[1].seq);
    if !audit_rises || snapshot.audit.len() > AUDIT_MAX {
        return Err(DecodeError::List("audit records"));
    }
    Ok(())
}

fn requests_of(list: Vec<RequestRecord>) -> Result<Requests, DecodeError> {
    let mut requests = Requests::default();
    if list.len() > REQUESTS_MAX {
        return Err(DecodeError::List("requests"));
    }
    for record in list {
        requests.order.enqueue_mut(record.request_id.clone());
        if requests.by_id.contains_key(&record.request_id) {
            return Err(DecodeError::List("requests"));
        }
        requests
            .by_id
            .insert(record.request_id.clone(), StoredResponse::new(&record));
    }
    Ok(requests)
}

fn checked_revocations(list: Revocations) -> Result<Revocations, DecodeError> {
    // One extra entry is allowed for the replaced CAs.
    let is_valid = list.entries.len() <= REVOCATIONS_MAX + REVOKED_CONTROLLERS_MAX + 1
        && list.entries.is_sorted_by(|a, b| a.subject < b.subject);
    is_valid.then_some(list).ok_or(DecodeError::List("revocations"))
}

fn checked_notices(notices: StoredNotices) -> Result<StoredNotices, DecodeError> {
    let is_valid = notices.past.len() <= PAST_ITEMS_MAX
        && notices.current.is_sorted_by(|a, b| key_of(a) < key_of(b))
        && notices.deliveries.is_sorted_by(|a, b| a.target < b.target);
    is_valid.then_some(notices).ok_or(DecodeError::List("notices"))
}

fn checked_ceph(ceph: StoredCeph) -> Result<StoredCeph, DecodeError> {
    let is_well_formed = |cluster: &CephCluster| {
        cluster.daemons.len().max(cluster.flagged_osds.len()) <= CEPH_DAEMONS_MAX
            && cluster.pools.len() <= CEPH_POOLS_MAX
            && cluster
                .daemons
                .is_sorted_by(|a, b| (a.kind, &a.id) < (b.kind, &b.id))
            && cluster.flagged_osds.is_sorted_by(|a, b| a < b)
            && cluster.pools.is_sorted_by(|a, b| a < b)
    };
    // Only the managed Ceph can be without a pool.
    let is_valid = ceph.clusters.len() <= CEPH_POOLS_MAX + 1
        && ceph.clusters.is_sorted_by(|a, b| a.fsid < b.fsid)
        && ceph.clusters.iter().all(is_well_formed);
    is_valid.then_some(ceph).ok_or(DecodeError::List("Ceph records"))
}

fn operations_of(list: Vec<StoredOperation>, last: u64) -> Result<Table<u64, StoredOperation>, DecodeError> {
    let key = |operation: &StoredOperation| {
        let is_valid = operation.number <= last
            && kind_named(&operation.kind).is_some()
            && operation.steps.len() <= OPERATION_STEPS_MAX
            && operation
                .steps
                .iter()
                .all(|step| action_named(&step.action).is_some());
        is_valid.then_some(operation.number)
    };
    keyed(
        list,
        OPERATIONS_ACTIVE_MAX + OPERATIONS_ENDED_MAX,
        "operations",
        key,
    )
    .map(Table::from_iter)
}

fn backups_of(stored: StoredBackups) -> Result<Backups, DecodeError> {
    let stores = keyed(stored.stores, BACKUP_STORES_MAX, "backup stores", |stored| {
        Some(stored.store.as_ref()?.name.clone())
    })?;
    let policies = keyed(
        stored.policies,
        BACKUP_POLICIES_MAX,
        "backup policies",
        |stored| {
            let policy = stored.policy.as_ref()?;
            stores.contains_key(&policy.store).then(|| policy.name.clone())
        },
    )?;
    let records = keyed(stored.records, usize::MAX, "backup records", |record| {
        stores
            .contains_key(&record.store)
            .then(|| (record.uuid.clone(), record.store.clone()))
    })?;
    let tasks = keyed(stored.tasks, OPERATIONS_ACTIVE_MAX, "backup tasks", |task| {
        let has_work = task.job.as_ref()?.work.is_some();
        (has_work && stores.contains_key(&task.store)).then_some(task.number)
    })?;
    Ok(Backups {
        stores: stores.into(),
        policies: policies.into(),
        records: Table::from_iter(records),
        tasks: Table::from_iter(tasks),
    })
}

fn trash_of(list: Vec<StoredTrashEntry>, last: u64) -> Result<Table<u64, StoredTrashEntry>, DecodeError> {
    let key = |entry: &StoredTrashEntry| {
        let has_vm = (entry.vm.iter().flat_map(|trashed| &trashed.vm)).any(|vm| vm.spec.is_some());
        (entry.number <= last && has_vm != entry.volume.is_some()).then_some(entry.number)
    };
    keyed(
        list,
        TRASH_BYTES_MAX / TRASH_ENTRY_BYTES_MIN,
        "trash entries",
        key,
    )
    .map(Table::from_iter)
}

fn removals_of(list: Vec<Removal>) -> Result<Removals, DecodeError> {
    let key = |removal: &Removal| {
        let of_volume = removal.snapshot.is_empty();
        of_volume.then(|| (removal.volume.clone(), removal.content_id))
    };
    let removals = keyed(list, REMOVALS_MAX, "removals", key)?;
    Ok(removals
        .into_iter()
        .map(|(key, removal)| (key, removal.pool))
        .collect())
}

/// Turns a list with strictly increasing keys into a map.
fn keyed<K: Ord, V>(
    list: Vec<V>,
    max: usize,
    what: &'static str,
    key: impl Fn(&V) -> Option<K>,
) -> Result<BTreeMap<K, V>, DecodeError> {
    if list.len() > max {
        return Err(DecodeError::List(what));
    }
    let mut map = BTreeMap::new();
    for value in list {
        let key = key(&value).ok_or(DecodeError::List(what))?;
        if map.last_key_value().is_some_and(|(last, _)| *last >= key) {
            return Err(DecodeError::List(what));
        }
        map.insert(key, value);
    }
    Ok(map)
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::Vm;

    use super::*;

    #[test]
    fn empty_state_round_trips_through_encoding() {
        let state = State::default();
        assert_eq!(State::decode(&state.encode()).unwrap(), state);
    }

    #[test]
    fn a_snapshot_that_was_not_written_by_encode_is_refused() {
        assert!(matches!(
            State::decode(b"\xff\xff\xff"),
            Err(DecodeError::Message(_))
        ));
        assert!(matches!(State::decode(b""), Err(DecodeError::List("events"))));
        let newer = State {
            feature_level: FEATURE_LEVEL + 1,
            ..State::default()
        };
        let error = State::decode(&newer.encode()).unwrap_err();
        assert!(error.to_string().contains("install the version"), "{error}");
        let broken = StateSnapshot {
            settings: Some(crate::state::default_settings()),
            next_event: 1,
            next_migration: 1,
            vms: vec![Vm::default()],
            ..StateSnapshot::default()
        };
        assert!(matches!(
            State::decode(&broken.encode_to_vec()),
            Err(DecodeError::List("vms"))
        ));
    }
}
