//! Lists backups, and finds the VM and the backup that a request names.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use drover_proto::levels::Leveled;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{
    BackupSource, ListBackupStatusRequest, ListBackupStatusResponse, ListVmBackupsRequest,
    ListVmBackupsResponse, RepositoryAccess, Role, StoredBackupStore, VmBackup, WorkerList, WorkerOpenStore,
};
use drover_proto::{ApiError, Code, text};
use drover_state::access::Permissions;
use drover_state::backups::{backups_not_found, check_saved_size, checked_backup, repository_access};
use drover_state::{State, quoted};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::stores::{KEY_CHECK, deadline, name_of, shown};
use crate::api::Shared;
use crate::api::auth::access::Reader;
use crate::api::calls::on_leader::Call;

/// Number of repositories per worker call, so that a listing that times out still has partial results.
const REPOSITORIES_AT_ONCE: usize = 256;
/// Maximum number of problems in one response.
const PROBLEMS_MAX: usize = 100;
/// Alias for the ID of the newest backup.
const LATEST: &str = "latest";

fn sees(state: &State, permissions: &Permissions, uuid: &str) -> bool {
    let labels = state.backup_owner(uuid).map(|(_, labels)| labels);
    permissions.may(Role::Viewer, labels)
}

fn repository_of(stored: &StoredBackupStore, uuid: &str) -> RepositoryAccess {
    repository_access(stored, format!("vms/{uuid}"))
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

/// Listed backups, and the errors that occurred while listing them.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) backups: Vec<VmBackup>,
    pub(super) problems: Vec<ApiError>,
    /// Whether a whole store failed, so that the listing may be incomplete.
    is_cut_short: bool,
}

impl Listing {
    fn of_stores(listings: Vec<Self>) -> Self {
        let mut all = Self::default();
        let has_several = listings.len() > 1;
        for listing in listings {
            all.backups.extend(listing.backups);
            all.problems.extend(listing.problems);
            all.is_cut_short |= listing.is_cut_short;
        }
        // Sort only when merging stores: a repository's own order is more reliable than timestamps.
        if has_several {
            all.backups.sort_by_key(|backup| Reverse(backup.time_ms));
        }
        all
    }

    fn cut_short(mut self, fault: ApiError) -> Self {
        self.problems.push(fault);
        self.is_cut_short = true;
        self
    }
}

/// The backups in the requested stores, as visible to one caller.
pub(super) struct Catalog<'a> {
    api: &'a Shared,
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
            permissions: call.reader()?.permissions,
            stores,
            until: deadline(),
        })
    }

    fn visible(&self, mut uuids: Vec<String>) -> Vec<String> {
        (self.api.consensus).read(|state| uuids.retain(|uuid| sees(state, &self.permissions, uuid)));
        uuids
    }

    async fn list_in(&self, stored: &StoredBackupStore, uuids: &[String], newest_only: bool) -> Listing {
        let mut listing = Listing::default();
        for uuids in uuids.chunks(REPOSITORIES_AT_ONCE) {
            let list = WorkerList {
                repositories: uuids.iter().map(|uuid| repository_of(stored, uuid)).collect(),
                newest_only,
                with_vm: String::new(),
            };
            let result = match self.api.stores.ask(stored, Work::List(list), self.until).await {
                Ok(result) => result,
                Err(fault) => return listing.cut_short(fault),
            };
            for why in result.problems {
                let code = Code::parse(&why.code).unwrap_or(Code::Internal);
                listing.problems.push(shown(stored, code, &why.message));
            }
            for backup in result.backups {
                let own = uuids
                    .iter()
                    .find(|uuid| uuids.len() == 1 || **uuid == backup.uuid);
                match checked_backup(backup, name_of(stored), own.map_or("", String::as_str)) {
                    Ok(backup) => listing.backups.push(backup),
                    Err(fault) => listing.problems.push(fault),
                }
            }
        }
        listing
    }

    async fn newest_in(&self, stored: &StoredBackupStore) -> Listing {
        let open = WorkerOpenStore {
            key_check: Some(repository_access(stored, KEY_CHECK.to_owned())),
            create: false,
        };
        match self
            .api
            .stores
            .ask(stored, Work::OpenStore(open), self.until)
            .await
        {
            Ok(result) => {
                let uuids = self.visible(result.uuids);
                self.list_in(stored, &uuids, true).await
            }
            Err(fault) => Listing::default().cut_short(fault),
        }
    }

    /// The newest backup of each VM that the caller sees.
    async fn newest(&self) -> Listing {
        let mut listings = Vec::new();
        for stored in &self.stores {
            listings.push(self.newest_in(stored));
        }
        let mut listing = Listing::of_stores(join_all(listings).await);
        listing.backups.sort_by_key(|backup| Reverse(backup.time_ms));
        listing
    }

    /// All backups of one VM.
    pub(super) async fn backups_of(&self, uuid: String) -> Listing {
        let uuids = [uuid];
        let mut listings = Vec::new();
        for stored in &self.stores {
            listings.push(self.list_in(stored, &uuids, false));
        }
        Listing::of_stores(join_all(listings).await)
    }

    /// Resolves a VM name or UUID to a UUID. The stores are searched only for callers with a cluster-wide role.
    pub(super) async fn uuid_of(&self, vm: &str) -> Result<String, ApiError> {
        let known = self.api.consensus.read(|state| state.backed_up_uuids(vm));
        let mut uuids: BTreeSet<String> = self.visible(known).into_iter().collect();
        if uuids.is_empty() && !vm.is_empty() && self.permissions.may(Role::Viewer, None) {
            let listing = self.newest().await;
            if let Some(fault) = listing.problems.last().filter(|_| listing.is_cut_short) {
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
        let result = self.api.stores.ask(stored, Work::List(list), self.until).await?;
        let backup = result.backups.into_iter().next().ok_or_else(|| no_backup(id))?;
        let mut vm = result.vm.unwrap_or_default();
        // The backup may come from a cluster with a higher feature level.
        vm.strip_to(self.api.consensus.read(State::feature_level));
        check_saved_size(&vm)?;
        Ok(BackupSource {
            backup: Some(checked_backup(backup, name_of(stored), uuid)?),
            vm: Some(vm),
        })
    }

    /// The backup with this ID, or the latest one, with the description of its VM.
    pub(super) async fn source(&self, vm: &str, id: &str) -> Result<BackupSource, ApiError> {
        if id != LATEST && (id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_hexdigit())) {
            let message = format!(
                "backup is {}, expected {LATEST} or an ID from `ctl backup list`",
                quoted(id)
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("backup"));
        }
        let uuid = self.uuid_of(vm).await?;
        let mut asked = Vec::new();
        for stored in &self.stores {
            asked.push(self.source_in(stored, &uuid, id));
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
    let listing = if request.vm.is_empty() {
        catalog.newest().await
    } else {
        let uuid = catalog.uuid_of(&request.vm).await?;
        catalog.backups_of(uuid).await
    };
    // Reverse the order: the failure of a whole store is listed last but is the most important.
    let problems = listing.problems.iter().rev().take(PROBLEMS_MAX);
    Ok(ListVmBackupsResponse {
        problems: problems.map(ApiError::to_reason).collect(),
        backups: listing.backups,
    })
}
