//! Writes disks of a backup as a disk stream.
//!
//! After many increments, neighbouring blocks lie in many packs. So blocks are requested in large windows, within which each
//! pack needs few requests. One window is fetched while the previous one is decoded and written.

use std::collections::VecDeque;
use std::io::Write;
use std::mem;
use std::sync::Arc;

use drover_backup_protocol::stream::{DiskHeader, Extent, Frame};
use drover_proto::v1::{RepositoryAccess, WorkerRestore};
use drover_proto::{ApiError, Code};

use crate::catalog;
use crate::format::damaged;
use crate::format::id::Id;
use crate::format::snapshot::Snapshot;
use crate::index::{Index, Location, Scope};
use crate::job::{Job, broken_stream};
use crate::layout::{self, Geometry, Level, TREE_BYTES_MAX, Zeros};
use crate::lock::Lock;
use crate::reader::{Blob, Reader};
use crate::repository::Repository;
use crate::store::FileKind;
use crate::tasks::{Pool, Progress, Task};

/// Limits on a window's stored bytes and number of blocks.
const WINDOW_BYTES: u64 = 40 << 20;
const WINDOW_BLOCKS_MAX: usize = 16_384;
/// Bytes per frame, unless a block is larger.
const FRAME_BYTES: u64 = 1 << 20;
/// Maximum number of bytes decoded ahead of the stream's reader.
const DECODED_BYTES_MAX: u64 = 16 << 20;

pub fn restore(
    job: &Job,
    access: &RepositoryAccess,
    request: &WorkerRestore,
    output: &mut impl Write,
) -> Result<(), ApiError> {
    if !crate::repository::exists(&*job.store, &catalog::path(access, request.generation))? {
        return Err(catalog::not_found(access, &request.backup));
    }
    let repository = Repository::open(&job.store, access, request.generation)?;
    // A full or read-only store is read without a lock. At worst, a concurrent prune fails the restore.
    let lock = match Lock::acquire(&repository, job.timing.lock) {
        Err(error) if matches!(error.code, Code::StoreFull | Code::StoreRefused) => None,
        lock => lock?,
    };
    let snapshot = catalog::find(&repository, &request.backup)?;
    let snapshot = snapshot.ok_or_else(|| catalog::not_found(access, &request.backup))?;
    let written = write_stream(job, &repository, &snapshot, &request.slots, output);
    if let (
        Err(ApiError {
            code: Code::BackupDamaged,
            ..
        }),
        Some(lock),
    ) = (&written, lock)
    {
        if lock.check() == Ok(false) {
            let message = format!(
                "repository {} was unlocked during the restore; try again",
                repository.path
            );
            return Err(ApiError::new(Code::BackupInterrupted, message));
        }
        // Abandon the generation, so that later backups do not inherit the damage. On failure, verification detects it again.
        let _ = catalog::mark_damaged(&job.store, access, repository.generation);
    }
    written
}

fn write_stream(
    job: &Job,
    repository: &Arc<Repository>,
    snapshot: &Snapshot,
    slots: &[u32],
    output: &mut impl Write,
) -> Result<(), ApiError> {
    let backup = &snapshot.backup;
    let geometry_of = |slot: &u32| match backup.disks.iter().find(|disk| disk.slot == *slot) {
        Some(disk) => Ok((*slot, Geometry(disk.size_bytes))),
        None => Err(ApiError::new(
            Code::BackupNotFound,
            format!("backup {} has no disk {slot}", backup.id),
        )),
    };
    let disks: Vec<_> = slots.iter().map(geometry_of).collect::<Result<_, _>>()?;
    job.progress.expect_at_least(
        disks
            .iter()
            .map(|(_, geometry)| geometry.0)
            .fold(0, u64::saturating_add),
    );

    let files = repository.list(FileKind::Index)?;
    let index = Index::load(repository, &files, Scope::All, None, &job.scratch, job.progress)?;
    let (reader, computing) = (Reader::new(repository.clone(), index), Pool::for_computing());
    let root = layout::read_root(&reader, snapshot.tree)?;
    let mut bytes_before = 0u64;
    for (slot, geometry) in disks {
        let tree = root.get(&layout::disk_name(slot));
        let tree = tree.ok_or_else(|| damaged(format!("backup {} lacks its disk {slot}", backup.id)))?;
        let header = DiskHeader {
            slot,
            size_bytes: geometry.0,
            extent: Extent::Whole,
            full_read: String::new(),
        };
        Frame::Disk(header).write_to(output).map_err(broken_stream)?;
        let mut disk = DiskReader {
            reader: &reader,
            computing: &computing,
            progress: job.progress,
            output,
            geometry,
            bytes_before,
            zeros: Zeros::new(geometry),
            window: Window::default(),
            fetching: Vec::new(),
            decoding: VecDeque::new(),
            decoding_bytes: 0,
        };
        disk.copy(*tree)?;
        bytes_before = bytes_before.saturating_add(geometry.0);
        job.progress.reach(bytes_before);
    }
    Frame::End(backup.consistency())
        .write_to(output)
        .map_err(broken_stream)
}

