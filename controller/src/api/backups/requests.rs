//! Handlers that find a backup in the stores, and begin an operation with it.
//!
//! A retry gets the original response without a store query, because "latest" may mean another backup by then.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AttachVmBackup, AttachVmBackupRequest, DeleteVmBackup, DeleteVmBackupRequest, OperationRecord,
    ProtectVmBackup, ProtectVmBackupRequest, PruneVmBackups, PruneVmBackupsRequest, RestoreVmBackup,
    RestoreVmBackupRequest, VerifyVmBackups, VerifyVmBackupsRequest, VmBackup,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::BACKUP_HEALTH;
use drover_state::{State, quoted};

use super::catalog::{Catalog, LATEST, no_backup};
use super::listing::Listing;
use crate::api::calls::on_leader::Call;

type Begun = Result<OperationRecord, ApiError>;

/// Proposes a command with data from a store, which a cluster with a higher feature level may have written.
async fn begin(call: &Call, request_id: &str, mut command: Kind) -> Begun {
    command
        .fields_mut()
        .strip_to(call.api.consensus.read(State::feature_level));
    call.change(request_id, command).await
}

/// Refuses to restore in place if the name belongs to one VM, and the backup to another.
fn check_same_vm(state: &State, asked: &RestoreVmBackupRequest, backup: &VmBackup) -> Result<(), ApiError> {
    let named = state.backed_up_uuids(&asked.vm);
    if !asked.new_name.is_empty() || named.is_empty() || named.contains(&backup.uuid) {
        return Ok(());
    }
    let message = format!(
        "backup {} belongs to another VM that was named {}; restore it with `--as NAME` (REST: `name`), or specify its UUID {}",
        backup.id,
        quoted(&asked.vm),
        backup.uuid
    );
    Err(ApiError::new(Code::InvalidArgument, message).field("vm"))
}

/// Below [`BACKUP_HEALTH`], `apply` compares only the names of images, so the VM would boot a replaced kernel or initrd.
fn check_same_images(state: &State, backup: &VmBackup) -> Result<(), ApiError> {
    if state.feature_level() >= BACKUP_HEALTH {
        return Ok(());
    }
    for saved in backup.disks.iter().filter(|disk| !disk.blake3.is_empty()) {
        let mut images = state
            .hosts()
            .flat_map(|host| &host.spec)
            .flat_map(|spec| &spec.images);
        if images
            .any(|image| image.name == saved.name && !image.blake3.is_empty() && image.blake3 != saved.blake3)
        {
            let message = format!(
                "the image {} differs from the one in the backup; upgrade all controllers, or delete the image first",
                quoted(&saved.name)
            );
            return Err(ApiError::new(Code::ProtocolVersion, message).field("backup"));
        }
    }
    Ok(())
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
    call.linearize().await?;
    if let Some(first) = call.first_answer(&request_id, command(None)) {
        return first;
    }
    let catalog = Catalog::new(&call, &asked.store)?;
    let source = catalog.source(&asked.vm, &asked.backup).await?;
    if let Some(backup) = &source.backup {
        call.api.consensus.read(|state| {
            check_same_vm(state, &asked, backup)?;
            check_same_images(state, backup)
        })?;
    }
    begin(&call, &request_id, command(Some(source))).await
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
    call.linearize().await?;
    if let Some(first) = call.first_answer(&request_id, command(None)) {
        return first;
    }
    let catalog = Catalog::new(&call, &asked.store)?;
    let source = catalog.source(&asked.vm, &asked.backup).await?;
    begin(&call, &request_id, command(Some(source))).await
}

/// The listed backup with this ID, or the latest one.
fn find(listing: &Listing, id: &str) -> Result<VmBackup, ApiError> {
    let fault = listing.faults().next();
    // A store or a snapshot that could not be read may hold the latest backup.
    let is_wanted = |backup: &&VmBackup| backup.id == id || id == LATEST && fault.is_none();
    let found = listing.backups.iter().find(is_wanted).cloned();
    found.ok_or_else(|| fault.cloned().unwrap_or_else(|| no_backup(id)))
}

