//! The certificate authority, if the controllers have it: the leader issues certificates for hosts and for root on
//! controllers' machines, and each controller renews its own (`crate::certificate`).

use drover_pki::{ClusterCa, Credentials, IdentityKind};
use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action;
use drover_proto::v1::{
    AdminCertificate, Authority, Cluster, IssueAdminCertificateRequest, RenewCertificateRequest,
    RenewCertificateResponse, SetAuthorityRequest,
};
use drover_proto::{ApiError, Code};
use drover_state::State;
use drover_state::levels::REVOCATIONS;

use crate::api::agents::identity::{is_known_as, known_host};
use crate::api::calls::actions::Asked;
use crate::api::calls::on_leader::Call;
use crate::api::calls::shown::cluster;

/// The user in the certificate with which root uses `ctl` on a controller's machine.
pub(crate) const ADMIN: &str = "admin";

/// Loads the stored CA if this controller trusts it. A restored backup may contain a different CA.
pub(crate) fn believed(authority: &Authority, credentials: &Credentials) -> Result<ClusterCa, ApiError> {
    let ca = ClusterCa::from_pem(&authority.certificate, &authority.chain, &authority.key)?;
    credentials.believes(&ca)?;
    Ok(ca)
}

pub(crate) async fn set(call: Call, asked: SetAuthorityRequest) -> Result<Cluster, ApiError> {
    let given = asked.authority.unwrap_or_default();
    let named = |mut fault: ApiError| {
        // Malformed PEM is an internal error only in the controller's own files.
        if fault.code == Code::Internal {
            fault.code = Code::InvalidArgument;
        }
        fault.field("authority")
    };
    let ca = believed(&given, &call.api.credentials).map_err(named)?;
    let authority = Authority {
        key_id: ca.key_id()?,
        ..given
    };
    let command = SetAuthorityRequest {
        request_id: String::new(),
        authority: Some(authority),
    };
    call.propose(&asked.request_id, Kind::SetAuthority(command))
        .await?;
    Ok(cluster(&call.api, false))
}

/// Issues root's admin certificate. Only controllers may call this ([`crate::api::auth::access`]).
pub(crate) async fn issue_admin(
    call: Call,
    asked: IssueAdminCertificateRequest,
) -> Result<AdminCertificate, ApiError> {
    call.linearize().await?;
    let name = &call.caller.identity.name;
    if !call.api.consensus.peers().iter().any(|peer| peer.name == *name) {
        let message = format!("{name} is not a controller of this cluster any more; use ctl on one that is");
        return Err(ApiError::new(Code::Denied, message));
    }
    let ca = call.api.issuer()?;
    let certificate = ca
        .sign_for_root(ADMIN, name, &asked.signing_request)
        .map_err(|error| ApiError::new(Code::InvalidArgument, error.to_string()).field("signing_request"))?;
    // Record the certificate in the audit log before returning it.
    if call.api.consensus.read(State::feature_level) >= REVOCATIONS {
        let action = Action::IssueAdminCertificate(ADMIN.to_owned());
        Asked::new(&call, String::new(), action)
            .record(&Ok(Vec::new()))
            .await?;
    }
    tracing::info!(controller = name, "root has a new certificate");
    Ok(AdminCertificate {
        certificate,
        authorities: ca.cert_pem().to_owned(),
    })
}

pub(crate) async fn renew(
    call: Call,
    asked: RenewCertificateRequest,
) -> Result<RenewCertificateResponse, ApiError> {
    call.caller.check_speaks_for(&asked.host)?;
    call.linearize().await?;
    known_host(&call, &asked.host)?;
    let authority = call.api.consensus.read(|state| {
        is_known_as(state, &asked.host, &asked.boot_id, &asked.installation)?;
        let none = || {
            let message = "certificates are renewed manually: the controllers do not have the authority";
            ApiError::new(Code::Denied, message)
        };
        state.authority().cloned().ok_or_else(none)
    })?;
    let ca = call.api.issuer()?;
    let certificate = ca
        .sign(IdentityKind::Host, &asked.host, &asked.signing_request)
        .map_err(|error| ApiError::new(Code::InvalidArgument, error.to_string()).field("signing_request"))?;
    tracing::info!(host = asked.host, "has a new certificate");
    Ok(RenewCertificateResponse {
        certificate,
        authorities: authority.certificate,
    })
}
