//! The format of a snapshot's files: manifest and state, encoded, decoded and checked. Pure.
//!
//! | file | content |
//! | --- | --- |
//! | `memory` | guest memory by page number; a hole where it is zero |
//! | `state` | magic, version, length, the encoded `VmSave`, blake3 over all before |
//! | `manifest` | JSON: what the snapshot is of, and the size and digests of every file. Written last: without it there is no snapshot |
//! | others | a disk each, with the name given in the request |
//!
//! A file is hashed in blocks of 64 KiB and listed in chunks, at most 4096 a file, so that the manifest stays small:
//! a chunk's digest is blake3 over the digests of its blocks, and that of a block is blake3 over its bytes, or 32
//! zero bytes if the block is zero. A chunk of zeroes is listed as an empty string. The manifest contains a digest of
//! itself, over its JSON with that digest empty.
//!
//! All input is untrusted: sizes are checked before memory is allocated, and values that can be derived (a chunk's
//! size, their number) must equal the derived ones.

use std::collections::BTreeSet;

use drover_proto::{ApiError, Code, fd_passing};
use serde::{Deserialize, Serialize};

use crate::config::{DISKS_MAX, MEMORY_MIB_MAX, VCPUS_MAX};
use crate::devices::pci::SLOTS;
use crate::memory::FIRMWARE;
use crate::save::SAVE_BYTES_MAX;

/// Size of a block, the unit of copying and hashing.
pub const BLOCK: usize = 64 << 10;
/// [`BLOCK`] as an address difference.
pub const BLOCK_BYTES: u64 = BLOCK as u64;
/// The format written by this build, and the newest that it reads.
pub const FORMAT: u32 = 1;
/// The names of a snapshot's own files.
pub const MEMORY: &str = fd_passing::SNAPSHOT_MEMORY;
/// See [`MEMORY`].
pub const STATE: &str = fd_passing::SNAPSHOT_STATE;
/// See [`MEMORY`].
pub const MANIFEST: &str = fd_passing::SNAPSHOT_MANIFEST;
/// The name of the manifest until it is complete.
pub const MANIFEST_UNFINISHED: &str = fd_passing::SNAPSHOT_MANIFEST_UNNAMED;
/// Largest manifest: every file of the most disks with all its chunks.
pub const MANIFEST_BYTES_MAX: u64 = 16 << 20;

const CHUNK_BYTES_MIN: u64 = 1 << 20;
const CHUNKS_MAX: u64 = 4096;
/// Largest accepted disk, bytes: a file's size is signed.
const DISK_BYTES_MAX: u64 = i64::MAX as u64;
const NAME_BYTES_MAX: usize = 255;

const MAGIC: [u8; 8] = *b"DROVERST";
const STATE_VERSION: u32 = 1;
const HEAD_BYTES: usize = 8 + 4 + 8;
const DIGEST_BYTES: usize = 32;
/// Largest state file.
pub const STATE_BYTES_MAX: usize = HEAD_BYTES + SAVE_BYTES_MAX + DIGEST_BYTES;

/// A block's digest; 0 for a block of zeroes.
pub type Digest = [u8; DIGEST_BYTES];

/// The error for a damaged snapshot.
pub fn damaged(what: impl Into<String>) -> ApiError {
    ApiError::new(Code::SnapshotDamaged, what).field("restore")
}

/// Chunk size for a file of `bytes`.
pub fn chunk_bytes(bytes: u64) -> u64 {
    let mut chunk = CHUNK_BYTES_MIN;
    while bytes.div_ceil(chunk) > CHUNKS_MAX {
        chunk *= 2;
    }
    chunk
}

/// A block's digest.
pub fn digest(block: &[u8]) -> Digest {
    if is_zero(block) {
        return Digest::default();
    }
    *blake3::hash(block).as_bytes()
}

/// Whether a block is all zero.
pub fn is_zero(block: &[u8]) -> bool {
    static ZEROES: [u8; BLOCK] = [0; BLOCK];
    block.chunks(BLOCK).all(|part| part == &ZEROES[..part.len()])
}

/// A chunk's digest in the manifest.
pub fn fold(blocks: &[Digest]) -> String {
    if blocks.iter().all(|block| *block == Digest::default()) {
        return String::new();
    }
    blake3::hash(blocks.as_flattened()).to_hex().to_string()
}

