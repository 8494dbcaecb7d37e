//! The connections to a context's controllers.

use std::time::Duration;

use drover_pki::{Credentials, PING_TIMEOUT, controller_dns, dial_within};
use drover_proto::ApiError;
use tonic::codegen::http::uri::Authority;
use tonic::transport::{Channel, Endpoint};

use super::root_cause;
use super::streams::CONNECTION_WINDOW_BYTES;
use crate::context::{Context, Identity};
use crate::failure::{CliError, Exit, Result};

/// The port of an address that names none.
const HTTPS_PORT: u16 = 443;
/// A controller that does not accept a connection by then counts as not answering.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of pings during a call, which end it if the controller dies or hangs.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// A channel to each controller.
pub(super) fn channels(context: &Context) -> Result<Vec<Channel>> {
    let wrong = |addr: &str, cause: String| {
        let message = format!("invalid controller address \"{addr}\": {cause}");
        CliError::new(Exit::Usage, "context", message)
    };
    let endpoint = |scheme: &str, addr: &String| {
        let endpoint = Endpoint::from_shared(format!("{scheme}://{addr}"));
        let endpoint = endpoint.map_err(|error| wrong(addr, root_cause(&error)))?;
        let endpoint = endpoint.initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let endpoint = endpoint.http2_keep_alive_interval(PING_INTERVAL);
        // With a certificate tonic opens the socket, in which a ping may wait behind 1 MiB.
        Ok::<_, CliError>(endpoint.keep_alive_timeout(2 * PING_TIMEOUT).tcp_nodelay(true))
    };
    let addrs = context.controllers.iter();
    match &context.identity {
        Identity::Certificate { cluster_id, tls } => {
            let credentials = Credentials::load(tls, cluster_id).map_err(ApiError::from)?;
            let tls = credentials.tonic_client(&controller_dns(None));
            let channel = |addr| {
                let secured = endpoint("https", addr)?
                    .connect_timeout(CONNECT_TIMEOUT)
                    .tls_config(tls.clone());
                let secured = secured.map_err(|error| wrong(addr, root_cause(&error)))?;
                Ok(secured.connect_lazy())
            };
            addrs.map(channel).collect()
        }
        Identity::Newcomer(servers) => {
            let channel = |addr: &String| {
                let at = addr.clone();
                servers
                    .channel(&endpoint("http", addr)?, &controller_dns(None), move || {
                        dial_within(at.clone(), CONNECT_TIMEOUT)
                    })
                    .map_err(|error| wrong(addr, error.to_string()))
            };
            addrs.map(channel).collect()
        }
        Identity::Token {
            servers, server_name, ..
        } => {
            let channel = |addr: &String| {
                let host = addr
                    .parse::<Authority>()
                    .map(|authority| authority.host().to_owned());
                let host = host.map_err(|error| wrong(addr, error.to_string()))?;
                let port = endpoint_port(addr).unwrap_or(HTTPS_PORT);
                let at = format!("{host}:{port}");
                let dial = move || dial_within(at.clone(), CONNECT_TIMEOUT);
                let name = server_name.as_deref().unwrap_or(host.trim_matches(['[', ']']));
                servers
                    .channel(&endpoint("http", addr)?, name, dial)
                    .map_err(|error| wrong(addr, error.to_string()))
            };
            addrs.map(channel).collect()
        }
    }
}

/// The port that `HOST:PORT` names.
pub(super) fn endpoint_port(addr: &str) -> Option<u16> {
    addr.parse::<Authority>().ok()?.port_u16()
}

#[cfg(test)]
mod tests {
    use drover_pki::{ClusterCa, IdentityKind};

    use super::*;
    use crate::client::Client;

    /// Nothing is called: the port would be another program's.
    #[tokio::test]
    async fn errors_name_an_address_without_a_port_with_the_port_that_is_used() {
        drover_pki::install_provider();
        let dir = tempfile::tempdir().unwrap();
        let ca = ClusterCa::create("test").unwrap();
        let tls = ca.issue_to(&dir.path().join("user"), IdentityKind::User, "admin");
        let context = Context {
            controllers: vec!["127.0.0.1".to_owned(), "127.0.0.1:7001".to_owned()],
            identity: Identity::Certificate {
                cluster_id: "test".to_owned(),
                tls: tls.unwrap(),
            },
        };
        let client = Client::new(&context).unwrap();
        let named: Vec<_> = client.peers.iter().map(|peer| peer.addr.as_str()).collect();
        assert_eq!(
            named,
            [
                "127.0.0.1, port 443 because the context names none",
                "127.0.0.1:7001"
            ]
        );
    }
}
