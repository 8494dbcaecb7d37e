//! Lists backups, and finds the VM and the backup that a request names.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use drover_proto::backups::{id_number, problem};
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{
    BackupSource, ListBackupStatusRequest, ListBackupStatusResponse, ListVmBackupsRequest,
    ListVmBackupsResponse, Role, StoredBackupStore, VmBackup, WorkerList,
};
use drover_proto::{ApiError, Code, text};
use drover_state::access::Permissions;
use drover_state::backups::{backups_not_found, check_saved_size, checked_backup, store_access};
use drover_state::{State, quoted};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::listing::{Listing, ListingKey, Progress};
use super::observations::{has_damage, list_vms};
use super::stores::{deadline, name_of, opening, repository_of};
use crate::api::Shared;
use crate::api::auth::access::Reader;
use crate::api::calls::on_leader::Call;

/// Number of repositories per worker call, so that a listing that times out still has partial results.
const REPOSITORIES_AT_ONCE: usize = 256;
/// Number of repositories in the first worker call after a timeout, so that a slow store makes progress too.
const REPOSITORIES_AFTER_TIMEOUT: usize = 16;
/// Maximum number of other VMs with the same name that are named or searched.
const NAMESAKES_MAX: usize = 16;
/// Maximum number of problems in one response.
const PROBLEMS_MAX: usize = 100;
/// Alias for the ID of the newest backup.
pub(super) const LATEST: &str = "latest";

fn sees(state: &State, permissions: &Permissions, uuid: &str) -> bool {
    let labels = state.backup_owner(uuid).map(|(_, labels)| labels);
    permissions.may(Role::Viewer, labels)
}

pub(crate) fn list_status(
    api: &Shared,
    request: &ListBackupStatusRequest,
    reader: &Reader,
) -> Result<ListBackupStatusResponse, ApiError> {
    let statuses = api.consensus.read(|state| {
        let named = state.backed_up_uuids(&request.vm);
        state.backup_statuses(|uuid, labels| {
            let is_named = request.vm.is_empty() || named.iter().any(|named| named == uuid);
            is_named && reader.permissions.may(Role::Viewer, Some(labels))
        })
    });
    if statuses.is_empty() && !request.vm.is_empty() {
        return Err(backups_not_found(&request.vm));
    }
    Ok(ListBackupStatusResponse { statuses })
}

/// The backups in the requested stores, as visible to one caller.
pub(super) struct Catalog<'a> {
    api: &'a Shared,
    caller: String,
    permissions: Permissions,
    stores: Vec<StoredBackupStore>,
    until: Instant,
}

impl<'a> Catalog<'a> {
    /// An empty `store` means all stores.
    pub(super) fn new(call: &'a Call, store: &str) -> Result<Self, ApiError> {
        let stores = call.api.consensus.read(|state| {
            let mut names: Vec<&str> = state.backup_stores().map(|store| store.name.as_str()).collect();
            if !store.is_empty() || names.is_empty() {
                names = vec![store];
            }
            let stores = names
                .into_iter()
                .map(|name| state.backup_store("store", name).cloned());
            stores.collect::<Result<Vec<_>, ApiError>>()
        })?;
        Ok(Self {
            api: &call.api,
            caller: call.caller.audit_name(),
            permissions: call.reader()?.permissions,
            stores,
            until: deadline(),
        })
    }

    fn visible(&self, mut uuids: Vec<String>) -> Vec<String> {
        (self.api.consensus).read(|state| uuids.retain(|uuid| sees(state, &self.permissions, uuid)));
        uuids
    }

