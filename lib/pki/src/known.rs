//! TLS to servers whose certificate is known in advance: BMCs, and controllers at their port for tokens. Many have a self-signed
//! certificate with a wrong name or date, so a known certificate itself is always accepted, unless it comes from a trust
//! store. Any other must be signed by a known CA and match the address.

use std::error::Error as StdError;
use std::fmt;
use std::io;
use std::sync::Arc;

use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use crate::PkiError;
use crate::loaded::HTTP2;
use crate::name_and_date::check_name_and_date;
use crate::secured::connect;
use crate::server_key::{SHORT_RSA_SCHEMES, ServerKey};

/// The SHA-256 hash of a certificate, which browsers and openssl show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint([u8; SHA256_OUTPUT_LEN]);

impl Fingerprint {
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Self {
        let mut hash = [0; SHA256_OUTPUT_LEN];
        hash.copy_from_slice(digest(&SHA256, certificate).as_ref());
        Self(hash)
    }

    /// Hexadecimal digits, with or without colons.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let digits: Vec<u8> = text.bytes().filter(|byte| *byte != b':').collect();
        let mut hash = [0; SHA256_OUTPUT_LEN];
        if digits.len() != 2 * hash.len() || !digits.iter().all(u8::is_ascii_hexdigit) {
            return None;
        }
        for (byte, pair) in hash.iter_mut().zip(digits.chunks_exact(2)) {
            *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
        }
        Some(Self(hash))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, byte) in self.0.iter().enumerate() {
            let colon = if at == 0 { "" } else { ":" };
            write!(f, "{colon}{byte:02X}")?;
        }
        Ok(())
    }
}

/// A server's certificate that is not known.
struct UnknownServer(Fingerprint);

/// rustls shows errors of verifiers like this.
impl fmt::Debug for UnknownServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Display for UnknownServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "it is not known, its SHA-256 fingerprint is {}", self.0)
    }
}

impl StdError for UnknownServer {}

/// Servers that are known by their certificates.
#[derive(Clone, Debug)]
pub struct KnownServers(Arc<Verifier>);

#[derive(Debug)]
struct Verifier {
    known: Vec<Fingerprint>,
    /// `None` if no known certificate is a CA.
    authorities: Option<Arc<WebPkiServerVerifier>>,
    /// A CA of which only the fingerprint is known: servers send its certificate along.
    sent_authority: Option<Fingerprint>,
    /// Whether the only known certificate has an RSA key of less than 2048 bits.
    has_short_key: bool,
    /// Whether a known certificate is accepted under any name and at any time.
    is_pinned: bool,
    provider: Arc<CryptoProvider>,
}

impl KnownServers {
    /// Servers with one of these certificates, in PEM format, and those to which a CA among them has issued one.
    ///
    /// # Errors
    /// There is no certificate in it.
    pub fn from_pem(pem: &[u8]) -> Result<Self, PkiError> {
        let pem = drover_text::decode_pem(pem);
        let certificates: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<_, _>>()
            .unwrap_or_default();
        if certificates.is_empty() {
            let problem = "expected PEM format, beginning with -----BEGIN CERTIFICATE-----";
            return Err(PkiError::Certificate(problem.to_owned()));
        }
        Ok(Self::from_certificates(certificates, true))
    }

    /// Like [`KnownServers::from_pem`], but a certificate in the store must also match the address and be valid now.
    pub fn from_trust_store(certificates: Vec<CertificateDer<'static>>) -> Self {
        Self::from_certificates(certificates, false)
    }

    fn from_certificates(certificates: Vec<CertificateDer<'static>>, is_pinned: bool) -> Self {
        let known = certificates.iter().map(Fingerprint::of).collect();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let has_short_key =
            matches!(&certificates[..], [only] if ServerKey::of(only).is_ok_and(|key| key.is_short_rsa()));
        Self(Arc::new(Verifier {
            known,
            has_short_key,
            is_pinned,
            authorities: trusting(certificates, &provider),
            sent_authority: None,
            provider,
        }))
    }

    /// Servers whose certificates have these SHA-256 fingerprints.
    ///
    /// # Errors
    /// One is no fingerprint.
    pub fn from_fingerprints(fingerprints: &[String]) -> Result<Self, PkiError> {
        let parse = |text: &String| {
            Fingerprint::parse(text).ok_or_else(|| {
                let problem = format!(
                    "invalid fingerprint {text:?}, expected the 64 digits of SHA-256, such as AB:01:…"
                );
                PkiError::Certificate(problem)
            })
        };
        Ok(Self(Arc::new(Verifier {
            known: fingerprints.iter().map(parse).collect::<Result<_, _>>()?,
            authorities: None,
            has_short_key: false,
            is_pinned: true,
            sent_authority: None,
            provider: Arc::new(rustls::crypto::ring::default_provider()),
        })))
    }

