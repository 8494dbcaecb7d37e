//! The file format of a cluster's backup, for `ctl` and the REST interface.
//!
//! ```text
//!   "drover-backup 1\n" · BLAKE3 of the rest, 32 bytes · a message `Backup`
//! ```

use prost::Message;

use crate::v1::Backup;

const MAGIC: &[u8] = b"drover-backup 1\n";

/// Bytes of `Backup.state` in one `RestoreClusterRequest`.
pub const CHUNK_BYTES: usize = 200 << 10;

/// The content of the backup's file.
pub fn encode(backup: &Backup) -> Vec<u8> {
    let message = backup.encode_to_vec();
    [MAGIC, blake3::hash(&message).as_bytes(), &message].concat()
}

/// The backup in a file; `None` if the file has another format, is damaged, or contains no state.
pub fn decode(content: &[u8]) -> Option<Backup> {
    let (hash, message) = content.strip_prefix(MAGIC)?.split_at_checked(blake3::OUT_LEN)?;
    if blake3::hash(message).as_bytes() != hash {
        return None;
    }
    let backup = Backup::decode(message).ok()?;
    (!backup.state.is_empty()).then_some(backup)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup() -> Backup {
        Backup {
            cluster_id: "prod".into(),
            made_ms: 7,
            applied: 9,
            state: vec![1, 2, 3],
        }
    }

    #[test]
    fn format_matches_released_versions() {
        let message: &[u8] = b"\x0a\x04prod\x10\x07\x18\x09\x22\x03\x01\x02\x03";
        let mut file = b"drover-backup 1\n".to_vec();
        file.extend(blake3::hash(message).as_bytes());
        file.extend(message);
        assert_eq!(encode(&backup()), file);
        assert_eq!(decode(&file), Some(backup()));
    }

    #[test]
    fn a_file_with_any_byte_changed_or_missing_is_rejected() {
        let file = encode(&backup());
        for at in 0..file.len() {
            assert_eq!(decode(&file[..at]), None);
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert_eq!(decode(&changed), None, "byte {at}");
        }
    }

    #[test]
    fn a_file_without_state_is_rejected() {
        assert_eq!(decode(&encode(&Backup::default())), None);
    }
}