    /// Continues the listing of one store, beginning with `batch_size` VMs.
    async fn newest_in(
        &self,
        stored: &StoredBackupStore,
        done: &mut Progress,
        mut batch_size: usize,
    ) -> Listing {
        let wanted = match self.api.stores.ask(stored, opening(stored), self.until).await {
            Ok(result) => BTreeSet::from_iter(self.visible(result.uuids)),
            Err(fault) => return Listing::failed(fault),
        };
        // The caller may have lost the access to a VM that was listed before.
        if !done.uuids.is_subset(&wanted) {
            *done = Progress::default();
        }
        while done.uuids.len() < wanted.len() {
            let batch: Vec<String> = wanted.difference(&done.uuids).take(batch_size).cloned().collect();
            match list_vms(self.api, stored, &batch, true, self.until).await {
                Ok(listing) => done.listing.add(listing),
                Err(fault) => {
                    // The worker's own requests can time out before the call does.
                    let is_slow = fault.code == Code::StoreUnreachable && !done.uuids.is_empty();
                    return Listing {
                        incomplete: is_slow || Instant::now() >= self.until,
                        failures: vec![fault],
                        ..done.listing.clone()
                    };
                }
            }
            done.uuids.extend(batch);
            batch_size = REPOSITORIES_AT_ONCE.min(batch_size * 4);
        }
        done.listing.clone()
    }

    /// The newest backup of each VM that the caller sees. Continues the caller's incomplete listing.
    async fn newest(&self) -> Listing {
        let unfinished = &self.api.stores.listings;
        let key = ListingKey {
            caller: self.caller.clone(),
            stores: self.stores.iter().map(store_access).collect(),
        };
        let (mut progress, batch_size) = match unfinished.get(&key) {
            Some(progress) => (progress, REPOSITORIES_AFTER_TIMEOUT),
            None => (vec![Progress::default(); self.stores.len()], REPOSITORIES_AT_ONCE),
        };
        let mut listings = Vec::new();
        for (stored, done) in self.stores.iter().zip(&mut progress) {
            listings.push(self.newest_in(stored, done, batch_size));
        }
        let mut listing = Listing::of_stores(join_all(listings).await);
        // Finished stores are kept too. Otherwise two slow stores might never be complete in the same call.
        match listing.incomplete {
            true => unfinished.keep(key, progress),
            false => unfinished.forget(&key),
        }
        listing.backups.sort_by_key(|backup| Reverse(backup.time_ms));
        listing
    }

    /// All backups of one VM.
    pub(super) async fn backups_of(&self, uuid: &str) -> Listing {
        let uuids = [uuid.to_owned()];
        let mut listings = Vec::new();
        for stored in &self.stores {
            listings.push(list_vms(self.api, stored, &uuids, false, self.until));
        }
        let results = join_all(listings).await.into_iter();
        let listings: Vec<_> = results
            .map(|result| result.unwrap_or_else(Listing::failed))
            .collect();
        for (stored, listing) in self.stores.iter().zip(&listings) {
            for fault in listing.faults() {
                self.api.stores.note_fault(stored, fault);
            }
        }
        Listing::of_stores(listings)
    }

    /// A backup that the state knows as damaged, missing or protected, for use if no store lists it.
    pub(super) fn recorded(&self, uuid: &str, id: &str) -> Option<VmBackup> {
        let number = id_number(id)?;
        let state = self.api.consensus.read(State::clone);
        let store = self.stores.iter().map(name_of).find(|store| {
            let health = state
                .backup_record(uuid, store)
                .and_then(|record| record.health.as_ref());
            health.is_some_and(|health| {
                [&health.damaged, &health.missing, &health.protected]
                    .iter()
                    .any(|ids| ids.contains(&number))
            })
        })?;
        Some(VmBackup {
            id: id.to_ascii_lowercase(),
            store: store.to_owned(),
            uuid: uuid.to_owned(),
            ..VmBackup::default()
        })
    }

