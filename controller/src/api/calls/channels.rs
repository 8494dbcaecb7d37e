//! Connections to other controllers and to agents: one per peer and link, opened on first use and verified by the peer's
//! DNS name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use drover_pki::{Credentials, Link, PING_TIMEOUT, TwoLinks, dial_watched, host_dns};
use drover_proto::dedicated_connection::{DedicatedConnection, Tasks};
use drover_proto::v1::agent_client::AgentClient;
use drover_proto::{ApiError, Code};
use drover_state::limits::HOSTS_MAX;
use parking_lot::Mutex;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Endpoint;
use tonic::{Request, Status};

use crate::request_id;

/// Timeout for an unresponsive peer on a shared connection. Reconnecting uses a repaired network at once, whereas TCP
/// retransmissions back off.
const SHARED_SILENCE_MAX: Duration = Duration::from_secs(6);
/// Timeout for an unresponsive peer on a stream, which cannot resume on a new connection.
const STREAM_SILENCE_MAX: Duration = Duration::from_secs(20);
/// Interval of HTTP/2 pings, so that a broken connection is found within seconds.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Name prefixes of read-only methods with a single request message.
const READING_METHODS: [&str; 8] = [
    "Get", "List", "Read", "Watch", "Check", "Inspect", "Probe", "LookAt",
];

pub(crate) type Agent = AgentClient<InterceptedService<Link, WithRequestId>>;

pub(crate) fn agent_at(channel: Link) -> Agent {
    AgentClient::with_interceptor(channel, WithRequestId)
}

/// Adds the current request ID to each call.
#[derive(Clone, Copy)]
pub(crate) struct WithRequestId;

impl Interceptor for WithRequestId {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request_id::pass_on(request.metadata_mut());
        Ok(request)
    }
}

/// Connections by the peer's DNS name.
pub(crate) struct Channels {
    credentials: Arc<Credentials>,
    open: Mutex<BTreeMap<String, (String, Link)>>,
}

impl Channels {
    pub(crate) fn new(credentials: Arc<Credentials>) -> Self {
        Self {
            credentials,
            open: Mutex::new(BTreeMap::new()),
        }
    }

    /// The connection to the peer with this DNS name at `addr` (ip:port). Connects on first use and reconnects after an
    /// error.
    pub(crate) fn to(&self, dns_name: &str, addr: &str) -> Result<Link, ApiError> {
        let mut open = self.open.lock();
        if let Some((known, channel)) = open.get(dns_name)
            && known == addr
        {
            return Ok(channel.clone());
        }
        let channel = self.connect(dns_name, addr, SHARED_SILENCE_MAX, None)?;
        if open.len() >= 2 * HOSTS_MAX {
            open.clear();
        }
        open.insert(dns_name.to_owned(), (addr.to_owned(), channel.clone()));
        Ok(channel)
    }

    /// A client of a host's agent for one stream, and its connection, which closes when it is dropped.
    pub(crate) fn dedicated(&self, host: &str, addr: &str) -> Result<(Agent, DedicatedConnection), ApiError> {
        let (connection, dns_name) = (DedicatedConnection::default(), host_dns(host));
        let link = self.connect(&dns_name, addr, STREAM_SILENCE_MAX, Some(connection.tasks()))?;
        Ok((agent_at(link), connection))
    }

    /// Opens unshared connections. Their background tasks run on `tasks`, if given.
    fn connect(
        &self,
        dns_name: &str,
        addr: &str,
        silence_max: Duration,
        tasks: Option<Tasks>,
    ) -> Result<Link, ApiError> {
        let (credentials, dns_name) = (self.credentials.clone(), dns_name.to_owned());
        let to = move |addr: &str| -> Result<Link, ApiError> {
            let mut endpoint = endpoint(&dns_name, addr)?;
            if let Some(tasks) = &tasks {
                endpoint = endpoint.executor(tasks.clone());
            }
            let addr = addr.to_owned();
            let dial = move || dial_watched(addr.clone(), silence_max);
            Ok(credentials.link(&endpoint, &dns_name, dial)?)
        };
        Ok(TwoLinks::new(addr, self.credentials.second_ips(), may_repeat, to)?.link())
    }
}

/// Whether a call is safe to send twice. True for agents' calls, which agents retry anyway, and for reads.
fn may_repeat(path: &str) -> bool {
    let method = path.rsplit('/').next().unwrap_or_default();
    path.starts_with("/drover.v1.Fleet/") || READING_METHODS.iter().any(|verb| method.starts_with(verb))
}

/// The connection settings for a peer.
fn endpoint(dns_name: &str, addr: &str) -> Result<Endpoint, ApiError> {
    let broken = |error: tonic::transport::Error| {
        ApiError::new(
            Code::Internal,
            format!("{dns_name} at {addr:?} cannot be called: {error}"),
        )
    };
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).map_err(broken)?;
    Ok(endpoint
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true))
}
