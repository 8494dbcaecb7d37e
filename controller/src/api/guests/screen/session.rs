//! A viewer's RFB stream. Three loops share one task, and none of them waits for another:
//!
//! ```text
//! requests ─▶ receive ─┬─ InputQueue ─▶ send_input ─▶ WriteScreen
//!                      └─ Wanted ─────▶ paint ◀────── ReadScreen
//! responses ◀───────────────────────────┘
//! ```
//!
//! `paint` reads from the VMM only while the viewer waits for an update, and not before it has passed on the previous one.
//! So a slow viewer delays nobody else.
//!
//! Input is meant for the guest that the viewer shows. After a reboot or a failover it is discarded until the viewer was sent
//! a picture of the new boot. A viewer that never got a picture, such as a script that only types, can always type.

use std::pin::Pin;
use std::time::Duration;

use drover_proto::v1::{ConnectScreenRequest, ConnectScreenResponse};
use drover_proto::{ApiError, Code, rpc};
use drover_screen::{GREETING, InputQueue, Layout, Painter, Session};
use futures_util::stream::once;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use super::layout;
use super::link::{Link, PARTS_MAX, RETRY_INTERVAL, invalid_picture, is_passing};
use super::pixel_threads::off_runtime;
use crate::api::Api;
use crate::api::calls::levels;
use crate::api::calls::requests::Answer;
use crate::request_id;

/// Timeout for the client's first message, which names the VM.
const NAME_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of one long poll for screen changes.
const READ_WAIT: Duration = Duration::from_secs(10);
/// Shortest time between two updates, however fast viewer and VMM are.
const UPDATE_INTERVAL: Duration = Duration::from_millis(20);
/// Interval of input keep-alives. The VMM releases a viewer's held keys after 5 s without a message.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long input delivery continues after a viewer disconnects. Scripts disconnect right after their last key.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for delivering the release of held keys. After this time the VMM releases them itself.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of one response, in bytes.
const CHUNK_BYTES: usize = 64 << 10;

pub(crate) type ResponseStream = Pin<Box<dyn Stream<Item = Result<ConnectScreenResponse, Status>> + Send>>;

pub(crate) trait Requests:
    Stream<Item = Result<ConnectScreenRequest, Status>> + Send + Unpin + 'static
{
}
impl<S: Stream<Item = Result<ConnectScreenRequest, Status>> + Send + Unpin + 'static> Requests for S {}

impl Api {
    /// `ConnectScreen`, also for a caller in this process.
    pub(crate) async fn screen_session<S: Requests>(&self, request: Request<S>) -> Answer<ResponseStream> {
        let (metadata, extensions, mut requests) = request.into_parts();
        let late = |_| ApiError::new(Code::InvalidArgument, "the client named no VM in time");
        let first = timeout(NAME_TIMEOUT, requests.next()).await.map_err(late)?;
        let first = first.transpose()?.unwrap_or_default();
        let call = Request::from_parts(metadata, extensions, ());
        let link = Link::open::<rpc::ConnectScreen>(self, call, &first.vm, &first).await?;
        levels::check_stream(&self.shared.consensus, &first).await?;
        let layout = layout(first.layout)?;

        let (responses, queue) = mpsc::channel(2);
        let (report, outcome) = oneshot::channel();
        // A separate task can end even if the client stops reading, and can release keys after a disconnect.
        tokio::spawn(request_id::inherit(async move {
            let viewer = getrandom::u64().expect("the kernel has random numbers since it booted");
            let input = Mutex::new(InputQueue::new(viewer));
            let served = serve(&link, &first.vm, layout, &input, requests, responses);
            let _ = report.send(link.unless_ended(served).await);
            input.lock().cancel();
            flush(&link, &input, link.boot(), RELEASE_TIMEOUT).await;
        }));
        let failure = once(outcome).filter_map(|outcome| Some(Err(Status::from(outcome.ok()?.err()?))));
        let data = ReceiverStream::new(queue).map(|data| Ok(ConnectScreenResponse { data }));
        Ok(Response::new(Box::pin(data.chain(failure))))
    }
}

/// Serves a viewer until it disconnects.
async fn serve(
    link: &Link,
    name: &str,
    layout: Layout,
    input: &Mutex<InputQueue>,
    requests: impl Requests,
    responses: mpsc::Sender<Vec<u8>>,
) -> Result<(), ApiError> {
    let boot = link.boot();
    // The handshake needs the screen size. If no picture is available, the viewer gets a black screen.
    let painter = Painter::new(match link.read_all().await {
        Err(fault) if !is_passing(&fault) => return Err(fault),
        read => read.unwrap_or_default(),
    });
    let mut session = Session::new(name, painter.viewer_size(), layout);
    session.set_screen_size(painter.picture().size());
    let viewer = Viewer {
        link,
        input,
        input_boot: Mutex::new(boot),
        shown_boot: Mutex::new(None),
        session: Mutex::new(session),
        responses,
        has_asked: Notify::new(),
        has_input: Notify::new(),
    };
    viewer.send(GREETING).await;
    tokio::select! {
        // Receive first: the last messages of a disconnected viewer may contain input.
        biased;
        ended = viewer.receive(requests) => ended?,
        () = viewer.responses.closed() => {}
        ended = viewer.send_input() => ended?,
        ended = viewer.paint(painter, boot) => ended?,
    }
    flush(link, input, viewer.follow_boot(), FLUSH_TIMEOUT).await;
    Ok(())
}