    /// Marks the listed backups, and adds the recorded damage and loss that no mark shows. `only` selects one VM.
    fn add_health(&self, listing: &mut Listing, only: Option<&str>) {
        let state = self.api.consensus.read(State::clone);
        for backup in &mut listing.backups {
            state.mark_backup(backup);
        }
        let mut statuses = state.backup_statuses(|uuid, labels| {
            only.is_none_or(|only| only == uuid) && self.permissions.may(Role::Viewer, Some(labels))
        });
        statuses.retain(|status| self.stores.iter().any(|stored| name_of(stored) == status.store));
        for status in &statuses {
            let shows_damage = |backup: &VmBackup| {
                backup.damage.is_some() && backup.uuid == status.uuid && backup.store == status.store
            };
            let unmarked = status.problems.iter().filter(|known| match known.kind.as_str() {
                problem::DAMAGED => !listing.backups.iter().any(shows_damage),
                kind => kind == problem::MISSING,
            });
            for why in unmarked.filter_map(|known| known.reason.as_ref()) {
                let message = text![format!("{} in store {}: ", status.vm, status.store), why];
                listing
                    .problems
                    .push(ApiError::typed(Code::BackupDamaged, message));
            }
        }
    }

    /// The UUIDs of the VMs other than `uuid` that had the name `vm`. The stores are searched only if the state knows none,
    /// and only for a cluster-wide role.
    async fn namesakes(&self, vm: &str, uuid: &str, search_stores: bool) -> Vec<String> {
        if vm == uuid {
            return Vec::new();
        }
        let known = self.api.consensus.read(|state| state.backup_namesakes(vm));
        let mut uuids = BTreeSet::from_iter(self.visible(known));
        if search_stores
            && uuids.iter().all(|known| known == uuid)
            && self.permissions.may(Role::Viewer, None)
        {
            let backups = self.newest().await.backups.into_iter();
            uuids.extend(backups.filter(|backup| backup.vm == vm).map(|backup| backup.uuid));
        }
        uuids.remove(uuid);
        uuids.into_iter().take(NAMESAKES_MAX).collect()
    }

    /// The name that the VM has now. `None` if the cluster does not have it.
    fn present_name(&self, uuid: &str) -> Option<String> {
        let name = |state: &State| Some(state.vm_with_uuid(uuid)?.spec.as_ref()?.name.clone());
        self.api.consensus.read(name)
    }

    fn namesakes_text(&self, vm: &str, uuids: &[String]) -> String {
        let describe = |uuid: &String| match self.present_name(uuid) {
            Some(name) => format!("{uuid}, now named {name}"),
            None => uuid.clone(),
        };
        let namesakes: Vec<String> = uuids.iter().map(describe).collect();
        format!(
            "another VM was named {} before; to reach its backups, specify its UUID ({})",
            quoted(vm),
            namesakes.join("; ")
        )
    }

    /// A note on the listed backups that show a name which their VM no longer has.
    fn renames_note(&self, backups: &[VmBackup]) -> Option<ApiError> {
        let renames = backups.iter().filter_map(|backup| {
            let name = self
                .present_name(&backup.uuid)
                .filter(|name| *name != backup.vm)?;
            Some(format!("{}@{id} is {name}@{id}", backup.vm, id = backup.id))
        });
        let mut renames: Vec<String> = renames.collect();
        if renames.len() > NAMESAKES_MAX {
            let more = renames.split_off(NAMESAKES_MAX).len();
            renames.push(format!("and {more} more"));
        }
        let message = format!(
            "commands need the present names of renamed VMs: {}",
            renames.join(", ")
        );
        (!renames.is_empty()).then(|| ApiError::new(Code::SettingChanged, message))
    }

    /// Resolves a VM name or UUID to a UUID. The stores are searched only for callers with a cluster-wide role.
    pub(super) async fn uuid_of(&self, vm: &str) -> Result<String, ApiError> {
        let known = self.api.consensus.read(|state| state.backed_up_uuids(vm));
        let mut uuids: BTreeSet<String> = self.visible(known).into_iter().collect();
        if uuids.is_empty() && !vm.is_empty() && self.permissions.may(Role::Viewer, None) {
            let listing = self.newest().await;
            if let Some(fault) = listing.failures.last() {
                let message = text![fault, "; or specify the VM's UUID and its store"];
                return Err(ApiError::typed(fault.code, message));
            }
            let named = listing.backups.into_iter().filter(|backup| backup.vm == vm);
            uuids.extend(named.map(|backup| backup.uuid));
        }
        if uuids.len() > 1 {
            let first: Vec<String> = uuids.into_iter().take(PROBLEMS_MAX).collect();
            let message = format!(
                "several VMs were named {}: specify the UUID ({})",
                quoted(vm),
                first.join(", ")
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("vm"));
        }
        uuids.pop_first().ok_or_else(|| backups_not_found(vm))
    }