pub(crate) async fn delete(call: Call, mut asked: DeleteVmBackupRequest) -> Begun {
    if asked.backup == LATEST {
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
    let listing = catalog.backups_of(&uuid).await;
    let backup =
        find(&listing, &asked.backup).or_else(|fault| catalog.recorded(&uuid, &asked.backup).ok_or(fault))?;
    let is_intact = |other: &VmBackup| {
        let mut marked = other.clone();
        call.api.consensus.read(|state| state.mark_backup(&mut marked));
        marked.damage.is_none()
    };
    let remaining = listing
        .backups
        .into_iter()
        .find(|other| other.store == backup.store && other.id != backup.id && is_intact(other));
    begin(&call, &request_id, command(Some(backup), remaining)).await
}

pub(crate) async fn protect(call: Call, mut asked: ProtectVmBackupRequest) -> Begun {
    let request_id = std::mem::take(&mut asked.request_id);
    let command = |backup| {
        Kind::ProtectVmBackup(ProtectVmBackup {
            asked: Some(asked.clone()),
            backup,
        })
    };
    call.linearize().await?;
    if let Some(first) = call.first_answer(&request_id, command(None)) {
        return first;
    }
    let catalog = Catalog::new(&call, &asked.store)?;
    let uuid = catalog.uuid_of(&asked.vm).await?;
    let listing = catalog.backups_of(&uuid).await;
    let backup = match find(&listing, &asked.backup) {
        Err(fault) if !asked.protected => catalog.recorded(&uuid, &asked.backup).ok_or(fault)?,
        result => result?,
    };
    if asked.backup == LATEST {
        catalog.check_latest(&backup, &listing.backups)?;
    }
    begin(&call, &request_id, command(Some(backup))).await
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
    maintain(&call, &request_id, &asked.store, &asked.vm, command).await
}

pub(crate) async fn prune(call: Call, mut asked: PruneVmBackupsRequest) -> Begun {
    let request_id = std::mem::take(&mut asked.request_id);
    let command = |uuid, store| {
        Kind::PruneVmBackups(PruneVmBackups {
            asked: Some(asked.clone()),
            uuid,
            store,
        })
    };
    maintain(&call, &request_id, &asked.store, &asked.vm, command).await
}

/// Proposes the `command` for the VM's UUID and the store's name.
async fn maintain(
    call: &Call,
    request_id: &str,
    store: &str,
    vm: &str,
    command: impl Fn(String, String) -> Kind,
) -> Begun {
    call.linearize().await?;
    if let Some(first) = call.first_answer(request_id, command(String::new(), String::new())) {
        return first;
    }
    let catalog = Catalog::new(call, store)?;
    let uuid = catalog.uuid_of(vm).await?;
    let store = catalog.only_store(&uuid).await?;
    call.change(request_id, command(uuid, store)).await
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::BackupDisk;

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster};

    #[test]
    fn replaced_kernel_is_refused_while_apply_compares_only_names() {
        let mut state = cluster();
        let mut spec = state.host("host2").unwrap().spec.clone().unwrap();
        spec.images[0].blake3 = "a".repeat(64);
        apply(&mut state, Kind::RegisterHost(spec));
        for (name, digit, is_accepted) in [
            ("probe", "a", true),
            ("probe", "b", false),
            ("probe", "", true),
            ("linux", "b", true),
        ] {
            let kernel = BackupDisk {
                name: name.into(),
                blake3: digit.repeat(64),
                ..BackupDisk::default()
            };
            let backup = VmBackup {
                disks: vec![kernel],
                ..VmBackup::default()
            };
            assert_eq!(
                check_same_images(&state, &backup).is_ok(),
                is_accepted,
                "{name} {digit}"
            );
        }
    }
}
