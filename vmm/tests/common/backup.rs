//! Takes backups of a VMM process into byte images, as its agent and a worker would.

#![allow(dead_code, reason = "each test binary uses its part")]

use std::collections::BTreeMap;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use drover_backup_protocol::stream::{DiskHeader, Extent, Frame, StreamReader};
use drover_proto::ApiError;
use drover_proto::fd_passing::{BACKUP_SOCKET, Kind, SOCKET};
use drover_proto::v1::{BackupConsistency, BeginBackupRequest, SnapshotStage, VmmBackup, VmmInfo};
use tonic::transport::Channel;

use super::cage::hand_in_at;
use super::common::PATIENCE;
use super::running::watch;

type Client = drover_proto::v1::vmm_client::VmmClient<Channel>;

/// The content of a backup's disks, by slot.
pub type Images = BTreeMap<u32, Vec<u8>>;

/// What the stream had of one disk.
#[derive(Debug)]
pub struct ReceivedDisk {
    pub header: DiskHeader,
    /// Bytes in data frames.
    pub data_bytes: u64,
    /// Bytes in marked pieces.
    pub marked_bytes: u64,
}

/// A request for the store "far". An empty `base` asks for all blocks.
pub fn request(instant: &str, base: &str, slots: &[u32]) -> BeginBackupRequest {
    BeginBackupRequest {
        instant: instant.into(),
        base: base.into(),
        no_base: "this is the first backup".into(),
        store: "far".into(),
        slots: slots.to_vec(),
        scratch_bytes: 64 << 20,
        ..BeginBackupRequest::default()
    }
}

/// Passes the descriptors to the VMM of `folder`, and begins the backup. Returns the worker's end of the stream.
pub async fn begin(
    vmm: &mut Client,
    folder: &Path,
    request: BeginBackupRequest,
) -> Result<UnixStream, ApiError> {
    let (worker, stream) = UnixStream::pair().unwrap();
    let scratch = tempfile::tempfile_in(folder).unwrap();
    let is_sandboxed = folder.join(SOCKET).exists();
    let socket = folder.join(if is_sandboxed { SOCKET } else { BACKUP_SOCKET });
    let passed: [OwnedFd; 2] = [stream.into(), scratch.into()];
    assert_eq!(hand_in_at(&socket, Kind::Backup, &request.instant, &passed), "ok");
    drop(passed);
    let begun = vmm.begin_backup(request).await;
    begun.map(|_| worker).map_err(|status| ApiError::from(&status))
}

/// Waits until the latest backup satisfies `done`.
pub async fn await_backup(vmm: &mut Client, what: &str, done: impl Fn(&VmmBackup) -> bool) -> VmmBackup {
    let done = |info: &VmmInfo| info.backup.as_ref().is_some_and(&done);
    watch(vmm, what, done).await.backup.unwrap()
}

/// Waits until the latest backup has ended.
pub async fn ended(vmm: &mut Client) -> VmmBackup {
    let has_ended = |backup: &VmmBackup| backup.stage() != SnapshotStage::Running;
    await_backup(vmm, "end of the backup", has_ended).await
}

/// Reads the stream of a backup that succeeds, and applies it to `images`, which hold its base.
pub async fn receive(vmm: &mut Client, mut worker: UnixStream, images: &mut Images) -> Vec<ReceivedDisk> {
    worker.set_read_timeout(Some(PATIENCE)).unwrap();
    let reading = tokio::task::spawn_blocking(move || {
        let mut stream = Vec::new();
        worker.read_to_end(&mut stream).unwrap();
        stream
    });
    let mut stream = reading.await.unwrap();
    let backup = ended(vmm).await;
    assert_eq!(backup.stage(), SnapshotStage::Done, "{backup:?}");
    Frame::End(BackupConsistency::default())
        .write_to(&mut stream)
        .unwrap();
    apply(&stream, images)
}

/// [`begin`] and [`receive`].
pub async fn take(
    vmm: &mut Client,
    folder: &Path,
    request: BeginBackupRequest,
    images: &mut Images,
) -> Vec<ReceivedDisk> {
    let worker = begin(vmm, folder, request).await.unwrap();
    receive(vmm, worker, images).await
}

fn apply(stream: &[u8], images: &mut Images) -> Vec<ReceivedDisk> {
    let (mut reader, mut disks) = (StreamReader::new(stream), Vec::new());
    loop {
        let (offset, length, data, marked) = match reader.next_frame().unwrap() {
            Frame::End(_) => return disks,
            Frame::Disk(header) => {
                let image = images.entry(header.slot).or_default();
                if header.extent != Extent::Changes {
                    image.clear();
                }
                image.resize(header.size_bytes as usize, 0);
                disks.push(ReceivedDisk {
                    header,
                    data_bytes: 0,
                    marked_bytes: 0,
                });
                continue;
            }
            Frame::Data { offset, data, marked } => (offset, data.len() as u64, Some(data), marked),
            Frame::Zeros {
                offset,
                length,
                marked,
            } => (offset, length, None, marked),
        };
        let disk = disks.last_mut().unwrap();
        let image = images.get_mut(&disk.header.slot).unwrap();
        let piece = &mut image[offset as usize..(offset + length) as usize];
        match data {
            Some(data) => piece.copy_from_slice(data),
            None => piece.fill(0),
        }
        disk.data_bytes += data.map_or(0, |_| length);
        disk.marked_bytes += if marked { length } else { 0 };
    }
}
