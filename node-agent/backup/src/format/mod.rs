//! Encodes and decodes restic's repository format, version 2. Does no I/O.
//!
//! The source is the chapter "References" of restic's manual. Each decoder takes hostile input, is bounded, and fails with
//! `backup_damaged`.

pub mod id;
pub mod key;
pub mod pack;
pub mod seal;
pub mod snapshot;
pub mod tree;

use drover_proto::{ApiError, Code};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The error for content that is missing or wrong.
pub fn damaged(message: impl Into<String>) -> ApiError {
    ApiError::new(Code::BackupDamaged, message)
}

/// Moves damage into the inner result, so that `?` passes on only the other errors.
pub fn split_damage<T>(result: Result<T, ApiError>) -> Result<Result<T, ApiError>, ApiError> {
    match result {
        Err(error) if error.code != Code::BackupDamaged => Err(error),
        result => Ok(result),
    }
}

pub fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the format's types have only strings as keys")
}

/// Parses JSON. The error never quotes the input.
pub fn from_json<T: DeserializeOwned>(json: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(json).map_err(|error| {
        damaged(format!(
            "its JSON is malformed at line {}, column {}",
            error.line(),
            error.column()
        ))
    })
}

/// Serializes bytes as Base64 in JSON.
mod base64_bytes {
    use base64::prelude::{BASE64_STANDARD, Engine};
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        let text = String::deserialize(deserializer)?;
        BASE64_STANDARD.decode(text).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests;
