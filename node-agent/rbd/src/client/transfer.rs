//! Asynchronous reads and writes.

use std::ffi::{c_char, c_void};
use std::io;
use std::ptr::null_mut;

use super::{Image, check, complete};
use crate::library::{Functions, Handle};

/// A read or a write within an image's size.
pub struct Transfer {
    pub is_write: bool,
    /// Offset, bytes.
    pub at: u64,
    /// The data of a write, or the buffer of a read.
    pub data: Vec<u8>,
}

struct Started<F> {
    ceph: &'static Functions,
    transfer: Transfer,
    done: F,
}

extern "C" fn completed<F: FnOnce(io::Result<Vec<u8>>)>(completion: Handle, started: *mut c_void) {
    // SAFETY: librbd calls this once, with the box of `start`, when it no longer uses the buffer.
    let Started { ceph, transfer, done } = *unsafe { Box::from_raw(started.cast::<Started<F>>()) };
    // SAFETY: the completion is released once, after its last use.
    let result = unsafe {
        let result = (ceph.rbd_aio_get_return_value)(completion);
        (ceph.rbd_aio_release)(completion);
        result
    };
    done(match transfer.is_write {
        true => check(result).map(|_| Vec::new()),
        false => complete(result, transfer.data.len()).map(|()| transfer.data),
    });
}

impl Image<'_> {
    /// Starts a transfer. A librbd thread calls `done`, passing any data read. If starting fails, `done` is never called.
    pub(crate) fn start<F>(&self, mut transfer: Transfer, done: F) -> io::Result<()>
    where
        F: FnOnce(io::Result<Vec<u8>>) + Send + 'static,
    {
        let (ceph, is_write, at) = (self.pool.ceph, transfer.is_write, transfer.at);
        let (data, len) = (transfer.data.as_mut_ptr().cast::<c_char>(), transfer.data.len());
        let (started, mut completion) = (
            Box::into_raw(Box::new(Started { ceph, transfer, done })),
            null_mut(),
        );
        // SAFETY: the box keeps the buffer until `completed` takes it. If the transfer does not start, it is freed here.
        unsafe {
            check((ceph.rbd_aio_create_completion)(
                started.cast(),
                completed::<F>,
                &mut completion,
            ))
            .and_then(|_| {
                let result = match is_write {
                    true => (ceph.rbd_aio_write)(self.handle, at, len, data, completion),
                    false => (ceph.rbd_aio_read)(self.handle, at, len, data, completion),
                };
                check(result).inspect_err(|_| (ceph.rbd_aio_release)(completion))
            })
            .map(drop)
            .inspect_err(|_| drop(Box::from_raw(started)))
        }
    }
}
