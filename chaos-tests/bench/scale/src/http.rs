//! GET requests over HTTP/2, as browsers and Prometheus make them.

use anyhow::{Result, ensure};
use axum::body::{Body, to_bytes};
use axum::http::Request;
use drover_pki::{KnownServers, dial};
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt;

use crate::controllers::Controller;

/// A connection to the controller's port for browsers.
pub fn browser(controller: &Controller) -> Result<Channel> {
    let addr = controller.api_addr;
    let servers = KnownServers::from_pem(&std::fs::read(controller.home.join("data/api/cert.pem"))?)?;
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))?;
    Ok(servers.channel(&endpoint, &addr.ip().to_string(), move || dial(addr.to_string()))?)
}

/// Reads the whole response, which must be a success.
pub async fn get(channel: &Channel, path: &str, token: Option<&str>) -> Result<()> {
    let mut request = Request::get(path);
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    let response = channel
        .clone()
        .oneshot(request.body(tonic::body::Body::empty())?)
        .await?;
    let status = response.status();
    let body = to_bytes(Body::new(response.into_body()), usize::MAX).await?;
    ensure!(
        status.is_success(),
        "GET {path}: {status}: {}",
        String::from_utf8_lossy(&body)
    );
    Ok(())
}
