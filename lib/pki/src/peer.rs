//! What a certificate chain says about its holder, and whether it descends from a CA.

use std::path::Path;
use std::sync::Arc;

use drover_proto::revocation::{CONTROLLER, KEY};
use drover_proto::v1::{CertificateInfo, TrustAnchor};
use drover_proto::{ApiError, Code};
use ring::digest::{SHA256, digest};
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::oid_registry::OID_X509_DESCRIPTION;

use crate::ca::{CLOCK_SKEW, ISSUED_AT};
use crate::files::certificates;
use crate::identity::{issuer_key_id_of, seconds};
use crate::{Identity, IdentityKind, PkiError, identity_of};

/// Certificates of a chain that are read; TLS accepts no longer path.
const CHAIN_MAX: usize = 8;
/// Longest key id. Peers choose the rest of their chain, and controllers forward its ids.
pub const KEY_ID_BYTES_MAX: usize = 32;
/// Bytes of the hash that names a key. A hash of the certificate would not do: its holder can alter an ECDSA signature.
const KEY_HASH_BYTES: usize = 16;

/// What a [`crate::Network`] has verified of a caller's certificate. Only the server's own process can add it to a request.
#[derive(Clone, Debug)]
pub struct VerifiedPeer {
    /// Whom it belongs to.
    pub identity: Arc<Identity>,
    /// The parts by which it can be revoked.
    pub certificate: Arc<CertificateInfo>,
}

impl VerifiedPeer {
    /// Reads a chain that TLS has verified.
    pub(crate) fn of_chain(chain: &[CertificateDer<'_>], cluster: &str) -> Result<Self, PkiError> {
        let identity = identity_of(chain, cluster)?;
        let (_, own) = x509_parser::parse_x509_certificate(&chain[0])
            .map_err(|error| PkiError::Certificate(error.to_string()))?;
        let authorities = chain.iter().take(CHAIN_MAX).filter_map(issuer_key_id_of);
        let dated_s = seconds(&chain[0])
            .0
            .saturating_add_signed(CLOCK_SKEW.whole_seconds());
        let stated_s = own
            .subject()
            .iter_by_oid(&OID_X509_DESCRIPTION)
            .find_map(|text| text.as_str().ok()?.strip_prefix(ISSUED_AT)?.parse::<u64>().ok());
        let mut certificate = CertificateInfo {
            owner: format!("{}/{}", identity.kind, identity.name),
            issued_s: stated_s.unwrap_or(dated_s),
            authorities: authorities.filter(|id| id.len() <= KEY_ID_BYTES_MAX).collect(),
            ..CertificateInfo::default()
        };
        if matches!(identity.kind, IdentityKind::User | IdentityKind::Monitor) {
            let hash = digest(&SHA256, own.public_key().raw);
            let digits = hash.as_ref()[..KEY_HASH_BYTES]
                .iter()
                .map(|byte| format!("{byte:02x}"));
            certificate.key = format!("{KEY}{}", digits.collect::<String>());
        }
        if let Some(Ok(name)) = own
            .subject()
            .iter_organizational_unit()
            .next()
            .map(|unit| unit.as_str())
        {
            certificate.machine = format!("{CONTROLLER}{name}");
        }
        Ok(Self {
            identity: Arc::new(identity),
            certificate: Arc::new(certificate),
        })
    }

    /// The caller of `request`; fails with `denied` if it does not belong to `cluster`.
    pub fn of_request<T>(request: &tonic::Request<T>, cluster: &str) -> Result<Self, ApiError> {
        match request.extensions().get::<Self>() {
            Some(peer) if peer.identity.cluster == cluster => Ok(peer.clone()),
            _ => Ok(Self::of_chain(
                &request.peer_certs().unwrap_or_default(),
                cluster,
            )?),
        }
    }
}

/// Reads a certificate of `cluster` in PEM, without verifying it.
pub fn certificate_info(pem: &str, cluster: &str) -> Result<CertificateInfo, PkiError> {
    let chain = certificates(Path::new("certificate"), pem.as_bytes())?;
    Ok(Arc::unwrap_or_clone(
        VerifiedPeer::of_chain(&chain, cluster)?.certificate,
    ))
}

/// Refuses a chain that no signatures link to the anchor. The holder of a revoked CA's key can name any issuer.
pub fn check_descent(chain: &[CertificateDer<'_>], anchor: Option<&TrustAnchor>) -> Result<(), ApiError> {
    let Some(anchor) = anchor else { return Ok(()) };
    let verify = || -> Result<(), Box<dyn std::error::Error>> {
        let (own, others) = chain.split_first().ok_or("no certificate")?;
        let mut roots = RootCertStore::empty();
        roots.add(anchor.certificate.as_slice().into())?;
        let verifier = WebPkiClientVerifier::builder(Arc::new(roots)).build()?;
        verifier.verify_client_cert(own, others, UnixTime::now())?;
        Ok(())
    };
    verify().map_err(|error| {
        let message = format!(
            "earlier CAs were revoked, and the certificate is not valid under the current one: {error}"
        );
        ApiError::new(Code::Denied, message)
    })
}
