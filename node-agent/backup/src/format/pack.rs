//! Packs, which hold blobs of one kind, and the index files that list them.

use serde::{Deserialize, Serialize};

use super::id::Id;
use super::seal::{Cipher, SealedBlob, sealed_bytes_max};

/// Size at which a pack is full, the same as in restic.
const PACK_BYTES: usize = 16 << 20;
/// Maximum number of blobs per pack. Keeps index files small when blobs are tiny.
const PACK_BLOBS_MAX: usize = 8192;
const HEADER_ENTRY_BYTES_MAX: usize = 41;
/// Fixed overhead of a pack header: nonce, authentication tag and length field.
const TRAILER_BYTES: u64 = 16 + 16 + 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BlobKind {
    Data = 0,
    Tree = 1,
}

#[derive(Serialize, Deserialize)]
pub struct IndexFile {
    /// The indexed packs. Optional, because restic writes an empty list as `null`.
    pub packs: Option<Vec<IndexedPack>>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct IndexedPack {
    pub id: Id,
    pub blobs: Vec<IndexedBlob>,
}

impl IndexedPack {
    /// The size of a file with these blobs, their encrypted header, and the header's length.
    pub fn file_bytes(&self) -> u64 {
        let with_entry = |blob: &IndexedBlob| {
            let omitted = if blob.uncompressed_length == 0 { 4 } else { 0 };
            u64::from(blob.length) + HEADER_ENTRY_BYTES_MAX as u64 - omitted
        };
        self.blobs.iter().map(with_entry).sum::<u64>() + TRAILER_BYTES
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub struct IndexedBlob {
    pub id: Id,
    #[serde(rename = "type")]
    pub kind: BlobKind,
    pub offset: u32,
    pub length: u32,
    /// 0: the blob is not compressed.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub uncompressed_length: u32,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// A pack that is being filled.
#[derive(Default)]
pub struct OpenPack {
    bytes: Vec<u8>,
    blobs: Vec<IndexedBlob>,
}

impl OpenPack {
    pub fn is_empty(&self) -> bool {
        self.blobs.is_empty()
    }

    /// Whether `blob` still fits into this pack. A blob always fits into an empty pack.
    pub fn has_room_for(&self, blob: &SealedBlob) -> bool {
        self.bytes.len() + blob.bytes.len() <= PACK_BYTES && self.blobs.len() < PACK_BLOBS_MAX
    }

    pub fn add(&mut self, kind: BlobKind, blob: &SealedBlob) {
        if self.is_empty() {
            let header_bytes = sealed_bytes_max(PACK_BLOBS_MAX * HEADER_ENTRY_BYTES_MAX);
            self.bytes.reserve_exact(PACK_BYTES + header_bytes);
        }
        self.blobs.push(IndexedBlob {
            id: blob.id,
            kind,
            offset: self.bytes.len() as u32,
            length: blob.bytes.len() as u32,
            uncompressed_length: blob.uncompressed_length,
        });
        self.bytes.extend_from_slice(&blob.bytes);
    }

    /// Appends the header, and returns the file with its entry for an index.
    pub fn close(mut self, cipher: &Cipher) -> (Vec<u8>, IndexedPack) {
        let mut header = Vec::with_capacity(self.blobs.len() * HEADER_ENTRY_BYTES_MAX);
        for blob in &self.blobs {
            let is_compressed = blob.uncompressed_length != 0;
            header.push(blob.kind as u8 | u8::from(is_compressed) << 1);
            header.extend_from_slice(&blob.length.to_le_bytes());
            if is_compressed {
                header.extend_from_slice(&blob.uncompressed_length.to_le_bytes());
            }
            header.extend_from_slice(&blob.id.0);
        }
        let header = cipher.encrypt(&header);
        self.bytes.extend_from_slice(&header);
        self.bytes.extend_from_slice(&(header.len() as u32).to_le_bytes());
        let (id, blobs) = (Id::of(&self.bytes), self.blobs);
        (self.bytes, IndexedPack { id, blobs })
    }
}
