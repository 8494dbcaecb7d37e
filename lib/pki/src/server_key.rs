//! Verifies the signature of a TLS handshake with the key of the server's certificate.
//!
//! rustls parses the whole certificate for this, and refuses those of old BMCs: X.509 version 1, or RSA keys of less than
//! 2048 bits. Whether the certificate is trusted has been decided before.

use ring::signature::{
    RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY, RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY,
    RsaParameters, UnparsedPublicKey,
};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, SubjectPublicKeyInfoDer};
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

/// The only schemes that ring verifies for short RSA keys. TLS 1.3 has neither.
pub(crate) const SHORT_RSA_SCHEMES: [(SignatureScheme, &RsaParameters); 2] = [
    (
        SignatureScheme::RSA_PKCS1_SHA256,
        &RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY,
    ),
    (
        SignatureScheme::RSA_PKCS1_SHA512,
        &RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY,
    ),
];
const RSA_BYTES_USUAL_MIN: usize = 2048 / 8;

/// The public key of a certificate.
pub(crate) struct ServerKey<'a>(SubjectPublicKeyInfo<'a>);

impl<'a> ServerKey<'a> {
    pub(crate) fn of(certificate: &'a CertificateDer<'_>) -> Result<Self, Error> {
        let (_, parsed) =
            x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
        Ok(Self(parsed.tbs_certificate.subject_pki))
    }

    pub(crate) fn info(&self) -> SubjectPublicKeyInfoDer<'a> {
        self.0.raw.into()
    }

    pub(crate) fn is_short_rsa(&self) -> bool {
        let Ok(PublicKey::RSA(key)) = self.0.parsed() else {
            return false;
        };
        key.modulus.iter().skip_while(|byte| **byte == 0).count() < RSA_BYTES_USUAL_MIN
    }

    pub(crate) fn verify_tls12(
        &self,
        message: &[u8],
        signed: &DigitallySignedStruct,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<HandshakeSignatureValid, Error> {
        // In TLS 1.2 a scheme does not name the curve, so it has several algorithms.
        let of_scheme = algorithms
            .mapping
            .iter()
            .filter(|(scheme, _)| *scheme == signed.scheme);
        let mut candidates = of_scheme.flat_map(|(_, algorithms)| *algorithms);
        let key = &self.0.subject_public_key.data;
        valid_if(candidates.any(|algorithm| {
            algorithm
                .verify_signature(key, message, signed.signature())
                .is_ok()
        }))
    }

    pub(crate) fn verify_short_rsa(
        &self,
        message: &[u8],
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        valid_if(SHORT_RSA_SCHEMES.into_iter().any(|(scheme, parameters)| {
            let key = UnparsedPublicKey::new(parameters, &self.0.subject_public_key.data);
            scheme == signed.scheme && key.verify(message, signed.signature()).is_ok()
        }))
    }
}

fn valid_if(is_valid: bool) -> Result<HandshakeSignatureValid, Error> {
    match is_valid {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}
