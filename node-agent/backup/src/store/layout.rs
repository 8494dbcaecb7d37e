//! The names of a store's files.

use drover_proto::{ApiError, Code};
use ring::digest::{SHA256, digest};

use super::FileKind;

/// The folder of the repository used to verify the recovery key.
pub(crate) const KEY_CHECK: &str = "key-check";
/// The folder of the VMs' repositories.
pub(super) const VMS: &str = "vms";
/// The folder of the trial repositories, with which machines test the store.
pub(crate) const CHECKS: &str = "checks";
/// Maximum number of entries in a listing. A million packs hold 16 TiB.
pub(super) const ENTRIES_MAX: usize = 4_000_000;

/// How a store names the folders of its repositories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// `vms/UUID/1`
    Nested,
    /// `vms-UUID-1`, because rest-server accepts only two path levels, and the store's URL may use one.
    Flat,
}

impl Layout {
    /// The stored form of a repository's path, or of its beginning.
    pub(super) fn stored(self, path: &str) -> String {
        match self {
            Self::Nested => path.to_owned(),
            Self::Flat => path.replace('/', "-"),
        }
    }

    /// The stored path of the key-check repository.
    pub(super) fn key_check(self) -> String {
        self.stored(&format!("{KEY_CHECK}/1"))
    }

    pub(super) fn other(self) -> Self {
        match self {
            Self::Nested => Self::Flat,
            Self::Flat => Self::Nested,
        }
    }
}

/// The flat name of a repository without its generation. `None`: it ends with no generation.
pub(super) fn without_generation(name: &str) -> Option<&str> {
    let (folder, generation) = name.rsplit_once('-')?;
    generation.parse::<u32>().is_ok().then_some(folder)
}

/// The hexadecimal SHA-256 of `content`, which a repository uses as the file name.
pub fn sha256_hex(content: &[u8]) -> String {
    let hash = digest(&SHA256, content);
    hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn is_hex_digit(byte: u8) -> bool {
    matches!(byte, b'0'..=b'9' | b'a'..=b'f')
}

pub(super) fn is_hash(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(is_hex_digit)
}

/// Whether `name` is safe as one component of a path or URL.
pub(super) fn is_component(name: &str) -> bool {
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    (1..=128).contains(&name.len()) && name.bytes().all(is_safe)
}

pub(super) fn check_repository(repository: &str) -> Result<(), ApiError> {
    if repository.split('/').all(is_component) {
        return Ok(());
    }
    let message = format!("the repository is {repository:?}, expected a path such as vms/UUID/1");
    Err(ApiError::new(Code::InvalidArgument, message))
}

/// Name of the file or subfolder of a repository that holds files of this kind.
pub(super) fn entry(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Config => "config",
        FileKind::Key => "keys",
        FileKind::Lock => "locks",
        FileKind::Snapshot => "snapshots",
        FileKind::Index => "index",
        FileKind::Pack => "data",
    }
}

/// The path of a file in a folder or a bucket.
pub(super) fn path(repository: &str, kind: FileKind, name: &str) -> String {
    let entry = entry(kind);
    match kind {
        FileKind::Config => format!("{repository}/{entry}"),
        FileKind::Pack => format!(
            "{repository}/{entry}/{}/{name}",
            name.get(..2).unwrap_or_default()
        ),
        _ => format!("{repository}/{entry}/{name}"),
    }
}
