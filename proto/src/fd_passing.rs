//! The protocol by which an agent passes file descriptors to a sandboxed VMM, which cannot open files itself.
//!
//! ```text
//!  agent                                     VMM, on `descriptors.sock` in its folder
//!  one message + 1..=17 descriptors ───────▶ checks the sender (the user who started the VMM, or root) and the message
//!        ◀─────────────────────────────────  "ok" or an error text; then either side closes the connection
//! ```
//!
//! A message consists of a magic number with the format version, the kind of the descriptors, and a name that
//! identifies their purpose. gRPC cannot carry descriptors, so they use this separate socket. The gRPC call that needs
//! the descriptors follows the response and uses the same name.

/// The socket's name, in the VMM's folder.
pub const SOCKET: &str = "descriptors.sock";
/// The socket of a VMM without a sandbox, which needs no descriptors but those of [`Kind::Backup`]. It has a name of its
/// own, because agents recognise a sandboxed VMM by [`SOCKET`].
pub const BACKUP_SOCKET: &str = "backup.sock";
/// The response to an accepted message.
pub const ACCEPTED: &[u8] = b"ok";
/// Maximum number of descriptors in a message; a migration's sockets need the most.
pub const COUNT_MAX: usize = 17;
/// Maximum length of a name, in bytes. A name can be a path.
pub const NAME_BYTES_MAX: usize = 4096;
/// Maximum length of a message, in bytes.
pub const MESSAGE_BYTES_MAX: usize = MAGIC.len() + 1 + NAME_BYTES_MAX;
/// Name of the file with the guest memory, in a snapshot's folder.
pub const SNAPSHOT_MEMORY: &str = "memory";
/// Name of the file with the rest of the VM's state.
pub const SNAPSHOT_STATE: &str = "state";
/// Name of the manifest. A folder is a snapshot only if it has this file.
pub const SNAPSHOT_MANIFEST: &str = "manifest";
/// Temporary name of the manifest, until the manifest is complete and, for a sealed snapshot, the agent renames it.
pub const SNAPSHOT_MANIFEST_UNNAMED: &str = "manifest.new";
/// The files that the agent passes for a snapshot, in addition to the disk files.
pub const SNAPSHOT_FILES: [&str; 3] = [SNAPSHOT_MEMORY, SNAPSHOT_STATE, SNAPSHOT_MANIFEST_UNNAMED];
const MAGIC: [u8; 6] = *b"DRVFD\x01";

/// The kind of the descriptors in a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A file, for the call that names its path.
    File,
    /// Unconnected TCP sockets for the named migration.
    Tcp,
    /// A connection to the VMM that listens at the named path, for an upgrade.
    Peer,
    /// The host's CA, certificate and key, in this order, for the named migration.
    Tls,
    /// `/dev/net/tun`, opened in the host's network namespace and not attached to a TAP device yet. Has no name.
    Tun,
    /// An empty file for the next snapshot, named by its path. If files of two folders are passed, the VMM keeps only
    /// those of the later folder.
    Snapshot,
    /// `/dev/userfaultfd`, for the next snapshot. Has no name.
    Uffd,
    /// A connection to an NBD server, before the handshake, for the disk with the named URI.
    Export,
    /// The socket of the disk stream and an empty, unlinked scratch file, in this order, for the named instant of a backup.
    Backup,
}

impl Kind {
    const ALL: [(Self, u8); 9] = [
        (Self::File, b'f'),
        (Self::Tcp, b't'),
        (Self::Peer, b'p'),
        (Self::Tls, b'c'),
        (Self::Tun, b'n'),
        (Self::Snapshot, b's'),
        (Self::Uffd, b'u'),
        (Self::Export, b'e'),
        (Self::Backup, b'b'),
    ];

    fn letter(self) -> u8 {
        let found = Self::ALL.iter().find(|(kind, _)| *kind == self);
        found.expect("every kind has its letter").1
    }
}

/// Encodes the message for descriptors of `kind` with `name`.
///
/// # Panics
/// If the name is longer than [`NAME_BYTES_MAX`].
pub fn encode(kind: Kind, name: &str) -> Vec<u8> {
    assert!(name.len() <= NAME_BYTES_MAX, "a name is at most a path");
    let mut message = MAGIC.to_vec();
    message.push(kind.letter());
    message.extend(name.as_bytes());
    message
}

/// Decodes a message into its kind and name.
///
/// # Errors
/// Returns a description of the problem if the message is malformed.
pub fn decode(message: &[u8]) -> Result<(Kind, &str), String> {
    let rest = message
        .strip_prefix(&MAGIC)
        .ok_or_else(|| format!("{} bytes that are no message about descriptors", message.len()))?;
    let (letter, name) = rest.split_first().ok_or("a message without a kind")?;
    let kind = Kind::ALL.iter().find(|(_, known)| known == letter);
    let (kind, _) = kind.ok_or_else(|| format!("descriptors of an unknown kind {letter}"))?;
    if name.len() > NAME_BYTES_MAX {
        return Err(format!(
            "a name of {} bytes; at most {NAME_BYTES_MAX} are taken",
            name.len()
        ));
    }
    let name = std::str::from_utf8(name).map_err(|error| format!("a name that is no text: {error}"))?;
    Ok((*kind, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_message_kind_round_trips() {
        for (kind, _) in Kind::ALL {
            let message = encode(kind, "/pool/vol/data.raw");
            assert_eq!(decode(&message), Ok((kind, "/pool/vol/data.raw")));
        }
        assert_eq!(decode(&encode(Kind::Tun, "")), Ok((Kind::Tun, "")));
    }

    #[test]
    fn malformed_messages_are_rejected() {
        let long = [&encode(Kind::File, "")[..], &[b'x'; NAME_BYTES_MAX + 1]].concat();
        for wrong in [
            &b""[..],
            b"GET / HTTP/1.1",
            &MAGIC,
            b"DRVFD\x01?x",
            b"DRVFD\x01f\xff",
            &long,
        ] {
            assert!(decode(wrong).is_err(), "{wrong:?}");
        }
    }
}
