//! Applies the cluster's revocations ([`drover_proto::revocation`]) to certificate chains that TLS has accepted.

use std::path::Path;
use std::sync::Arc;

use drover_proto::revocation::{CONTROLLER, KEY};
use drover_proto::v1::{CertificateInfo, Revocations, TrustAnchor};
use drover_proto::{ApiError, Code};
use ring::digest::{SHA256, digest};
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::ca::CLOCK_SKEW;
use crate::identity::{issuer_key_id_of, key_id_of};
use crate::loaded::{certificates, seconds};
use crate::{Credentials, IdentityKind, PkiError, VerifiedPeer, identity_of};

/// Certificates of a chain that are read; TLS accepts no longer path.
const CHAIN_MAX: usize = 8;
/// Longest key id. Peers choose the rest of their chain, and controllers forward its ids.
pub const KEY_ID_BYTES_MAX: usize = 32;
/// Bytes of the hash that names a key. A hash of the certificate would not do: its holder can alter an ECDSA signature.
const KEY_HASH_BYTES: usize = 16;

impl VerifiedPeer {
    /// Reads a chain that TLS has verified.
    pub(crate) fn of_chain(chain: &[CertificateDer<'_>], cluster: &str) -> Result<Self, PkiError> {
        let identity = identity_of(chain, cluster)?;
        let (_, own) = x509_parser::parse_x509_certificate(&chain[0])
            .map_err(|error| PkiError::Certificate(error.to_string()))?;
        let authorities = chain.iter().take(CHAIN_MAX).filter_map(issuer_key_id_of);
        let mut certificate = CertificateInfo {
            owner: format!("{}/{}", identity.kind, identity.name),
            issued_s: seconds(&chain[0])
                .0
                .saturating_add_signed(CLOCK_SKEW.whole_seconds()),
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

impl Credentials {
    /// The CA that has issued this process's certificate, if it has replaced another one and `ca.pem` contains it.
    pub fn successor_ca(&self) -> Option<TrustAnchor> {
        let current = self.current();
        let [issuer, _, ..] = current.peer.certificate.authorities.as_slice() else {
            return None;
        };
        let known = certificates(&current.files.ca, &current.ca_pem).ok()?;
        let found = known.iter().find(|ca| key_id_of(ca).as_ref() == Some(issuer))?;
        Some(TrustAnchor {
            key_id: issuer.clone(),
            certificate: found.to_vec(),
        })
    }

    /// Refuses a chain that [`Credentials::set_revocations`] covers.
    pub(crate) fn check_chain(&self, chain: &[CertificateDer<'_>]) -> Result<(), ApiError> {
        let revocations = self.revocations();
        if *revocations == Revocations::default() {
            return Ok(());
        }
        revocations.check(&VerifiedPeer::of_chain(chain, &self.identity().cluster)?.certificate)?;
        check_descent(chain, revocations.anchor.as_ref())
    }

    /// The caller of `request`, unless [`Credentials::set_revocations`] covers it.
    pub fn unrevoked_caller<T>(&self, request: &tonic::Request<T>) -> Result<VerifiedPeer, ApiError> {
        let (peer, revocations) = (
            VerifiedPeer::of_request(request, &self.identity().cluster)?,
            self.revocations(),
        );
        revocations.check(&peer.certificate)?;
        if let Some(chain) = request.peer_certs() {
            check_descent(&chain, revocations.anchor.as_ref())?;
        }
        Ok(peer)
    }
}
