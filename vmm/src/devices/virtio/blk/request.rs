//! One request of a disk (5.2.6): a header, data, and a byte for the status.
//!
//! A request that fails is answered with an error and changes nothing except, at worst, the sectors it named. One
//! without space for the status, or without a header, is a [`DriverError`]. One for which the storage has no space is
//! held ([`Disk::execute`]).

use std::time::Instant;

use drover_vmm_config::SERIAL_BYTES_MAX;

use super::direct;
use super::status::{Failure, Rejection, Status};
use super::{
    DISCARD_ALIGNMENT, F_FLUSH, F_SIZE_MAX, LONG_READ_BYTES_MAX, PART_BYTES_MAX, RANGE_SECTORS_MAX,
    RANGES_MAX,
};
use crate::block::SECTOR;
use crate::block::disk::Disk;
use crate::block::submit::Direction;
use crate::devices::throttle::Throttle;
use crate::devices::traffic;
use crate::devices::virtio::buffers::Cursor;
use crate::devices::virtio::queue::{Chain, DriverError};
use crate::memory::Mapped;
use crate::run::gate::IoPermit;
use crate::run::guest_log::log_guest_error;

pub const IN: u32 = 0;
pub const OUT: u32 = 1;
const FLUSH: u32 = 4;
const GET_ID: u32 = 8;
const DISCARD: u32 = 11;
const WRITE_ZEROES: u32 = 13;

pub const HEADER_BYTES: u64 = 16;
const RANGE_BYTES: u64 = 16;
/// Flag of a range: it may become a hole.
const MAY_UNMAP: u32 = 1;
/// Bytes copied in one step if there is no file, or the request is not aligned for it.
const CHUNK: usize = 256 << 10;

const IO_ERROR: Failure = Failure::Device(Rejection::Status(Status::IoError));
const UNSUPPORTED: Failure = Failure::Device(Rejection::Status(Status::Unsupported));

/// A request whose header has been read.
pub struct Parsed<'a> {
    pub kind: u32,
    pub sector: u64,
    /// The bytes after the header.
    pub readable: Cursor<'a>,
    pub writable: Cursor<'a>,
    /// The number of writable bytes before the status.
    pub room: u64,
}

impl<'a> Parsed<'a> {
    pub fn new(chain: &'a Chain, memory: &'a Mapped) -> Result<Self, DriverError> {
        let mut readable = Cursor::new(memory, &chain.readable);
        let writable = Cursor::new(memory, &chain.writable);
        let Some(room) = writable.left().checked_sub(1) else {
            return Err(DriverError(
                "a disk request has no buffer for its status".to_owned(),
            ));
        };
        let mut header = [0; HEADER_BYTES as usize];
        readable.read(&mut header)?;
        Ok(Self {
            kind: u32_at(&header, 0),
            sector: sector_at(&header, 8),
            readable,
            writable,
            room,
        })
    }
}

/// Executes the request in `chain`; the driver has accepted `features`, and was offered requests of up to `bytes_max` bytes.
/// Returns how many bytes were written to the guest.
pub fn serve(
    disk: &Disk,
    throttle: &Throttle,
    chain: &Chain,
    memory: &Mapped,
    features: u64,
    bytes_max: u64,
    permit: &IoPermit<'_>,
) -> Result<u32, DriverError> {
    let (began, driver_flushes) = (Instant::now(), features & F_FLUSH != 0);
    let Parsed {
        kind,
        sector,
        mut readable,
        mut writable,
        room,
    } = Parsed::new(chain, memory)?;
    let is_slow = matches!(kind, FLUSH | DISCARD | WRITE_ZEROES) || (kind == OUT && !driver_flushes);
    let done = match kind {
        _ if is_slow && permit.leads() => Err(Failure::Postponed),
        IN => {
            let bytes_max = if features & F_SIZE_MAX == 0 {
                LONG_READ_BYTES_MAX
            } else {
                bytes_max
            };
            let part = |at, bytes| read(disk, at, &mut writable, bytes);
            in_parts(disk, sector, room, bytes_max, permit, part).map(|()| transferred(Direction::Read, room))
        }
        OUT => {
            let mut rest = readable.clone();
            let part = |at, bytes| {
                // A repeated part reads its buffers from its beginning.
                let written = disk.execute(permit, || {
                    write(disk, at, &mut rest.clone(), bytes, driver_flushes, permit)
                });
                rest.skip(bytes);
                written
            };
            in_parts(disk, sector, readable.left(), bytes_max, permit, part)
                .map(|()| transferred(Direction::Write, readable.left()))
        }
        FLUSH => disk.flush().map(|()| 0).map_err(Failure::from),
        GET_ID => get_id(disk, &mut writable, room),
        // Not held for space: it is only a hint, and may be what makes space.
        DISCARD => disk
            .await_thaw(permit)
            .and_then(|()| zero(disk, &mut readable, true, driver_flushes, permit))
            .map(|_| 0),
        WRITE_ZEROES => disk.execute(permit, || {
            let bytes = zero(disk, &mut readable.clone(), false, driver_flushes, permit)?;
            // Some storage has to write them.
            throttle.charge_bytes(bytes);
            Ok(0)
        }),
        _ => Err(UNSUPPORTED),
    };
    answer(disk, chain, memory, began, done).unwrap_or_else(|| {
        permit.postpone_request();
        Ok(0)
    })
}

