//! Copies memory at one instant while the guest keeps running: a write to a page that is not copied yet waits until
//! it is.
//!
//! ```text
//!   protect step by step ──► the VM is paused: protect again what was written since ──► copy
//!     writes continue,         no writes                                                a write waits for its block
//!     and are recorded
//! ```
//!
//! All memory is write-protected by userfaultfd, for every writer: vCPUs, KVM in the kernel on their behalf, devices'
//! threads. Protecting takes some 5 to 25 ms a GiB, so most of it is done before the VM is paused: then only the
//! pages written since are left, however large the guest is. From then on one thread copies the blocks, first those
//! that a writer waits for, then all in order, and unprotects each.
//!
//! **That thread never waits for a thread that may wait for it**: it takes neither the machine's lock, whose holder
//! may be waiting for a vCPU to stop, nor one that a device holds while it writes to memory, and writes to no guest
//! memory itself. It only waits for buffers, with a time limit, and those who free them only wait for files. However
//! it ends, memory is unprotected.
//!
//! Afterwards the host maps the guest's memory by entries of 4 KiB, until khugepaged has merged them into huge ones.

use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::time::Duration;

use drover_migration::codec::Run;
use drover_migration::vm::PageSet;
use drover_proto::{ApiError, Code};
use tracing::error;

use super::format::{BLOCK, BLOCK_BYTES, is_zero};
use super::write_queue::{WriteQueue, blocks};
use crate::memory::Memory;
use crate::memory::backing::PAGE;
use crate::memory::uffd::Uffd;

/// Pages of a block.
const BLOCK_PAGES: u64 = BLOCK_BYTES / PAGE;
/// Blocks protected, or skipped as holes, in one step: 32 MiB. That takes up to 1 ms, which a fault may have to wait.
const STEP_BLOCKS: u64 = 512;
/// Longest wait for a fault or a buffer; either event ends it.
const WAIT_INTERVAL: Duration = Duration::from_secs(1);

/// The engine's end of the channel to the copying thread.
pub struct EngineChannel {
    request: Sender<()>,
    confirmed: Receiver<()>,
}

/// The copying thread's end.
pub struct CopierChannel {
    requested: Receiver<()>,
    confirm: Sender<()>,
}

/// Creates a channel between an engine and its copying thread.
pub fn channels() -> (EngineChannel, CopierChannel) {
    let ((request, requested), (confirm, confirmed)) = (channel(), channel());
    (
        EngineChannel { request, confirmed },
        CopierChannel { requested, confirm },
    )
}

fn thread_ended() -> ApiError {
    ApiError::new(Code::Internal, "a thread of the snapshot has ended unexpectedly")
}

impl EngineChannel {
    /// Waits until all memory was protected once: then the VM can be paused.
    pub fn await_protected(&self, queue: &WriteQueue) -> Result<(), ApiError> {
        let confirmed = self.confirmed.recv();
        // The error that ended the thread is in the queue.
        queue.check()?;
        confirmed.map_err(|_| thread_ended())
    }

    /// The VM is paused, and no device writes: captures memory at this instant.
    pub fn capture(&self, queue: &WriteQueue) -> Result<(), ApiError> {
        self.request
            .send(())
            .map_err(|_| queue.check().err().unwrap_or_else(thread_ended))?;
        queue.notify();
        self.await_protected(queue)
    }
}

/// Write protection of memory; dropping it unprotects everything.
pub struct WriteProtection<'a> {
    memory: &'a Memory,
    uffd: &'a Uffd,
}

impl<'a> WriteProtection<'a> {
    /// Prepares memory for protection; no page is protected yet.
    pub fn prepare(memory: &'a Memory, uffd: &'a Uffd) -> Result<Self, ApiError> {
        let protection = Self { memory, uffd };
        // A page that the guest discards would become a hole without a write fault.
        memory.block_discard(true);
        memory.prepare_write_protection(uffd)?;
        Ok(protection)
    }

    /// Protects all memory, and copies it as it is at the engine's request to file `file_index`, before it can
    /// change.
    pub fn run(&self, file_index: usize, queue: &WriteQueue, engine: &CopierChannel) -> Result<(), ApiError> {
        let copied = self.protect_until_requested(queue, engine).and_then(|()| {
            let mut block_copier = BlockCopier {
                protection: self,
                file_index,
                queue,
                copied: self.no_blocks(),
                next: 0,
            };
            block_copier.run()
        });
        copied.inspect_err(|fault| queue.fail(fault.clone()))
    }

    fn no_blocks(&self) -> PageSet {
        PageSet::empty(blocks(self.memory.bytes()))
    }

    /// The blocks for which a writer waits.
    fn faulting_blocks(&self, addresses: &mut Vec<u64>) -> Result<Vec<u64>, ApiError> {
        self.uffd.faults(Duration::ZERO, addresses)?;
        let pages = addresses
            .drain(..)
            .filter_map(|address| self.memory.page_at(address));
        Ok(pages.map(|page| page / BLOCK_PAGES).collect())
    }

