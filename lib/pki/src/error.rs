//! Errors of keys, certificates and identities.

use std::path::PathBuf;

use drover_proto::{ApiError, Code};

/// A key, certificate or identity that cannot be used. The message says what is expected.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file could not be read or written.
    #[error("{path}: cannot {action}")]
    File {
        /// The file.
        path: PathBuf,
        /// "read" or "write".
        action: &'static str,
        /// The error.
        #[source]
        source: std::io::Error,
    },
    /// Other users can read a private key.
    #[error("{path}: mode {mode:04o} lets others than the owner at the private key; make it 0600")]
    KeyMode {
        /// The key file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// A file contains no valid certificate or key in PEM format.
    #[error("{path}: {problem}")]
    Pem {
        /// The file.
        path: PathBuf,
        /// What is missing or invalid.
        problem: String,
    },
    /// An invalid name.
    #[error(
        "invalid {field} {value:?}, expected 1 to 63 characters of a-z, 0-9 and \"-\", without \"-\" at either end"
    )]
    Name {
        /// "cluster" or "name".
        field: &'static str,
        /// The invalid value.
        value: String,
    },
    /// An invalid identity.
    #[error("invalid identity {0:?}, expected drover://<cluster>/<controller|host|user>/<name>")]
    NoIdentity(String),
    /// A certificate of another cluster, or without a cluster.
    #[error("{0}")]
    Denied(String),
    /// A certificate could not be created or read.
    #[error("certificate: {0}")]
    Certificate(String),
}

impl PkiError {
    /// The error code.
    pub fn code(&self) -> Code {
        match self {
            Self::Denied(_) => Code::Denied,
            Self::Name { .. } | Self::NoIdentity(_) => Code::InvalidArgument,
            Self::File { .. } | Self::KeyMode { .. } | Self::Pem { .. } | Self::Certificate(_) => {
                Code::Internal
            }
        }
    }
}

impl From<PkiError> for ApiError {
    fn from(error: PkiError) -> Self {
        let because = std::error::Error::source(&error)
            .map(|source| format!(": {source}"))
            .unwrap_or_default();
        ApiError::new(error.code(), format!("{error}{because}"))
    }
}

impl From<rcgen::Error> for PkiError {
    fn from(error: rcgen::Error) -> Self {
        Self::Certificate(error.to_string())
    }
}
