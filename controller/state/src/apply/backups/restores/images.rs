//! Chooses the names of a restored VM's kernel and initrd. The cluster may have other files under the saved names.

use drover_proto::v1::backup_job::Work;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{BackupTask, Image, ReadBackupDisk, Reason, VmBackup, VmSpec};
use drover_proto::{ApiError, Code};

use crate::backups::saved::Saved;
use crate::fields::{non_empty_or, truncate};
use crate::levels::BACKUP_HEALTH;
use crate::limits::{IMAGE_NAME_BYTES_MAX, INITRD_BACKUP_SLOT, KERNEL_BACKUP_SLOT};
use crate::state::State;
use crate::state::backups::work_of;
use crate::storage::images::{image_on, is_disk_kind};

/// Number of digits that distinguish a restored image from another one of its name.
const SUFFIX_DIGITS: usize = 8;

/// The digest of the image in `slot`, which is empty if it is unknown. `None` if the backup lacks the image.
fn digest_in(backup: &VmBackup, slot: u32) -> Option<&str> {
    let disk = backup.disks.iter().find(|disk| disk.slot == slot)?;
    Some(&disk.blake3)
}

fn disks_of(task: &BackupTask) -> &[ReadBackupDisk] {
    match work_of(task) {
        Work::Read(read) => &read.disks,
        Work::Take(_) | Work::Maintain(_) => &[],
    }
}

fn copies<'a>(state: &'a State, name: &'a str) -> impl Iterator<Item = &'a Image> {
    state.hosts().filter_map(move |host| image_on(host, name))
}

/// The digest of the image that an active restore creates under `name`.
fn pending_digest<'a>(state: &'a State, task: &BackupTask, name: &str) -> Option<&'a str> {
    let disk = disks_of(task).iter().find(|disk| disk.image == name)?;
    let request = state.operations.get(&task.number)?.request.as_ref()?;
    let Some(Kind::RestoreVmBackup(restore)) = &request.kind else {
        return None;
    };
    digest_in(restore.source.as_ref()?.backup.as_ref()?, disk.slot)
}

/// Whether every file that has this name, or is about to get it, is known to have `digest`.
fn has_only(state: &State, name: &str, digest: &str) -> bool {
    let pending = (state.backups.tasks.values()).filter_map(|task| pending_digest(state, task, name));
    let mut digests = copies(state, name)
        .map(|image| image.blake3.as_str())
        .chain(pending);
    digests.all(|other| !other.is_empty() && other == digest)
}

/// The saved name if no other file has it, or else the name of an identical image, or else a new name.
fn choose_name(state: &State, saved: &Saved, name: &str, digest: &str) -> String {
    if state.feature_level < BACKUP_HEALTH || has_only(state, name, digest) {
        return name.to_owned();
    }
    // Disk images are skipped, because they may belong to another team.
    let is_identical = |image: &&Image| {
        image.blake3 == digest && !is_disk_kind(image) && has_only(state, &image.name, digest)
    };
    let specs = state.hosts().flat_map(|host| &host.spec);
    if let Some(image) = specs.flat_map(|spec| &spec.images).find(is_identical) {
        return image.name.clone();
    }
    let (mut stem, digits) = (name.to_owned(), non_empty_or(digest, &saved.backup.id));
    truncate(&mut stem, IMAGE_NAME_BYTES_MAX - 1 - SUFFIX_DIGITS);
    format!("{stem}-{digits:.SUFFIX_DIGITS$}")
}

/// The images that a restore creates on the hosts that lack them.
pub(super) fn images_to_read(state: &State, saved: &Saved) -> Vec<ReadBackupDisk> {
    let images = [
        (KERNEL_BACKUP_SLOT, &saved.spec.kernel),
        (INITRD_BACKUP_SLOT, &saved.spec.initrd),
    ];
    let disks = images.into_iter().filter_map(|(slot, name)| {
        let digest = digest_in(&saved.backup, slot).filter(|_| !name.is_empty())?;
        Some(ReadBackupDisk {
            slot,
            volume: None,
            image: choose_name(state, saved, name, digest),
        })
    });
    disks.collect()
}

/// Makes `spec` name the images that have the saved contents. Returns the notes for the operation.
pub(super) fn name_images(
    state: &State,
    saved: &Saved,
    task: &BackupTask,
    spec: &mut VmSpec,
) -> Result<Vec<Reason>, ApiError> {
    let mut notes = Vec::new();
    let images = [
        (KERNEL_BACKUP_SLOT, &mut spec.kernel),
        (INITRD_BACKUP_SLOT, &mut spec.initrd),
    ];
    for (slot, name) in images {
        if name.is_empty() || state.feature_level < BACKUP_HEALTH {
            continue;
        }
        let Some(digest) = digest_in(&saved.backup, slot) else {
            let message =
                format!("the backup lacks image {name}, so the VM boots the cluster's image of that name");
            notes.push(ApiError::new(Code::SettingKept, message).to_reason());
            continue;
        };
        let read = disks_of(task).iter().find(|disk| disk.slot == slot);
        let chosen = read.map_or_else(
            || choose_name(state, saved, name, digest),
            |disk| disk.image.clone(),
        );
        check_not_replaced(state, &chosen, digest)?;
        if chosen == *name {
            continue;
        }
        let cause = format!("the cluster's image {name} is not known to be the one in the backup");
        if read.is_none() && copies(state, &chosen).next().is_none() {
            let message =
                format!("{cause}; ask an operator of the whole cluster to restore the backup with its image");
            return Err(ApiError::new(Code::ImageNotFound, message).field("backup"));
        }
        let message = format!("{cause}, so the VM boots the saved file as image {chosen}");
        notes.push(ApiError::new(Code::SettingChanged, message).to_reason());
        *name = chosen;
    }
    Ok(notes)
}

/// Accepts copies without a digest, because hosts may not have read the files that the restore has just created.
fn check_not_replaced(state: &State, name: &str, digest: &str) -> Result<(), ApiError> {
    if digest.is_empty() || copies(state, name).all(|image| image.blake3.is_empty() || image.blake3 == digest)
    {
        return Ok(());
    }
    let message = format!(
        "image {name} was replaced, and differs from the one in the backup; restore the backup again, or delete that image first"
    );
    Err(ApiError::new(Code::ImageUnusable, message).field("backup"))
}
