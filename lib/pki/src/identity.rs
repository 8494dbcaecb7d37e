//! Identities in certificates.

use std::fmt;
use std::str::FromStr;

use rustls_pki_types::CertificateDer;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::PkiError;

/// Longest cluster id or name: a DNS label (RFC 1035 §2.3.4).
const NAME_LEN_MAX: usize = 63;
/// The start of every identity's URI.
const SCHEME: &str = "drover://";
/// A DNS name in the certificate of every controller.
const ANY_CONTROLLER: &str = "controller.drover";

/// What an identity stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum IdentityKind {
    /// A member of the controllers' Raft group.
    Controller,
    /// A host: the agent and its VMMs.
    Host,
    /// A person or script.
    User,
    /// A monitoring system, which may only read metrics.
    Monitor,
}

impl IdentityKind {
    /// The kind as it appears in an identity.
    pub fn as_str(self) -> &'static str {
        match self {
            IdentityKind::Controller => "controller",
            IdentityKind::Host => "host",
            IdentityKind::User => "user",
            IdentityKind::Monitor => "monitor",
        }
    }
}

impl fmt::Display for IdentityKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for IdentityKind {
    type Err = PkiError;

    fn from_str(text: &str) -> Result<Self, PkiError> {
        [
            IdentityKind::Controller,
            IdentityKind::Host,
            IdentityKind::User,
            IdentityKind::Monitor,
        ]
        .into_iter()
        .find(|kind| kind.as_str() == text)
        .ok_or_else(|| PkiError::NoIdentity(text.to_owned()))
    }
}

/// Whom a certificate belongs to: `drover://<cluster>/<kind>/<name>`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Identity {
    /// The cluster's id.
    pub cluster: String,
    /// What the identity stands for.
    pub kind: IdentityKind,
    /// Its name, unique within its kind.
    pub name: String,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}/{}", self.cluster, self.kind, self.name)
    }
}

impl FromStr for Identity {
    type Err = PkiError;

    fn from_str(text: &str) -> Result<Self, PkiError> {
        let no_identity = || PkiError::NoIdentity(text.to_owned());
        let rest = text.strip_prefix(SCHEME).ok_or_else(no_identity)?;
        let mut parts = rest.split('/');
        let (Some(cluster), Some(kind), Some(name), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(no_identity());
        };
        let kind = kind.parse().map_err(|_| no_identity())?;
        check_name("cluster", cluster)?;
        check_name("name", name)?;
        Ok(Identity {
            cluster: cluster.to_owned(),
            kind,
            name: name.to_owned(),
        })
    }
}

/// Checks that a name is a DNS label in lower case.
pub(crate) fn check_name(field: &'static str, value: &str) -> Result<(), PkiError> {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let fits = (1..=NAME_LEN_MAX).contains(&value.len())
        && value.bytes().all(allowed)
        && !value.starts_with('-')
        && !value.ends_with('-');
    if fits {
        Ok(())
    } else {
        Err(PkiError::Name {
            field,
            value: value.to_owned(),
        })
    }
}

/// The DNS name of one controller, or the one that all controllers share.
pub fn controller_dns(name: Option<&str>) -> String {
    name.map_or_else(
        || ANY_CONTROLLER.to_owned(),
        |name| format!("{name}.{ANY_CONTROLLER}"),
    )
}

/// The DNS name of a host's agent and VMMs.
pub fn host_dns(name: &str) -> String {
    format!("{name}.host.drover")
}

/// The only `drover:` URI among a certificate's names.
pub(crate) fn uri_of(certificate: &CertificateDer<'_>) -> Result<String, PkiError> {
    let broken = |why: String| PkiError::Denied(format!("the certificate cannot be read: {why}"));
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|error| broken(error.to_string()))?;
    let names = parsed
        .subject_alternative_name()
        .map_err(|error| broken(error.to_string()))?;
    let mut uris = names
        .iter()
        .flat_map(|extension| &extension.value.general_names)
        .filter_map(|name| match name {
            GeneralName::URI(uri) if uri.starts_with(SCHEME) => Some((*uri).to_owned()),
            _ => None,
        });
    match (uris.next(), uris.next()) {
        (Some(uri), None) => Ok(uri),
        (None, _) => Err(PkiError::Denied(
            "the certificate contains no Drover identity, expected one SAN URI drover://<cluster>/<kind>/<name>"
                .to_owned(),
        )),
        (Some(first), Some(second)) => Err(PkiError::Denied(format!(
            "the certificate contains two identities, {first} and {second}"
        ))),
    }
}

