//! The page streams, each with a thread that reads, decodes and writes to the VM's memory.
//!
//! The threads share the protocol, which checks every frame, with the engine's own thread, which has the control
//! channel. The lock is held only for the check, so reading and writing overlap. A thread writes the pages of a frame
//! before it reads the next one, so when it reports that its stream has ended the round, those pages are in memory.
//!
//! A page stream may be idle between its frames as long as the control channel lives, but not inside a frame. An
//! error on a page stream is stored for the engine's thread, which finds it in every wait.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::{Builder, Scope};
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};

use super::events::{Action, Event};
use super::protocol::TargetProtocol;
use crate::codec::{CompressedPages, ContentCheck, Deltas, Frame, Message, PageList, Runs, StreamEnd};
use crate::control::Control;
use crate::encode::compress::Decompressor;
use crate::encode::delta;
use crate::pages::{PAGE_SIZE, RegionEnds};
use crate::transport::{FramedStream, IoMonitor, POLL_INTERVAL, Stream, StreamError, Wakeup};
use crate::vm::TargetVm;

/// The decompressor and output buffer of one stream.
#[derive(Default)]
pub(super) struct DecodeBuffers {
    decompressor: Decompressor,
    content: Vec<u8>,
}

/// State shared by the stream threads and the engine's thread.
pub(super) struct PageReceivers<'a> {
    vm: &'a dyn TargetVm,
    pub(super) regions: &'a RegionEnds,
    protocol: Mutex<TargetProtocol>,
    /// Signalled when a stream has ended its part of the round, or failed. In a post-copy, also on a page fault and
    /// when a page is placed.
    pub(super) changed: Condvar,
    /// Signalled when a round is over.
    round_over: Condvar,
    pub(super) control: &'a Control,
    pub(super) origin: Instant,
    timeout: Duration,
    progress: AtomicU64,
    closed: AtomicBool,
    failed: Mutex<Option<ApiError>>,
    /// Whether a new control channel waits to replace the current one during post-copy.
    pub(super) reconnected: AtomicBool,
    /// Ends the control channel's wait for an answer on a page fault. Set when a post-copy begins.
    pub(super) wakeup: OnceLock<Wakeup>,
    /// Result of a restore on its own thread.
    pub(super) restored: Mutex<Option<Result<(), ApiError>>>,
}

impl<'a> PageReceivers<'a> {
    pub fn new(
        vm: &'a dyn TargetVm,
        regions: &'a RegionEnds,
        protocol: TargetProtocol,
        control: &'a Control,
        origin: Instant,
        timeout: Duration,
    ) -> Self {
        Self {
            vm,
            regions,
            protocol: Mutex::new(protocol),
            changed: Condvar::new(),
            round_over: Condvar::new(),
            control,
            origin,
            timeout,
            progress: AtomicU64::new(0),
            closed: AtomicBool::new(false),
            failed: Mutex::default(),
            reconnected: AtomicBool::new(false),
            wakeup: OnceLock::new(),
            restored: Mutex::default(),
        }
    }

    pub fn vm(&self) -> &dyn TargetVm {
        self.vm
    }

