//! The object `<image>.tracking`, which holds the record of an image's changed blocks.

use std::ffi::CString;
use std::io::{self, ErrorKind};

use super::{Pool, check};

/// How much of the object is read at a time, in bytes. Most records are smaller.
const PIECE_BYTES: usize = 1 << 20;

fn object(image: &str) -> String {
    format!("{image}.tracking")
}

impl Pool {
    /// An ID that distinguishes successive images of this name; `None` if there is no such image.
    pub fn image_stamp(&self, image: &str) -> io::Result<Option<Vec<u8>>> {
        self.encoded_id(image)
    }

    /// Reads the image's change-tracking record, if any. Stops soon after `bytes_max` bytes.
    pub fn tracking_record(&self, image: &str, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
        let (object, mut record) = (CString::new(object(image))?, Vec::new());
        loop {
            let at = record.len();
            record.resize(at + PIECE_BYTES, 0_u8);
            let piece = record[at..].as_mut_ptr().cast();
            // SAFETY: the string is terminated, and the buffer has the given length.
            let read =
                unsafe { (self.ceph.rados_read)(self.io, object.as_ptr(), piece, PIECE_BYTES, at as u64) };
            let read = match check(read) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                read => read?,
            };
            record.truncate(at + read);
            if read < PIECE_BYTES || record.len() > bytes_max {
                return Ok(Some(record));
            }
        }
    }

    /// Replaces the image's change-tracking record, or removes it if `record` is `None`.
    pub fn set_tracking_record(&self, image: &str, record: Option<&[u8]>) -> io::Result<()> {
        let Some(record) = record else {
            return self.remove_object(&object(image));
        };
        let object = CString::new(object(image))?;
        // SAFETY: the string is terminated, and the record has the given length.
        check(unsafe {
            (self.ceph.rados_write_full)(self.io, object.as_ptr(), record.as_ptr().cast(), record.len())
        })
        .map(drop)
    }
}
