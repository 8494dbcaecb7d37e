//! Identifies the caller of a request (docs/guides/security.md). Permissions are checked in [`super::access`].
//!
//! ```text
//!   certificate ─────────────┐
//!   token, cookie ─ authenticate ─ extension ─┬─ Caller ─ this controller answers
//!                                             └─ metadata ─ the leader, which checks token and roles again
//! ```
//!
//! A controller that forwards a call puts the original caller in the metadata `drover-caller`, and the caller's details
//! in further keys. Only controllers may do so. The identity kind is checked again here, so that a bug in one
//! controller does not affect the others.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use drover_pki::{Identity, IdentityKind, VerifiedPeer};
use drover_proto::v1::CertificateInfo;
use drover_proto::{ApiError, Code, OPERATION_KEY};
use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Extensions, Request, Status};

use crate::api::calls::dry_run::DryRun;

/// Metadata: the URI of the identity on whose behalf a controller forwards a call.
pub(crate) const CALLER_KEY: &str = "drover-caller";
/// Metadata: the call was already forwarded and must not be forwarded again.
pub(crate) const FORWARDED_KEY: &str = "drover-forwarded";
/// Metadata: the id of the token that the caller presented.
const TOKEN_KEY: &str = "drover-token";
/// Metadata: the IP address that the caller's request came from.
const FROM_KEY: &str = "drover-from";
/// Metadata: when the certificate of the calling host was issued, Unix seconds.
const ISSUED_KEY: &str = "drover-issued";
/// Metadata: the caller's `CertificateInfo`, which the leader checks against its possibly newer revocation list.
const CERTIFICATE_KEY: &str = "drover-certificate-bin";
/// Metadata: the revision that the object must still have.
const IF_MATCH_KEY: &str = "drover-if-match";

/// Maximum length of an operation ID, in bytes. The ID is written to the log.
const OPERATION_BYTES_MAX: usize = 32;

/// A gRPC service and its callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    /// The service for users and other controllers.
    Controller,
    /// The service for hosts. Each host may act only for itself.
    Fleet,
}

/// The caller of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    /// The peer, the token's user, or the caller that a forwarding controller names.
    pub(crate) identity: Identity,
    /// ID of the caller's token; `None` if the caller used a certificate.
    pub(crate) token: Option<String>,
    /// The caller's certificate.
    pub(crate) certificate: Option<Arc<CertificateInfo>>,
    /// The address that the request came from, if known.
    pub(crate) from: Option<IpAddr>,
    /// When the certificate of a host was issued, Unix seconds.
    pub(crate) issued_s: Option<u64>,
    /// The revision that the object must still have, or the change is refused.
    pub(crate) if_match: Option<String>,
    /// The ID of the operation of which the call is a part.
    pub(crate) operation: Option<String>,
    /// Whether a controller has already forwarded the call.
    pub(crate) forwarded: bool,
    /// Set if the change is only a dry run. It never travels as metadata, which an older leader would ignore.
    pub(crate) dry_run: Option<DryRun>,
}

impl Caller {
    /// Creates an authenticated caller that has only an identity.
    pub(crate) fn new(identity: Identity) -> Self {
        Self {
            identity,
            token: None,
            certificate: None,
            from: None,
            issued_s: None,
            if_match: None,
            operation: None,
            forwarded: false,
            dry_run: None,
        }
    }

