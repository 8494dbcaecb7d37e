//! Certificates and identities of a cluster: its certificate authority, and TLS settings with its certificates.
//!
//! Each cluster has one CA. Every controller, host, user and monitor has one certificate, for both outgoing and incoming
//! connections, with its identity as a SAN URI: `drover://<cluster>/<kind>/<name>`. TLS verifies the chain and the server's
//! DNS name. After the handshake, [`peer_identity`] or [`identity_of`] read the identity, and the called service decides what
//! it may do.
//!
//! ```text
//! ClusterCa --issue_to--> ca.pem, <name>.pem, <name>.key      --sign--> renewed certificates, in the owner's data folder
//!                              | Credentials: key's mode, chain, cluster      |
//!                              v                                              v  refresh
//!             channel / Incoming::secured / rustls_server / rustls_client: with the newest
//! ```
//!
//! TLS knows nothing of revocations. Servers check them for each request, and daemons for each connection that they open.

mod ca;
mod credentials;
mod error;
mod files;
mod identity;
mod incoming;
mod join;
mod known;
mod link;
mod liveness;
mod loaded;
mod name_and_date;
mod peer;
mod reconnecting;
mod renewal;
mod revocation;
mod secured;
mod server_key;
mod two_links;
mod verified_peers;
mod web;

pub use ca::{ClusterCa, IssuedCert};
pub use credentials::{Credentials, install_provider, peer_identity, tls_fault};
pub use error::PkiError;
pub use files::{TlsFiles, write as write_file};
pub use identity::{Identity, IdentityKind, controller_dns, host_dns, identity_of};
pub use incoming::{Connection, Incoming, Place, Places, Room, listen_at, neighbourhood};
pub use join::JoinText;
pub use known::KnownServers;
pub use link::{Link, Network, PendingAnswer, Transport};
pub use liveness::{PING_TIMEOUT, dial, dial_watched, dial_within, transfer_time};
pub use loaded::Validity;
pub use peer::{KEY_ID_BYTES_MAX, VerifiedPeer, certificate_info, check_descent};
pub use renewal::SigningRequest;
pub use rustls_pki_types::CertificateDer;
pub use secured::Secured;
pub use two_links::{LinkState, SecondIps, TwoLinks, check_second_ip, link_report};
pub use verified_peers::VerifiedPeers;
pub use web::WebCertificate;