    async fn source_in(
        &self,
        stored: &StoredBackupStore,
        uuid: &str,
        id: &str,
    ) -> Result<BackupSource, ApiError> {
        let list = WorkerList {
            repositories: vec![repository_of(stored, uuid)],
            newest_only: false,
            with_vm: id.to_owned(),
        };
        let result = self.api.stores.ask(stored, Work::List(list), self.until).await;
        let result = result.inspect_err(|fault| self.api.stores.note_fault(stored, fault))?;
        let backup = result.backups.into_iter().next().ok_or_else(|| no_backup(id))?;
        let vm = result.vm.unwrap_or_default();
        check_saved_size(&vm)?;
        Ok(BackupSource {
            backup: Some(checked_backup(backup, name_of(stored), uuid)?),
            vm: Some(vm),
        })
    }

    /// The backup with this ID, or the latest one, with the description of its VM. An ID may also be that of a backup of
    /// another VM that had the name `vm`.
    pub(super) async fn source(&self, vm: &str, id: &str) -> Result<BackupSource, ApiError> {
        if id != LATEST && (id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_hexdigit())) {
            let message = format!(
                "backup is {}, expected {LATEST} or an ID from `ctl backup list`",
                quoted(id)
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("backup"));
        }
        let uuid = self.uuid_of(vm).await?;
        let fault = match self.source_of(&uuid, id).await {
            Err(fault) if matches!(fault.code, Code::BackupNotFound | Code::BackupDamaged) => fault,
            Ok(source) if id == LATEST => return self.confirm_latest(source).await,
            result => return result,
        };
        // A listing records damage and loss in the status.
        let listing = self.backups_of(&uuid).await;
        if fault.code == Code::BackupDamaged {
            if let Some(readable) = listing
                .backups
                .first()
                .filter(|_| id == LATEST && !listing.problems.is_empty())
            {
                let message = text![&fault, format!("; the newest readable backup is {}", readable.id)];
                return Err(ApiError::typed(fault.code, message));
            }
            return Err(fault);
        }
        let namesakes = self.namesakes(vm, &uuid, true).await;
        if id == LATEST && !namesakes.is_empty() {
            let message = format!(
                "the VM has no backup, but {}",
                self.namesakes_text(vm, &namesakes)
            );
            return Err(ApiError::new(Code::BackupNotFound, message).field("backup"));
        }
        for other in &namesakes {
            match self.source_of(other, id).await {
                Err(fault) if fault.code == Code::BackupNotFound => {}
                result => return result,
            }
        }
        Err(fault)
    }

    /// Lists all backups only if the state knows of a newer one. The listing also records the loss.
    async fn confirm_latest(&self, source: BackupSource) -> Result<BackupSource, ApiError> {
        if let Some(found) = &source.backup
            && self.check_latest(found, &[]).is_err()
        {
            self.check_latest(found, &self.backups_of(&found.uuid).await.backups)?;
        }
        Ok(source)
    }

    /// Refuses `found` as the latest backup if the state knows of a newer one that is not `listed`.
    pub(super) fn check_latest(&self, found: &VmBackup, listed: &[VmBackup]) -> Result<(), ApiError> {
        for store in self.stores.iter().map(name_of) {
            let newer = self.api.consensus.read(|state| state.backup_after(found, store));
            if let Some(lost) = newer.filter(|id| listed.iter().all(|backup| backup.id != *id)) {
                let message = format!(
                    "the latest backup in store {store}, {lost}, is missing; to use the newest remaining one, specify its ID {}",
                    found.id
                );
                return Err(ApiError::new(Code::BackupDamaged, message).field("backup"));
            }
        }
        Ok(())
    }

    /// The only store that has backups of the VM. The stores are searched only if the state knows no good backup.
    pub(super) async fn only_store(&self, uuid: &str) -> Result<String, ApiError> {
        let state = self.api.consensus.read(State::clone);
        let mut names: Vec<&str> = self.stores.iter().map(name_of).collect();
        if names.len() > 1 {
            let record = |store: &str| state.backup_record(uuid, store);
            let has_good = |store: &str| record(store).is_some_and(|record| record.last_good.is_some());
            let listing = match names.iter().copied().any(has_good) {
                true => Listing::default(),
                false => self.backups_of(uuid).await,
            };
            if listing.faults().next().is_none() {
                names.retain(|store| {
                    has_good(store)
                        || record(store).is_some_and(has_damage)
                        || listing.backups.iter().any(|backup| backup.store == *store)
                });
            }
        }
        let name = if let [only] = names[..] { only } else { "" };
        Ok(name_of(state.backup_store("store", name)?).to_owned())
    }

    async fn source_of(&self, uuid: &str, id: &str) -> Result<BackupSource, ApiError> {
        let mut asked = Vec::new();
        for stored in &self.stores {
            asked.push(self.source_in(stored, uuid, id));
        }
        let (mut found, mut failure) = (Vec::new(), None);
        for answer in join_all(asked).await {
            match answer {
                Ok(source) => found.push(source),
                Err(fault) if fault.code == Code::BackupNotFound => {}
                Err(fault) => failure = Some(fault),
            }
        }
        let time_ms = |source: &BackupSource| source.backup.as_ref().map(|backup| backup.time_ms);
        match (found.into_iter().max_by_key(time_ms), failure) {
            // The store that failed may have a newer backup.
            (Some(_), Some(fault)) if id == LATEST => {
                let message = text![
                    &fault,
                    "; or choose another store with `--store NAME` (REST: `store`)"
                ];
                Err(ApiError::typed(fault.code, message))
            }
            (Some(source), _) => Ok(source),
            (None, failure) => Err(failure.unwrap_or_else(|| no_backup(id))),
        }
    }
}

