//! Passes changed-block records from the volumes to a new VMM, and back when its run has ended. They go through the
//! file [`RECORDS_FILE`] in the VMM's folder.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_backup_protocol::tracking::{RECORDS_FILE, Record};
use drover_proto::Code;
use drover_proto::v1::{VmmInfo, VmmState, VmmTracking, Volume};
use drover_vmm_config::served::DiskName;
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::context::Context;
use crate::host::background::within;
use crate::host::store::write_private;
use crate::storage::volumes;
use crate::vmm::handle::{VmmHandle, wait_for_info};

/// Timeout for a VMM's disk flush after a stop or reboot. Without changed-block records, the next backup reads all data.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
/// Flush timeout after a VMM failure; shorter, because this host's storage may be the cause.
const FAILED_FLUSH_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for the answer to `Destroy` of a VMM with tracked disks. On an overloaded host, an early kill would lose the records.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for storing the records before the end of a run is reported.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);

/// Whether the VMM has tracked disks, and does not pass them to the target of a migration.
fn has_records(info: &VmmInfo) -> bool {
    let has_left = info
        .migration
        .as_ref()
        .is_some_and(|migration| migration.outgoing);
    info.tracking() != VmmTracking::Unspecified && !has_left
}

/// The timeout for the answer to `Destroy`; `None` unless the VMM has tracked disks and its run is not known to have ended.
pub(crate) fn answer_timeout(info: &VmmInfo) -> Option<Duration> {
    (has_records(info) && flush_timeout(info).is_none()).then_some(ANSWER_TIMEOUT)
}

/// The timeout for saving the VMM's records; `None` unless it has tracked disks and its run has ended on this host.
pub(crate) fn flush_timeout(info: &VmmInfo) -> Option<Duration> {
    if !has_records(info) {
        return None;
    }
    let has_rebooted = (info.reason.as_ref()).is_some_and(|reason| reason.code == Code::GuestReset.as_str());
    match info.state() {
        VmmState::Failed if !has_rebooted => Some(FAILED_FLUSH_TIMEOUT),
        VmmState::Failed | VmmState::Exited => Some(FLUSH_TIMEOUT),
        _ => None,
    }
}

/// Stores the `Destroy` response if the VMM must still flush. A watch may miss that state, as the VMM closes its socket first.
pub(crate) fn note_destroyed(vmm: &VmmHandle, info: VmmInfo) {
    if flush_timeout(&info).is_some() {
        vmm.note_info(info);
    }
}

/// Writes the records for the VMM that will start in `folder`. The VMM runs without them, so a failure is only logged.
pub(super) fn hand_in(folder: &Path, records: &[u8]) {
    if !records.is_empty()
        && let Err(error) = write_private(&folder.join(RECORDS_FILE), records)
    {
        tracing::warn!(
            "cannot pass the changed blocks to the VMM in {}: {error}",
            folder.display()
        );
    }
}

/// Stores an ended run's changed-block records with its volumes, once. Call this before reporting the end, because the
/// next run may start right after that report.
pub(crate) async fn store_tracking(context: &Context, vmm: &VmmHandle) {
    let is_tracked = |info: &VmmInfo| info.tracking() != VmmTracking::Unspecified;
    let Some(info) = vmm.newest_info().filter(is_tracked) else {
        return;
    };
    let volumes = vmm.volumes.send_replace(Vec::new());
    if volumes.is_empty() {
        return;
    }
    let has_exited = || vmm.exited.load(Ordering::SeqCst);
    let saved = wait_for_info(vmm, |info| info.tracking() != VmmTracking::Active || has_exited());
    let limit = flush_timeout(&info).unwrap_or(FAILED_FLUSH_TIMEOUT);
    if timeout(limit, saved).await.is_err()
        || timeout(STORE_TIMEOUT, store(context, vmm, volumes))
            .await
            .is_err()
    {
        tracing::warn!(vmm = %vmm.id, "the changed blocks of its disks were not stored in time");
    }
}

