//! Applies the cluster's revocations ([`drover_proto::revocation`]) to certificate chains that TLS has accepted.

use drover_proto::ApiError;
use drover_proto::v1::{Revocations, TrustAnchor};
use rustls_pki_types::CertificateDer;

use crate::files::certificates;
use crate::identity::key_id_of;
use crate::{Credentials, VerifiedPeer, check_descent};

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
        self.callers
            .admit(request, &self.identity().cluster, &self.revocations())
    }
}
