//! Both ends of the plain TCP stream with which `ctl cluster validate` compares a migration.
//!
//! ```text
//!   sender                     controller                     receiver
//!                              ReceiveTcp ──────────────────► listens like the target of a migration
//!                                         ◄────────────────── port and token
//!          ◄────────────────── SendTcp
//!   the token, then data ───────────────────────────────────► counts
//!                                         ◄────────────────── bytes and time
//! ```
//!
//! Each end stops when its call is cancelled, and has time limits of its own in case the others hang.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::{ReceiveTcpRequest, ReceiveTcpResponse, SendTcpRequest, TcpMeasurement};
use drover_proto::{ApiError, Code};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Maximum duration of a stream, which competes with heartbeats and guests for the link.
const DURATION_MAX: Duration = Duration::from_secs(1);
/// Maximum size of a stream, in bytes.
const BYTES_MAX: u64 = 16 << 30;
/// Time limit for the sender to connect; a lost SYN is repeated after one second.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the receiver waits for the sender. Shorter than the controller's wait, so that the user learns the reason.
const LISTEN_TIME: Duration = Duration::from_secs(6);
/// Maximum number of connections that have not sent a token yet. A further one replaces the oldest.
const UNPROVEN_MAX: usize = 64;
/// Large enough that the number of system calls does not limit the throughput.
const BUFFER_BYTES: usize = 256 << 10;

/// The receiver's port and token, then its measurement.
pub(super) type Reports = ReceiverStream<Result<ReceiveTcpResponse, Status>>;

/// Sends or receives one stream at a time.
pub(super) struct TcpMeter {
    host: String,
    migration_ip: IpAddr,
    turn: Arc<Semaphore>,
}

impl TcpMeter {
    pub(super) fn new(host: &str, migration_ip: IpAddr) -> Self {
        Self {
            host: host.to_owned(),
            migration_ip,
            turn: Arc::new(Semaphore::new(1)),
        }
    }

    fn take_turn(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        self.turn.clone().try_acquire_owned().map_err(|_| {
            let message = format!("{} is measuring another TCP stream; try again", self.host);
            ApiError::new(Code::OperationConflict, message)
        })
    }

    /// Listens for one stream, until it has ended or the reports are dropped.
    pub(super) async fn receive(&self, request: ReceiveTcpRequest) -> Result<Reports, ApiError> {
        let turn = self.take_turn()?;
        let context = format!("{} received no TCP stream at {}", self.host, self.migration_ip);
        let failed =
            move |error: io::Error| ApiError::new(Code::HostUnreachable, format!("{context}: {error}"));
        let (listener, port, token) = listen(self.migration_ip).await.map_err(&failed)?;
        let (reports, received) = mpsc::channel(2);
        tokio::spawn(async move {
            let report = |measurement| ReceiveTcpResponse {
                port: port.into(),
                token,
                measurement,
            };
            let _ = reports.send(Ok(report(None))).await;
            let measured = tokio::select! {
                () = reports.closed() => return,
                measured = measure(listener, token, duration_of(request.duration_ms)) => measured,
            };
            // The controller may ask for the next stream as soon as it has the result.
            drop(turn);
            let result = match measured {
                Ok(measurement) => Ok(report(Some(measurement))),
                Err(error) => Err(Status::from(failed(error))),
            };
            let _ = reports.send(result).await;
        });
        Ok(ReceiverStream::new(received))
    }

    /// Sends one stream, and returns when it has ended.
    pub(super) async fn send(&self, request: &SendTcpRequest) -> Result<(), ApiError> {
        let addr: SocketAddr = request.addr.parse().map_err(|_| {
            let message = format!("addr is {:?}, expected an IP address and a port", request.addr);
            ApiError::new(Code::InvalidArgument, message).field("addr")
        })?;
        let _turn = self.take_turn()?;
        let sent = feed(addr, request.token, duration_of(request.duration_ms)).await;
        sent.map_err(|error| {
            let message = format!(
                "{} cannot send to {addr}: {error}; see `ctl host check`",
                self.host
            );
            ApiError::new(Code::HostUnreachable, message)
        })
    }
}

fn duration_of(duration_ms: u64) -> Duration {
    Duration::from_millis(duration_ms).min(DURATION_MAX)
}

/// Returns a listener, its port, and a new token.
async fn listen(ip: IpAddr) -> io::Result<(TcpListener, u16, u64)> {
    let token = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    let listener = TcpListener::bind((ip, 0)).await?;
    let port = listener.local_addr()?.port();
    Ok((listener, port, token))
}

/// Returns the first connection that begins with `token`, and closes the listener and all others.
async fn accept(listener: TcpListener, token: u64) -> io::Result<TcpStream> {
    let mut greetings: JoinSet<Option<TcpStream>> = JoinSet::new();
    let mut newest = VecDeque::new();
    loop {
        tokio::select! {
            biased;
            Some(greeted) = greetings.join_next() => {
                if let Ok(Some(stream)) = greeted {
                    return Ok(stream);
                }
            }
            accepted = listener.accept() => {
                let (mut stream, _) = accepted?;
                newest.push_back(greetings.spawn(async move {
                    let greeting = stream.read_u64().await.ok();
                    (greeting == Some(token)).then_some(stream)
                }));
                if newest.len() > UNPROVEN_MAX && let Some(oldest) = newest.pop_front() {
                    oldest.abort();
                }
            }
        }
    }
}

