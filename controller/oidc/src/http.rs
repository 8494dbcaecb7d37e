//! Requests to the identity provider: encrypted, bounded in time and size, without redirects.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openidconnect::url::{Host, Url};
use openidconnect::{HttpRequest, HttpResponse, SyncHttpClient};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::error::OidcError;

const TIMEOUT: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: u64 = 1 << 20;

/// Whether nobody else can read or change what is sent there.
pub(crate) fn is_private(url: &Url) -> bool {
    let is_local = match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    };
    url.scheme() == "https" || url.scheme() == "http" && is_local
}

pub(crate) struct Http(ureq::Agent);

impl Http {
    /// Trusts the CAs in `ca`, or else those of the system.
    pub(crate) fn new(ca: Option<&Path>) -> Result<Self, OidcError> {
        let roots = match ca {
            Some(path) => read_certificates(path).map_err(|why| OidcError::Config {
                field: "ca",
                problem: format!(
                    "is {}: {why}; expected certificates in PEM format",
                    path.display()
                ),
            })?,
            None => rustls_native_certs::load_native_certs().certs,
        };
        let roots = roots.iter().map(|root| Certificate::from_der(root).to_owned());
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .root_certs(RootCerts::from(roots));
        let settings = ureq::Agent::config_builder()
            .tls_config(tls.build())
            .timeout_global(Some(TIMEOUT))
            .max_redirects(0)
            .max_idle_connections(0)
            .http_status_as_error(false);
        Ok(Self(settings.build().new_agent()))
    }
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let read: Result<Vec<_>, _> = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let found = Some(read.map_err(|error| error.to_string())?).filter(|found| !found.is_empty());
    found.ok_or_else(|| "none found".to_owned())
}

impl SyncHttpClient for Http {
    type Error = ureq::Error;

    fn call(&self, request: HttpRequest) -> Result<HttpResponse, ureq::Error> {
        let url = request.uri().to_string();
        if !Url::parse(&url).is_ok_and(|url| is_private(&url)) {
            return Err(ureq::Error::RequireHttpsOnly(url));
        }
        let answer = if request.body().is_empty() {
            self.0.run(request.map(drop))
        } else {
            self.0.run(request)
        };
        let (head, body) = answer?.into_parts();
        let body = body.into_with_config().limit(ANSWER_BYTES_MAX).read_to_vec()?;
        Ok(HttpResponse::from_parts(head, body))
    }
}
