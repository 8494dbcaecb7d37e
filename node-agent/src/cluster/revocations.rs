//! Revoked controllers and CAs. They arrive in heartbeat answers and are stored in a file for the agent's next start.

use std::path::Path;

use drover_pki::Credentials;
use drover_proto::v1::Revocations;
use prost::Message;

use crate::host::background::BackgroundFile;

/// Name of the revocations file in the data folder.
pub(crate) const FILE: &str = "revocations.pb";

/// Applies the stored revocations. If the file is damaged, the first heartbeat brings them again.
pub(crate) fn load(folder: &Path, credentials: &Credentials) {
    let stored = std::fs::read(folder.join(FILE)).unwrap_or_default();
    // Ignore stored revocations that cover this host's certificate: the host was moved to a cluster with another CA.
    if let Ok(stored) = Revocations::decode(stored.as_slice())
        && stored.covering(&credentials.certificate()).is_none()
    {
        credentials.set_revocations(stored);
    }
}

pub(crate) fn store(file: &BackgroundFile, revocations: &Revocations) {
    if let Err(error) = file.replace(revocations.encode_to_vec()) {
        tracing::error!(%error, "cannot store the revoked certificates");
    }
}
