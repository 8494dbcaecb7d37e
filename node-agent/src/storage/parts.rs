//! Lists the files of a transfer and reads them in pieces. Both hosts derive the files from their own desired state, so
//! no path comes from the peer.

use std::io;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::time::Instant;

use drover_migration::zero::is_zero;
use drover_proto::fd_passing::{SNAPSHOT_MANIFEST, SNAPSHOT_MEMORY, SNAPSHOT_STATE};
use drover_proto::v1::{Transfer, TransferPiece, Volume};
use drover_proto::{ApiError, Code};
use futures_util::stream::try_unfold;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio_stream::Stream;

use super::content::Content;
use super::packed_pieces::PiecePacker;
use super::pools::explained;
use super::snapshots::disk_name;
use crate::host::priority;

/// Maximum data per piece, in bytes.
pub const PIECE_BYTES_MAX: usize = 1 << 20;
/// Zeros at the end of a piece are left out in blocks of this size.
const BLOCK_BYTES: usize = 4096;
/// Upper bound in bytes on a snapshot's state file, its manifest, and the firmware in its memory file.
const OVERHEAD_BYTES_MAX: u64 = 1 << 30;

/// A file in a pool.
#[derive(Clone, Debug)]
pub enum Part {
    /// The content of a volume.
    Volume(Volume),
    /// A file of a snapshot.
    SnapshotFile {
        /// The snapshot's pool.
        pool: String,
        /// The ID under which the pool stores the snapshot.
        id: String,
        /// The file's name.
        name: String,
    },
}

impl Part {
    /// The name of the pool that holds the file.
    pub fn pool(&self) -> &str {
        match self {
            Self::Volume(volume) => &volume.pool,
            Self::SnapshotFile { pool, .. } => pool,
        }
    }
}

pub(super) fn no_transfers() -> ApiError {
    ApiError::new(Code::ProtocolVersion, "this storage does not support transfers")
}

/// A file that a transfer copies.
pub(crate) struct FileCopy {
    /// See `ReadTransferRequest.file`.
    pub(crate) name: String,
    pub(crate) source: Part,
    pub(crate) target: Part,
    /// The valid range of file sizes, in bytes.
    pub(crate) bytes: RangeInclusive<u64>,
    /// The number of bytes that this file contributes to the job's progress.
    pub(crate) share: u64,
}

/// The files in the order of copying. The manifest is last, because it completes a snapshot.
pub(crate) fn files_of(transfer: &Transfer) -> Vec<FileCopy> {
    let Some(snapshot) = &transfer.snapshot else {
        let copy = |volume: &Volume| {
            Some(FileCopy {
                name: "volume".to_owned(),
                source: Part::Volume(volume.clone()),
                target: Part::Volume(volume.move_target()?),
                bytes: volume.size_bytes..=volume.size_bytes,
                share: volume.size_bytes,
            })
        };
        return transfer.volume.iter().filter_map(copy).collect();
    };
    let copy = |name: &str, bytes: RangeInclusive<u64>, share: u64| {
        let part = |pool: &str, id: String| Part::SnapshotFile {
            pool: pool.to_owned(),
            id,
            name: name.to_owned(),
        };
        FileCopy {
            name: name.to_owned(),
            source: part(&snapshot.from_pool, snapshot.from_id.clone()),
            target: part(&snapshot.to_pool, format!("s{}", snapshot.number)),
            bytes,
            share,
        }
    };
    let disks = snapshot.disks.iter().map(|disk| {
        let bytes = disk.size_bytes;
        copy(&disk_name(disk.slot), bytes..=bytes, bytes)
    });
    let memory = snapshot.memory_bytes;
    let others = [
        copy(
            SNAPSHOT_MEMORY,
            0..=memory.saturating_add(OVERHEAD_BYTES_MAX),
            memory,
        ),
        copy(SNAPSHOT_STATE, 0..=OVERHEAD_BYTES_MAX, 0),
        copy(SNAPSHOT_MANIFEST, 0..=OVERHEAD_BYTES_MAX, 0),
    ];
    disks.chain(others.into_iter().filter(|_| memory > 0)).collect()
}