/// A file of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileEntry {
    /// Its name in the folder.
    pub file: String,
    /// Its size.
    pub bytes: u64,
    /// Bytes of a chunk; the last one may be shorter.
    pub chunk_bytes: u64,
    /// The digest of each chunk.
    pub digests: Vec<String>,
}

impl FileEntry {
    /// A file of `bytes` whose chunks have these digests ([`fold`]).
    pub fn new(file: &str, bytes: u64, digests: Vec<String>) -> Self {
        Self {
            file: file.to_owned(),
            bytes,
            chunk_bytes: chunk_bytes(bytes),
            digests,
        }
    }

    fn check(&self, bytes_max: u64) -> Result<(), ApiError> {
        let Self { file, bytes, .. } = self;
        if !is_name(file) {
            return Err(damaged(format!("manifest: {file:?} is not a valid file name")));
        }
        if !(1..=bytes_max).contains(bytes) {
            return Err(damaged(format!(
                "manifest: {file} has {bytes} bytes, must have 1..={bytes_max}"
            )));
        }
        let (chunk, count) = (chunk_bytes(*bytes), bytes.div_ceil(chunk_bytes(*bytes)));
        if self.chunk_bytes != chunk || self.digests.len() as u64 != count {
            return Err(damaged(format!(
                "manifest: {file} has {} chunks of {} bytes, but its {bytes} bytes need {count} chunks of \
                 {chunk} bytes",
                self.digests.len(),
                self.chunk_bytes
            )));
        }
        let is_digest = |text: &String| text.is_empty() || blake3::Hash::from_hex(text).is_ok();
        if !self.digests.iter().all(is_digest) {
            return Err(damaged(format!("manifest: {file} has an invalid digest")));
        }
        Ok(())
    }
}

/// Whether `name` is a valid file name within a folder.
pub fn is_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_graphic() && byte != b'/';
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(plain) && name != "." && name != ".."
}

/// Whether `name` is valid for a disk's file: it must not be one of a snapshot's own names.
pub fn is_disk_name(name: &str) -> bool {
    is_name(name) && ![MEMORY, STATE, MANIFEST, MANIFEST_UNFINISHED].contains(&name)
}

/// A disk in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskEntry {
    /// Its slot.
    pub slot: u32,
    /// Its content.
    pub content: FileEntry,
}

/// The description of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The version of the format.
    pub format: u32,
    /// The snapshot's id, the VM's name and epoch: only for people.
    pub id: String,
    /// See `id`.
    pub vm: String,
    /// See `id`.
    pub epoch: u64,
    /// The instant, `CLOCK_REALTIME`.
    pub realtime_ns: u64,
    /// Number of vCPUs.
    pub vcpus: u32,
    /// The CPU profile of the guest.
    pub cpu_profile: String,
    /// The lowest device model that can restore it.
    pub device_model: u32,
    /// The guest's memory.
    pub memory: FileEntry,
    /// The state of everything except memory and disks.
    pub state: FileEntry,
    /// Its disks, by slot.
    pub disks: Vec<DiskEntry>,
    /// blake3 over this JSON with an empty digest.
    pub digest: String,
}

impl Manifest {
    fn own_digest(&self) -> String {
        let empty = Self {
            digest: String::new(),
            ..self.clone()
        };
        let text = serde_json::to_vec(&empty).expect("a manifest is plain data");
        blake3::hash(&text).to_hex().to_string()
    }

    /// Encodes it with its digest.
    pub fn encode(mut self) -> Vec<u8> {
        self.digest = self.own_digest();
        serde_json::to_vec_pretty(&self).expect("a manifest is plain data")
    }

    /// Decodes and checks a manifest.
    pub fn decode(bytes: &[u8]) -> Result<Self, ApiError> {
        #[derive(Deserialize)]
        struct Form {
            format: u32,
        }
        if bytes.len() as u64 > MANIFEST_BYTES_MAX {
            return Err(damaged(format!("manifest: {} bytes are too many", bytes.len())));
        }
        let none = |error: serde_json::Error| damaged(format!("manifest: {error}"));
        let form: Form = serde_json::from_slice(bytes).map_err(none)?;
        if form.format > FORMAT {
            let message = format!(
                "the snapshot is of format {}, this VMM reads up to {FORMAT}",
                form.format
            );
            return Err(ApiError::new(Code::BadState, message).field("restore"));
        }
        let manifest: Self = serde_json::from_slice(bytes).map_err(none)?;
        if manifest.digest != manifest.own_digest() {
            return Err(damaged("manifest: the content does not match its digest"));
        }
        manifest.check()?;
        Ok(manifest)
    }

