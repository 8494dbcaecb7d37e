//! Binds page streams to their migration: the target's protocol issues the token, its listener checks it.

use std::fmt;

use crate::codec::Join;
use crate::handshake::TOKEN_BYTES;

/// Decides which connections are accepted as page streams of this migration.
#[derive(Clone, PartialEq, Eq)]
pub struct StreamAuth {
    /// Number of page streams, at least 1.
    pub streams: u32,
    /// Whether the page streams are unencrypted (no TLS).
    pub plaintext: bool,
    pub(crate) token: [u8; TOKEN_BYTES],
}

impl StreamAuth {
    /// Whether `join` has the correct token and a valid stream index.
    pub fn accepts(&self, join: &Join) -> bool {
        let length_differs = u8::from(join.token.len() != TOKEN_BYTES);
        // Compares every byte, so that the duration reveals nothing about the token.
        let differs = join
            .token
            .iter()
            .zip(&self.token)
            .fold(length_differs, |all, (a, b)| all | (a ^ b));
        differs == 0 && join.stream < self.streams
    }
}

impl fmt::Debug for StreamAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admission")
            .field("streams", &self.streams)
            .field("plaintext", &self.plaintext)
            .finish_non_exhaustive()
    }
}
