//! Handlers for stores and policies.

use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action;
use drover_proto::v1::{
    AddBackupStoreRequest, BackupPolicy, BackupStore, ListBackupPoliciesRequest, ListBackupPoliciesResponse,
    ListBackupStoresRequest, ListBackupStoresResponse, Role, SetBackupPolicyRequest, StoredBackupPolicy,
    UndeleteBackupStoreRequest, UndeleteBackupStoreResponse,
};
use drover_proto::{ApiError, Code};
use drover_state::State;
use drover_state::backups::checked_store;

use super::checks::test_settings;
use super::stores::name_of;
use crate::api::Shared;
use crate::api::auth::access::Reader;
use crate::api::calls::actions::{Asked, to_the_end};
use crate::api::calls::on_leader::Call;
use crate::backup_schedule::next_run_ms;
use crate::calendar::time_zone;

fn with_usage(api: &Shared, mut store: BackupStore) -> BackupStore {
    store.usage = api.consensus.read(|state| state.backup_usage(&store.name));
    store
}

pub(crate) fn list_stores(
    api: &Shared,
    _: &ListBackupStoresRequest,
    reader: &Reader,
) -> Result<ListBackupStoresResponse, ApiError> {
    let shown = |store: &BackupStore| match reader.permissions.may(Role::Viewer, None) {
        true => with_usage(api, store.clone()),
        false => BackupStore {
            name: store.name.clone(),
            ..BackupStore::default()
        },
    };
    let state = api.consensus.read(State::clone);
    let stores = state.backup_stores().map(shown).collect();
    Ok(ListBackupStoresResponse { stores })
}

/// Completes restic's short form of an S3 URL. The error omits the URL, which may contain a password.
fn full_url(url: &str) -> Result<String, ApiError> {
    if !url.starts_with('/') && url.contains('@') {
        let message =
            "store.url contains a login; remove it, and use `--credentials FILE` (REST: `credentials`)";
        return Err(ApiError::new(Code::InvalidArgument, message).field("store.url"));
    }
    Ok(match url.strip_prefix("s3:") {
        Some(server) if !url.contains(":/") => format!("s3:https://{server}"),
        _ => url.to_owned(),
    })
}

/// The kind of the store's server, such as "s3"; `None` for a folder.
fn server_kind(store: Option<&BackupStore>) -> Option<&str> {
    let (kind, _) = store?.url.split_once(':')?;
    (!kind.starts_with('/')).then_some(kind)
}

/// Adds or changes a backup store. Tests it first, so that a wrong key or a harmful setting is never saved in the state.
pub(crate) async fn add_store(
    call: Call,
    mut request: AddBackupStoreRequest,
) -> Result<BackupStore, ApiError> {
    let request_id = std::mem::take(&mut request.request_id);
    let must_exist = std::mem::take(&mut request.must_exist);
    let store = request.store.get_or_insert_default();
    (store.failure, store.usage, store.warnings) = (None, None, Vec::new());
    store.url = full_url(&store.url)?;
    call.linearize().await?;
    let consensus = &call.api.consensus;
    let known = consensus.read(|state| state.backup_store("", &store.name).ok().cloned());
    let known = known.filter(|_| request.replace).unwrap_or_default();
    if let (Some(new), Some(old)) = (&mut request.credentials, known.credentials)
        && new.region.is_empty()
    {
        new.region = old.region;
    }
    // A server of another kind never gets the stored secret. A retry no longer sees that change, so it looks for both forms.
    let mut without_stored_secret = request.clone();
    without_stored_secret.credentials.get_or_insert_default();
    for form in [&request, &without_stored_secret] {
        if let Some(first) = call.first_answer(&request_id, Kind::AddBackupStore(form.clone())) {
            return first;
        }
    }
    let kind = server_kind(request.store.as_ref());
    if request.replace && kind.is_some() && kind != server_kind(known.store.as_ref()) {
        request = without_stored_secret;
    }
    let stored = consensus.read(|state| checked_store(state, &request))?;
    // With the same key the cluster keeps its records of the store's backups, so the URL must lead to the same contents.
    let is_new = known.recovery_key != stored.recovery_key;
    let create = is_new && !must_exist && !stored.store.iter().any(BackupStore::read_only);
    let warnings = test_settings(&call.api, &stored, create).await?;
    let store = call.change(&request_id, Kind::AddBackupStore(request)).await?;
    Ok(BackupStore {
        warnings,
        ..with_usage(&call.api, store)
    })
}