    fn check(&self) -> Result<(), ApiError> {
        self.memory
            .check((MEMORY_MIB_MAX << 20) + (FIRMWARE.end - FIRMWARE.start))?;
        self.state.check(STATE_BYTES_MAX as u64)?;
        if self.memory.file != MEMORY || self.state.file != STATE || !(1..=VCPUS_MAX).contains(&self.vcpus) {
            let (memory, state) = (&self.memory.file, &self.state.file);
            return Err(damaged(format!(
                "manifest: invalid vCPU count ({}), memory file ({memory:?}) or state file ({state:?})",
                self.vcpus
            )));
        }
        if self.disks.len() > DISKS_MAX {
            return Err(damaged(format!(
                "manifest: {} disks, at most {DISKS_MAX} are allowed",
                self.disks.len()
            )));
        }
        let (mut slots, mut names) = (BTreeSet::new(), BTreeSet::new());
        for disk in &self.disks {
            disk.content.check(DISK_BYTES_MAX)?;
            let is_slot = usize::try_from(disk.slot).is_ok_and(|slot| (1..SLOTS).contains(&slot));
            let once = slots.insert(disk.slot) && names.insert(&disk.content.file);
            if !is_slot || !once || !is_disk_name(&disk.content.file) {
                let message = format!(
                    "manifest: the disk {:?} in slot {} has an invalid or duplicate name or slot",
                    disk.content.file, disk.slot
                );
                return Err(damaged(message));
            }
        }
        Ok(())
    }
}

/// The manifest of a snapshot without memory. It only marks the snapshot as complete: no VMM loads it, and digests would have
/// to be computed from all data of disks that were cloned.
pub fn disks_only_manifest(id: &str) -> Vec<u8> {
    let manifest = serde_json::json!({ "format": FORMAT, "id": id, "disks_only": true });
    manifest.to_string().into_bytes()
}

/// Encodes the state file.
pub fn encode_state(saved: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEAD_BYTES + saved.len() + DIGEST_BYTES);
    bytes.extend(MAGIC);
    bytes.extend(STATE_VERSION.to_le_bytes());
    bytes.extend((saved.len() as u64).to_le_bytes());
    bytes.extend(saved);
    let digest = blake3::hash(&bytes);
    bytes.extend(digest.as_bytes());
    bytes
}