    /// Servers to which the CA with this fingerprint has issued a certificate.
    pub(crate) fn from_authority(authority: Fingerprint) -> Self {
        Self(Arc::new(Verifier {
            known: Vec::new(),
            authorities: None,
            has_short_key: false,
            is_pinned: true,
            sent_authority: Some(authority),
            provider: Arc::new(rustls::crypto::ring::default_provider()),
        }))
    }

    /// TLS settings of a client without a certificate.
    pub fn client(&self) -> ClientConfig {
        let versions = match self.0.has_short_key {
            true => &[&rustls::version::TLS12],
            false => rustls::DEFAULT_VERSIONS,
        };
        ClientConfig::builder_with_provider(self.0.provider.clone())
            .with_protocol_versions(versions)
            .expect("ring supports the default versions")
            .dangerous()
            .with_custom_certificate_verifier(self.0.clone())
            .with_no_client_auth()
    }

    /// A gRPC channel without a client certificate, like [`crate::Credentials::channel`].
    ///
    /// # Errors
    /// `host` is neither a DNS name nor an IP address.
    pub fn channel<D, F>(&self, endpoint: &Endpoint, host: &str, dial: D) -> Result<Channel, PkiError>
    where
        D: Fn() -> F + Send + 'static,
        F: Future<Output = io::Result<TcpStream>> + Send + 'static,
    {
        let mut client = self.client();
        client.alpn_protocols = vec![HTTP2.to_vec()];
        let client = Arc::new(client);
        connect(endpoint, host, dial, None, move || client.clone())
    }
}

