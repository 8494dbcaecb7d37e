//! A disk's sets while no VMM runs with it, and the evidence that it has not changed since.
//!
//! Every writer stores a higher fencing token before its first change. So a record names the token of the last writer, and is
//! stale as soon as another one is stored. Nobody has to remove it, and losing it is harmless, so it is never synced.

use std::fs::Metadata;
use std::io::Read;
use std::os::unix::fs::MetadataExt;

use drover_failpoints::seeded_bug;

use super::Tracking;
use super::encoding::{Input, put_text, put_tracking};

/// The file in a VMM's folder with a [list](Record::append_to) of records: from the agent at the start, and from the VMM at
/// the end of its run.
pub const RECORDS_FILE: &str = "tracking";
/// The largest encoded record, in bytes: eight sets with 2^18 words of 12 bytes, and their names.
pub const RECORD_BYTES_MAX: usize = 25 << 20;
/// The longest path in a list, in bytes.
const PATH_BYTES_MAX: usize = 4096;
/// The most records in a list: one for each slot.
const LIST_LENGTH_MAX: usize = 32;
const MAGIC: [u8; 8] = *b"DROVERC1";

/// A fencing token: the writer generation and the epoch. `(0, 0)`: none is stored.
pub type Token = (u64, u64);

/// The sets of a disk that has no writer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The token of the disk's last writer.
    pub token: Token,
    /// At most 255 bytes that reveal changes from outside: the [modification time](file_stamp) of a file, or the ID of an RBD
    /// image.
    pub stamp: Vec<u8>,
    /// The sets.
    pub tracking: Tracking,
}

/// The stamp of a file.
pub fn file_stamp(metadata: &Metadata) -> Vec<u8> {
    [
        metadata.mtime().to_le_bytes(),
        metadata.mtime_nsec().to_le_bytes(),
    ]
    .concat()
}

/// Checks that the last writer of a disk is the one that a record names.
///
/// # Errors
/// Why the record is stale, for users.
pub fn check_last_writer(recorded: Token, last: Token) -> Result<(), &'static str> {
    if recorded == last || seeded_bug("stale-tracking-accepted") {
        return Ok(());
    }
    Err("a run with the disk has crashed or did not track its changes, as in an older VMM")
}

impl Record {
    /// The record of a disk that now has `token` and `stamp`. It has the sets of `stored` if those are still valid, or else
    /// the reason why they are not.
    pub fn validate(stored: &[u8], token: Token, stamp: Vec<u8>) -> Self {
        let check = || {
            let record = Self::decode(stored).ok_or("the disk's record of changed blocks is damaged")?;
            check_last_writer(record.token, token)?;
            if record.stamp != stamp {
                return Err("the disk was modified or replaced outside its VM");
            }
            Ok(record.tracking)
        };
        let tracking = check().unwrap_or_else(Tracking::lost);
        Self {
            token,
            stamp,
            tracking,
        }
    }

    /// Encodes a magic number, the token, the stamp, the sets, and the BLAKE3 digest of all that.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = [MAGIC, self.token.0.to_le_bytes(), self.token.1.to_le_bytes()].concat();
        put_text(&mut out, &self.stamp);
        put_tracking(&mut out, &self.tracking);
        let digest = blake3::hash(&out);
        out.extend(digest.as_bytes());
        out
    }

    /// `None`: the bytes are damaged, or of another format.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, digest) = bytes.split_last_chunk::<32>()?;
        if blake3::hash(body).as_bytes() != digest {
            return None;
        }
        let mut input = Input(body.strip_prefix(&MAGIC)?);
        let record = Self {
            token: (input.number()?, input.number()?),
            stamp: input.text()?.to_vec(),
            tracking: input.tracking()?,
        };
        input.0.is_empty().then_some(record)
    }

    /// Appends the record to a list, with the path under which the VMM knows its disk.
    pub fn append_to(&self, list: &mut Vec<u8>, path: &str) {
        for part in [path.as_bytes(), self.encode().as_slice()] {
            list.extend((part.len() as u32).to_le_bytes());
            list.extend(part);
        }
    }

    /// Reads the paths and records of a list, until its end or the first error.
    pub fn read_list(mut list: impl Read) -> impl Iterator<Item = (String, Self)> {
        let next = move || {
            let path = String::from_utf8(read_part(&mut list, PATH_BYTES_MAX)?).ok()?;
            Some((path, Self::decode(&read_part(&mut list, RECORD_BYTES_MAX)?)?))
        };
        std::iter::from_fn(next).take(LIST_LENGTH_MAX)
    }
}

fn read_part(list: &mut impl Read, bytes_max: usize) -> Option<Vec<u8>> {
    let mut length = [0; 4];
    list.read_exact(&mut length).ok()?;
    let length = u32::from_le_bytes(length) as usize;
    let mut part = (length <= bytes_max).then(|| vec![0; length])?;
    list.read_exact(&mut part).ok()?;
    Some(part)
}
