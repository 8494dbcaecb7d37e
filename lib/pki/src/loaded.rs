//! Checked certificate files with the TLS settings made from them. They never change; a renewal loads new ones.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};

use crate::files::certificates;
use crate::identity::{issuer_key_id_of, key_id_of, seconds};
use crate::{Identity, PkiError, TlsFiles, VerifiedPeer, files};

/// The ALPN name of HTTP/2, which gRPC uses (RFC 9113 §3.2).
pub(crate) const HTTP2: &[u8] = b"h2";

/// When the certificates expire, Unix seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Validity {
    /// The own certificate.
    pub own_s: u64,
    /// The CA, with which all its certificates expire.
    pub ca_s: u64,
}

/// A certificate and key with the cluster's CA.
pub(crate) struct Loaded {
    pub(crate) files: TlsFiles,
    pub(crate) identity: Identity,
    /// What a server learns from the certificate.
    pub(crate) peer: VerifiedPeer,
    pub(crate) ca_pem: Vec<u8>,
    pub(crate) cert_pem: Vec<u8>,
    pub(crate) key_pem: Vec<u8>,
    /// When the certificate became valid, Unix seconds.
    pub(crate) valid_from_s: u64,
    pub(crate) valid_until: Validity,
    /// The id of the CA key that issued it; empty if the certificate does not contain it.
    pub(crate) authority: Vec<u8>,
    pub(crate) verifier: Arc<dyn ClientCertVerifier>,
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) client: Arc<ClientConfig>,
    /// The same for gRPC servers.
    pub(crate) grpc_server: Arc<ServerConfig>,
    pub(crate) grpc_client: Arc<ClientConfig>,
}

impl Loaded {
    pub(crate) fn load(files: &TlsFiles, cluster: &str) -> Result<Self, PkiError> {
        let opened = [
            files::open(&files.ca)?,
            files::open(&files.cert)?,
            files::open(&files.key)?,
        ];
        Self::read(files, &opened, cluster)
    }

    pub(crate) fn read(
        files: &TlsFiles,
        [ca, cert, key]: &[File; 3],
        cluster: &str,
    ) -> Result<Self, PkiError> {
        let ca_pem = files::read(&files.ca, ca)?;
        let cert_pem = files::read(&files.cert, cert)?;
        refuse_exchanged([&files.cert, &files.key], ["cert", "key"], &cert_pem, key)?;
        let key_pem = files::read_private(&files.key, key)?;
        let authorities = still_valid(certificates(&files.ca, &ca_pem)?);
        let roots = Arc::new(roots(&files.ca, &authorities)?);
        let chain = certificates(&files.cert, &cert_pem)?;
        let key = PrivateKeyDer::from_pem_slice(&key_pem).map_err(|error| PkiError::Pem {
            path: files.key.clone(),
            problem: format!("no private key in PEM form: {error}"),
        })?;
        let peer = VerifiedPeer::of_chain(&chain, cluster)
            .map_err(|error| PkiError::Denied(format!("{}: {error}", files.cert.display())))?;
        let verifier = WebPkiClientVerifier::builder(roots.clone())
            .build()
            .map_err(|error| PkiError::Certificate(format!("{}: {error}", files.ca.display())))?;
        verifier
            .verify_client_cert(&chain[0], &chain[1..], UnixTime::now())
            .map_err(|error| {
                PkiError::Denied(format!(
                    "{}: {error}; expected a valid certificate issued by {}",
                    files.cert.display(),
                    files.ca.display()
                ))
            })?;
        let mismatch = |error: rustls::Error| PkiError::Pem {
            path: files.key.clone(),
            problem: format!("does not go with {}: {error}", files.cert.display()),
        };
        let authority = issuer_key_id_of(&chain[0]).unwrap_or_default();
        let (valid_from_s, own_s) = seconds(&chain[0]);
        let valid_until = Validity {
            own_s,
            ca_s: authority_until_s(&authorities, &authority),
        };
        let server = |versions| {
            ServerConfig::builder_with_protocol_versions(versions)
                .with_client_cert_verifier(verifier.clone())
                .with_single_cert(chain.clone(), key.clone_key())
                .map_err(mismatch)
        };
        // Monitoring systems may not support TLS 1.3.
        let mut grpc_server = server(rustls::DEFAULT_VERSIONS)?;
        let server = server(&[&rustls::version::TLS13])?;
        let client = ClientConfig::builder_with_protocol_versions(&[&rustls::version::TLS13])
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)
            .map_err(mismatch)?;
        grpc_server.alpn_protocols.push(HTTP2.to_vec());
        let mut grpc_client = client.clone();
        grpc_client.alpn_protocols.push(HTTP2.to_vec());
        Ok(Self {
            files: files.clone(),
            identity: Identity::clone(&peer.identity),
            peer,
            ca_pem,
            cert_pem,
            key_pem,
            valid_from_s,
            valid_until,
            authority,
            verifier,
            server: Arc::new(server),
            client: Arc::new(client),
            grpc_server: Arc::new(grpc_server),
            grpc_client: Arc::new(grpc_client),
        })
    }

    /// For machines that join: they have no certificate, and get the CA's along with this one.
    pub(crate) fn join_server(&self) -> Option<ServerConfig> {
        let pems = [&self.cert_pem, &self.ca_pem].into_iter();
        let chain = pems.flat_map(|pem| CertificateDer::pem_slice_iter(pem).flatten());
        let key = PrivateKeyDer::from_pem_slice(&self.key_pem).ok()?;
        let mut server = ServerConfig::builder_with_protocol_versions(&[&rustls::version::TLS13])
            .with_no_client_auth()
            .with_single_cert(chain.collect(), key)
            .ok()?;
        server.alpn_protocols.push(HTTP2.to_vec());
        Some(server)
    }

    pub(crate) fn says_the_same(&self, other: &Self) -> bool {
        (&self.ca_pem, &self.cert_pem, &self.key_pem) == (&other.ca_pem, &other.cert_pem, &other.key_pem)
    }
}

