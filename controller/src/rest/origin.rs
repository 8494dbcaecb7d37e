//! Where a request comes from, and which protocol it uses.

use std::net::IpAddr;

use axum::extract::Request;

/// The address of a request's client, also behind trusted proxies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer(pub(crate) IpAddr);

pub(super) fn is_grpc(request: &Request) -> bool {
    request.uri().path().starts_with("/drover.v1.")
}