/// Checks a state file, and returns the encoded state in it.
pub fn decode_state(bytes: &[u8]) -> Result<&[u8], ApiError> {
    let short = || damaged(format!("state: {} bytes are too few", bytes.len()));
    let (head, rest) = bytes.split_first_chunk::<HEAD_BYTES>().ok_or_else(short)?;
    if head[..8] != MAGIC {
        return Err(damaged("state: the file has an invalid magic number"));
    }
    let version = u32::from_le_bytes([head[8], head[9], head[10], head[11]]);
    if version != STATE_VERSION {
        let message = format!("the snapshot's state is of version {version}, this VMM reads {STATE_VERSION}");
        return Err(ApiError::new(Code::BadState, message).field("restore"));
    }
    let (saved, digest) = rest.split_last_chunk::<DIGEST_BYTES>().ok_or_else(short)?;
    let length = head[12..]
        .iter()
        .rev()
        .fold(0, |value, &byte| value << 8 | u64::from(byte));
    if length != saved.len() as u64 || saved.len() > SAVE_BYTES_MAX {
        let has = saved.len();
        return Err(damaged(format!(
            "state: the header declares {length} bytes, but the file has {has}"
        )));
    }
    if blake3::hash(&bytes[..HEAD_BYTES + saved.len()]) != blake3::Hash::from_bytes(*digest) {
        return Err(damaged("state: the content does not match its digest"));
    }
    Ok(saved)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn manifest() -> Manifest {
        let of = |byte: u8| fold(&[[byte; 32]]);
        let disk = DiskEntry {
            slot: 4,
            content: FileEntry::new("vol-1.raw", 2 * BLOCK_BYTES + 512, vec![of(7)]),
        };
        Manifest {
            format: FORMAT,
            id: "s1".into(),
            vm: "vm1".into(),
            epoch: 3,
            realtime_ns: 1 << 60,
            vcpus: 2,
            cpu_profile: "baseline".into(),
            device_model: 2,
            memory: FileEntry::new(MEMORY, 64 << 20, vec![of(1); 64]),
            state: FileEntry::new(STATE, 20_000, vec![of(5)]),
            disks: vec![disk],
            digest: String::new(),
        }
    }

    fn refused(change: impl FnOnce(&mut Manifest)) -> ApiError {
        let mut changed = manifest();
        change(&mut changed);
        Manifest::decode(&changed.encode()).unwrap_err()
    }

    #[test]
    fn a_manifest_reads_back_and_a_newer_format_is_not_reported_as_damage() {
        let read = Manifest::decode(&manifest().encode()).unwrap();
        assert_eq!((read.memory, read.disks), (manifest().memory, manifest().disks));
        assert_eq!(refused(|manifest| manifest.format = 2).code, Code::BadState);
    }

    #[test]
    fn an_inconsistent_manifest_is_refused_despite_its_valid_digest() {
        let lies: [fn(&mut Manifest); 10] = [
            |m| m.memory.bytes = u64::MAX,
            |m| m.memory.bytes += 1 << 20,
            |m| m.memory.chunk_bytes = 0,
            |m| m.memory.digests.clear(),
            |m| m.memory.digests[3] = "0".into(),
            |m| m.memory.file = "other".into(),
            |m| m.state.bytes = u64::MAX / 2,
            |m| m.disks[0].content.file = "../memory".into(),
            |m| m.disks[0].slot = 32,
            |m| m.disks.push(m.disks[0].clone()),
        ];
        for (index, lie) in lies.into_iter().enumerate() {
            let fault = refused(lie);
            assert_eq!(fault.code, Code::SnapshotDamaged, "lie {index}");
            assert!(fault.message.starts_with("manifest: "), "{fault}");
        }
    }

    #[test]
    fn the_largest_manifest_fits_its_limit() {
        for bytes in [1, 1 << 20, 1 << 32, MEMORY_MIB_MAX << 20, DISK_BYTES_MAX] {
            assert!(bytes.div_ceil(chunk_bytes(bytes)) <= CHUNKS_MAX, "{bytes}");
        }
        let largest = FileEntry {
            file: "x".repeat(NAME_BYTES_MAX),
            bytes: u64::MAX,
            chunk_bytes: u64::MAX,
            digests: vec!["f".repeat(64); 4096],
        };
        let text = serde_json::to_vec_pretty(&largest).unwrap().len() as u64;
        assert!(text * (DISKS_MAX as u64 + 2) < MANIFEST_BYTES_MAX);
    }

    proptest! {
        #[test]
        fn a_truncated_or_modified_state_is_refused(
            saved in proptest::collection::vec(any::<u8>(), 0..400),
            at in any::<prop::sample::Index>(),
            bit in 0u8..8,
        ) {
            let whole = encode_state(&saved);
            prop_assert_eq!(decode_state(&whole), Ok(&saved[..]));
            let cut = &whole[..at.index(whole.len())];
            prop_assert!(decode_state(cut).is_err());
            let mut flipped = whole.clone();
            flipped[at.index(whole.len())] ^= 1 << bit;
            prop_assert!(decode_state(&flipped).is_err());
        }

        #[test]
        fn a_truncated_or_modified_manifest_is_refused_or_equivalent(
            at in any::<prop::sample::Index>(),
            bit in 0u8..8,
        ) {
            let whole = manifest().encode();
            let read = Manifest::decode(&whole).unwrap();
            prop_assert!(Manifest::decode(&whole[..at.index(whole.len() - 1)]).is_err());
            let mut flipped = whole.clone();
            flipped[at.index(whole.len())] ^= 1 << bit;
            // White space may change without changing the meaning.
            if let Ok(other) = Manifest::decode(&flipped) {
                prop_assert_eq!(other, read);
            }
        }

        #[test]
        fn arbitrary_bytes_are_not_a_snapshot(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            prop_assert!(Manifest::decode(&bytes).is_err());
            prop_assert!(decode_state(&bytes).is_err());
        }
    }
}
