//! Compresses and encrypts blobs and files. Sealed bytes are a random nonce, the ciphertext and a tag.

use std::cell::RefCell;

use aes256ctr_poly1305aes::aead::AeadInPlace;
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes, Key, Nonce, Tag};
use drover_proto::{ApiError, Code};
use zstd_safe::{CCtx, DCtx};

use super::damaged;
use super::id::{Id, random};

const NONCE_BYTES: usize = 16;
const TAG_BYTES: usize = 16;
/// The fastest regular level, because a job shares its host with guests.
const ZSTD_LEVEL: i32 = 1;
/// The first byte of a compressed file.
const COMPRESSED: u8 = 2;

thread_local! {
    static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// Upper bound on the sealed size of `plain_bytes` bytes, for any writer.
pub fn sealed_bytes_max(plain_bytes: usize) -> usize {
    plain_bytes + plain_bytes / 128 + 256
}

/// A blob as stored in a pack.
pub struct SealedBlob {
    pub id: Id,
    pub bytes: Vec<u8>,
    /// The length of the content if it is compressed, and otherwise 0.
    pub uncompressed_length: u32,
}

/// AES-256 in counter mode with Poly1305-AES.
#[derive(Clone)]
pub struct Cipher(Aes256CtrPoly1305Aes);

impl Cipher {
    /// `key` is the key of AES-256, and then `k` and `r` of Poly1305-AES.
    pub fn new(key: &[u8; 64]) -> Self {
        Self(Aes256CtrPoly1305Aes::new(Key::from_slice(key)))
    }

    pub fn encrypt(&self, plain: &[u8]) -> Vec<u8> {
        let nonce = random::<NONCE_BYTES>();
        let mut sealed = Vec::with_capacity(NONCE_BYTES + plain.len() + TAG_BYTES);
        sealed.extend_from_slice(&nonce);
        sealed.extend_from_slice(plain);
        let text = &mut sealed[NONCE_BYTES..];
        let tag = self
            .0
            .encrypt_in_place_detached(Nonce::from_slice(&nonce), &[], text);
        sealed.extend_from_slice(&tag.expect("only associated data is refused"));
        sealed
    }

    /// Decrypts in place, and returns the plain part of `sealed`.
    pub fn decrypt<'a>(&self, sealed: &'a mut [u8]) -> Result<&'a [u8], ApiError> {
        let length = sealed.len().checked_sub(NONCE_BYTES + TAG_BYTES);
        let length = length.ok_or_else(|| damaged("it is too short"))?;
        let (nonce, rest) = sealed.split_at_mut(NONCE_BYTES);
        let (text, tag) = rest.split_at_mut(length);
        self.0
            .decrypt_in_place_detached(Nonce::from_slice(nonce), &[], text, Tag::from_slice(tag))
            .map_err(|_| damaged("it fails authentication"))?;
        Ok(text)
    }

    /// Seals a blob with the hash `id`. Verifies the result, because later backups would inherit a bit flip.
    pub fn seal_blob(&self, id: Id, content: &[u8]) -> Result<SealedBlob, ApiError> {
        let compressed = compress(content)?;
        let (stored, uncompressed_length) = if compressed.len() < content.len() {
            (&compressed[..], content.len() as u32)
        } else {
            (content, 0)
        };
        let bytes = self.encrypt(stored);
        if self.unseal(&bytes, uncompressed_length).ok().as_deref() != Some(content) {
            let message = "a block has changed while it was encrypted; test this machine's memory";
            return Err(ApiError::new(Code::Internal, message));
        }
        Ok(SealedBlob {
            id,
            bytes,
            uncompressed_length,
        })
    }

    /// Opens a blob and checks its hash. The caller has bounded `uncompressed_length`.
    pub fn open_blob(&self, id: Id, sealed: &[u8], uncompressed_length: u32) -> Result<Vec<u8>, ApiError> {
        let content = self.unseal(sealed, uncompressed_length)?;
        if Id::of(&content) != id {
            return Err(damaged("it does not match its hash"));
        }
        Ok(content)
    }

    fn unseal(&self, sealed: &[u8], uncompressed_length: u32) -> Result<Vec<u8>, ApiError> {
        let mut sealed = sealed.to_vec();
        let stored = self.decrypt(&mut sealed)?;
        match uncompressed_length {
            0 => Ok(stored.to_vec()),
            length => decompress(stored, length as usize),
        }
    }

    /// Seals the JSON of an index, lock or snapshot.
    pub fn seal_file(&self, json: &[u8]) -> Result<Vec<u8>, ApiError> {
        Ok(self.encrypt(&[&[COMPRESSED], &compress(json)?[..]].concat()))
    }

    /// Returns the JSON of an index, lock or snapshot.
    pub fn open_file(&self, mut sealed: Vec<u8>, bytes_max: usize) -> Result<Vec<u8>, ApiError> {
        match self.decrypt(&mut sealed)? {
            [COMPRESSED, compressed @ ..] => decompress(compressed, bytes_max),
            json @ [b'{' | b'[', ..] if json.len() <= bytes_max => Ok(json.to_vec()),
            _ => Err(damaged("it is too large or has an unknown encoding")),
        }
    }
}

fn compress(content: &[u8]) -> Result<Vec<u8>, ApiError> {
    let mut compressed = Vec::with_capacity(zstd_safe::compress_bound(content.len()));
    COMPRESSOR
        .with_borrow_mut(|zstd| zstd.compress(&mut compressed, content, ZSTD_LEVEL))
        .map_err(|code| {
            let message = format!("zstd has failed: {}", zstd_safe::get_error_name(code));
            ApiError::new(Code::Internal, message)
        })?;
    Ok(compressed)
}

fn decompress(compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>, ApiError> {
    let announced = zstd_safe::get_frame_content_size(compressed).ok().flatten();
    let capacity = announced.unwrap_or(u64::MAX).min(bytes_max as u64);
    let mut content = Vec::with_capacity(capacity as usize);
    DECOMPRESSOR
        .with_borrow_mut(|zstd| zstd.decompress(&mut content, compressed))
        .map_err(|_| damaged(format!("it cannot be decompressed to at most {bytes_max} bytes")))?;
    Ok(content)
}
