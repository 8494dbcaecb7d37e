//! Routes for the stores and policies of VM backups.

use axum::Json;
use drover_proto::rpc;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    BackupPolicy, BackupStore, CheckBackupStoreRequest, DeleteBackupPolicyRequest, ExportRecoveryKeyRequest,
    ListBackupPoliciesRequest, ListBackupStoresRequest, RemoveBackupStoreRequest, UndeleteBackupStoreRequest,
};
use drover_views::requests::{BackupPolicySettings, BackupStoreSettings};
use drover_views::{BackupPolicyView, BackupStoreView, HostChecksView, UndeletedFilesView};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::list::{ListQuery, Page, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_backup_stores))
        .routes(routes!(
            add_backup_store,
            change_backup_store,
            remove_backup_store
        ))
        .routes(routes!(check_backup_store))
        .routes(routes!(undelete_backup_store))
        .routes(routes!(export_recovery_key))
        .routes(routes!(list_backup_policies))
        .routes(routes!(
            create_backup_policy,
            change_backup_policy,
            delete_backup_policy
        ))
}

async fn stores(call: &Call, allow_stale: bool) -> Result<Vec<BackupStore>, RestError> {
    let request = call.with(ListBackupStoresRequest { allow_stale });
    Ok(message(call.api.list_backup_stores(request)).await?.stores)
}

async fn policies(call: &Call, allow_stale: bool) -> Result<Vec<BackupPolicy>, RestError> {
    let request = call.with(ListBackupPoliciesRequest { allow_stale });
    Ok(message(call.api.list_backup_policies(request)).await?.policies)
}

list_query! { BackupStoreQuery of "backup-stores" {} }

/// List the backup stores
///
/// A team sees only the names of the stores.
#[utoipa::path(get, path = "/backup-stores", params(BackupStoreQuery), responses((status = 200, body = Page<BackupStoreView>)))]
async fn list_backup_stores(
    call: Call,
    Params(query): Params<BackupStoreQuery>,
) -> Answer<Page<BackupStoreView>> {
    let all = stores(&call, query.allow_stale()).await?;
    query.part().answer(all, |store| store.name.clone())
}

/// Add a backup store
///
/// The leader tests the store, and refuses credentials, a recovery key or settings that do not work. Keep a copy of the key
/// outside the cluster: without it, the backups are lost with the cluster.
#[utoipa::path(post, path = "/backup-stores/{store}", request_body = BackupStoreSettings, responses((status = 200, body = BackupStoreView)))]
async fn add_backup_store(
    call: Call,
    At(name): At<String>,
    Input(settings): Input<BackupStoreSettings>,
) -> Answer<BackupStoreView> {
    let request = call.change::<rpc::AddBackupStore>(settings.create(name)?);
    answer(call.api.add_backup_store(request)).await
}

/// Change the settings or the credentials of a backup store
#[utoipa::path(patch, path = "/backup-stores/{store}", request_body = BackupStoreSettings, responses((status = 200, body = BackupStoreView)))]
async fn change_backup_store(
    call: Call,
    At(name): At<String>,
    Input(settings): Input<BackupStoreSettings>,
) -> Answer<BackupStoreView> {
    let all = stores(&call, false).await?;
    let request = call.change::<rpc::AddBackupStore>(settings.change(&name, all)?);
    answer(call.api.add_backup_store(request)).await
}

