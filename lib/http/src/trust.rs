//! The certificates that a client trusts.

use std::path::Path;
use std::sync::Arc;

use drover_pki::{KnownServers, PkiError};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use rustls_native_certs::{load_certs_from_paths, load_native_certs};

/// TLS settings that trust the certificates and CAs in `file`, the configuration's key `field`; without it, the system's CAs.
///
/// # Errors
/// The file cannot be read, or contains no certificate.
pub fn trusting(field: &str, file: Option<&Path>) -> std::io::Result<Arc<ClientConfig>> {
    let Some(file) = file else {
        return Ok(trust_of_system());
    };
    let invalid =
        |problem: String| std::io::Error::other(format!("{field} is {}: {problem}", file.display()));
    let pem = std::fs::read(file).map_err(|error| invalid(error.to_string()))?;
    trusting_pem(&pem).map_err(|error| invalid(error.to_string()))
}

/// TLS settings that trust the certificates and CAs in `pem`.
///
/// # Errors
/// It contains no certificate.
pub fn trusting_pem(pem: &[u8]) -> Result<Arc<ClientConfig>, PkiError> {
    Ok(Arc::new(KnownServers::from_pem(pem)?.client()))
}

/// TLS settings that trust the system's CAs, and the certificates and CAs in `pem`, if it has any. A server's self-signed
/// certificate may be among them; its name and dates are checked too. Reads files.
pub fn trusting_system_and(pem: &str) -> Arc<ClientConfig> {
    let pem = drover_text::decode_pem(pem.as_bytes());
    let mut certificates: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .map_while(Result::ok)
        .collect();
    if certificates.is_empty() {
        return trust_of_system();
    }
    certificates.extend(load_native_certs().certs);
    Arc::new(KnownServers::from_trust_store(certificates).client())
}

pub(crate) fn trust_of_system() -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(load_native_certs().certs);
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions");
    Arc::new(builder.with_root_certificates(roots).with_no_client_auth())
}

/// TLS settings that trust the certificates in `CURL_CA_BUNDLE`, else those in `SSL_CERT_FILE` and `SSL_CERT_DIR`, else the
/// system's. As with curl, a server's self-signed certificate may be among them, and its name and dates are checked too.
pub fn trust_of_user() -> Arc<ClientConfig> {
    let found = match std::env::var_os("CURL_CA_BUNDLE").filter(|file| !file.is_empty()) {
        Some(file) => load_certs_from_paths(Some(Path::new(&file)), None),
        None => load_native_certs(),
    };
    Arc::new(KnownServers::from_trust_store(found.certs).client())
}