#[derive(Default)]
struct Window {
    offsets: Vec<u64>,
    blobs: Vec<(Id, Location)>,
    bytes: u64,
}

struct DiskReader<'a, W> {
    reader: &'a Reader,
    computing: &'a Pool,
    progress: &'a Progress,
    output: &'a mut W,
    geometry: Geometry,
    /// Total size of the preceding disks in the stream, in bytes.
    bytes_before: u64,
    zeros: Zeros,
    /// The blocks in the pipeline, with their offsets: not yet requested, requested, and being joined to frames.
    window: Window,
    fetching: Vec<(u64, Blob)>,
    decoding: VecDeque<(u64, Task<Vec<u8>>)>,
    decoding_bytes: u64,
}

impl<W: Write> DiskReader<'_, W> {
    fn copy(&mut self, tree: Id) -> Result<(), ApiError> {
        let (reader, geometry) = (self.reader, self.geometry);
        for (offset, group) in self.with_data(Level::Group, 0, layout::read_disk(reader, tree, geometry)?)? {
            let segments = layout::read_group(reader, group, geometry, offset)?;
            let segments = self.with_data(Level::Segment, offset, segments)?;
            let trees = segments.iter().map(|(_, id)| reader.locate(*id, TREE_BYTES_MAX));
            let trees = reader.request(&trees.collect::<Result<Vec<_>, _>>()?);
            for ((offset, _), tree) in segments.into_iter().zip(trees) {
                let blocks = tree.open(|json| layout::parse_segment(&json, geometry, offset))?;
                for (offset, block) in self.with_data(Level::Block, offset, blocks.into_iter().map(Some))? {
                    self.want(offset, block)?;
                }
            }
            self.progress.step();
        }
        self.advance()?;
        self.advance()?;
        self.write_decoded(0)
    }

    /// The offsets and IDs of the non-zero parts among consecutive parts that start at `first`.
    fn with_data(
        &mut self,
        level: Level,
        first: u64,
        parts: impl IntoIterator<Item = Option<Id>>,
    ) -> Result<Vec<(u64, Id)>, ApiError> {
        let mut with_data = Vec::new();
        for (offset, id) in (first..).step_by(self.geometry.span(level) as usize).zip(parts) {
            let id = id.ok_or_else(|| layout::missing(offset))?;
            if id
                != self
                    .zeros
                    .id(level, offset, &mut |_, content| Ok(Id::of(content)))?
            {
                with_data.push((offset, id));
            }
        }
        Ok(with_data)
    }

    fn want(&mut self, offset: u64, block: Id) -> Result<(), ApiError> {
        let blob = self
            .reader
            .locate(block, self.geometry.length(Level::Block, offset) as usize)?;
        self.window.offsets.push(offset);
        self.window.blobs.push(blob);
        self.window.bytes += u64::from(blob.1.length);
        if self.window.bytes >= WINDOW_BYTES || self.window.blobs.len() == WINDOW_BLOCKS_MAX {
            self.advance()?;
        }
        Ok(())
    }

    /// Starts fetching the current window of blocks, and decodes the previous window.
    fn advance(&mut self) -> Result<(), ApiError> {
        let Window { offsets, blobs, .. } = mem::take(&mut self.window);
        let requested = offsets.into_iter().zip(self.reader.request(&blobs)).collect();
        let mut blocks = mem::replace(&mut self.fetching, requested).into_iter().peekable();
        while let Some(&(start, _)) = blocks.peek() {
            let (mut frame, mut end) = (Vec::new(), start);
            while let Some((_, blob)) =
                blocks.next_if(|(offset, _)| *offset == end && end - start < FRAME_BYTES)
            {
                let length = self.geometry.length(Level::Block, end);
                frame.push((blob, length as usize));
                end += length;
            }
            let decoded = self
                .computing
                .spawn(move || decode(&frame, (end - start) as usize));
            self.decoding.push_back((start, decoded));
            self.decoding_bytes += end - start;
            self.write_decoded(DECODED_BYTES_MAX)?;
        }
        Ok(())
    }

    fn write_decoded(&mut self, bytes_left: u64) -> Result<(), ApiError> {
        while self.decoding_bytes > bytes_left
            && let Some((offset, decoded)) = self.decoding.pop_front()
        {
            let (data, marked) = (decoded.wait()?, false);
            Frame::Data { offset, data, marked }
                .write_to(self.output)
                .map_err(broken_stream)?;
            self.decoding_bytes -= data.len() as u64;
            self.progress
                .reach(self.bytes_before.saturating_add(offset + data.len() as u64));
        }
        Ok(())
    }
}

/// Joins blocks, each of which must have the given length.
fn decode(blocks: &[(Blob, usize)], bytes: usize) -> Result<Vec<u8>, ApiError> {
    let mut data = Vec::with_capacity(bytes);
    for (blob, length) in blocks {
        blob.open(|content| {
            if content.len() != *length {
                return Err(damaged(format!(
                    "it has {} bytes instead of {length}",
                    content.len()
                )));
            }
            data.extend_from_slice(&content);
            Ok(())
        })?;
    }
    Ok(data)
}
