//! An administrator who deletes volumes with `--keep-data`, finds the data in a scan, and adopts it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::v1;
use prost::Message;
use tokio::time::sleep;

use super::choices::Choices;
use super::client::{self, Request};
use super::{ATTEMPTS, LOSSES, OPEN, new_request_id};
use crate::cluster::cluster;
use crate::kernel::{self, random};

/// The changing methods that only this user calls.
pub const METHODS: [&str; 1] = ["AdoptVolume"];

/// Deletes and adopts volumes until `end`.
pub async fn keep_adopting(end: Duration) {
    while kernel::now() < end {
        delete_and_adopt().await;
        sleep(random::millis(500, 6_000)).await;
    }
}

/// Only the last content of a volume is adopted: any other data may be an outdated copy.
async fn delete_and_adopt() -> Option<()> {
    let _open = OPEN.read().await;
    // A restored cluster may name an outdated content.
    if LOSSES.load(Ordering::Relaxed) > 0 {
        return None;
    }
    let has_data =
        |volume: &v1::Volume| volume.vms.is_empty() && volume.initialized && !volume.is_on_export();
    let volume = cluster().look(|state| Choices(state).volume(has_data))?;
    let delete = Request::new(v1::DeleteVolumeRequest {
        request_id: new_request_id(),
        name: volume.name.clone(),
        remove_content: false,
        purge: false,
    });
    client::call("DeleteVolume", &delete, ATTEMPTS).await.ok()?;
    let scan = Request::new(v1::ScanPoolRequest {
        pool: volume.pool.clone(),
    });
    let answer = client::call("ScanPool", &scan, ATTEMPTS).await.ok()?;
    let scan = v1::PoolScan::decode(answer).expect("a controller has encoded it");
    let data = format!("{}.{}", volume.stored_as(), volume.content_id);
    let entry = scan.entries.into_iter().find(|entry| entry.data == data)?;
    let adopt = Request::new(v1::AdoptVolumeRequest {
        request_id: new_request_id(),
        pool: volume.pool,
        data: entry.data,
        name: cluster().look(|state| Choices(state).new_volume_name())?,
        ..Default::default()
    });
    client::call("AdoptVolume", &adopt, ATTEMPTS).await.ok().map(drop)
}
