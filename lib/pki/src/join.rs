//! The text of a join token: `drover-join_ID_SECRET_HASH@ADDRESS`.
//!
//! A new machine has no certificate yet, so it calls a controller's port for browsers. It asks for the DNS name of
//! controllers, and gets the controller's certificate with the CA's. It sends the secret only if that CA has the token's hash.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use crate::known::Fingerprint;
use crate::{KnownServers, PkiError};

const PREFIX: &str = "drover-join_";

/// All that a machine needs to join a cluster. `Display` shows the secret, `Debug` does not.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinText {
    /// The token's id.
    pub id: String,
    /// Its secret, in base64url.
    pub secret: String,
    /// A controller's `api_listen`.
    pub addr: SocketAddr,
    authority: Fingerprint,
}

impl JoinText {
    /// A token of the cluster whose CA is the first in `authority_pem`.
    ///
    /// # Errors
    /// That is no certificate.
    pub fn new(id: String, secret: String, addr: SocketAddr, authority_pem: &str) -> Result<Self, PkiError> {
        let authority = CertificateDer::from_pem_slice(authority_pem.as_bytes())
            .map_err(|error| PkiError::Certificate(error.to_string()))?;
        let authority = Fingerprint::of(&authority);
        Ok(Self {
            id,
            secret,
            addr,
            authority,
        })
    }

    /// Recognizes the cluster's controllers, under the name [`crate::controller_dns`].
    pub fn servers(&self) -> KnownServers {
        KnownServers::from_authority(self.authority)
    }

    /// Whether the token is of a cluster with one of these CAs.
    pub fn is_of(&self, authorities_pem: &str) -> bool {
        let mut authorities = CertificateDer::pem_slice_iter(authorities_pem.as_bytes()).flatten();
        authorities.any(|authority| Fingerprint::of(&authority) == self.authority)
    }
}

impl fmt::Display for JoinText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hash = self.authority.to_string().replace(':', "").to_lowercase();
        write!(f, "{PREFIX}{}_{}_{hash}@{}", self.id, self.secret, self.addr)
    }
}

impl fmt::Debug for JoinText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "join token {}", self.id)
    }
}

impl FromStr for JoinText {
    type Err = String;

    /// Ignores white space, which terminals and mail programs put into long lines. Errors do not repeat the secret.
    fn from_str(text: &str) -> Result<Self, String> {
        let text: String = text.split_whitespace().collect();
        let rest = text.strip_prefix(PREFIX).ok_or_else(|| {
            format!("invalid join token, expected {PREFIX}… as `ctl cluster join-token` prints it")
        })?;
        let parts = || {
            let (rest, addr) = rest.split_once('@')?;
            // The secret may contain underscores.
            let (id, rest) = rest.split_once('_')?;
            let (secret, hash) = rest.rsplit_once('_')?;
            Some(Self {
                id: id.to_owned(),
                secret: secret.to_owned(),
                addr: addr.parse().ok()?,
                authority: Fingerprint::parse(hash)?,
            })
        };
        parts().ok_or_else(|| {
            format!("the join token is cut short or damaged, expected {PREFIX}ID_SECRET_HASH@IP:PORT; copy the whole line")
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_token_is_read_also_with_a_line_break_and_not_if_it_is_cut_short(
            id in "[0-9a-f]{12}", secret in "[_a-zA-Z0-9-]{43}", hash in "[0-9a-f]{64}",
            ip: std::net::IpAddr, port: u16, at: prop::sample::Index,
        ) {
            let authority = Fingerprint::parse(&hash).unwrap();
            let token = JoinText { id, secret, addr: SocketAddr::new(ip, port), authority };
            let text = token.to_string();
            let (head, tail) = text.split_at(at.index(text.rfind(':').unwrap()));
            prop_assert!(!head.parse::<JoinText>().unwrap_err().contains(&token.secret));
            prop_assert_eq!(format!(" {head}\r\n{tail}\n").parse(), Ok(token));
        }
    }
}