/// Ends the wait for the records of a VMM that has exited without saving them.
pub(super) fn note_exit(vmm: &VmmHandle) {
    let is_awaited = |info: &VmmInfo| info.tracking() == VmmTracking::Active;
    vmm.info
        .send_if_modified(|info| info.as_ref().is_some_and(is_awaited));
}

async fn store(context: &Context, vmm: &VmmHandle, volumes: Vec<Volume>) {
    let path = vmm.folder.join(RECORDS_FILE);
    let records = within(STORE_TIMEOUT, move || read(&path, volumes)).await;
    let mut stores = Vec::new();
    for (volume, record) in records.unwrap_or_default() {
        stores.push(store_one(context, volume, record));
    }
    if stores.is_empty() {
        tracing::warn!(vmm = %vmm.id, "it has left no changed blocks, so the next backup reads its disks completely");
    }
    join_all(stores).await;
}

async fn store_one(context: &Context, volume: Volume, record: Record) {
    if let Err(fault) = context.storage.store_tracking(&volume, record).await {
        tracing::warn!(volume = volume.name, "cannot store its changed blocks: {fault}");
    }
}

/// Reads the records of `volumes`. Records of other volumes are ignored, because the VMM is not trusted.
fn read(path: &Path, mut volumes: Vec<Volume>) -> Vec<(Volume, Record)> {
    let Ok(file) = File::open(path) else {
        return Vec::new();
    };
    let with_volume = |(path, record): (String, Record)| {
        let Some(index) = volumes.iter().position(|volume| is_path_of(&path, volume)) else {
            tracing::warn!(
                ?path,
                "dropping the changed blocks of a disk that is not a volume of the run"
            );
            return None;
        };
        Some((volumes.swap_remove(index), record))
    };
    Record::read_list(BufReader::new(file))
        .filter_map(with_volume)
        .collect()
}

/// Whether `path`, as a VMM uses it, refers to the volume's content.
fn is_path_of(path: &str, volume: &Volume) -> bool {
    let served = DiskName {
        pool: volume.pool.clone(),
        volume: volume.name.clone(),
        content_id: volume.content_id,
        writable: true,
    };
    let path = Path::new(path);
    path.ends_with(volumes::path(Path::new(""), volume)) || path.ends_with(served.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_timeout_applies_only_to_ended_vmms_with_change_tracking() {
        let limit = |state: VmmState, tracking: VmmTracking, code: Code| {
            flush_timeout(&VmmInfo {
                state: state.into(),
                tracking: tracking.into(),
                reason: Some(drover_proto::ApiError::new(code, "why").into()),
                ..VmmInfo::default()
            })
        };
        let (active, other) = (VmmTracking::Active, Code::Internal);
        assert_eq!(limit(VmmState::Exited, VmmTracking::Unspecified, other), None);
        assert_eq!(limit(VmmState::Running, active, other), None);
        assert_eq!(limit(VmmState::Exited, active, other), Some(FLUSH_TIMEOUT));
        assert_eq!(
            limit(VmmState::Failed, active, Code::GuestReset),
            Some(FLUSH_TIMEOUT)
        );
        assert_eq!(limit(VmmState::Failed, active, other), Some(FAILED_FLUSH_TIMEOUT));
    }

    #[test]
    fn path_matches_only_its_own_volume_and_content_id() {
        let volume = Volume {
            name: "db".into(),
            pool: "default".into(),
            content_id: 7,
            ..Volume::default()
        };
        for path in ["/pool/db/data-7.raw", "agent:/data/default/db/7.rw"] {
            assert!(is_path_of(path, &volume), "{path}");
        }
        for path in [
            "/pool/mydb/data-7.raw",
            "/pool/db/data-8.raw",
            "agent:/data/other/db/7.rw",
        ] {
            assert!(!is_path_of(path, &volume), "{path}");
        }
    }
}