    fn wait(&self, queue: &WriteQueue) -> Result<(), ApiError> {
        self.uffd.await_fault_or(queue.buffer_event(), WAIT_INTERVAL)?;
        queue.clear_event();
        Ok(())
    }

    fn protect(&self, run: Run) -> Result<(), ApiError> {
        let (first, count) = (run.first * BLOCK_PAGES, run.count * BLOCK_PAGES);
        self.memory.protect_pages(self.uffd, first, count)
    }

    /// Unprotects blocks and wakes the threads that wait to write to them.
    fn release(&self, run: Run) -> Result<(), ApiError> {
        let (first, count) = (run.first * BLOCK_PAGES, run.count * BLOCK_PAGES);
        self.memory.release_pages(self.uffd, first, count)
    }

    fn protect_until_requested(&self, queue: &WriteQueue, engine: &CopierChannel) -> Result<(), ApiError> {
        let (all, mut next) = (blocks(self.memory.bytes()), 0);
        let (mut written, mut addresses) = (self.no_blocks(), Vec::new());
        loop {
            queue.check()?;
            for block in self.faulting_blocks(&mut addresses)? {
                let run = Run {
                    first: block,
                    count: 1,
                };
                written.insert(run);
                self.release(run)?;
            }
            if next < all {
                let count = STEP_BLOCKS.min(all - next);
                self.protect(Run { first: next, count })?;
                next += count;
                if next == all {
                    engine.confirm.send(()).map_err(|_| thread_ended())?;
                }
                continue;
            }
            match engine.requested.try_recv() {
                Ok(()) => break,
                Err(TryRecvError::Empty) => self.wait(queue)?,
                Err(TryRecvError::Disconnected) => return Err(thread_ended()),
            }
        }
        // Nothing writes now. A writer interrupted by the pause may still be reported; its page is protected, and
        // will be copied.
        written.runs().into_iter().try_for_each(|run| self.protect(run))?;
        engine.confirm.send(()).map_err(|_| thread_ended())
    }
}

impl Drop for WriteProtection<'_> {
    fn drop(&mut self) {
        if let Err(fault) = self.memory.release_writes(self.uffd) {
            // When the descriptor is closed, which is next, the kernel releases everything.
            error!(%fault, "memory cannot be unprotected immediately");
        }
        self.memory.block_discard(false);
    }
}

struct BlockCopier<'a> {
    protection: &'a WriteProtection<'a>,
    file_index: usize,
    queue: &'a WriteQueue,
    /// Bitmap of the copied blocks.
    copied: PageSet,
    /// The lowest block that may not be copied yet.
    next: u64,
}