    /// Wraps `message` in a request of this caller, for a handler in this process.
    pub(crate) fn request<T>(self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self);
        request
    }

    /// Identifies the caller of `request`, and checks that its identity kind may use `service`.
    pub(crate) fn from_request<T>(
        request: &Request<T>,
        cluster: &str,
        service: Service,
    ) -> Result<Self, Status> {
        let peer = || VerifiedPeer::of_request(request, cluster);
        let (metadata, extensions) = (request.metadata(), request.extensions());
        Self::from_parts(metadata, extensions, &peer, &|| request.remote_addr(), service)
    }

    /// The non-generic part of `from_request`, compiled once instead of once per method.
    fn from_parts(
        metadata: &MetadataMap,
        extensions: &Extensions,
        verify_peer: &dyn Fn() -> Result<VerifiedPeer, ApiError>,
        remote_addr: &dyn Fn() -> Option<SocketAddr>,
        service: Service,
    ) -> Result<Self, Status> {
        // Only this process can add the extension, after it has verified a token or certificate.
        if let Some(known) = extensions.get::<Self>() {
            known.check_service(service)?;
            return Ok(known.clone().with_operation(metadata)?);
        }
        let VerifiedPeer {
            identity,
            certificate,
        } = verify_peer()?;
        let is_host = identity.kind == IdentityKind::Host;
        let peer = Self {
            issued_s: is_host.then_some(certificate.issued_s),
            certificate: Some(certificate),
            from: remote_addr().map(|addr| addr.ip().to_canonical()),
            ..Self::new(Arc::unwrap_or_clone(identity))
        };
        let caller = named(peer, metadata)?;
        caller.check_service(service)?;
        Ok(caller.with_operation(metadata)?)
    }

    /// Reads the operation ID from the metadata of a user's call, unless it is already set.
    fn with_operation(mut self, metadata: &MetadataMap) -> Result<Self, ApiError> {
        let named = metadata.get(OPERATION_KEY).filter(|value| !value.is_empty());
        if let Some(value) =
            named.filter(|_| self.operation.is_none() && self.identity.kind == IdentityKind::User)
        {
            self.operation = Some(value.to_str().unwrap_or_default().to_owned());
        }
        match &self.operation {
            Some(id) if !(1..=OPERATION_BYTES_MAX).contains(&id.len()) => {
                let message = format!("{OPERATION_KEY} must be the ID of an operation, such as o7");
                Err(ApiError::new(Code::InvalidArgument, message))
            }
            _ => Ok(self),
        }
    }

    /// The metadata with which the call is forwarded.
    ///
    /// # Errors
    /// A value is not valid as metadata. Omitting it could change the effect of the call.
    pub(crate) fn metadata(&self) -> Result<MetadataMap, ApiError> {
        let mut metadata = MetadataMap::new();
        metadata.insert(FORWARDED_KEY, MetadataValue::from_static("1"));
        let from = self.from.map(|from| from.to_string());
        let values = [
            (CALLER_KEY, Some(self.identity.to_string())),
            (TOKEN_KEY, self.token.clone()),
            (FROM_KEY, from),
            (ISSUED_KEY, self.issued_s.map(|issued_s| issued_s.to_string())),
            (IF_MATCH_KEY, self.if_match.clone()),
            (OPERATION_KEY, self.operation.clone()),
        ];
        for (key, value) in values {
            let Some(value) = value else { continue };
            let value = MetadataValue::try_from(value).map_err(|_| {
                let message = format!("{key} has characters other than printable ASCII");
                ApiError::new(Code::InvalidArgument, message)
            })?;
            metadata.insert(key, value);
        }
        if let Some(certificate) = &self.certificate {
            metadata.insert_bin(
                CERTIFICATE_KEY,
                MetadataValue::from_bytes(&certificate.encode_to_vec()),
            );
        }
        Ok(metadata)
    }

    /// Whether a call with this metadata claims to be forwarded.
    pub(crate) fn is_forwarded(metadata: &MetadataMap) -> bool {
        metadata.contains_key(FORWARDED_KEY)
    }

    /// The caller's name in the log: "user/admin".
    pub(crate) fn audit_name(&self) -> String {
        format!("{}/{}", self.identity.kind, self.identity.name)
    }

    /// Rejects a host that acts on behalf of another host.
    pub(crate) fn check_speaks_for(&self, host: &str) -> Result<(), ApiError> {
        if self.identity.kind != IdentityKind::Host || self.identity.name == host {
            return Ok(());
        }
        let message = format!(
            "{} acts for host {host:?}; a host may only act for itself",
            self.identity
        );
        Err(ApiError::new(Code::Denied, message).field("host"))
    }

    fn check_service(&self, service: Service) -> Result<(), ApiError> {
        let Self { identity, .. } = self;
        let allowed = match service {
            Service::Controller => matches!(identity.kind, IdentityKind::User | IdentityKind::Controller),
            Service::Fleet => matches!(identity.kind, IdentityKind::Host | IdentityKind::Controller),
        };
        if allowed {
            return Ok(());
        }
        let message = match service {
            Service::Controller => format!("{identity} may not use the service Controller; users may"),
            Service::Fleet => format!("{identity} may not use the service Fleet; hosts may"),
        };
        Err(ApiError::new(Code::Denied, message))
    }
}

