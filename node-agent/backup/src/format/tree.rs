//! Trees: the blobs that list a folder. They have no times or owners, so that equal folders have equal IDs.

use drover_proto::ApiError;
use serde::{Deserialize, Serialize};

use super::id::Id;
use super::{from_json, to_json};

/// Go's `ModeDir`.
const MODE_FOLDER: u32 = 1 << 31;

#[derive(Serialize, Deserialize)]
struct Tree {
    nodes: Vec<Node>,
}

/// A file or folder. Its name is used only for comparisons.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub name: String,
    #[serde(rename = "type")]
    kind: String,
    mode: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The blobs of a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<Vec<Id>>,
    /// The tree of a folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subtree: Option<Id>,
}

impl Node {
    pub fn file(name: &str, size: u64, content: Vec<Id>) -> Self {
        Self {
            name: name.into(),
            kind: "file".into(),
            mode: 0o600,
            size: Some(size),
            content: Some(content),
            subtree: None,
        }
    }

    pub fn folder(name: String, tree: Id) -> Self {
        Self {
            name,
            kind: "dir".into(),
            mode: MODE_FOLDER | 0o700,
            size: None,
            content: None,
            subtree: Some(tree),
        }
    }
}

pub fn encode(mut nodes: Vec<Node>) -> Vec<u8> {
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let mut json = to_json(&Tree { nodes });
    json.push(b'\n');
    json
}

pub fn decode(json: &[u8]) -> Result<Vec<Node>, ApiError> {
    Ok(from_json::<Tree>(json)?.nodes)
}
