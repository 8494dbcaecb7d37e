//! The gRPC server of a witness that has a port of its own.

use std::time::Duration;

use drover_pki::{PING_TIMEOUT, Secured};
use tonic::service::Routes;
use tonic::transport::{Error, Server};

/// Maximum concurrent calls on one connection.
const STREAMS_MAX: u32 = 256;
/// How often a silent peer is pinged, so that the connections of lost machines end.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Serves `witness` on the connections of `incoming`. Returns only if the server fails.
pub async fn serve(witness: Routes, incoming: Secured) -> Result<(), Error> {
    Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .max_concurrent_streams(STREAMS_MAX)
        .add_routes(witness)
        .serve_with_incoming(incoming)
        .await
}
