//! Stores renewed certificates, each with its key and CA certificates in its own folder.
//!
//! ```text
//!   <data_dir>/identity/3/{ca.pem, own.pem, own.key}     kept for programs that are reading it
//!                       4/…
//!                       current ──▶ 4
//! ```
//!
//! The configured files are never changed: they belong to the administrator and may be read-only. Of those files and the
//! newest ones here, the certificate that was issued last is used, so files that an administrator replaces take effect.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rcgen::{CertificateParams, KeyPair};

use crate::files::{self, PRIVATE, PUBLIC};
use crate::loaded::Loaded;
use crate::{Identity, PkiError, TlsFiles};

/// The temporary name of an incomplete folder.
const STAGED: &str = "next";
/// A link to the newest folder.
const CURRENT: &str = "current";

/// A new key and a signing request for it.
#[derive(serde::Serialize, serde::Deserialize)]
pub struct SigningRequest {
    der: Vec<u8>,
    key_pem: String,
}

impl SigningRequest {
    /// Creates the key.
    pub fn new() -> Result<Self, PkiError> {
        let key = KeyPair::generate()?;
        let request = CertificateParams::default().serialize_request(&key)?;
        Ok(Self {
            der: request.der().to_vec(),
            key_pem: key.serialize_pem(),
        })
    }

    /// The private key, PEM.
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// The request, PKCS #10, DER.
    pub fn der(&self) -> &[u8] {
        &self.der
    }
}

fn files_in(folder: &Path) -> TlsFiles {
    TlsFiles {
        ca: folder.join("ca.pem"),
        cert: folder.join("own.pem"),
        key: folder.join("own.key"),
    }
}

/// The folders with renewed certificates, oldest first.
fn renewed(folder: &Path) -> Vec<(u64, PathBuf)> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let numbered =
        entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())));
    let mut numbered: Vec<(u64, PathBuf)> = numbered.collect();
    numbered.sort_unstable();
    numbered
}

/// The usable certificate that was issued last: the one in `configured` or the newest in the folder `renewed_into`.
pub(crate) fn newest(
    configured: &TlsFiles,
    renewed_into: Option<&Path>,
    cluster: &str,
) -> Result<Loaded, PkiError> {
    let first = Loaded::load(configured, cluster);
    // Resolve the link, so that all three files belong together even if a renewal comes meanwhile.
    let newest = renewed_into.and_then(|folder| folder.join(CURRENT).canonicalize().ok());
    let Some(Ok(renewed)) = newest.map(|folder| Loaded::load(&files_in(&folder), cluster)) else {
        return first;
    };
    match first {
        // In a copied data folder, the certificate may belong to another identity.
        Ok(first) if first.valid_from_s > renewed.valid_from_s || first.identity != renewed.identity => {
            Ok(first)
        }
        _ => Ok(renewed),
    }
}

/// Paths through the link to the newest folder, for programs that read them much later.
pub(crate) fn lasting(renewed_into: &Path) -> TlsFiles {
    files_in(&renewed_into.join(CURRENT))
}

/// Stores the certificate for `request` atomically in a new folder, if `identity` can use it.
pub(crate) fn keep(
    folder: &Path,
    request: &SigningRequest,
    certificate: &str,
    authorities: &str,
    identity: &Identity,
) -> Result<(), PkiError> {
    let staged = folder.join(STAGED);
    let kept =
        stage(&staged, request, certificate, authorities, identity).and_then(|()| take(folder, &staged));
    if kept.is_err() {
        clear(&staged);
    }
    kept
}

/// Removes an incomplete folder or link after a crash.
fn clear(staged: &Path) {
    let _ = fs::remove_file(staged).or_else(|_| fs::remove_dir_all(staged));
}

fn unwritten(path: &Path) -> impl FnOnce(io::Error) -> PkiError {
    let path = path.to_owned();
    move |source| PkiError::File {
        path,
        action: "write",
        source,
    }
}

fn stage(
    staged: &Path,
    request: &SigningRequest,
    certificate: &str,
    authorities: &str,
    identity: &Identity,
) -> Result<(), PkiError> {
    clear(staged);
    fs::create_dir_all(staged).map_err(unwritten(staged))?;
    let new = files_in(staged);
    files::write(&new.ca, PUBLIC, authorities)?;
    files::write(&new.key, PRIVATE, &request.key_pem)?;
    files::write(&new.cert, PUBLIC, certificate)?;
    let loaded = Loaded::load(&new, &identity.cluster)?;
    if loaded.identity != *identity {
        return Err(PkiError::Denied(format!(
            "the cluster issued a certificate for {}, expected {identity}",
            loaded.identity
        )));
    }
    Ok(())
}

/// Makes the new folder the current one.
fn take(folder: &Path, staged: &Path) -> Result<(), PkiError> {
    let before = renewed(folder);
    let number = before.last().map_or(1, |(number, _)| number + 1);
    let (whole, current) = (folder.join(number.to_string()), folder.join(CURRENT));
    let renamed = || {
        fs::File::open(staged)?.sync_all()?;
        fs::rename(staged, &whole)?;
        symlink(number.to_string(), staged)?;
        fs::rename(staged, &current)?;
        fs::File::open(folder)?.sync_all()
    };
    renamed().map_err(unwritten(&current))?;
    for (_, old) in before.iter().rev().skip(1) {
        // A folder that remains does no harm.
        let _ = fs::remove_dir_all(old);
    }
    Ok(())
}