/// Counts a read or write that has succeeded. Returns how many bytes it has written to the guest.
pub fn transferred(direction: Direction, bytes: u64) -> u64 {
    let (counter, written) = match direction {
        Direction::Read => (&traffic::DISK_READ, bytes),
        Direction::Write => (&traffic::DISK_WRITTEN, 0),
    };
    counter.add(bytes);
    written
}

/// Writes the status of a [parsed](Parsed) request, and returns how many bytes were written to the guest. `None`: it is postponed.
pub fn answer(
    disk: &Disk,
    chain: &Chain,
    memory: &Mapped,
    began: Instant,
    done: Result<u64, Failure>,
) -> Option<Result<u32, DriverError>> {
    let (status, written) = match done {
        Ok(written) => (Status::Ok, written),
        Err(Failure::Device(Rejection::Status(status))) => (status, 0),
        Err(Failure::Io(error)) => {
            log_guest_error(|| format!("a disk request failed: {error}"));
            disk.on_request_failed(&error);
            (Status::IoError, 0)
        }
        Err(Failure::Device(Rejection::DriverError(broken))) => return Some(Err(broken)),
        Err(Failure::Postponed) => return None,
    };
    traffic::DISK_REQUESTS.add(1);
    traffic::DISK_LATENCY_NS.add(began.elapsed().as_nanos() as u64);
    // The status is the last byte, whatever is written before it.
    let mut last = Cursor::new(memory, &chain.writable);
    last.skip(last.left() - 1);
    let written = u32::try_from(written + 1).expect("a request's data is bounded");
    Some(last.write(&[status as u8]).map(|()| written))
}

/// Little-endian integers of a request; `at` is a constant within it.
fn u32_at(bytes: &[u8; 16], at: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(word)
}

fn sector_at(bytes: &[u8; 16], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}

/// Whether a request's data is whole sectors within the disk, and at most `bytes_max` bytes.
pub fn fits(disk: &Disk, sector: u64, bytes: u64, bytes_max: u64) -> bool {
    let end = sector.checked_add(bytes / SECTOR);
    bytes.is_multiple_of(SECTOR) && bytes <= bytes_max && end.is_some_and(|end| end <= disk.sectors())
}

/// Checks that a request [`fits`]. Then calls `part` with the offset on the disk and the length of each part, in bytes. If the
/// VM is paused between two parts, the request begins again later.
fn in_parts(
    disk: &Disk,
    sector: u64,
    bytes: u64,
    bytes_max: u64,
    permit: &IoPermit<'_>,
    mut part: impl FnMut(u64, u64) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if !fits(disk, sector, bytes, bytes_max) {
        return Err(IO_ERROR);
    }
    let mut done = 0;
    loop {
        let now = PART_BYTES_MAX.min(bytes - done);
        part(sector * SECTOR + done, now)?;
        done += now;
        if done == bytes {
            return Ok(());
        }
        if !permit.may_continue() {
            return Err(Failure::Postponed);
        }
    }
}