    /// Passes an event to the protocol.
    pub fn handle<'f>(&self, event: Event<'f>) -> Vec<Action<'f>> {
        let ends_round = matches!(event, Event::Received(Frame::Message(Message::RoundEnd(_)), _));
        let actions = self.protocol().handle(self.origin.elapsed(), event);
        if ends_round {
            self.round_over.notify_all();
        }
        actions
    }

    /// Locks the protocol for a frame of a page stream. A stream that is a round ahead first waits for the others.
    fn protocol_for_stream(&self, index: u32) -> Result<MutexGuard<'_, TargetProtocol>, StreamError> {
        let mut protocol = self.protocol();
        while protocol.is_stream_ahead(index) {
            let waited = self.round_over.wait_timeout(protocol, POLL_INTERVAL);
            protocol = waited.unwrap_or_else(PoisonError::into_inner).0;
            if let Some(error) = PageStreamMonitor(self).stop_reason() {
                return Err(error);
            }
        }
        Ok(protocol)
    }

    /// Spawns a reader thread for a page stream.
    pub fn spawn_reader<'scope, 'env, S: Stream + 'env>(
        &'env self,
        scope: &'scope Scope<'scope, 'env>,
        index: u32,
        stream: S,
    ) -> Result<(), ApiError>
    where
        'env: 'scope,
    {
        let reader = Builder::new().name("pages".to_owned());
        reader
            .spawn_scoped(scope, move || match self.read(index, stream) {
                Ok(()) | Err(StreamError::Cancelled) => {}
                Err(StreamError::Failed(fault)) => self.fail(fault),
            })
            .map_err(|error| {
                ApiError::new(
                    Code::Internal,
                    format!("cannot start the thread of a page stream: {error}"),
                )
            })?;
        Ok(())
    }

    /// Tells the reader threads to exit.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Waits until every stream has ended its part of the round. Fails if `is_lost` returns true for the time since any
    /// stream last received a byte.
    pub fn wait_for_streams(&self, is_lost: impl Fn(Duration) -> bool) -> Result<(), StreamError> {
        let (mut progress, mut progress_at) = (self.progress.load(Ordering::Relaxed), Instant::now());
        let mut protocol = self.protocol();
        while !protocol.streams_have_ended() {
            if let Some(error) = self.stop_reason() {
                return Err(error);
            }
            let now = self.progress.load(Ordering::Relaxed);
            if now != progress {
                (progress, progress_at) = (now, Instant::now());
            } else if is_lost(progress_at.elapsed()) {
                let message = format!(
                    "a round has not ended on every stream, and no stream has received data for {} ms",
                    progress_at.elapsed().as_millis()
                );
                return Err(ApiError::new(Code::LinkLost, message).into());
            }
            let waited = self.changed.wait_timeout(protocol, POLL_INTERVAL);
            protocol = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        Ok(())
    }

    /// Whether this error came from a page stream. If so, the control channel can still be read.
    pub fn is_stream_failure(&self, fault: &ApiError) -> bool {
        self.failed().as_ref() == Some(fault)
    }

    /// Writes received pages to guest memory.
    pub fn write(&self, runs: Runs<'_>, data: &[u8]) -> Result<(), ApiError> {
        let mut rest = data;
        runs.iter()
            .flat_map(|run| self.regions.split(run))
            .try_for_each(|run| {
                let bytes = usize::try_from(run.count).expect("a frame's data fits memory") * PAGE_SIZE;
                let (part, after) = rest.split_at(bytes);
                rest = after;
                self.vm.write_pages(run.first, part)
            })
    }

    /// Reads the content of `list` into the VM's memory, through `buffer` if the VM cannot take it in place. Damaged content
    /// is noticed only when it is in memory; the attempt then fails, and that memory is never used.
    fn read_content<S: Stream>(
        &self,
        list: &PageList<'_>,
        stream: &mut FramedStream<'_, S>,
        buffer: &mut Vec<u8>,
    ) -> Result<(), StreamError> {
        let mut check = (!stream.has_integrity()).then(|| list.content_check());
        let mut read = |out: &mut [u8]| {
            stream.receive_content(out)?;
            check.iter_mut().for_each(|check| check.add(out));
            Ok::<_, StreamError>(())
        };
        for run in list.runs.iter().flat_map(|run| self.regions.split(run)) {
            let mut result = Ok(());
            let mut fill = |out: &mut [u8]| {
                if result.is_ok() {
                    result = read(out);
                }
            };
            if self.vm.fill_pages(run.first, run.count, &mut fill) {
                result?;
                continue;
            }
            buffer.resize(
                usize::try_from(run.count).expect("at most a batch") * PAGE_SIZE,
                0,
            );
            read(buffer)?;
            self.vm.write_pages(run.first, buffer)?;
        }
        Ok(check.map_or(Ok(()), ContentCheck::finish)?)
    }

    /// Decompresses received pages and writes them to guest memory.
    pub fn decompress(
        &self,
        compressed: &CompressedPages<'_>,
        buffers: &mut DecodeBuffers,
    ) -> Result<(), ApiError> {
        buffers.content.resize(compressed.content_bytes(), 0);
        buffers
            .decompressor
            .decompress(compressed.method, compressed.data, &mut buffers.content)?;
        self.write(compressed.runs, &buffers.content)
    }

    /// Applies received deltas to guest memory.
    pub fn apply_deltas(&self, deltas: &Deltas<'_>) -> Result<(), ApiError> {
        let mut content = [0; PAGE_SIZE];
        deltas.iter().try_for_each(|(page, delta, crc)| {
            self.vm.read_back(page, &mut content)?;
            delta::patch(&mut content, delta, crc)?;
            self.vm.write_pages(page, &content)
        })
    }

    /// Zeroes the pages in `runs`.
    pub fn zero(&self, runs: Runs<'_>) -> Result<(), ApiError> {
        runs.iter()
            .flat_map(|run| self.regions.split(run))
            .try_for_each(|run| self.vm.zero_pages(run.first, run.count))
    }

    fn read<S: Stream>(&self, index: u32, stream: S) -> Result<(), StreamError> {
        let monitor = PageStreamMonitor(self);
        let mut stream = FramedStream::new(stream, self.timeout, &monitor)?;
        let (mut buffer, mut buffers) = (Vec::new(), DecodeBuffers::default());
        loop {
            let (frame, bytes) = match stream.receive_without_idle_timeout(&mut buffer) {
                Ok(received) => received,
                Err(StreamError::Failed(fault)) if self.protocol().tolerates_broken_stream(index) => {
                    tracing::info!(index, %fault, "a page stream was lost; its missing pages are sent again");
                    self.changed.notify_all();
                    return Ok(());
                }
                Err(error) => return Err(error),
            };
            let ended = match &frame {
                Frame::Message(Message::StreamEnd(end)) => Some(*end),
                _ => None,
            };
            let actions =
                self.protocol_for_stream(index)?
                    .stream(self.origin.elapsed(), index, frame, bytes)?;
            for action in actions {
                match action {
                    Action::Write { runs, data } => self.write(runs, data)?,
                    Action::ReadContent(list) => {
                        self.read_content(&list, &mut stream, &mut buffers.content)?
                    }
                    Action::Decompress(compressed) => self.decompress(&compressed, &mut buffers)?,
                    Action::ApplyDeltas(deltas) => self.apply_deltas(&deltas)?,
                    Action::Zero { runs } => self.zero(runs)?,
                    Action::Place { runs, data } => self.place_pages(runs, data)?,
                    Action::PlaceZeros { runs } => self.place_zeros(runs)?,
                    Action::Report(progress) => self.control.report(progress),
                    _ => {}
                }
            }
            if let Some(StreamEnd { last, .. }) = ended {
                self.changed.notify_all();
                if last {
                    return Ok(());
                }
            }
            if let Some(error) = monitor.stop_reason() {
                return Err(error);
            }
        }
    }

    pub(super) fn fail(&self, fault: ApiError) {
        self.failed().get_or_insert(fault);
        self.changed.notify_all();
    }

    pub(super) fn stop_reason(&self) -> Option<StreamError> {
        let cancelled = self.control.is_cancelled().then_some(StreamError::Cancelled);
        cancelled.or_else(|| self.failed().clone().map(StreamError::Failed))
    }

    pub(super) fn protocol(&self) -> MutexGuard<'_, TargetProtocol> {
        self.protocol.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn failed(&self) -> MutexGuard<'_, Option<ApiError>> {
        self.failed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Monitors a page stream: counts its progress, and interrupts it on close or cancel.
struct PageStreamMonitor<'s, 'a>(&'s PageReceivers<'a>);

impl IoMonitor for PageStreamMonitor<'_, '_> {
    fn stop_reason(&self) -> Option<StreamError> {
        let stopped = self.0.closed.load(Ordering::Acquire) || self.0.control.is_cancelled();
        stopped.then_some(StreamError::Cancelled)
    }

    fn on_progress(&self) {
        self.0.progress.fetch_add(1, Ordering::Relaxed);
    }
}

/// Monitors the control channel: it may be idle as long as a page stream makes progress.
pub(super) struct ControlMonitor<'s, 'a>(pub &'s PageReceivers<'a>);

impl IoMonitor for ControlMonitor<'_, '_> {
    fn stop_reason(&self) -> Option<StreamError> {
        let is_replaced = self.0.reconnected.load(Ordering::Acquire);
        let replaced = || ApiError::new(Code::LinkLost, "the source has given up this connection").into();
        self.0.stop_reason().or_else(|| is_replaced.then(replaced))
    }

    fn other_progress(&self) -> u64 {
        self.0.progress.load(Ordering::Relaxed)
    }
}