/// The key's file would otherwise be called readable by others, and the remedy would not help. `fields` are those of the
/// configuration that name the two files.
pub(crate) fn refuse_exchanged(
    [cert_path, key_path]: [&Path; 2],
    fields: [&str; 2],
    cert_pem: &[u8],
    key: &File,
) -> Result<(), PkiError> {
    let is_key =
        PrivateKeyDer::from_pem_slice(cert_pem).is_ok() && certificates(cert_path, cert_pem).is_err();
    if !is_key || certificates(key_path, &files::read(key_path, key)?).is_err() {
        return Ok(());
    }
    let [cert, key] = fields;
    Err(PkiError::Pem {
        path: cert_path.to_owned(),
        problem: format!(
            "holds a private key, and {} a certificate; exchange \"{cert}\" and \"{key}\"",
            key_path.display()
        ),
    })
}

/// TLS does not check whether a CA has expired, so remove those that have and were replaced.
fn still_valid(authorities: Vec<CertificateDer<'static>>) -> Vec<CertificateDer<'static>> {
    let now_s = UnixTime::now().as_secs();
    let valid = authorities
        .iter()
        .filter(|authority| seconds(authority).1 > now_s);
    let valid: Vec<_> = valid.cloned().collect();
    if valid.is_empty() { authorities } else { valid }
}

/// When the CA with this key expires; for an unknown key, the earliest expiry of all CAs.
fn authority_until_s(authorities: &[CertificateDer<'_>], key_id: &[u8]) -> u64 {
    let issued = |authority: &&CertificateDer<'_>| key_id_of(authority).is_some_and(|id| id == key_id);
    match authorities.iter().find(issued) {
        Some(authority) => seconds(authority).1,
        None => authorities
            .iter()
            .map(|authority| seconds(authority).1)
            .min()
            .unwrap_or_default(),
    }
}

fn roots(path: &Path, certificates: &[CertificateDer<'static>]) -> Result<RootCertStore, PkiError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate.clone()).map_err(|error| PkiError::Pem {
            path: path.to_owned(),
            problem: format!("no CA certificate: {error}"),
        })?;
    }
    Ok(roots)
}