/// Copies `bytes` bytes from offset `at` on in chunks.
fn copy_in_chunks(
    at: u64,
    bytes: u64,
    mut copy: impl FnMut(&mut [u8], u64) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let most = usize::try_from(bytes).map_or(CHUNK, |bytes| bytes.min(CHUNK));
    let (mut chunk, mut done) = (vec![0; most], 0);
    while done < bytes {
        let now = usize::try_from(bytes - done).map_or(most, |left| left.min(most));
        copy(&mut chunk[..now], at + done)?;
        done += now as u64;
    }
    Ok(())
}

fn read(disk: &Disk, at: u64, to: &mut Cursor<'_>, bytes: u64) -> Result<(), Failure> {
    if let Some(file) = disk.file_to_read()?
        && direct::is_aligned(at, to, bytes, disk.alignment())?
    {
        return direct::copy(file, at, to, bytes, Direction::Read);
    }
    copy_in_chunks(at, bytes, |chunk, at| {
        disk.read_at(chunk, at)?;
        Ok(to.write(chunk)?)
    })
}

fn write(
    disk: &Disk,
    at: u64,
    from: &mut Cursor<'_>,
    bytes: u64,
    driver_flushes: bool,
    permit: &IoPermit<'_>,
) -> Result<(), Failure> {
    let is_aligned = direct::is_aligned(at, from, bytes, disk.alignment())?;
    // The disk checks the lease last, so the write itself must not wait for a page.
    direct::await_pages(from, bytes)?;
    let copy = |file: &_| direct::copy(file, at, from, bytes, Direction::Write);
    let copied = match is_aligned {
        true if permit.leads() => disk.try_write_to_file::<_, Rejection>(at, bytes, copy)?,
        true => disk.write_to_file(at, bytes, copy)?,
        false => None,
    };
    if let Some(copied) = copied {
        copied?;
    } else {
        copy_in_chunks(at, bytes, |chunk, at| {
            from.read(chunk)?;
            Ok(disk.write_at(chunk, at)?)
        })?;
    }
    if !driver_flushes {
        disk.flush()?;
    }
    Ok(())
}

fn get_id(disk: &Disk, to: &mut Cursor<'_>, room: u64) -> Result<u64, Failure> {
    let mut id = [0; SERIAL_BYTES_MAX];
    let serial = disk.serial().as_bytes();
    id[..serial.len()].copy_from_slice(serial);
    let len = usize::try_from(room).map_or(SERIAL_BYTES_MAX, |room| room.min(SERIAL_BYTES_MAX));
    to.write(&id[..len])?;
    Ok(len as u64)
}

/// Returns the length of the range.
fn zero(
    disk: &Disk,
    from: &mut Cursor<'_>,
    discard: bool,
    driver_flushes: bool,
    permit: &IoPermit<'_>,
) -> Result<u64, Failure> {
    let bytes = from.left();
    if bytes == 0 || !bytes.is_multiple_of(RANGE_BYTES) || bytes / RANGE_BYTES > u64::from(RANGES_MAX) {
        return Err(IO_ERROR);
    }
    let mut range = [0; RANGE_BYTES as usize];
    from.read(&mut range)?;
    let sector = sector_at(&range, 0);
    let (count, flags) = (u32_at(&range, 8), u32_at(&range, 12));
    // Discards have no flags; requests for zeroes have no others (5.2.6.2).
    if flags & !MAY_UNMAP != 0 || (discard && flags != 0) {
        return Err(UNSUPPORTED);
    }
    let end = sector
        .checked_add(u64::from(count))
        .filter(|&end| end <= disk.sectors());
    if count > RANGE_SECTORS_MAX || end.is_none() {
        return Err(IO_ERROR);
    }
    let (at, len) = (sector * SECTOR, u64::from(count) * SECTOR);
    if len == 0 {
        return Ok(0);
    }
    if discard {
        let whole = u64::from(DISCARD_ALIGNMENT) * SECTOR;
        // A discard is only a hint: partial blocks at its ends are kept.
        let (first, last) = (at.next_multiple_of(whole), (at + len) / whole * whole);
        if first < last {
            disk.discard(first, last - first)?;
        }
    } else {
        let part = |at, bytes| Ok(disk.write_zeroes(at, bytes, flags & MAY_UNMAP != 0)?);
        in_parts(disk, sector, len, len, permit, part)?;
    }
    if !driver_flushes {
        disk.flush()?;
    }
    Ok(len)
}