pub(super) fn no_backup(id: &str) -> ApiError {
    let message = format!("the VM has no backup {}; see `ctl backup list VM`", quoted(id));
    ApiError::new(Code::BackupNotFound, message).field("backup")
}

pub(crate) async fn list(
    call: Call,
    request: ListVmBackupsRequest,
) -> Result<ListVmBackupsResponse, ApiError> {
    call.linearize().await?;
    let has_no_store = call
        .api
        .consensus
        .read(|state| state.backup_stores().next().is_none());
    if has_no_store && request == ListVmBackupsRequest::default() {
        return Ok(ListVmBackupsResponse::default());
    }
    let catalog = Catalog::new(&call, &request.store)?;
    let mut notes = Vec::new();
    let (mut listing, uuid) = if request.vm.is_empty() {
        let listing = catalog.newest().await;
        notes.extend(
            catalog
                .renames_note(&listing.backups)
                .map(|note| note.to_reason()),
        );
        (listing, None)
    } else {
        let uuid = catalog.uuid_of(&request.vm).await?;
        let listing = catalog.backups_of(&uuid).await;
        let has_none = listing.backups.is_empty() && listing.failures.is_empty();
        let namesakes = catalog.namesakes(&request.vm, &uuid, has_none).await;
        if !namesakes.is_empty() {
            notes.push(ApiError::new(Code::VmExists, catalog.namesakes_text(&request.vm, &namesakes)).into());
        }
        (listing, Some(uuid))
    };
    catalog.add_health(&mut listing, uuid.as_deref());
    Ok(ListVmBackupsResponse {
        problems: listing
            .faults()
            .take(PROBLEMS_MAX)
            .map(ApiError::to_reason)
            .collect(),
        backups: listing.backups,
        incomplete: listing.incomplete,
        notes,
    })
}