impl BlockCopier<'_> {
    fn run(&mut self) -> Result<(), ApiError> {
        let (mut waiting, mut addresses) = (false, Vec::new());
        while self.find_next() {
            self.queue.advance_to(self.file_index, self.next);
            if waiting {
                self.protection.wait(self.queue)?;
            }
            self.queue.check()?;
            for block in self.protection.faulting_blocks(&mut addresses)? {
                self.copy_for(block)?;
            }
            waiting = !self.copy_next()?;
        }
        Ok(())
    }

    /// Advances to the next block that is not copied. False: there is none.
    fn find_next(&mut self) -> bool {
        while self.next < blocks(self.protection.memory.bytes()) {
            if !self.copied.contains(self.next) {
                return true;
            }
            self.next += 1;
        }
        false
    }

    fn release(&mut self, first: u64, count: u64) -> Result<(), ApiError> {
        let run = Run { first, count };
        self.copied.insert(run);
        self.protection.release(run)
    }

    /// Copies `block` first, since a writer waits for it.
    fn copy_for(&mut self, block: u64) -> Result<(), ApiError> {
        if self.copied.contains(block) {
            // It was copied between the fault and reading the fault.
            return self.release(block, 1);
        }
        let buffer = self.queue.buffer()?;
        self.copy(block, buffer)
    }

    fn copy(&mut self, block: u64, mut buffer: Vec<u8>) -> Result<(), ApiError> {
        buffer.resize(BLOCK, 0);
        self.protection
            .memory
            .read_file(block * BLOCK_PAGES, &mut buffer)?;
        self.release(block, 1)?;
        if is_zero(&buffer) {
            self.queue.add_zero_bytes(BLOCK_BYTES);
            self.queue.return_buffer(buffer);
        } else {
            self.queue.push(self.file_index, block, buffer);
        }
        Ok(())
    }

    /// Copies the next block in order, or skips a hole. False: there is no buffer for it.
    fn copy_next(&mut self) -> Result<bool, ApiError> {
        if !self.find_next() {
            return Ok(true);
        }
        let (first, limit) = (self.next * BLOCK_PAGES, STEP_BLOCKS * BLOCK_PAGES);
        let holes = self.protection.memory.hole_length(first, limit) / BLOCK_PAGES;
        let holes = holes.min(blocks(self.protection.memory.bytes()) - self.next);
        if holes > 0 {
            let uncopied = (0..holes).take_while(|at| !self.copied.contains(self.next + at));
            let uncopied = uncopied.count() as u64;
            self.release(self.next, uncopied)?;
            self.queue.add_zero_bytes(uncopied * BLOCK_BYTES);
            return Ok(true);
        }
        let Some(buffer) = self.queue.spare_buffer()? else {
            return Ok(false);
        };
        self.copy(self.next, buffer)?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use drover_capabilities::{Capability, require};
    use vm_memory::{Bytes, GuestAddress};

    use super::*;
    use crate::snapshot::format::MEMORY;
    use crate::snapshot::snapshot_file::SnapshotFile;

    /// A hole would be in the file instead of what was there at the instant.
    #[test]
    fn no_page_is_discarded_while_memory_is_protected() {
        if !require(&[Capability::UserfaultfdWriteProtect]) {
            return;
        }
        let uffd = Uffd::open_for_writes().unwrap();
        let memory = Memory::new(1 << 20, false).unwrap();
        assert!(memory.begin_discard().is_some());
        let protection = WriteProtection::prepare(&memory, &uffd).unwrap();
        assert!(memory.begin_discard().is_none());
        drop(protection);
        assert!(memory.begin_discard().is_some());
    }

    /// Memory is copied while all kinds of writers of this process are active: the file contains the state of the
    /// instant.
    #[test]
    fn writes_after_the_instant_are_not_in_the_copy_and_not_lost() {
        if !require(&[Capability::UserfaultfdWriteProtect]) {
            return;
        }
        let uffd = Uffd::open_for_writes().unwrap();
        for huge_pages in [true, false] {
            let memory = Memory::new(16 << 20, huge_pages).unwrap();
            // A part stays a hole; a part is written and zero.
            let mut old = vec![0x11; 4 << 20];
            memory.write_pages(0, &old).unwrap();
            memory.write_pages(2048, &vec![0; 1 << 20]).unwrap();
            let dir = tempfile::tempdir().unwrap();
            let mut files = [SnapshotFile::create(dir.path(), MEMORY, memory.bytes()).unwrap()];
            let queue = WriteQueue::new().unwrap();
            let protection = WriteProtection::prepare(&memory, &uffd).unwrap();
            std::thread::scope(|scope| {
                let (engine, copier) = channels();
                let (queue, protection) = (&queue, &protection);
                let block_copier = scope.spawn(move || protection.run(0, queue, &copier));
                engine.await_protected(queue).unwrap();
                // Before the instant: it is in the snapshot, and no writer waits for it.
                for page in [3, 2047] {
                    memory
                        .mapped()
                        .write_obj(0x33_u8, GuestAddress(page * PAGE))
                        .unwrap();
                }
                old = vec![0; memory.bytes() as usize];
                memory.read_file(0, &mut old).unwrap();
                engine.capture(queue).unwrap();
                let files = scope.spawn(|| queue.write(&mut files));
                let writer = scope.spawn(|| {
                    for page in (0..memory.pages()).rev() {
                        memory
                            .mapped()
                            .write_obj(0x2222_2222_u32, GuestAddress(page * PAGE + 8))
                            .unwrap();
                    }
                });
                block_copier.join().unwrap().unwrap();
                queue.close();
                files.join().unwrap();
                writer.join().unwrap();
            });
            drop(protection);
            let written = std::fs::read(dir.path().join(MEMORY)).unwrap();
            assert!(written == old, "what was written later is in the file");
            let progress = queue.progress();
            assert_eq!(
                (progress.done, progress.stored),
                (memory.bytes(), (4 << 20) + BLOCK_BYTES)
            );
            for page in 0..memory.pages() {
                let word: u32 = memory.mapped().read_obj(GuestAddress(page * PAGE + 8)).unwrap();
                assert_eq!(word, 0x2222_2222, "page {page}");
            }
        }
    }

    /// As KVM writes a clock's page.
    #[test]
    fn writes_by_the_kernel_wait_too_and_continue_when_the_snapshot_ends() {
        if !require(&[Capability::UserfaultfdWriteProtect]) {
            return;
        }
        let uffd = Uffd::open_for_writes().unwrap();
        let memory = Memory::new(1 << 20, false).unwrap();
        let protection = WriteProtection::prepare(&memory, &uffd).unwrap();
        let count = blocks(memory.bytes());
        protection.protect(Run { first: 0, count }).unwrap();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let mut bytes = std::fs::File::open("/dev/urandom").unwrap();
                memory.fill_through_the_kernel(9, &mut bytes)
            });
            let mut faults = Vec::new();
            while faults.is_empty() {
                assert!(!writer.is_finished(), "the kernel does not wait");
                uffd.faults(Duration::from_millis(100), &mut faults).unwrap();
            }
            assert_eq!(memory.page_at(faults[0]), Some(9));
            drop(protection);
            writer.join().unwrap().unwrap();
        });
        memory.mapped().write_obj(1_u8, GuestAddress(0)).unwrap();
    }
}
