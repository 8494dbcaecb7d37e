//! Takes the records of changed blocks from the volumes to a new VMM, and back when its run has ended. They pass through the
//! file [`RECORDS_FILE`] in its folder, which an older VMM ignores.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_backup_protocol::tracking::{RECORDS_FILE, Record};
use drover_proto::v1::{VmmInfo, VmmTracking, Volume};
use drover_vmm_config::served::DiskName;
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::context::Context;
use crate::host::background::within;
use crate::host::store::write_private;
use crate::storage::volumes;
use crate::vmm::handle::{VmmHandle, wait_for_info};

/// How long the report of a run's end waits for its records. Without them the next backup reads everything.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);

/// Gives a list of records to the VMM that will start in `folder`. It works without them, so a failure is only logged.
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

/// Stores the records of a run that has ended beside its volumes, once. The next run may start as soon as the end is reported,
/// so this comes first.
pub(crate) async fn store_tracking(context: &Context, vmm: &VmmHandle) {
    if vmm
        .newest_info()
        .is_none_or(|info| info.tracking() == VmmTracking::Unspecified)
    {
        return;
    }
    let volumes = vmm.volumes.send_replace(Vec::new());
    if !volumes.is_empty()
        && timeout(STORE_TIMEOUT, store(context, vmm, volumes))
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
    let has_exited = || vmm.exited.load(Ordering::SeqCst);
    wait_for_info(vmm, |info| info.tracking() != VmmTracking::Active || has_exited()).await;
    let path = vmm.folder.join(RECORDS_FILE);
    let records = within(STORE_TIMEOUT, move || read(&path, volumes)).await;
    let mut stores = Vec::new();
    for (volume, record) in records.unwrap_or_default() {
        stores.push(store_one(context, volume, record));
    }
    join_all(stores).await;
}

async fn store_one(context: &Context, volume: Volume, record: Record) {
    if let Err(fault) = context.storage.store_tracking(&volume, record).await {
        tracing::warn!(volume = volume.name, "cannot store its changed blocks: {fault}");
    }
}

/// The records of these volumes. The VMM is not trusted, so it gets to write no others.
fn read(path: &Path, mut volumes: Vec<Volume>) -> Vec<(Volume, Record)> {
    let Ok(file) = File::open(path) else {
        return Vec::new();
    };
    let with_volume = |(path, record): (String, Record)| {
        let index = volumes.iter().position(|volume| is_path_of(&path, volume))?;
        Some((volumes.swap_remove(index), record))
    };
    Record::read_list(BufReader::new(file))
        .filter_map(with_volume)
        .collect()
}

/// Whether a VMM knows the volume's content by this path.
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
    fn a_path_names_one_content_of_one_volume() {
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
