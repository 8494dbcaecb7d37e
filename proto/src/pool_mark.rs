//! The marker file that identifies a folder as a pool. Agents write and check it; `ctl pool init` writes it.

use serde::{Deserialize, Serialize};

/// Name of the marker file, in the pool's root folder.
pub const MARK_FILE: &str = ".drover-pool";
/// Maximum number of bytes read from a marker file.
pub const MARK_BYTES_MAX: u64 = 4096;

/// Identifies a pool and its cluster. `Display` produces the content of the marker file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The cluster's id.
    pub cluster_id: String,
    /// The pool's name.
    pub pool: String,
}

/// The name of a host's own pool. It is valid only if the host's name has at most 57 characters.
pub fn local_pool_name(host: &str) -> String {
    format!("local-{host}")
}

impl Mark {
    /// Reads the file's content. Fields that this version does not know are skipped.
    pub fn parse(content: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(content)
    }
}

impl std::fmt::Display for Mark {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let content = serde_json::to_string(self).map_err(|_| std::fmt::Error)?;
        f.write_str(&content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_that_every_version_reads() {
        let mark = Mark {
            cluster_id: "prod".to_owned(),
            pool: "default".to_owned(),
        };
        let content = r#"{"cluster_id":"prod","pool":"default"}"#;
        assert_eq!(mark.to_string(), content);
        assert_eq!(Mark::parse(content.as_bytes()).unwrap(), mark);
        let newer = br#"{"pool": "default", "cluster_id": "prod", "since": 3}"#;
        assert_eq!(Mark::parse(newer).unwrap(), mark);
    }

    #[test]
    fn what_is_no_mark_is_refused() {
        for content in [
            &b""[..],
            b"default",
            b"{}",
            br#"{"cluster_id": "prod"}"#,
            br#"{"cluster_id": "prod", "pool": 3}"#,
            br#"{"cluster_id": "prod", "pool": "default"} x"#,
            b"\xff\xfe",
        ] {
            assert!(Mark::parse(content).is_err(), "{content:?}");
        }
    }
}