/// The id of a CA's key, from the CA's certificate.
pub(crate) fn key_id_of(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    parsed
        .iter_extensions()
        .find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        })
}

/// The id of the key that signed the certificate.
pub(crate) fn issuer_key_id_of(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    parsed
        .iter_extensions()
        .find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(id) => Some(id.key_identifier.as_ref()?.0.to_vec()),
            _ => None,
        })
}

/// When the certificate becomes valid and when it expires, Unix seconds.
pub(crate) fn validity(certificate: &CertificateDer<'_>) -> Option<(i64, i64)> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let validity = parsed.validity();
    Some((validity.not_before.timestamp(), validity.not_after.timestamp()))
}

/// Like [`validity`], with 0 for what is unreadable or negative.
pub(crate) fn seconds(certificate: &CertificateDer<'_>) -> (u64, u64) {
    let (from, until) = validity(certificate).unwrap_or_default();
    (
        u64::try_from(from).unwrap_or_default(),
        u64::try_from(until).unwrap_or_default(),
    )
}

/// The identity in the first certificate of `chain`, which TLS has already verified. Fails with `denied` for other clusters
/// than `cluster`.
pub fn identity_of(chain: &[CertificateDer<'_>], cluster: &str) -> Result<Identity, PkiError> {
    let Some(own) = chain.first() else {
        return Err(PkiError::Denied(format!(
            "no certificate was presented, expected one of cluster {cluster:?}"
        )));
    };
    let uri = uri_of(own)?;
    let identity: Identity = uri.parse().map_err(|_| {
        PkiError::Denied(format!(
            "invalid identity {uri} in the certificate, expected drover://{cluster}/<kind>/<name>"
        ))
    })?;
    if identity.cluster != cluster {
        return Err(PkiError::Denied(format!(
            "the certificate of {identity} belongs to cluster {:?}, expected cluster {cluster:?}",
            identity.cluster
        )));
    }
    Ok(identity)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_reads_back_what_it_shows() {
        for kind in [IdentityKind::Controller, IdentityKind::Host, IdentityKind::User] {
            let identity = Identity {
                cluster: "dev-3f9a".into(),
                kind,
                name: "n1".into(),
            };
            assert_eq!(identity.to_string().parse::<Identity>().unwrap(), identity);
        }
        assert_eq!(
            Identity {
                cluster: "c".into(),
                kind: IdentityKind::Host,
                name: "h".into()
            }
            .to_string(),
            "drover://c/host/h"
        );
    }

    #[test]
    fn what_is_no_identity_is_refused() {
        let long = format!("drover://c/host/{}", "a".repeat(64));
        for text in [
            "",
            "drover://",
            "drover://c/host",
            "drover://c/host/h/x",
            "drover://c/root/h",
            "https://c/host/h",
            "drover:///host/h",
            "drover://c/host/",
            "drover://C/host/h",
            "drover://c/host/-h",
            "drover://c/host/h-",
            "drover://c/host/../h",
            &long,
        ] {
            assert!(text.parse::<Identity>().is_err(), "{text} was taken");
        }
    }

    #[test]
    fn an_empty_chain_and_garbage_are_denied() {
        use drover_proto::Code;
        assert_eq!(identity_of(&[], "c").unwrap_err().code(), Code::Denied);
        assert_eq!(
            identity_of(&[CertificateDer::from(vec![1, 2, 3])], "c")
                .unwrap_err()
                .code(),
            Code::Denied
        );
    }
}
