//! Handlers for stores and policies.

use drover_proto::ApiError;
use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{
    AddBackupStoreRequest, BackupPolicy, BackupStore, ListBackupPoliciesRequest, ListBackupPoliciesResponse,
    ListBackupStoresRequest, ListBackupStoresResponse, Role, SetBackupPolicyRequest, StoredBackupPolicy,
    UndeleteBackupStoreRequest, UndeleteBackupStoreResponse, WorkerOpenStore,
};
use drover_state::backups::{checked_store, repository_access};

use super::stores::{KEY_CHECK, deadline, name_of};
use crate::api::Shared;
use crate::api::auth::access::Reader;
use crate::api::calls::actions::{Asked, to_the_end};
use crate::api::calls::on_leader::Call;
use crate::backup_schedule::{next_run_ms, time_zone};

pub(crate) fn list_stores(
    api: &Shared,
    _: &ListBackupStoresRequest,
    reader: &Reader,
) -> Result<ListBackupStoresResponse, ApiError> {
    let shown = |store: &BackupStore| match reader.permissions.may(Role::Viewer, None) {
        true => store.clone(),
        false => BackupStore {
            name: store.name.clone(),
            ..BackupStore::default()
        },
    };
    let stores = api
        .consensus
        .read(|state| state.backup_stores().map(shown).collect());
    Ok(ListBackupStoresResponse { stores })
}

/// Adds a backup store. Opens it first, so that a wrong key is never saved in the state.
pub(crate) async fn add_store(
    call: Call,
    mut request: AddBackupStoreRequest,
) -> Result<BackupStore, ApiError> {
    let request_id = std::mem::take(&mut request.request_id);
    call.linearize().await?;
    if let Some(first) = call.first_answer(&request_id, Kind::AddBackupStore(request.clone())) {
        return first;
    }
    let stored = call.api.consensus.read(|state| checked_store(state, &request))?;
    // The cluster keeps its records of the store's backups, so another URL must lead to the same contents.
    let has_moved = call.api.consensus.read(|state| {
        state.backup_store("", name_of(&stored)).is_ok_and(|known| {
            let urls = known.store.as_ref().zip(stored.store.as_ref());
            known.recovery_key == stored.recovery_key && urls.is_some_and(|(old, new)| old.url != new.url)
        })
    });
    let open = WorkerOpenStore {
        key_check: Some(repository_access(&stored, KEY_CHECK.to_owned())),
        create: !has_moved,
    };
    call.api
        .stores
        .ask(&stored, Work::OpenStore(open), deadline())
        .await?;
    call.change(&request_id, Kind::AddBackupStore(request)).await
}

pub(crate) async fn undelete(
    call: Call,
    request: UndeleteBackupStoreRequest,
) -> Result<UndeleteBackupStoreResponse, ApiError> {
    call.linearize().await?;
    let stored = (call.api.consensus).read(|state| state.backup_store("name", &request.name).cloned())?;
    to_the_end(async move {
        let result = call.api.stores.undelete(&stored).await;
        let outcome = result.as_ref().map(|_| Vec::new()).map_err(ApiError::clone);
        let action = Action::UndeleteBackupStore(name_of(&stored).to_owned());
        Asked::new(&call, String::new(), action).record(&outcome).await?;
        result
    })
    .await
}

fn with_next_run(mut policy: BackupPolicy, after_ms: u64) -> BackupPolicy {
    if !policy.paused {
        policy.next_run_ms = next_run_ms(&policy, after_ms).unwrap_or(0);
    }
    policy
}

pub(crate) fn list_policies(
    api: &Shared,
    _: &ListBackupPoliciesRequest,
) -> Result<ListBackupPoliciesResponse, ApiError> {
    let policies = api.consensus.read(|state| {
        let now_ms = api.consensus.now_ms(state);
        let shown = |stored: &StoredBackupPolicy| {
            Some(with_next_run(stored.policy.clone()?, now_ms.max(stored.since_ms)))
        };
        state.backup_policies().filter_map(shown).collect()
    });
    Ok(ListBackupPoliciesResponse { policies })
}

pub(crate) async fn set_policy(
    call: Call,
    mut request: SetBackupPolicyRequest,
) -> Result<BackupPolicy, ApiError> {
    time_zone(
        request
            .policy
            .as_ref()
            .map_or("", |policy| policy.time_zone.as_str()),
    )?;
    let request_id = std::mem::take(&mut request.request_id);
    let policy = call.change(&request_id, Kind::SetBackupPolicy(request)).await?;
    let consensus = &call.api.consensus;
    Ok(with_next_run(
        policy,
        consensus.read(|state| consensus.now_ms(state)),
    ))
}
