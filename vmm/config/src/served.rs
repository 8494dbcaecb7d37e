//! Served disks: disks on storage that the VMM does not reach itself, such as Ceph. The agent starts a process for each
//! connection to its socket, and that process serves one disk by NBD.
//!
//! Whoever connects first sends the disk's name and a line feed. A sandboxed VMM gets the connection only after that, so it
//! cannot choose another disk.
//!
//! The export has no fixed size and no record at its end. It has more commands instead, with big-endian numbers:
//!
//! | command | request | reply |
//! | --- | --- | --- |
//! | [`ACQUIRE`] | 16 bytes of data: writer generation and epoch | 16 bytes: the highest token; if that is another, the disk is not acquired |
//! | [`RELEASE`] | | at once; the lock is released afterwards |
//! | [`GROW`] | the disk's size as the offset | once the storage has at least this size |
//! | [`SNAPSHOT`] | the number in the snapshot's id as the offset | once the storage has a snapshot of the disk |
//! | each [`Figure`] | an offset | 8 bytes: the figure |

use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use drover_proto::nbd::Export;

/// The prefix of a served disk's path.
const SCHEME: &str = "agent:";
/// The agent's socket, in its data folder.
pub const SOCKET: &str = "disks.sock";
/// The type of the NBD request that acquires the disk for writing.
pub const ACQUIRE: u16 = 0x4400;
/// A flag of [`ACQUIRE`]: the VMM repeats a change that fails with `ENOSPC`. Without it the server never sends that error for
/// a write. Older servers ignore the flag.
pub const HOLDS_WRITES: u16 = 1 << 15;
/// A flag of [`ACQUIRE`]: the reply continues with the token that was stored before, or with zeros. Only for an agent that has
/// given the VMM a record of changed blocks, because older servers ignore the flag.
pub const TELLS_REPLACED: u16 = 1 << 14;
/// The type of the NBD request that releases the disk.
pub const RELEASE: u16 = 0x4401;
/// The type of the NBD request that grows the disk.
pub const GROW: u16 = 0x4402;
/// The type of the NBD request that takes a snapshot of the disk. It fails if the snapshot exists.
pub const SNAPSHOT: u16 = 0x4403;
/// A flag of [`SNAPSHOT`]: an existing snapshot with this number is removed first. Snapshot requests are executed in order, so
/// the last one decides the content. Older servers ignore the flag.
pub const REPLACES: u16 = 1 << 13;
/// Length of a fencing token in [`ACQUIRE`], bytes.
pub const TOKEN_BYTES: u32 = 16;

/// What can be measured of a served disk, in bytes, with the type of the NBD request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Figure {
    /// How much from the offset on is known to be zero.
    HoleLength = 0x4410,
    /// At least its size without holes.
    UsedBytes,
    /// The space that is left for it; `u64::MAX` if that is unknown.
    FreeBytes,
}

impl Figure {
    /// The figure that a request of this type asks for.
    pub fn of(kind: u16) -> Option<Self> {
        [Self::HoleLength, Self::UsedBytes, Self::FreeBytes]
            .into_iter()
            .find(|figure| *figure as u16 == kind)
    }
}

/// The name of a served disk: `POOL/VOLUME/CONTENT.rw`, or with `.ro`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskName {
    /// The volume's pool.
    pub pool: String,
    /// The volume's name.
    pub volume: String,
    /// The volume's content id.
    pub content_id: u64,
    /// Whether the disk may be changed.
    pub writable: bool,
}

impl fmt::Display for DiskName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = if self.writable { "rw" } else { "ro" };
        write!(f, "{}/{}/{}.{mode}", self.pool, self.volume, self.content_id)
    }
}

impl FromStr for DiskName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let [pool, volume, content] = text.split('/').collect::<Vec<_>>().try_into().ok()?;
            let (content_id, mode) = content.split_once('.')?;
            Some(Self {
                pool: pool.to_owned(),
                volume: volume.to_owned(),
                content_id: content_id.parse().ok()?,
                writable: matches!(mode, "rw" | "ro").then_some(mode == "rw")?,
            })
        };
        parse().ok_or_else(|| format!("is {text:?}, expected POOL/VOLUME/CONTENT.rw or .ro"))
    }
}

/// A served disk. Its path is `agent:FOLDER/NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServedDisk {
    /// The folder of the agent's [`SOCKET`].
    pub folder: PathBuf,
    /// The disk.
    pub name: DiskName,
}

impl ServedDisk {
    /// Whether `path` is that of a served disk. The rest is not validated.
    pub fn is_meant_by(path: &str) -> bool {
        path.starts_with(SCHEME)
    }

    fn connect(&self) -> io::Result<UnixStream> {
        let (path, _folder) = socket_path(&self.folder)?;
        let mut stream = UnixStream::connect(path)?;
        stream.write_all(format!("{}\n", self.name).as_bytes())?;
        Ok(stream)
    }
}

/// A path of the [`SOCKET`] in `folder` that fits into a socket address; valid while the returned file is open.
pub fn socket_path(folder: &Path) -> io::Result<(String, File)> {
    let folder = File::open(folder)?;
    Ok((format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd()), folder))
}

impl fmt::Display for ServedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}", self.folder.display(), self.name)
    }
}

/// The NBD server of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// A server on the network.
    Remote(Export),
    /// A process of the agent.
    Served(ServedDisk),
}

impl Endpoint {
    /// Whether `path` names an endpoint instead of a file. The rest is not validated.
    pub fn is_meant_by(path: &str) -> bool {
        Export::is_meant_by(path) || ServedDisk::is_meant_by(path)
    }

    /// Whether it is a served disk.
    pub fn is_served(&self) -> bool {
        matches!(self, Self::Served(_))
    }

    /// The export's name in the NBD handshake.
    pub fn name(&self) -> &str {
        match self {
            Self::Remote(export) => &export.name,
            Self::Served(_) => "",
        }
    }

    /// Opens a connection, without the NBD handshake. May block for several seconds.
    pub fn connect(&self) -> io::Result<OwnedFd> {
        match self {
            Self::Remote(export) => export.connect().map(OwnedFd::from),
            Self::Served(disk) => disk.connect().map(OwnedFd::from),
        }
    }
}

impl From<Export> for Endpoint {
    fn from(export: Export) -> Self {
        Self::Remote(export)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Remote(export) => export.fmt(f),
            Self::Served(disk) => disk.fmt(f),
        }
    }
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some(path) = text.strip_prefix(SCHEME) else {
            return text.parse().map(Self::Remote);
        };
        let (end, _) = (path.rmatch_indices('/').nth(2))
            .ok_or_else(|| format!("is {text:?}, expected {SCHEME}FOLDER/POOL/VOLUME/CONTENT.rw or .ro"))?;
        Ok(Self::Served(ServedDisk {
            folder: path[..end].into(),
            name: path[end + 1..].parse()?,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_parsed_and_displayed_unchanged() {
        for path in [
            "agent:/a b/c/ceph1/data/7.rw",
            "agent:/a/ceph1/data/0.ro",
            "nbd://host:1/data",
        ] {
            assert_eq!(path.parse::<Endpoint>().unwrap().to_string(), path);
        }
    }

    #[test]
    fn malformed_paths_are_rejected() {
        for path in [
            "agent:",
            "agent:data/7.rw",
            "agent:/a/p/v/7",
            "agent:/a/p/v/x.rw",
            "agent:/a/p/v/7.wo",
        ] {
            assert!(
                path.parse::<Endpoint>().unwrap_err().contains("expected"),
                "{path}"
            );
        }
    }
}
