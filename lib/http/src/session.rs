//! Sends many requests over a few connections.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hyper::body::Bytes;
use hyper::{Request, Response};
use tokio::time::timeout;
use url::{Origin, Url};

use crate::activity::Activity;
use crate::client::{Client, read_body};
use crate::connection::{Sender, exchange, handshake};
use crate::error::HttpError;

/// A firewall may have forgotten a connection that was idle for longer.
const IDLE_TIME_MAX: Duration = Duration::from_secs(15);

/// A client that keeps the connection of each successful request for a later one.
///
/// A server may close a connection just as it is reused, so the caller must be ready to repeat a request.
pub struct Session {
    client: Client,
    idle: Mutex<Vec<Idle>>,
}

struct Idle {
    origin: Origin,
    since: Instant,
    sender: Sender,
    activity: Activity,
}

impl Session {
    /// A session without connections.
    pub fn new(client: Client) -> Self {
        Self {
            client,
            idle: Mutex::default(),
        }
    }

    /// Like [`Client::fetch`].
    ///
    /// # Errors
    /// There is no complete response of at most `bytes_max` bytes. Its status may be any.
    pub async fn fetch(
        &self,
        url: &Url,
        request: Request<Bytes>,
        bytes_max: usize,
        time_max: Duration,
    ) -> Result<Response<Bytes>, HttpError> {
        timeout(
            time_max,
            self.fetch_unless_stalled(url, request, bytes_max, time_max),
        )
        .await
        .map_err(|_| HttpError::Timeout(time_max))?
    }

    /// Like [`Self::fetch`], but it times out only if no byte is sent or received for `stall_max`.
    ///
    /// # Errors
    /// There is no complete response of at most `bytes_max` bytes. Its status may be any.
    pub async fn fetch_unless_stalled(
        &self,
        url: &Url,
        mut request: Request<Bytes>,
        bytes_max: usize,
        stall_max: Duration,
    ) -> Result<Response<Bytes>, HttpError> {
        let proxy = self.client.address(url, &mut request)?;
        let origin = url.origin();
        let connect = async {
            if let Some(idle) = self.reuse(&origin).await {
                return Ok((idle.sender, idle.activity));
            }
            let (stream, activity) = Activity::watch(self.client.open(url, proxy).await?);
            handshake(stream).await.map(|sender| (sender, activity))
        };
        let connected = timeout(stall_max, connect).await;
        let (mut sender, activity) = connected.map_err(|_| HttpError::Timeout(stall_max))??;
        let has_body = !request.body().is_empty();
        let transfer = async { read_body(exchange(&mut sender, request).await?, bytes_max).await };
        let response = activity.unless_stalled(stall_max, transfer).await??;
        // A server that refuses a body may not have read it.
        if response.status().is_success() || !has_body {
            let since = Instant::now();
            self.idle().push(Idle {
                origin,
                since,
                sender,
                activity,
            });
        }
        Ok(response)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Idle>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self, origin: &Origin) -> Option<Idle> {
        let mut idle = self.idle();
        idle.retain(|connection| connection.since.elapsed() < IDLE_TIME_MAX);
        let newest = idle.iter().rposition(|connection| connection.origin == *origin)?;
        Some(idle.remove(newest))
    }

    async fn reuse(&self, origin: &Origin) -> Option<Idle> {
        loop {
            let mut idle = self.take(origin)?;
            if idle.sender.ready().await.is_ok() {
                return Some(idle);
            }
        }
    }
}
