//! The reads and writes of one queue that are in flight without a thread each.
//!
//! It takes only a valid, aligned request that nothing holds back. All others, and those that the storage could not take, are
//! [served](super::request::serve) by threads.
#![allow(unsafe_code, reason = "requests keep addresses of guest memory")]

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use vmm_sys_util::eventfd::EventFd;

use super::request::{self, Parsed};
use super::{F_FLUSH, PART_BYTES_MAX, direct};
use crate::block::SECTOR;
use crate::block::disk::{Disk, WriteInFlight};
use crate::block::pause_notice::DeepPipeline;
use crate::block::submit::{Direction, IN_FLIGHT_MAX, Submitter, Transfer};
use crate::devices::virtio::buffers::Cursor;
use crate::devices::virtio::pipeline::{Completion, Pipeline, Request};
use crate::memory::Mapped;
use crate::run::gate::{IoGate, IoPermit};
use crate::run::storage_waits::StorageRequest;

/// The requests and bytes in flight from which on no more are added.
const IN_FLIGHT: (usize, u64) = (IN_FLIGHT_MAX, 32 << 20);
/// The same shortly before a pause, which has to wait for them.
const IN_FLIGHT_BEFORE_PAUSE: (usize, u64) = (16, 1 << 20);

struct InFlight<'a> {
    request: Request,
    bytes: u64,
    began: Instant,
    /// `None`: it reads.
    write: Option<WriteInFlight<'a>>,
    _waiting: StorageRequest<'a>,
}

pub(super) struct DiskPipeline<'a> {
    /// First, so that it is dropped before the requests.
    submitter: Box<dyn Submitter>,
    disk: &'a Disk,
    memory: &'a Mapped,
    gate: &'a IoGate,
    /// By tag.
    requests: Vec<Option<InFlight<'a>>>,
    free_tags: Vec<usize>,
    bytes: u64,
    prepared: Vec<Transfer>,
    /// The tags of those that the lease has kept from starting.
    withheld: Vec<usize>,
    /// Present while it has more in flight than it would accept before a pause.
    deep: Option<DeepPipeline<'a>>,
    is_post_copy: bool,
}

impl<'a> DiskPipeline<'a> {
    /// `None`: the disk has only blocking I/O.
    pub(super) fn new(disk: &'a Disk, memory: &'a Mapped, gate: &'a IoGate) -> Option<Self> {
        Some(Self {
            submitter: disk.submitter()?,
            disk,
            memory,
            gate,
            requests: Vec::new(),
            free_tags: Vec::new(),
            bytes: 0,
            prepared: Vec::new(),
            withheld: Vec::new(),
            deep: None,
            is_post_copy: true,
        })
    }

    fn count(&self) -> usize {
        self.requests.len() - self.free_tags.len()
    }

    fn note_depth(&mut self) {
        let (count, bytes) = IN_FLIGHT_BEFORE_PAUSE;
        // The last accepted request may exceed the limit of bytes.
        if self.count() <= count && self.bytes < bytes + PART_BYTES_MAX {
            self.deep = None;
        } else if self.deep.is_none() {
            self.deep = Some(self.disk.pause_notice.deep_pipeline());
        }
    }

    fn prepare(&self, request: &Request, tag: usize) -> Option<(Transfer, Option<WriteInFlight<'a>>)> {
        let parsed = Parsed::new(&request.chain, self.memory).ok()?;
        let (direction, bytes, data) = match parsed.kind {
            request::IN => (Direction::Read, parsed.room, parsed.writable),
            request::OUT if request.features & F_FLUSH != 0 => {
                (Direction::Write, parsed.readable.left(), parsed.readable)
            }
            _ => return None,
        };
        if bytes == 0 || !request::fits(self.disk, parsed.sector, bytes, PART_BYTES_MAX) {
            return None;
        }
        // SAFETY: `self` borrows the memory, and its submitter uses no transfer after it is dropped.
        let buffers = unsafe { direct::buffers(data, bytes) }.ok()?;
        let at = parsed.sector * SECTOR;
        if !buffers.is_aligned(at, self.disk.alignment()) {
            return None;
        }
        let write = match direction {
            Direction::Read => None,
            Direction::Write => Some(self.disk.try_begin_write(at, bytes)?),
        };
        Some((
            Transfer {
                tag,
                direction,
                at,
                buffers,
            },
            write,
        ))
    }
}

