//! Secrets of tokens. The state holds only their hashes, so neither a backup nor a log gives anybody access.
//!
//! A token is shown once, as `drover_ID_SECRET`. The secret is random, so a fast hash is enough; the id is the beginning of the
//! hash.

use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use drover_proto::ApiError;

use crate::fields::invalid;

/// Bytes of a secret's BLAKE3 hash.
pub const HASH_BYTES: usize = blake3::OUT_LEN;
/// Random bytes of a secret.
const SECRET_BYTES: usize = 32;
/// Number of hash bytes in a token's id: enough to avoid collisions within a cluster.
const ID_BYTES: usize = 6;
const PREFIX: &str = "drover_";

/// A new secret as text.
pub fn new_secret(random: [u8; SECRET_BYTES]) -> String {
    URL_SAFE_NO_PAD.encode(random)
}

/// Checks the format of a client-generated secret. The error message does not contain the secret.
///
/// # Errors
/// `invalid_argument` for `field`.
pub fn check_secret(field: &str, secret: &str) -> Result<(), ApiError> {
    let decoded = URL_SAFE_NO_PAD.decode(secret);
    if decoded.is_ok_and(|bytes| bytes.len() == SECRET_BYTES) {
        return Ok(());
    }
    let message = format!("{field} must be {SECRET_BYTES} random bytes in base64url without padding");
    Err(invalid(field, message))
}

/// The hash that the state stores instead of the secret.
pub fn hash_secret(secret: &str) -> Vec<u8> {
    blake3::hash(secret.as_bytes()).as_bytes().to_vec()
}

/// Whether the hash is that of the secret, in constant time.
pub(super) fn is_hash_of(hash: &[u8], secret: &str) -> bool {
    // The comparison of blake3's `Hash` is constant-time.
    blake3::hash(secret.as_bytes()) == *hash
}

pub(crate) fn id_of(hash: &[u8]) -> String {
    let mut id = String::new();
    for byte in hash.iter().take(ID_BYTES) {
        let _ = write!(id, "{byte:02x}");
    }
    id
}

/// The token string that is shown to its owner.
pub fn token_text(id: &str, secret: &str) -> String {
    format!("{PREFIX}{id}_{secret}")
}

/// Id and secret of a token's text.
pub fn parse_token(text: &str) -> Option<(&str, &str)> {
    text.strip_prefix(PREFIX)?.split_once('_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_text_contains_id_and_secret() {
        let secret = new_secret([0xff; SECRET_BYTES]);
        assert!(secret.contains('_'), "it may contain the separator");
        assert_eq!(check_secret("secret", &secret), Ok(()));
        let hash = hash_secret(&secret);
        let id = id_of(&hash);
        assert_eq!(id.len(), 2 * ID_BYTES);
        let text = token_text(&id, &secret);
        assert_eq!(parse_token(&text), Some((id.as_str(), secret.as_str())));
        assert!(is_hash_of(&hash, &secret) && !is_hash_of(&hash, &id) && !is_hash_of(&[], &secret));
    }

    #[test]
    fn malformed_secrets_and_tokens_are_rejected_and_not_echoed() {
        for bad in ["", "hunter2", &"a".repeat(42), &"=".repeat(43)] {
            let fault = check_secret("secret", bad).unwrap_err();
            assert!(bad.is_empty() || !fault.message.contains(bad), "{fault}");
        }
        for bad in ["", "drover_", "drover_id", "id_secret", "drover-join_id_secret"] {
            assert_eq!(parse_token(bad), None, "{bad}");
        }
    }
}