pub(crate) async fn undelete(
    call: Call,
    request: UndeleteBackupStoreRequest,
) -> Result<UndeleteBackupStoreResponse, ApiError> {
    call.linearize().await?;
    let stored = (call.api.consensus).read(|state| state.backup_store("name", &request.name).cloned())?;
    if stored.store.iter().any(BackupStore::read_only) {
        let name = name_of(&stored);
        let message =
            format!("backup store {name} is read-only; run `ctl backup store set {name} --no-read-only`");
        return Err(ApiError::new(Code::StoreRefused, message).field("name"));
    }
    to_the_end(async move {
        let result = call.api.stores.undelete(&stored).await;
        let outcome = result.as_ref().map(|_| Vec::new()).map_err(ApiError::clone);
        let action = Action::UndeleteBackupStore(name_of(&stored).to_owned());
        Asked::new(&call, String::new(), action).record(&outcome).await?;
        result
    })
    .await
}

/// Fills in the number of VMs, and the first run after `after_ms`.
fn shown_policy(state: &State, mut policy: BackupPolicy, after_ms: u64) -> BackupPolicy {
    policy.vm_count = u32::try_from(state.vms_of_backup_policy(&policy).len()).ok();
    if !policy.paused {
        policy.next_run_ms = next_run_ms(&policy, after_ms).unwrap_or(0);
    }
    policy
}

pub(crate) fn list_policies(
    api: &Shared,
    _: &ListBackupPoliciesRequest,
) -> Result<ListBackupPoliciesResponse, ApiError> {
    let state = api.consensus.read(State::clone);
    let now_ms = api.consensus.now_ms(&state);
    let shown = |stored: &StoredBackupPolicy| {
        Some(shown_policy(
            &state,
            stored.policy.clone()?,
            now_ms.max(stored.since_ms),
        ))
    };
    let policies = state.backup_policies().filter_map(shown).collect();
    Ok(ListBackupPoliciesResponse { policies })
}

pub(crate) async fn set_policy(
    call: Call,
    mut request: SetBackupPolicyRequest,
) -> Result<BackupPolicy, ApiError> {
    time_zone(
        "policy.time_zone",
        request
            .policy
            .as_ref()
            .map_or("", |policy| policy.time_zone.as_str()),
    )?;
    let request_id = std::mem::take(&mut request.request_id);
    if let Some(policy) = &mut request.policy {
        // Clients may send back what they have read.
        policy.vm_count = None;
    }
    let policy = call.change(&request_id, Kind::SetBackupPolicy(request)).await?;
    let consensus = &call.api.consensus;
    let state = call.read_result(State::clone);
    Ok(shown_policy(&state, policy, consensus.now_ms(&state)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_s3_url_without_a_scheme_becomes_https() {
        assert_eq!(full_url("s3:nas:9000/vms").unwrap(), "s3:https://nas:9000/vms");
        for url in [
            "s3:http://nas/vms",
            "s3://vms/a",
            "s3:http:/nas/vms",
            "rest:nas/vms",
            "/mnt/@backups",
        ] {
            assert_eq!(full_url(url).unwrap(), url);
        }
    }

    #[test]
    fn login_in_a_url_is_refused_without_showing_it() {
        let message = full_url("rest:http://ada:hu/sh@nas/vms").unwrap_err().message;
        assert!(message.contains("--credentials") && !message.contains("hu/sh"));
    }
}
