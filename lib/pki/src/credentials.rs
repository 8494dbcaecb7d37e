//! The certificate and key of this process, and TLS connections that use them.
//!
//! They can change at runtime: an administrator replaces the files, or the cluster renews the certificate
//! ([`crate::renewal`]). New connections use the current ones, and a [`crate::Link`] connects again.

use std::error::Error;
use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use drover_proto::v1::{CertificateInfo, Revocations};
use drover_proto::{ApiError, Code};
use rustls::{AlertDescription, CertificateError, CipherSuite, ClientConfig, ServerConfig};
use rustls_pki_types::UnixTime;
use tonic::transport::{Certificate, ClientTlsConfig, ServerTlsConfig};

use crate::files::certificates;
use crate::loaded::{Loaded, Validity};
use crate::{
    ClusterCa, Identity, IdentityKind, Network, PkiError, SecondIps, TlsFiles, VerifiedPeer, VerifiedPeers,
    check_descent, identity_of, renewal,
};

/// Time limit of a TLS handshake, so that silent peers cannot pile up.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Deepest chain of error sources that is searched.
const SOURCES_MAX: usize = 16;

/// Installs ring as the process's rustls provider, with AES-128 before AES-256: both are secure, and AES-128 encrypts guest
/// memory a fifth cheaper. May be called repeatedly.
pub fn install_provider() {
    let mut provider = rustls::crypto::ring::default_provider();
    provider
        .cipher_suites
        .sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    // This fails only if a provider is already installed, which is always this one.
    let _ = provider.install_default();
}

/// A checked certificate and key with the cluster's CA.
pub struct Credentials {
    identity: Identity,
    /// The files in the configuration.
    configured: TlsFiles,
    /// The folder for renewed certificates, if this process renews its own.
    renewed: Option<PathBuf>,
    current: RwLock<Arc<Loaded>>,
    revocations: RwLock<Arc<Revocations>>,
    /// Counts the changes of `current` and `revocations`.
    generation: AtomicU64,
    /// What [`Credentials::link`] uses instead of TLS over TCP.
    pub(crate) network: Option<Arc<dyn Network>>,
    second_ips: Arc<SecondIps>,
    pub(crate) callers: VerifiedPeers,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    fn new(configured: &TlsFiles, renewed: Option<PathBuf>, loaded: Loaded) -> Self {
        Self {
            identity: loaded.identity.clone(),
            configured: configured.clone(),
            renewed,
            current: RwLock::new(Arc::new(loaded)),
            revocations: RwLock::default(),
            generation: AtomicU64::new(0),
            network: None,
            second_ips: Arc::default(),
            callers: VerifiedPeers::default(),
        }
    }

    /// The same certificate and key, for a process that calls others over `network`.
    pub fn on_network(&self, network: Arc<dyn Network>) -> Self {
        Self {
            identity: self.identity.clone(),
            configured: self.configured.clone(),
            renewed: self.renewed.clone(),
            current: RwLock::new(self.current()),
            revocations: RwLock::default(),
            generation: AtomicU64::new(0),
            network: Some(network),
            second_ips: Arc::default(),
            callers: VerifiedPeers::default(),
        }
    }

    /// The second addresses of the peers that this process calls, for [`crate::TwoLinks`].
    pub fn second_ips(&self) -> &Arc<SecondIps> {
        &self.second_ips
    }

    /// The parts of the certificate by which it can be revoked.
    pub fn certificate(&self) -> Arc<CertificateInfo> {
        self.current().peer.certificate.clone()
    }

