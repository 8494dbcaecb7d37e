//! Lists images without opening them, by the methods of Ceph's object class `rbd` that librbd uses itself (`cls_rbd.cc`).

use std::ffi::{CStr, CString};
use std::io::{self, ErrorKind};

use super::{Pool, check, encode};

/// Entries of the directory that are read at once.
const PAGE_ENTRIES: usize = 64;
/// Buffer size for one entry, in bytes: twice Ceph's limit on object names.
const ENTRY_BYTES_MAX: usize = 4096;
/// `CEPH_NOSNAP`: the snapshot ID that selects the live image.
const NO_SNAPSHOT: u64 = u64::MAX - 1;
/// `RBD_OPERATION_FEATURE_CLONE_PARENT`: set while a snapshot of the image has clones of format 2.
const CLONE_PARENT: u64 = 1;
/// `TRASH_IMAGE_SOURCE_REMOVING`
const REMOVING: u8 = 3;

fn malformed() -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        "Ceph's description of an image is malformed",
    )
}

fn decode_length(bytes: &mut &[u8]) -> Option<usize> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    *bytes = rest;
    Some(u32::from_le_bytes(*length) as usize)
}

fn decode_text(bytes: &mut &[u8]) -> Option<String> {
    let length = decode_length(bytes)?;
    let (text, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(String::from_utf8_lossy(text).into_owned())
}

fn decode_entries(mut bytes: &[u8]) -> Option<Vec<(String, String)>> {
    let count = decode_length(&mut bytes)?;
    (0..count)
        .map(|_| Some((decode_text(&mut bytes)?, decode_text(&mut bytes)?)))
        .collect()
}

/// The id, the reason for being in the trash, and the name of each entry.
fn decode_trash(mut bytes: &[u8]) -> Option<Vec<(String, u8, String)>> {
    let mut entries = Vec::new();
    for _ in 0..decode_length(&mut bytes)? {
        let id = decode_text(&mut bytes)?;
        // Skip the two version bytes that precede the entry's length.
        bytes = bytes.get(2..)?;
        let length = decode_length(&mut bytes)?;
        let (entry, rest) = bytes.split_at_checked(length)?;
        let (source, mut fields) = entry.split_first()?;
        entries.push((id, *source, decode_text(&mut fields)?));
        bytes = rest;
    }
    Some(entries)
}

impl Pool {
    /// Calls a read-only method of the `rbd` object class; `None` if `object` does not exist.
    fn call(&self, object: &str, method: &CStr, input: &[u8], room: usize) -> io::Result<Option<Vec<u8>>> {
        let (object, mut output) = (CString::new(object)?, vec![0_u8; room]);
        // SAFETY: the strings are terminated, and the buffers have the given lengths.
        let result = check(unsafe {
            (self.ceph.rados_exec)(
                self.io,
                object.as_ptr(),
                c"rbd".as_ptr(),
                method.as_ptr(),
                input.as_ptr().cast(),
                input.len(),
                output.as_mut_ptr().cast(),
                output.len(),
            )
        });
        match result {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            length => {
                output.truncate(length?);
                Ok(Some(output))
            }
        }
    }

    /// The next names and ids after the name `after`, sorted; `None` if there is no directory.
    pub(super) fn directory_page(&self, after: &str) -> io::Result<Option<Vec<(String, String)>>> {
        let input = [encode(after), (PAGE_ENTRIES as u64).to_le_bytes().to_vec()].concat();
        let output = self.call(
            "rbd_directory",
            c"dir_list",
            &input,
            PAGE_ENTRIES * ENTRY_BYTES_MAX,
        )?;
        output
            .map(|output| decode_entries(&output).ok_or_else(malformed))
            .transpose()
    }

    /// The sorted names and IDs of the images named `prefix` plus a suffix. The cost is independent of other images.
    pub fn find_images(&self, prefix: &str) -> io::Result<Vec<(String, String)>> {
        let mut found: Vec<(String, String)> = Vec::new();
        loop {
            let after = found.last().map_or(prefix, |(name, _)| name.as_str());
            let mut page = self.directory_page(after)?.unwrap_or_default();
            page.retain(|(name, _)| name.starts_with(prefix));
            let is_last = page.len() < PAGE_ENTRIES;
            found.append(&mut page);
            if is_last {
                return Ok(found);
            }
        }
    }

    /// The names of all images.
    pub fn images(&self) -> io::Result<Vec<String>> {
        Ok(self.find_images("")?.into_iter().map(|(name, _)| name).collect())
    }

    /// Lists the images under `prefix` whose removal was interrupted. librbd moves an image from the directory to the
    /// trash before it removes the data; [`Self::remove`] finds it there, unless another image has the name now.
    pub fn interrupted_removals(&self, prefix: &str) -> io::Result<Vec<String>> {
        // A watcher indicates a removal in progress. In the last phase of a removal the image cannot be opened.
        let is_in_progress = |id: &str| {
            let watchers = self.open_by_id(id).and_then(|image| image.watchers());
            watchers.is_ok_and(|watchers| !watchers.is_empty())
        };
        let (mut names, mut after) = (Vec::new(), String::new());
        loop {
            let input = [encode(&after), (PAGE_ENTRIES as u64).to_le_bytes().to_vec()].concat();
            let room = PAGE_ENTRIES * ENTRY_BYTES_MAX;
            let Some(output) = self.call("rbd_trash", c"trash_list", &input, room)? else {
                return Ok(names);
            };
            let page = decode_trash(&output).ok_or_else(malformed)?;
            let is_last = page.len() < PAGE_ENTRIES;
            for (id, source, name) in page {
                if source == REMOVING && name.starts_with(prefix) && !is_in_progress(&id) {
                    names.push(name);
                }
                after = id;
            }
            if is_last {
                return Ok(names);
            }
        }
    }

    /// Whether the image with this id exists and has clones.
    pub fn has_clones(&self, id: &str) -> io::Result<bool> {
        let Some(output) = self.call(&format!("rbd_header.{id}"), c"op_features_get", &[], 8)? else {
            return Ok(false);
        };
        let features = output.first_chunk::<8>().ok_or_else(malformed)?;
        Ok(u64::from_le_bytes(*features) & CLONE_PARENT != 0)
    }

    /// The size of the image with this id, bytes; `None` if it does not exist.
    pub fn image_bytes(&self, id: &str) -> io::Result<Option<u64>> {
        let output = self.call(
            &format!("rbd_header.{id}"),
            c"get_size",
            &NO_SNAPSHOT.to_le_bytes(),
            16,
        )?;
        // Skip the first byte, which is the log2 of the image's object size.
        let size = |output: &[u8]| Some(u64::from_le_bytes(output.get(1..)?.try_into().ok()?));
        output
            .map(|output| size(&output).ok_or_else(malformed))
            .transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trash_decoder_ignores_fields_after_the_name() {
        let entry = b"\x02\0\0\0a7\x02\x01\x0b\0\0\0\x03\x04\0\0\0diskxy";
        let page = [&b"\x02\0\0\0"[..], entry, entry].concat();
        let expected = ("a7".to_owned(), REMOVING, "disk".to_owned());
        assert_eq!(decode_trash(&page).unwrap(), [expected.clone(), expected]);
        assert!((0..page.len()).all(|length| decode_trash(&page[..length]).is_none()));
    }

    #[test]
    fn directory_decoder_accepts_only_complete_pages() {
        let page = b"\x01\0\0\0\x04\0\0\0disk\x02\0\0\x00a7";
        assert_eq!(
            decode_entries(page).unwrap(),
            [("disk".to_owned(), "a7".to_owned())]
        );
        assert!((0..page.len()).all(|length| decode_entries(&page[..length]).is_none()));
    }
}