/// Delivers the remaining input within `limit`. Errors are ignored, because the viewer has disconnected.
async fn flush(link: &Link, input: &Mutex<InputQueue>, boot: u64, limit: Duration) {
    if !input.lock().is_empty() {
        let _ = timeout(limit, link.deliver(input, boot)).await;
    }
}

struct Viewer<'a> {
    link: &'a Link,
    input: &'a Mutex<InputQueue>,
    /// The boot number for which `input` was queued.
    input_boot: Mutex<u64>,
    /// The boot number of the last picture sent to the viewer, if any.
    shown_boot: Mutex<Option<u64>>,
    session: Mutex<Session>,
    responses: mpsc::Sender<Vec<u8>>,
    has_asked: Notify,
    has_input: Notify,
}

impl Viewer<'_> {
    /// Sends bytes to the client, with backpressure. [`serve`] detects a disconnect.
    async fn send(&self, bytes: &[u8]) {
        for chunk in bytes.chunks(CHUNK_BYTES) {
            let _ = self.responses.send(chunk.to_vec()).await;
        }
    }

    /// Returns the current boot number, and cancels input that was queued for an earlier boot.
    fn follow_boot(&self) -> u64 {
        let boot = self.link.boot();
        if std::mem::replace(&mut *self.input_boot.lock(), boot) != boot {
            self.input.lock().cancel();
        }
        boot
    }

    async fn receive(&self, mut requests: impl Requests) -> Result<(), ApiError> {
        while let Some(Ok(request)) = requests.next().await {
            let boot = self.follow_boot();
            let shows_old_guest = self.shown_boot.lock().is_some_and(|shown| shown != boot);
            let reply = if shows_old_guest {
                self.session
                    .lock()
                    .receive(&request.data, &mut InputQueue::default())
            } else {
                self.session.lock().receive(&request.data, &mut self.input.lock())
            };
            let reply = reply.map_err(|error| ApiError::new(Code::InvalidArgument, error.to_string()))?;
            self.send(&reply).await;
            self.has_asked.notify_one();
            self.has_input.notify_one();
        }
        Ok(())
    }

    async fn send_input(&self) -> Result<(), ApiError> {
        let mut keep_alive_at = Instant::now();
        loop {
            let (is_empty, holds_any) = {
                let input = self.input.lock();
                (input.is_empty(), input.holds_any())
            };
            if is_empty {
                tokio::select! {
                    () = self.has_input.notified() => continue,
                    () = sleep_until(keep_alive_at), if holds_any => {}
                }
            }
            // After a reboot, the next iteration cancels the remaining input.
            self.link.deliver(self.input, self.follow_boot()).await?;
            keep_alive_at = Instant::now() + KEEP_ALIVE_INTERVAL;
        }
    }

    /// Sends screen updates to the viewer. `boot` is the boot number of the painter's current picture.
    async fn paint(&self, mut painter: Painter, mut boot: u64) -> Result<(), ApiError> {
        loop {
            self.wait_for(&mut painter, Painter::is_asked).await;
            let next = Instant::now() + UPDATE_INTERVAL;
            painter = self.read(painter, &mut boot).await?;
            painter.want(self.session.lock().take_wanted());
            if painter.has_update() {
                let update;
                (update, painter) = off_runtime(move || (painter.update(), painter)).await?;
                self.session.lock().set_screen_size(painter.picture().size());
                self.send(&update.unwrap_or_default()).await;
            }
            // Record the boot even if no update was sent, because the viewer then already shows the same pixels.
            *self.shown_boot.lock() = Some(boot);
            sleep_until(next).await;
        }
    }

    /// Passes the viewer's requests to `painter` until `is_due` holds.
    async fn wait_for(&self, painter: &mut Painter, is_due: fn(&Painter) -> bool) {
        loop {
            painter.want(self.session.lock().take_wanted());
            if is_due(painter) {
                return;
            }
            self.has_asked.notified().await;
        }
    }

    /// Brings the picture up to date, and waits for a change as long as the viewer needs no update. While the VMM does not
    /// answer, the picture stays as it is.
    async fn read(&self, mut painter: Painter, boot: &mut u64) -> Result<Painter, ApiError> {
        for part in 0..PARTS_MAX {
            let waits = part == 0 && !painter.has_update();
            let (seen, wait) = (
                painter.picture().request(),
                if waits { READ_WAIT } else { Duration::ZERO },
            );
            let read = tokio::select! {
                read = self.link.read(seen, wait) => read,
                () = self.wait_for(&mut painter, Painter::has_update), if waits => break,
            };
            let response = match read {
                Ok((response, its_boot)) => {
                    *boot = its_boot;
                    response
                }
                Err(fault) if !is_passing(&fault) => return Err(fault),
                Err(_) => {
                    sleep(RETRY_INTERVAL).await;
                    break;
                }
            };
            let has_more = response.more;
            let applied = off_runtime(move || painter.apply(&response).map(|()| painter)).await?;
            painter = applied.map_err(invalid_picture)?;
            if !has_more {
                break;
            }
        }
        Ok(painter)
    }
}
