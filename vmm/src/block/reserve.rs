//! Keeps a guest from using the [reserve](drover_proto::space) of its disk's file system.
//!
//! A write that needs new space there is refused before the file system sees it, and is then
//! [held](super::held_requests). So it can be repeated on NFS too, where a real lack of space loses earlier writes.

use std::fs::File;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, io};

use drover_proto::space::{Guard, Space};

use crate::memory::backing::PAGE;
use crate::sys::allocation::is_allocated;

/// How long after a shortage overwrites go on without a new measurement.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// The error of a write that would use the reserve. It has no figures, because teams see a disk's status.
#[derive(Debug)]
struct OnlyReserveLeft;

impl fmt::Display for OnlyReserveLeft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("only the reserve is left")
    }
}

impl std::error::Error for OnlyReserveLeft {}

/// Whether `error` is a refusal by [`Reserve::admit`].
pub fn is_refusal(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<OnlyReserveLeft>())
}

/// The size of the pages that a write of `len` bytes at `at` touches.
pub(super) fn page_bytes(at: u64, len: u64) -> u64 {
    (at % PAGE + len).next_multiple_of(PAGE)
}

/// Admits the writes to one file.
#[derive(Debug)]
pub struct Reserve {
    guard: Guard,
    last_shortage: Mutex<Option<Instant>>,
}

impl Reserve {
    pub fn new() -> Self {
        Self {
            guard: Guard::for_guest(),
            last_shortage: Mutex::default(),
        }
    }

    /// Whether the last measurement still covers a write of `len` bytes at offset `at`.
    pub fn admits_now(&self, at: u64, len: u64) -> bool {
        self.guard.spend(page_bytes(at, len))
    }

    /// Checks that `len` bytes may be written at offset `at`. Most calls make no system call.
    pub fn admit(&self, file: &File, at: u64, len: u64) -> io::Result<()> {
        if self.admits_now(at, len) {
            return Ok(());
        }
        let last_shortage = || self.last_shortage.lock().unwrap_or_else(PoisonError::into_inner);
        let was_short = last_shortage().is_some_and(|last| last.elapsed() < MEASURE_INTERVAL);
        if was_short && is_allocated(file, at, len) {
            return Ok(());
        }
        let is_short = self
            .guard
            .renew(page_bytes(at, len), Space::of_file(file))
            .is_err();
        *last_shortage() = is_short.then(Instant::now);
        if is_short && (was_short || !is_allocated(file, at, len)) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, OnlyReserveLeft));
        }
        Ok(())
    }
}
