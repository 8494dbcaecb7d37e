//! Limits each client behind a trusted proxy. The proxy opens a connection for each request, so a client may have as many
//! open requests as a direct client may have connections.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use drover_pki::{Place, Places};
use tonic::Status;

use super::auth::address_of;
use super::error::RestError;
use super::origin::is_grpc;
use crate::connection_limits::API_CONNECTIONS;

/// Marks a request that a trusted proxy has sent.
#[derive(Clone, Copy)]
pub(super) struct Proxied;

/// Guard that counts a request against its client's limit while the response or WebSocket holds the guard.
pub(super) type Counted = Arc<Place>;

/// Middleware that limits the open requests of each client behind a trusted proxy.
pub(super) async fn limit(State(places): State<Arc<Places>>, mut request: Request, next: Next) -> Response {
    if request.extensions().get::<Proxied>().is_none() {
        return next.run(request).await;
    }
    let client = address_of(&request);
    let Some(counted) = places.take(client).map(Counted::new) else {
        let most = API_CONNECTIONS.neighbours;
        let refusal = Status::resource_exhausted(format!(
            "too many open requests; {client} may have {most} at a time"
        ));
        return match is_grpc(&request) {
            true => refusal.into_http(),
            false => RestError::from(refusal).into_response(),
        };
    };
    request.extensions_mut().insert(counted.clone());
    let mut response = next.run(request).await;
    response.extensions_mut().insert(counted);
    response
}