impl Pipeline for DiskPipeline<'_> {
    fn has_room(&self) -> bool {
        let (count, bytes) = if self.disk.is_pause_near() {
            IN_FLIGHT_BEFORE_PAUSE
        } else {
            IN_FLIGHT
        };
        self.count() < count && self.bytes < bytes
    }

    fn is_idle(&self) -> bool {
        self.count() == 0
    }

    fn is_worth_polling(&self) -> bool {
        // Several requests complete faster in batches, which polling would break up.
        self.count() == 1 && self.submitter.can_be_polled()
    }

    fn add(&mut self, request: Request) -> Result<(), Request> {
        let tag = self.free_tags.last().copied().unwrap_or(self.requests.len());
        let Some((transfer, write)) = self.prepare(&request, tag) else {
            return Err(request);
        };
        if self.free_tags.pop().is_none() {
            self.requests.push(None);
        }
        let bytes = transfer.buffers.bytes();
        self.bytes += bytes;
        self.prepared.push(transfer);
        self.requests[tag] = Some(InFlight {
            request,
            bytes,
            began: Instant::now(),
            write,
            _waiting: self.gate.storage_waits.begin(),
        });
        self.note_depth();
        Ok(())
    }

    fn set_post_copy(&mut self, is_active: bool) {
        self.is_post_copy = is_active;
    }

    fn submit(&mut self, permit: &IoPermit<'_>) {
        if self.prepared.is_empty() {
            return;
        }
        // No page fault may delay a write after the lease check, neither its own nor that of an earlier read in its batch.
        // Outside a post-copy, a page may be swapped out.
        let writes = |transfer: &Transfer| transfer.direction == Direction::Write;
        if self.is_post_copy || self.prepared.iter().any(writes) {
            self.prepared
                .iter()
                .for_each(|transfer| transfer.buffers.await_pages());
        }
        // That may have taken long: a page may have come from another host.
        if permit.may_continue() {
            self.submitter.submit(&mut self.prepared);
        } else {
            self.withheld
                .extend(self.prepared.drain(..).map(|transfer| transfer.tag));
        }
    }

    fn cancel(&mut self) {
        self.submitter.cancel();
    }

    fn next_completion(&mut self) -> Option<(Request, Completion)> {
        let withheld = self
            .withheld
            .pop()
            .map(|tag| (tag, Err(ErrorKind::WouldBlock.into())));
        let (tag, result) = withheld.or_else(|| self.submitter.next_completion())?;
        let InFlight {
            request,
            bytes,
            began,
            write,
            ..
        } = self.requests[tag].take().expect("each transfer completes once");
        self.free_tags.push(tag);
        self.bytes -= bytes;
        self.note_depth();
        let direction = if let Some(write) = write {
            write.end();
            Direction::Write
        } else {
            // A read that has failed may have changed the memory too.
            direct::mark_dirty(Cursor::new(self.memory, &request.chain.writable), bytes);
            Direction::Read
        };
        if result
            .as_ref()
            .is_err_and(|error| self.disk.needs_thread_after(error))
        {
            return Some((request, Completion::NeedsThread));
        }
        let done = result.map(|()| request::transferred(direction, bytes));
        let served = request::answer(
            self.disk,
            &request.chain,
            self.memory,
            began,
            done.map_err(Into::into),
        );
        Some((
            request,
            served.map_or(Completion::NeedsThread, Completion::Served),
        ))
    }

    fn wait(&mut self, wake_event: &EventFd, timeout: Option<Duration>) -> io::Result<bool> {
        self.submitter.wait(wake_event, timeout)
    }
}