    /// See [`Credentials::set_revocations`].
    pub fn revocations(&self) -> Arc<Revocations> {
        self.revocations
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// From now on no server with one of these certificates is called.
    pub fn set_revocations(&self, revocations: Revocations) {
        *self.revocations.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(revocations);
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// Loads and checks the files: only their owner can read the key, it belongs to the certificate, and the certificate was
    /// issued by the CA, is valid now and belongs to the cluster `expected_cluster`.
    pub fn load(files: &TlsFiles, expected_cluster: &str) -> Result<Self, PkiError> {
        install_provider();
        Ok(Self::new(files, None, Loaded::load(files, expected_cluster)?))
    }

    /// Like [`Credentials::load`], from the configured files or from the folder `renewed`, whichever certificate was issued
    /// last.
    pub fn load_newest(
        configured: &TlsFiles,
        renewed: &Path,
        expected_cluster: &str,
    ) -> Result<Self, PkiError> {
        install_provider();
        let loaded = renewal::newest(configured, Some(renewed), expected_cluster)?;
        Ok(Self::new(configured, Some(renewed.to_owned()), loaded))
    }

    /// Like [`Credentials::load`], from open files: CA, certificate and key. `files` has their paths.
    pub fn read(files: &TlsFiles, opened: &[File; 3], expected_cluster: &str) -> Result<Self, PkiError> {
        install_provider();
        Ok(Self::new(
            files,
            None,
            Loaded::read(files, opened, expected_cluster)?,
        ))
    }

    pub(crate) fn current(&self) -> Arc<Loaded> {
        self.current
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Checks the files for a newer certificate and loads it; returns whether there was one. Unusable files change nothing.
    pub fn refresh(&self) -> Result<bool, PkiError> {
        let found = renewal::newest(&self.configured, self.renewed.as_deref(), &self.identity.cluster)?;
        if found.identity != self.identity {
            return Err(PkiError::Denied(format!(
                "{} now belongs to {}, expected {}",
                found.files.cert.display(),
                found.identity,
                self.identity
            )));
        }
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        if found.says_the_same(&current) {
            return Ok(false);
        }
        *current = Arc::new(found);
        self.generation.fetch_add(1, Ordering::SeqCst);
        Ok(true)
    }

    /// Whether to renew: two thirds of the validity have passed, or the certificate was not issued by the CA with the key id
    /// `authority`.
    pub fn is_due(&self, authority: &[u8]) -> bool {
        self.current().authority != authority || self.is_old()
    }

    /// Whether two thirds of the validity have passed.
    pub fn is_old(&self) -> bool {
        let current = self.current();
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let now_s = now.map_or(0, |now| now.as_secs());
        is_old(current.valid_from_s, current.valid_until.own_s, now_s)
    }

    /// Stores the certificate that the cluster issued for `request`, and uses it from now on.
    pub fn renew(
        &self,
        request: &renewal::SigningRequest,
        certificate: &str,
        authorities: &str,
    ) -> Result<(), PkiError> {
        let Some(folder) = &self.renewed else {
            return Err(PkiError::Certificate("nothing is renewed here".to_owned()));
        };
        renewal::keep(folder, request, certificate, authorities, &self.identity)?;
        self.refresh().map(drop)
    }

    /// Whether a certificate by `ca` is accepted here, and thus by every peer with the same CAs.
    pub fn believes(&self, ca: &ClusterCa) -> Result<(), PkiError> {
        let issued = ca.issue(IdentityKind::Controller, "test")?;
        let chain = certificates(Path::new("certificate"), issued.cert_pem.as_bytes())?;
        identity_of(&chain, &self.identity.cluster)?;
        let verified = self
            .current()
            .verifier
            .verify_client_cert(&chain[0], &chain[1..], UnixTime::now());
        verified.map(drop).map_err(|error| {
            PkiError::Denied(format!(
                "the authority is not this cluster's, nor one that follows it: {error}"
            ))
        })?;
        check_descent(&chain, self.revocations().anchor.as_ref()).map_err(|_| {
            PkiError::Denied("the authority was revoked; use the current one or a successor of it".to_owned())
        })
    }

    /// The identity in the certificate.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The current files.
    pub fn files(&self) -> TlsFiles {
        self.current().files.clone()
    }

    /// Paths that always lead to the newest files, for programs that read them much later.
    pub fn lasting_files(&self) -> TlsFiles {
        let files = self.files();
        match &self.renewed {
            Some(folder) if files != self.configured => renewal::lasting(folder),
            _ => files,
        }
    }

    /// When they expire.
    pub fn valid_until(&self) -> Validity {
        self.current().valid_until
    }

    /// Settings of a gRPC server that requires client certificates of this cluster. They do not follow renewals: see
    /// [`crate::Incoming::secured`].
    pub fn tonic_server(&self) -> ServerTlsConfig {
        let current = self.current();
        ServerTlsConfig::new()
            .identity(identity_in(&current))
            .client_ca_root(Certificate::from_pem(&current.ca_pem))
            .timeout(HANDSHAKE_TIMEOUT)
    }

    /// Settings of a gRPC client that calls `dns_name` ([`crate::controller_dns`], [`crate::host_dns`]). They do not follow
    /// renewals: see [`Credentials::channel`].
    pub fn tonic_client(&self, dns_name: &str) -> ClientTlsConfig {
        let current = self.current();
        ClientTlsConfig::new()
            .domain_name(dns_name)
            .ca_certificate(Certificate::from_pem(&current.ca_pem))
            .identity(identity_in(&current))
            .timeout(HANDSHAKE_TIMEOUT)
    }

    /// TLS 1.3 settings of a server outside gRPC; requires client certificates of this cluster.
    pub fn rustls_server(&self) -> Arc<ServerConfig> {
        self.current().server.clone()
    }

    /// TLS 1.3 settings of a client outside gRPC.
    pub fn rustls_client(&self) -> Arc<ClientConfig> {
        self.current().client.clone()
    }

    pub(crate) fn grpc_server(&self) -> Arc<ServerConfig> {
        self.current().grpc_server.clone()
    }

    pub(crate) fn join_server(&self) -> Option<Arc<ServerConfig>> {
        self.current().join_server().map(Arc::new)
    }

    pub(crate) fn grpc_client(&self) -> Arc<ClientConfig> {
        self.current().grpc_client.clone()
    }
}

fn identity_in(loaded: &Loaded) -> tonic::transport::Identity {
    tonic::transport::Identity::from_pem(&loaded.cert_pem, &loaded.key_pem)
}

/// Whether two thirds of the validity have passed.
pub(crate) fn is_old(from_s: u64, until_s: u64, now_s: u64) -> bool {
    now_s >= from_s.saturating_add(until_s.saturating_sub(from_s) / 3 * 2)
}

/// The identity of the caller of `req`; fails with `denied` if it does not belong to `cluster`.
pub fn peer_identity<T>(req: &tonic::Request<T>, cluster: &str) -> Result<Identity, tonic::Status> {
    Ok(Arc::unwrap_or_clone(
        VerifiedPeer::of_request(req, cluster)?.identity,
    ))
}

/// Returns `denied` if `error` was caused by a certificate problem in a TLS handshake, else `None`. Transports hide the cause
/// deep in a chain that starts with "transport error", but users need to see it.
pub fn tls_fault(error: &(dyn Error + 'static)) -> Option<ApiError> {
    let mut next = Some(error);
    for _ in 0..SOURCES_MAX {
        let error = next?;
        if let Some(fault) = error.downcast_ref::<rustls::Error>().and_then(handshake_fault) {
            return Some(fault);
        }
        if let Some(revoked) = error.downcast_ref::<ApiError>() {
            return Some(revoked.clone());
        }
        // An `io::Error` does not report the error that it wraps as its source.
        let inner = error
            .downcast_ref::<std::io::Error>()
            .and_then(std::io::Error::get_ref);
        next = match inner {
            Some(inner) => Some(inner as &(dyn Error + 'static)),
            None => error.source(),
        };
    }
    None
}

fn handshake_fault(error: &rustls::Error) -> Option<ApiError> {
    use rustls::Error::{AlertReceived, InvalidCertificate, NoCertificatesPresented};
    let what = match error {
        InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "the server's certificate was not issued by this cluster's CA: it is of another cluster"
                .to_owned()
        }
        InvalidCertificate(CertificateError::Other(why)) => {
            format!("the server's certificate is not the one expected: {why}")
        }
        InvalidCertificate(why) => format!("the server's certificate is not the one expected: {why}"),
        AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
            "the server refused this certificate, which its CA did not issue; use one of the server's cluster"
                .to_owned()
        }
        AlertReceived(
            alert @ (AlertDescription::BadCertificate
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateUnknown
            | AlertDescription::CertificateRequired
            | AlertDescription::AccessDenied
            | AlertDescription::UnsupportedCertificate),
        ) => format!("the server refused our certificate: {alert:?}"),
        NoCertificatesPresented => {
            "the peer presented no certificate, expected one of this cluster".to_owned()
        }
        _ => return None,
    };
    Some(ApiError::new(Code::Denied, what))
}

#[cfg(test)]
mod tests {
    use super::is_old;

    #[test]
    fn a_certificate_is_renewed_when_two_thirds_of_its_time_are_over() {
        assert!(!is_old(1_000, 1_300, 1_199));
        assert!(is_old(1_000, 1_300, 1_200));
        assert!(!is_old(1_000, 1_300, 0));
    }
}