/// Accepts what these CAs have issued; `None` if there is none.
fn trusting<'a>(
    authorities: impl IntoIterator<Item = CertificateDer<'a>>,
    provider: &Arc<CryptoProvider>,
) -> Option<Arc<WebPkiServerVerifier>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities);
    WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone())
        .build()
        .ok()
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(wanted) = self.sent_authority {
            let sent = chain.iter().find(|sent| Fingerprint::of(sent) == wanted);
            let authority = trusting(sent.cloned(), &self.provider).ok_or(CertificateError::UnknownIssuer)?;
            return authority.verify_server_cert(shown, chain, name, ocsp, now);
        }
        let fingerprint = Fingerprint::of(shown);
        if self.known.contains(&fingerprint) {
            if !self.is_pinned {
                check_name_and_date(shown, name, now)?;
            }
            return Ok(ServerCertVerified::assertion());
        }
        let unknown = || CertificateError::Other(OtherError(Arc::new(UnknownServer(fingerprint)))).into();
        let Some(authorities) = &self.authorities else {
            return Err(unknown());
        };
        let verified = authorities.verify_server_cert(shown, chain, name, ocsp, now);
        verified.map_err(|error| match error {
            Error::InvalidCertificate(CertificateError::UnknownIssuer) => unknown(),
            error => error,
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        let key = ServerKey::of(certificate)?;
        match self.known.contains(&Fingerprint::of(certificate)) && key.is_short_rsa() {
            true => key.verify_short_rsa(message, signature),
            false => key.verify_tls12(message, signature, algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(
            message,
            &ServerKey::of(certificate)?.info(),
            signature,
            algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        if self.has_short_key {
            return SHORT_RSA_SCHEMES.map(|(scheme, _)| scheme).to_vec();
        }
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "in a test, unwrap is the check")]
mod tests {
    use super::*;
    use crate::{ClusterCa, IdentityKind};

    fn shown(pem: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
    }

    fn accepts(servers: &KnownServers, pem: &str, name: &str) -> Result<(), String> {
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let verified = servers
            .0
            .verify_server_cert(&shown(pem), &[], &name, &[], UnixTime::now());
        verified.map(drop).map_err(|error| match error {
            Error::InvalidCertificate(CertificateError::Other(why)) => why.to_string(),
            error => error.to_string(),
        })
    }

    #[test]
    fn every_certificate_of_concatenated_files_is_known() {
        let ca = ClusterCa::create("dev").unwrap();
        let [c1, c2] = ["c1", "c2"].map(|name| ca.issue(IdentityKind::Controller, name).unwrap().cert_pem);
        for joint in ["", "\u{feff}", "\r\n\u{feff}"] {
            let both = KnownServers::from_pem([c1.trim(), &c2].join(joint).as_bytes()).unwrap();
            for pem in [&c1, &c2] {
                assert_eq!(accepts(&both, pem, "10.0.0.1"), Ok(()), "{joint:?}");
            }
        }
    }

    #[test]
    fn a_known_certificate_is_accepted_under_any_name_and_a_cas_others_under_theirs() {
        let ca = ClusterCa::create("dev").unwrap();
        let issue = |name: &str| ca.issue(IdentityKind::Controller, name).unwrap().cert_pem;
        let (c1, c2) = (issue("c1"), issue("c2"));
        let by_itself = KnownServers::from_pem(c1.as_bytes()).unwrap();
        assert_eq!(accepts(&by_itself, &c1, "10.0.0.1"), Ok(()));
        assert!(accepts(&by_itself, &c2, "c2.controller.drover").is_err());
        let by_ca = KnownServers::from_pem(ca.cert_pem().as_bytes()).unwrap();
        assert_eq!(accepts(&by_ca, &c2, "c2.controller.drover"), Ok(()));
        assert!(accepts(&by_ca, &c2, "10.0.0.1").is_err());
    }

    /// A CA, as `openssl req -x509` makes it.
    fn self_signed(common_name: &str, names: &[&str], years: [i32; 2]) -> String {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = rcgen::CertificateParams::new(names).unwrap();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, common_name);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        [params.not_before, params.not_after] = years.map(|year| rcgen::date_time_ymd(year, 1, 1));
        params
            .self_signed(&rcgen::KeyPair::generate().unwrap())
            .unwrap()
            .pem()
    }

    #[test]
    fn a_certificate_in_a_trust_store_is_accepted_only_under_its_names() {
        let names = [
            "a.example",
            "*.b.example",
            "*.example",
            "192.0.2.1",
            "2001:db8::1",
        ];
        let alternative = self_signed("common.example", &names, [2000, 3000]);
        let common = self_signed("common.example", &[], [2000, 3000]);
        let store = KnownServers::from_trust_store(vec![shown(&alternative), shown(&common)]);
        for (pem, name, is_accepted) in [
            (&alternative, "A.example", true),
            (&alternative, "x.b.example", true),
            (&alternative, "192.0.2.1", true),
            (&alternative, "2001:db8:0::1", true),
            (&alternative, "b.example", false),
            (&alternative, "y.x.b.example", false),
            (&alternative, "192.0.2.2", false),
            (&alternative, "common.example", false),
            (&common, "common.example", true),
            (&common, "a.example", false),
        ] {
            assert_eq!(accepts(&store, pem, name).is_ok(), is_accepted, "{name}");
        }
    }

    #[test]
    fn dates_matter_in_a_trust_store_but_not_for_a_pinned_certificate() {
        for (years, problem) in [([2000, 2001], "expired"), ([2999, 3000], "not valid yet")] {
            let pem = self_signed("a.example", &[], years);
            let store = KnownServers::from_trust_store(vec![shown(&pem)]);
            let refusal = accepts(&store, &pem, "a.example").unwrap_err();
            assert!(refusal.contains(problem), "{refusal}");
            let pinned = KnownServers::from_pem(pem.as_bytes()).unwrap();
            assert_eq!(accepts(&pinned, &pem, "b.example"), Ok(()));
        }
    }

    #[test]
    fn a_fingerprint_is_taken_as_a_refusal_shows_it() {
        let ca = ClusterCa::create("dev").unwrap();
        let shown = ca.issue(IdentityKind::Controller, "c1").unwrap().cert_pem;
        let other = KnownServers::from_fingerprints(&["00".repeat(32)]).unwrap();
        let refused = accepts(&other, &shown, "10.0.0.1").unwrap_err();
        let fingerprint = refused.split_whitespace().last().unwrap().to_owned();
        let known = KnownServers::from_fingerprints(std::slice::from_ref(&fingerprint)).unwrap();
        assert_eq!(accepts(&known, &shown, "10.0.0.1"), Ok(()));
        let plain = fingerprint.replace(':', "").to_lowercase();
        assert_eq!(Fingerprint::parse(&plain), Fingerprint::parse(&fingerprint));
        for wrong in ["", "AB", &"zz".repeat(32), &"é".repeat(32)] {
            assert!(
                KnownServers::from_fingerprints(&[wrong.to_owned()]).is_err(),
                "{wrong}"
            );
        }
    }
}