/// The pieces of a file.
pub(crate) type Pieces = Pin<Box<dyn Stream<Item = Result<TransferPiece, ApiError>> + Send>>;

/// Reads the data of `part` from `offset` on. A thread reads one piece ahead, so a slow peer blocks no thread.
/// `compresses`: whether pieces may be compressed.
pub(crate) fn pieces(
    part: &Part,
    content: Option<Box<dyn Content>>,
    offset: u64,
    compresses: bool,
) -> Pieces {
    let reader = Reader {
        content,
        volume_bytes: match part {
            Part::Volume(volume) => Some(volume.size_bytes),
            Part::SnapshotFile { .. } => None,
        },
        stored: None,
        at: offset,
        extent_end: 0,
        packer: compresses.then(PiecePacker::default),
    };
    Box::pin(try_unfold(Some(reader.start()), step))
}

type Reading = JoinHandle<io::Result<(TransferPiece, Reader)>>;

async fn step(reading: Option<Reading>) -> Result<Option<(TransferPiece, Option<Reading>)>, ApiError> {
    let Some(reading) = reading else {
        return Ok(None);
    };
    let asked = Instant::now();
    let read = reading.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    let (piece, mut reader) = read.map_err(|error| {
        let message = format!("the data cannot be read: {}", explained(&error));
        ApiError::new(Code::DiskUnusable, message)
    })?;
    if let Some(packer) = &mut reader.packer {
        packer.taken(asked);
    }
    let is_last = piece.offset + piece.unpacked_bytes.max(piece.data.len() as u64) == piece.size_bytes;
    Ok(Some((piece, (!is_last).then(|| reader.start()))))
}

struct Reader {
    content: Option<Box<dyn Content>>,
    /// The volume's size, which exceeds the file's size if no VM has used the volume since a resize.
    volume_bytes: Option<u64>,
    /// The size of `content`, once it is known.
    stored: Option<u64>,
    at: u64,
    /// The end of the last data extent found. Cached, because the lookup time can grow with the extent's length.
    extent_end: u64,
    packer: Option<PiecePacker>,
}

impl Reader {
    fn start(mut self) -> Reading {
        spawn_blocking(move || priority::as_normal(move || self.next_piece().map(|piece| (piece, self))))
    }

    fn next_piece(&mut self) -> io::Result<TransferPiece> {
        let mut piece = self.read_piece()?;
        if let Some(packer) = &mut self.packer {
            packer.pack(&mut piece).map_err(io::Error::other)?;
        }
        Ok(piece)
    }

    fn read_piece(&mut self) -> io::Result<TransferPiece> {
        let mut allocated_bytes = 0;
        if let (None, Some(content)) = (self.stored, &self.content) {
            allocated_bytes = content.allocated_bytes();
            self.stored = Some(content.bytes()?);
        }
        let stored = self.stored.unwrap_or(0);
        let size_bytes = self.volume_bytes.unwrap_or(stored);
        let end = stored.min(size_bytes);
        let without_data = |offset| TransferPiece {
            size_bytes,
            offset,
            allocated_bytes,
            ..TransferPiece::default()
        };
        let Some(content) = &mut self.content else {
            return Ok(without_data(size_bytes));
        };
        if self.at >= self.extent_end {
            match content.next_data(self.at, end)? {
                Some(extent) if extent.0 < end => (self.at, self.extent_end) = extent,
                _ => return Ok(without_data(size_bytes)),
            }
        }
        // A piece may cover several small extents.
        let offset = self.at;
        let mut data = vec![0; (end - offset).min(PIECE_BYTES_MAX as u64) as usize];
        content.read(&mut data, offset)?;
        self.at += data.len() as u64;
        let Some(last) = data.chunks(BLOCK_BYTES).rposition(|block| !is_zero(block)) else {
            return Ok(without_data(self.at));
        };
        data.truncate((last + 1) * BLOCK_BYTES);
        Ok(TransferPiece {
            data,
            ..without_data(offset)
        })
    }
}
