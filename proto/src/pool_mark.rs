//! The marker file that identifies a folder as a pool. Agents write and check it; `ctl pool init` writes it.

use serde::{Deserialize, Serialize};

use crate::v1::HostSpec;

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

/// The kind of the pool that [`local_pool_name`] names.
pub const LOCAL_KIND: &str = "local";

/// The kind and the host in the name of a local pool, KIND-HOST. A kind has no hyphen, so two hosts never share a name.
pub fn kind_and_host(pool: &str) -> Option<(&str, &str)> {
    pool.split_once('-')
}

impl HostSpec {
    /// The names of the host's local pools, usable or not. `local_pool` is first.
    pub fn local_pools(&self) -> impl Iterator<Item = &str> {
        let names = std::iter::once(&self.local_pool).chain(&self.more_local_pools);
        names.map(String::as_str).filter(|name| !name.is_empty())
    }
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
    fn marker_file_format_is_stable() {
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
    fn invalid_marker_file_is_rejected() {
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
