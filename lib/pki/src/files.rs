//! The certificate files of a process; writes and reads secrets safely.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};

use crate::PkiError;

/// Permission bits that a private key must not have.
const OTHERS: u32 = 0o077;
/// Mode of certificates.
pub(crate) const PUBLIC: u32 = 0o644;
/// Mode of private keys.
pub(crate) const PRIVATE: u32 = 0o600;
/// Largest accepted PEM file, bytes.
const PEM_BYTES_MAX: u64 = 256 * 1024;

/// Paths of the certificate files, as in the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsFiles {
    /// The cluster's CA certificate, PEM.
    pub ca: PathBuf,
    /// The certificate, PEM.
    pub cert: PathBuf,
    /// Its private key, PEM (PKCS #8), mode 0600.
    pub key: PathBuf,
}

impl TlsFiles {
    /// The same files, with relative paths resolved against `base`.
    pub fn resolve(&self, base: &Path) -> TlsFiles {
        TlsFiles {
            ca: base.join(&self.ca),
            cert: base.join(&self.cert),
            key: base.join(&self.key),
        }
    }
}

/// Opens one of the files.
pub(crate) fn open(path: &Path) -> Result<File, PkiError> {
    File::open(path).map_err(|source| unread(path, source))
}

fn unread(path: &Path, source: io::Error) -> PkiError {
    PkiError::File {
        path: path.to_owned(),
        action: "read",
        source,
    }
}

/// Reads a certificate file, which was opened at `path`, and converts it to UTF-8.
pub(crate) fn read(path: &Path, file: &File) -> Result<Vec<u8>, PkiError> {
    let length = file.metadata().map_err(|source| unread(path, source))?.len();
    let mut bytes = vec![0; usize::try_from(length.min(PEM_BYTES_MAX)).unwrap_or(0)];
    // Read at an explicit offset, because other processes may share the descriptor.
    file.read_exact_at(&mut bytes, 0)
        .map_err(|source| unread(path, source))?;
    if length > PEM_BYTES_MAX {
        return Err(PkiError::Pem {
            path: path.to_owned(),
            problem: format!("{length} bytes are too many for a PEM file; at most {PEM_BYTES_MAX}"),
        });
    }
    Ok(drover_text::decode_pem(&bytes).into_bytes())
}

/// Reads a private key; fails if other users can read it.
pub(crate) fn read_private(path: &Path, file: &File) -> Result<Vec<u8>, PkiError> {
    let about = file.metadata().map_err(|source| unread(path, source))?;
    let mode = about.mode() & 0o7777;
    if mode & OTHERS != 0 {
        return Err(PkiError::KeyMode {
            path: path.to_owned(),
            mode,
        });
    }
    read(path, file)
}

/// Replaces a file atomically and sets exactly `mode`.
pub fn write(path: &Path, mode: u32, content: &str) -> Result<(), PkiError> {
    let mut staged = path.as_os_str().to_owned();
    staged.push(".new");
    let staged = PathBuf::from(staged);
    let attempt = || -> io::Result<()> {
        match fs::remove_file(&staged) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut file = fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&staged)?;
        // Whatever the umask.
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        file.write_all(content.as_bytes())?;
        file.sync_all()?;
        fs::rename(&staged, path)
    };
    attempt().map_err(|source| PkiError::File {
        path: path.to_owned(),
        action: "write",
        source,
    })
}

pub(crate) fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, PkiError> {
    let bad = |problem: String| PkiError::Pem {
        path: path.to_owned(),
        problem,
    };
    let chain = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| bad(format!("no certificate in PEM form: {error}")))?;
    if chain.is_empty() {
        return Err(bad("no certificate in PEM form".to_owned()));
    }
    Ok(chain)
}