/// Remove a backup store from the cluster
///
/// The store's contents are kept. The request is refused while a policy or an operation uses the store.
#[utoipa::path(delete, path = "/backup-stores/{store}", responses((status = 200, body = BackupStoreView)))]
async fn remove_backup_store(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<BackupStoreView> {
    let request_id = call.id();
    let request = RemoveBackupStoreRequest { request_id, name };
    answer(call.api.remove_backup_store(call.with(request))).await
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct StoreCheckQuery {
    /// Name of the host that runs the test. Default: the leading controller runs it.
    host: Option<String>,
}

/// Test a backup store from the leader or from one host
///
/// The test uses files of its own, and changes no backup. It can take 50 seconds.
#[utoipa::path(post, path = "/backup-stores/{store}/check", params(StoreCheckQuery), responses((status = 200, body = HostChecksView)))]
async fn check_backup_store(
    call: Call,
    At(name): At<String>,
    Params(query): Params<StoreCheckQuery>,
    _: Input<Nothing>,
) -> Answer<HostChecksView> {
    let host = query.host.unwrap_or_default();
    let request = call.with(CheckBackupStoreRequest { name, host });
    answer(call.api.check_backup_store(request)).await
}

/// Recover the deleted files of a store with S3 Object Lock
///
/// Repeat the request while `incomplete` is true.
#[utoipa::path(post, path = "/backup-stores/{store}/undelete", responses((status = 200, body = UndeletedFilesView)))]
async fn undelete_backup_store(
    call: Call,
    At(name): At<String>,
    _: Input<Nothing>,
) -> Answer<UndeletedFilesView> {
    let request = call.with(UndeleteBackupStoreRequest { name });
    answer(call.api.undelete_backup_store(request)).await
}

/// The recovery key of a backup store.
// No `Debug`: it contains a secret.
#[derive(Serialize, ToSchema)]
struct ExportedRecoveryKey {
    /// The key, in 64 hexadecimal digits. It opens all backups in the store.
    recovery_key: String,
}

/// Export the recovery key of a backup store
///
/// The audit log records the export.
#[utoipa::path(post, path = "/backup-stores/{store}/export-key", responses((status = 200, body = ExportedRecoveryKey)))]
async fn export_recovery_key(
    call: Call,
    At(name): At<String>,
    _: Input<Nothing>,
) -> Answer<ExportedRecoveryKey> {
    let request = call.with(ExportRecoveryKeyRequest { name });
    let recovery_key = message(call.api.export_recovery_key(request)).await?.key;
    Ok(Json(ExportedRecoveryKey { recovery_key }))
}

list_query! { BackupPolicyQuery of "backup-policies" {} }

/// List the backup policies
#[utoipa::path(get, path = "/backup-policies", params(BackupPolicyQuery), responses((status = 200, body = Page<BackupPolicyView>)))]
async fn list_backup_policies(
    call: Call,
    Params(query): Params<BackupPolicyQuery>,
) -> Answer<Page<BackupPolicyView>> {
    let all = policies(&call, query.allow_stale()).await?;
    query.part().answer(all, |policy| policy.name.clone())
}

/// Create a backup policy
#[utoipa::path(post, path = "/backup-policies/{policy}", request_body = BackupPolicySettings, responses((status = 200, body = BackupPolicyView)))]
async fn create_backup_policy(
    call: Call,
    At(name): At<String>,
    Input(settings): Input<BackupPolicySettings>,
) -> Answer<BackupPolicyView> {
    let request = call.change::<rpc::SetBackupPolicy>(settings.create(name)?);
    answer(call.api.set_backup_policy(request)).await
}

/// Change, pause or resume a backup policy
#[utoipa::path(patch, path = "/backup-policies/{policy}", request_body = BackupPolicySettings, responses((status = 200, body = BackupPolicyView)))]
async fn change_backup_policy(
    call: Call,
    At(name): At<String>,
    Input(settings): Input<BackupPolicySettings>,
) -> Answer<BackupPolicyView> {
    let all = policies(&call, false).await?;
    let request = call.change::<rpc::SetBackupPolicy>(settings.change(&name, all)?);
    answer(call.api.set_backup_policy(request)).await
}

/// Delete a backup policy
///
/// Existing backups are kept.
#[utoipa::path(delete, path = "/backup-policies/{policy}", responses((status = 200, body = BackupPolicyView)))]
async fn delete_backup_policy(
    call: Call,
    At(name): At<String>,
    _: Input<Nothing>,
) -> Answer<BackupPolicyView> {
    let request_id = call.id();
    let request = DeleteBackupPolicyRequest { request_id, name };
    answer(call.api.delete_backup_policy(call.with(request))).await
}