async fn measure(listener: TcpListener, token: u64, duration: Duration) -> io::Result<TcpMeasurement> {
    let mut stream = timeout(LISTEN_TIME, accept(listener, token)).await??;
    let (mut buffer, mut bytes) = (vec![0; BUFFER_BYTES], 0);
    let began = Instant::now();
    let counting = async {
        // The sender ends the stream with a reset.
        while bytes < BYTES_MAX
            && let Ok(count @ 1..) = stream.read(&mut buffer).await
        {
            bytes += count as u64;
        }
    };
    let _ = timeout(duration, counting).await;
    Ok(TcpMeasurement {
        bytes,
        duration_us: u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX),
    })
}

async fn feed(addr: SocketAddr, token: u64, duration: Duration) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    // Some links compress.
    getrandom::fill(&mut buffer).map_err(|error| io::Error::other(error.to_string()))?;
    let mut stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await??;
    // Otherwise the kernel would go on sending its buffer after the time limit.
    stream.set_zero_linger()?;
    stream.write_u64(token).await?;
    let writing = async {
        let mut bytes = 0;
        // A write fails if the receiver's time has run out first.
        while bytes < BYTES_MAX && stream.write_all(&buffer).await.is_ok() {
            bytes += BUFFER_BYTES as u64;
        }
    };
    let _ = timeout(duration, writing).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio_stream::StreamExt;

    use super::*;

    const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    /// Only the agent's own limit ends a stream of this duration.
    const ENDLESS_MS: u64 = u64::MAX;

    fn meter(host: &str) -> TcpMeter {
        TcpMeter::new(host, LOOPBACK)
    }

    /// Starts the receiver, and returns its reports and the request for its sender.
    async fn listening(receiver: &TcpMeter) -> (Reports, SendTcpRequest) {
        let duration_ms = ENDLESS_MS;
        let mut reports = receiver.receive(ReceiveTcpRequest { duration_ms }).await.unwrap();
        let ready = reports.next().await.unwrap().unwrap();
        let request = SendTcpRequest {
            addr: format!("{LOOPBACK}:{}", ready.port),
            token: ready.token,
            duration_ms,
        };
        (reports, request)
    }

    async fn greet(addr: &str, token: u64, bytes: usize) -> TcpStream {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        let data = [token.to_be_bytes().to_vec(), vec![1; bytes]].concat();
        stream.write_all(&data).await.unwrap();
        stream
    }

    async fn measurement(mut reports: Reports) -> TcpMeasurement {
        reports.next().await.unwrap().unwrap().measurement.unwrap()
    }

    async fn await_closed(stream: &mut TcpStream) {
        assert!(stream.read_u8().await.is_err());
    }

    #[tokio::test]
    async fn two_hosts_measure_one_direction_after_the_other() {
        let (one, other) = (meter("host1"), meter("host2"));
        for (sender, receiver) in [(&one, &other), (&other, &one)] {
            let (reports, request) = listening(receiver).await;
            sender.send(&request).await.unwrap();
            let measured = measurement(reports).await;
            assert!(measured.bytes > 0 && measured.duration_us > 0, "{measured:?}");
        }
    }

    #[tokio::test]
    async fn strangers_neither_feed_nor_hold_the_listener() {
        let (reports, request) = listening(&meter("host2")).await;
        await_closed(&mut greet(&request.addr, request.token ^ 1, 500).await).await;
        let mut silent = Vec::new();
        for _ in 0..=UNPROVEN_MAX {
            silent.push(TcpStream::connect(&request.addr).await.unwrap());
        }
        await_closed(&mut silent[0]).await;
        drop(greet(&request.addr, request.token, 1_000).await);
        assert_eq!(measurement(reports).await.bytes, 1_000);
        for stream in &mut silent {
            await_closed(stream).await;
        }
    }

    #[tokio::test]
    async fn a_host_takes_part_in_one_stream_at_a_time() {
        let host = meter("host2");
        let (_reports, request) = listening(&host).await;
        let second = host.receive(ReceiveTcpRequest::default()).await;
        assert_eq!(second.unwrap_err().code, Code::OperationConflict);
        assert_eq!(
            host.send(&request).await.unwrap_err().code,
            Code::OperationConflict
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_call_frees_the_host_before_the_time_limit() {
        let (host, began) = (meter("host2"), Instant::now());
        drop(listening(&host).await);
        let _turn = host.turn.acquire().await.unwrap();
        assert!(began.elapsed() < LISTEN_TIME);
    }

    #[tokio::test(start_paused = true)]
    async fn a_listener_without_a_sender_gives_up() {
        let host = meter("host2");
        let (mut reports, _) = listening(&host).await;
        let fault = ApiError::from(&reports.next().await.unwrap().unwrap_err());
        assert!(
            fault.message.starts_with("host2 received no TCP stream"),
            "{fault}"
        );
        assert!(host.take_turn().is_ok());
    }

    #[tokio::test]
    async fn each_end_stops_although_the_other_hangs() {
        let (reports, mut request) = listening(&meter("host2")).await;
        let _hung_sender = greet(&request.addr, request.token, 10).await;
        assert_eq!(measurement(reports).await.bytes, 10);

        let hung_receiver = TcpListener::bind((LOOPBACK, 0)).await.unwrap();
        request.addr = hung_receiver.local_addr().unwrap().to_string();
        meter("host1").send(&request).await.unwrap();
    }
}
