//! Stores the [change-tracking records](crate::storage::tracking) of volumes on Ceph.

use std::io;
use std::time::Duration;

use drover_backup_protocol::tracking::RECORD_BYTES_MAX;
use drover_proto::v1::Volume;

use super::CephPool;
use crate::storage::tracking::{RecordStore, Stored};

impl RecordStore for CephPool {
    fn load_record(&self, volume: &Volume) -> io::Result<Option<Stored>> {
        let (pool, image) = (self.connect()?, self.image_of(volume));
        let token = drover_rbd::last_token(&pool, &image)?;
        let Some(stamp) = pool.image_stamp(&image)? else {
            return Ok(None);
        };
        let record = pool.tracking_record(&image, RECORD_BYTES_MAX)?;
        Ok(Some(Stored { token, stamp, record }))
    }

    fn store_record(&self, volume: &Volume, record: &[u8]) -> io::Result<()> {
        let image = self.image_of(volume);
        self.connect()?.set_tracking_record(&image, Some(record))
    }

    /// Only opens the volume, which fences a disconnected writer. No sync is needed: acknowledged writes are durable.
    fn settle(&self, volume: &Volume) -> io::Result<()> {
        let opened = self.open_volume(volume, Duration::ZERO);
        opened.map(drop).map_err(|fault| io::Error::other(fault.message))
    }
}
