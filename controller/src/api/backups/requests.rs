//! Handlers that find a backup in the stores, and begin an operation with it.
//!
//! A retry gets the original response without a store query, because "latest" may mean another backup by then.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AttachVmBackup, AttachVmBackupRequest, BackupSource, DeleteVmBackup, DeleteVmBackupRequest,
    OperationRecord, RestoreVmBackup, RestoreVmBackupRequest, VerifyVmBackups, VerifyVmBackupsRequest,
};
use drover_proto::{ApiError, Code};

use super::catalog::{Catalog, no_backup};
use super::stores::name_of;
use crate::api::calls::on_leader::Call;

type Begun = Result<OperationRecord, ApiError>;

/// Finds the backup of a VM, and proposes the `command` that reads it.
async fn read_backup(
    call: &Call,
    request_id: &str,
    store: &str,
    vm: &str,
    backup: &str,
    command: impl Fn(Option<BackupSource>) -> Kind,
) -> Begun {
    call.linearize().await?;
    if let Some(first) = call.first_answer(request_id, command(None)) {
        return first;
    }
    let catalog = Catalog::new(call, store)?;
    let source = catalog.source(vm, backup).await?;
    call.change(request_id, command(Some(source))).await
}

pub(crate) async fn restore(call: Call, mut asked: RestoreVmBackupRequest) -> Begun {
    let request_id = std::mem::take(&mut asked.request_id);
    let command = |source| {
        Kind::RestoreVmBackup(RestoreVmBackup {
            asked: Some(asked.clone()),
            source,
            task: 0,
        })
    };
    read_backup(
        &call,
        &request_id,
        &asked.store,
        &asked.vm,
        &asked.backup,
        command,
    )
    .await
}

pub(crate) async fn attach(call: Call, mut asked: AttachVmBackupRequest) -> Begun {
    let request_id = std::mem::take(&mut asked.request_id);
    let command = |source| {
        Kind::AttachVmBackup(AttachVmBackup {
            asked: Some(asked.clone()),
            source,
            task: 0,
        })
    };
    read_backup(
        &call,
        &request_id,
        &asked.store,
        &asked.vm,
        &asked.backup,
        command,
    )
    .await
}

pub(crate) async fn delete(call: Call, mut asked: DeleteVmBackupRequest) -> Begun {
    if asked.backup == "latest" {
        let message = "backup is \"latest\", but a deletion needs an ID; see `ctl backup list VM`";
        return Err(ApiError::new(Code::InvalidArgument, message).field("backup"));
    }
    let request_id = std::mem::take(&mut asked.request_id);
    let command = |backup, remaining| {
        Kind::DeleteVmBackup(DeleteVmBackup {
            asked: Some(asked.clone()),
            backup,
            remaining,
        })
    };
    call.linearize().await?;
    if let Some(first) = call.first_answer(&request_id, command(None, None)) {
        return first;
    }
    let catalog = Catalog::new(&call, &asked.store)?;
    let uuid = catalog.uuid_of(&asked.vm).await?;
    let mut listing = catalog.backups_of(uuid).await;
    let Some(at) = listing
        .backups
        .iter()
        .position(|backup| backup.id == asked.backup)
    else {
        return Err(listing.problems.pop().unwrap_or_else(|| no_backup(&asked.backup)));
    };
    let backup = listing.backups.remove(at);
    let remaining = listing
        .backups
        .into_iter()
        .find(|other| other.store == backup.store);
    call.change(&request_id, command(Some(backup), remaining)).await
}

pub(crate) async fn verify(call: Call, mut asked: VerifyVmBackupsRequest) -> Begun {
    let request_id = std::mem::take(&mut asked.request_id);
    let command = |uuid, store| {
        Kind::VerifyVmBackups(VerifyVmBackups {
            asked: Some(asked.clone()),
            uuid,
            store,
        })
    };
    call.linearize().await?;
    if let Some(first) = call.first_answer(&request_id, command(String::new(), String::new())) {
        return first;
    }
    let stored = (call.api.consensus).read(|state| state.backup_store("store", &asked.store).cloned())?;
    let catalog = Catalog::new(&call, name_of(&stored))?;
    let uuid = catalog.uuid_of(&asked.vm).await?;
    call.change(&request_id, command(uuid, name_of(&stored).to_owned()))
        .await
}
