//! Checks the name and the validity period of a server's certificate that is itself in a trust store, by the rules of curl.
//!
//! rustls cannot do this: it refuses CAs, X.509 version 1 and common names, which are usual in self-signed certificates.

use std::net::IpAddr;
use std::time::Duration;

use rustls::CertificateError;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

/// Fails unless the certificate is valid at `time` and was issued for `server`.
pub(crate) fn check_name_and_date(
    certificate: &CertificateDer<'_>,
    server: &ServerName<'_>,
    time: UnixTime,
) -> Result<(), CertificateError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let validity = parsed.validity();
    let (not_before, not_after) = (unix_time(validity.not_before), unix_time(validity.not_after));
    if time < not_before {
        return Err(CertificateError::NotValidYetContext { time, not_before });
    }
    if time > not_after {
        return Err(CertificateError::ExpiredContext { time, not_after });
    }
    let presented = names_of(&parsed)?;
    if presented.iter().any(|name| is_name_of(name, server)) {
        return Ok(());
    }
    let expected = server.to_owned();
    Err(CertificateError::NotValidForNameContext { expected, presented })
}

fn unix_time(time: ASN1Time) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0)))
}

/// The alternative DNS names and addresses; without any, the last common name.
fn names_of(certificate: &X509Certificate<'_>) -> Result<Vec<String>, CertificateError> {
    let extension = certificate.subject_alternative_name();
    let extension = extension.map_err(|_| CertificateError::BadEncoding)?;
    let mut names = Vec::new();
    for name in extension.iter().flat_map(|found| &found.value.general_names) {
        match name {
            GeneralName::DNSName(name) => names.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
                names.push(address.map_err(|_| CertificateError::BadEncoding)?.to_string());
            }
            _ => {}
        }
    }
    if names.is_empty() {
        let common = certificate.subject().iter_common_name().last();
        names.extend(common.and_then(|name| name.as_str().ok()).map(str::to_owned));
    }
    Ok(names)
}

/// A wildcard stands for the whole first label of a DNS name, and needs two labels after it.
fn is_name_of(name: &str, server: &ServerName<'_>) -> bool {
    let text = server.to_str();
    let (name, host) = (name.trim_end_matches('.'), text.trim_end_matches('.'));
    match (server, name.strip_prefix("*.")) {
        (ServerName::DnsName(_), Some(domain)) if domain.contains('.') => host
            .split_once('.')
            .is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
        _ => name.eq_ignore_ascii_case(host),
    }
}