/// The caller that a forwarding controller names; otherwise the peer itself.
fn named(peer: Caller, metadata: &MetadataMap) -> Result<Caller, ApiError> {
    if peer.identity.kind != IdentityKind::Controller {
        return Ok(peer);
    }
    let text = |key: &str| {
        let value = metadata.get(key).map(|value| value.to_str());
        value
            .transpose()
            .map_err(|_| denied(format!("{key} must be printable ASCII")))
    };
    let Some(uri) = text(CALLER_KEY)? else {
        let forwarded = Caller::is_forwarded(metadata);
        return Ok(Caller { forwarded, ..peer });
    };
    let identity: Identity = uri.parse().map_err(|_| {
        denied(format!(
            "{CALLER_KEY} must be the URI of an identity, got {uri:?}"
        ))
    })?;
    if identity.cluster != peer.identity.cluster {
        let message = format!("{identity} belongs to another cluster than {}", peer.identity);
        return Err(denied(message));
    }
    let from = text(FROM_KEY)?.map(str::parse).transpose();
    let certificate = metadata.get_bin(CERTIFICATE_KEY).map(|value| {
        let decoded = value
            .to_bytes()
            .ok()
            .and_then(|bytes| CertificateInfo::decode(bytes).ok());
        decoded.ok_or_else(|| denied(format!("{CERTIFICATE_KEY} must be a CertificateInfo")))
    });
    Ok(Caller {
        identity,
        certificate: certificate.transpose()?.map(Arc::new),
        token: text(TOKEN_KEY)?.map(str::to_owned),
        from: from.map_err(|_| denied(format!("{FROM_KEY} must be an IP address")))?,
        issued_s: text(ISSUED_KEY)?.map(|issued_s| issued_s.parse().unwrap_or_default()),
        if_match: text(IF_MATCH_KEY)?.map(str::to_owned),
        // Users send the operation ID themselves, so `from_request` reads it for every caller.
        operation: None,
        forwarded: true,
        dry_run: None,
    })
}

fn denied(message: String) -> ApiError {
    ApiError::new(Code::Denied, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(kind: IdentityKind, name: &str) -> Caller {
        Caller::new(Identity {
            cluster: "dev".into(),
            kind,
            name: name.into(),
        })
    }

    #[test]
    fn each_service_accepts_only_its_identity_kinds() {
        let ask = |kind, service| {
            let checked = caller(kind, "x").check_service(service);
            checked.map_err(|fault| fault.code)
        };
        assert_eq!(ask(IdentityKind::User, Service::Controller), Ok(()));
        assert_eq!(ask(IdentityKind::Controller, Service::Controller), Ok(()));
        assert_eq!(ask(IdentityKind::Host, Service::Controller), Err(Code::Denied));
        assert_eq!(ask(IdentityKind::Monitor, Service::Controller), Err(Code::Denied));
        assert_eq!(ask(IdentityKind::Host, Service::Fleet), Ok(()));
        assert_eq!(ask(IdentityKind::User, Service::Fleet), Err(Code::Denied));
    }

    #[test]
    fn only_controllers_are_trusted_to_forward_a_caller() {
        let forwarded = Caller {
            token: Some("t1".into()),
            from: Some("192.0.2.7".parse().unwrap()),
            if_match: Some("d1".into()),
            ..caller(IdentityKind::User, "ada")
        };
        let metadata = forwarded.metadata().unwrap();
        let by_controller = named(caller(IdentityKind::Controller, "c1"), &metadata);
        let expected = Caller {
            forwarded: true,
            ..forwarded
        };
        assert_eq!(by_controller, Ok(expected));
        let host = caller(IdentityKind::Host, "host2");
        assert_eq!(named(host.clone(), &metadata), Ok(host));

        for (key, value) in [
            (CALLER_KEY, "drover://other/user/ada"),
            (CALLER_KEY, "ada"),
            (FROM_KEY, "here"),
        ] {
            let mut wrong = metadata.clone();
            wrong.insert(key, value.parse().unwrap());
            let refused = named(caller(IdentityKind::Controller, "c1"), &wrong).unwrap_err();
            assert_eq!(refused.code, Code::Denied, "{key}: {value}");
        }
    }

    #[test]
    fn change_is_rejected_if_its_revision_cannot_be_forwarded() {
        let asked = Caller {
            if_match: Some("d\n1".into()),
            ..caller(IdentityKind::User, "ada")
        };
        assert_eq!(asked.metadata().unwrap_err().code, Code::InvalidArgument);
    }

    #[test]
    fn host_may_act_only_for_itself() {
        let host = caller(IdentityKind::Host, "host1");
        assert!(host.check_speaks_for("host1").is_ok());
        assert_eq!(host.check_speaks_for("host2").unwrap_err().code, Code::Denied);
    }
}
