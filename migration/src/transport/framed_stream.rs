//! Sends and receives frames over a byte stream.

use std::io::{self, IoSlice};
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};

use super::wakeup::{self, Wakeup};
use super::{POLL_INTERVAL, PeerTimeout, Stream, failure, is_timeout};
use crate::codec::{self, Frame, HEADER_BYTES, Kind, Message, bad_frame};
use crate::control::Control;
use crate::encode::budget::QueueGauge;

/// Time limit for the final message with the reason; the peer may be gone.
const FINAL_MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// Factor for the final message's timeout while the peer's host responds. The error reason is worth the longer wait.
const FINAL_SLOW_PEER_FACTOR: u32 = 5;
/// Time and size limit for discarding input after a refusal, so that the refusal is not lost in a reset connection.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
const DISCARD_BYTES_MAX: usize = 256 << 20;
const DISCARD_BUFFER_BYTES: usize = 64 << 10;

/// Why a call on the stream ended early.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamError {
    /// The cancel flag was raised.
    Cancelled,
    /// The stream cannot be used any more.
    Failed(ApiError),
}

impl From<ApiError> for StreamError {
    fn from(fault: ApiError) -> Self {
        Self::Failed(fault)
    }
}

/// Called whenever a stream waits or makes progress.
pub trait IoMonitor: Sync {
    /// The reason to stop waiting, if any.
    fn stop_reason(&self) -> Option<StreamError>;
    /// Called when the stream has transferred bytes.
    fn on_progress(&self) {}
    /// Called when the stream has transferred nothing for a poll interval.
    fn on_wait(&self) {}
    /// A counter of progress elsewhere, which extends this stream's idle timeout.
    fn other_progress(&self) -> u64 {
        0
    }
}

impl IoMonitor for Control {
    fn stop_reason(&self) -> Option<StreamError> {
        self.is_cancelled().then_some(StreamError::Cancelled)
    }
}

/// Sends and receives frames over a byte stream.
pub struct FramedStream<'c, S> {
    stream: S,
    monitor: &'c dyn IoMonitor,
    timeout: PeerTimeout,
    sent: u64,
    received: u64,
    /// Whether a frame was only partly sent. If so, no further frame can be sent.
    incomplete_frame: bool,
    send_buffer: Vec<u8>,
    /// The last progress of a wait that spans several calls of [`FramedStream::receive_or_wake`].
    waiting: Option<LastProgress>,
    gauge: QueueGauge,
    created: Instant,
}

/// Time limit of a call, and whether its monitor can interrupt it.
#[derive(Clone, Copy)]
struct IoTimeout {
    /// Timeout without progress; `None` waits forever.
    idle: Option<PeerTimeout>,
    interruptible: bool,
}

impl IoTimeout {
    /// The timeout for a final message, when the peer may already be gone.
    fn last(host: Duration, process: Duration) -> Self {
        Self {
            idle: Some(PeerTimeout { host, process }),
            interruptible: false,
        }
    }
}

/// The time and counters of the last observed progress.
struct LastProgress {
    at: Instant,
    elsewhere: u64,
    /// Bytes not acknowledged by the peer's host, once that was queried.
    unacknowledged: Option<u64>,
}

impl<'c, S: Stream> FramedStream<'c, S> {
    /// The stream counts as lost after `timeout` without progress, either in a call or, for data written before, in
    /// the kernel. As long as the peer's host answers, the limit is [`SLOW_PEER_FACTOR`](super::SLOW_PEER_FACTOR)
    /// times as long.
    pub fn new(stream: S, timeout: Duration, monitor: &'c dyn IoMonitor) -> Result<Self, ApiError> {
        let set = stream.set_poll_interval(POLL_INTERVAL.min(timeout));
        set.map_err(|error| {
            ApiError::new(Code::Internal, format!("cannot set a socket's timeouts: {error}"))
        })?;
        Ok(Self {
            stream,
            monitor,
            timeout: PeerTimeout::new(timeout),
            sent: 0,
            received: 0,
            incomplete_frame: false,
            send_buffer: Vec::new(),
            waiting: None,
            gauge: QueueGauge::default(),
            created: Instant::now(),
        })
    }

    /// Returns the byte stream. Frames of a new [`FramedStream`] on it start at 0 again.
    pub fn into_stream(self) -> S {
        self.stream
    }

    /// Ends the connection. Nothing can be sent until [`FramedStream::replace`].
    pub(crate) fn hang_up(&mut self) {
        self.incomplete_frame = true;
        self.stream.hang_up();
    }

    /// Continues on another byte stream, whose frames start at 0.
    pub(crate) fn replace(&mut self, stream: S) -> Result<(), ApiError> {
        let timeout = self.timeout;
        *self = Self::new(stream, timeout.host, self.monitor)?;
        self.timeout = timeout;
        Ok(())
    }

    /// Changes the idle timeout. While the peer's host answers, the limit never gets shorter.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout.host = timeout;
        self.timeout.process = self.timeout.process.max(timeout);
    }

    /// See [`Stream::has_integrity`].
    pub fn has_integrity(&self) -> bool {
        self.stream.has_integrity()
    }

    /// Whether the peer has timed out after no stream made progress for `silent`.
    pub fn is_lost_after(&self, silent: Duration) -> bool {
        self.timeout.has_expired(silent, || self.stream.unanswered_for())
    }

    /// The number that the next frame to be sent must carry.
    pub fn next_sequence(&self) -> u64 {
        self.sent
    }

    /// Sends a frame that was sealed with [`FramedStream::next_sequence`].
    pub fn send_frame(&mut self, frame: &[u8]) -> Result<(), StreamError> {
        self.send_frame_parts(&mut [IoSlice::new(frame)])
    }

    /// As [`FramedStream::send_frame`], for a frame and its content in separate buffers.
    pub(crate) fn send_frame_parts(&mut self, parts: &mut [IoSlice<'_>]) -> Result<(), StreamError> {
        self.write(parts, self.default_timeout())
    }

    /// Sends the raw content that the previous frame announced.
    pub fn send_content(&mut self, content: &[u8]) -> Result<(), StreamError> {
        self.send_frame(content)?;
        // Content does not consume a sequence number.
        self.sent -= 1;
        Ok(())
    }

    /// Sends a message.
    pub fn send(&mut self, message: &Message) -> Result<(), StreamError> {
        self.send_with(message, self.default_timeout())
    }

    fn default_timeout(&self) -> IoTimeout {
        IoTimeout {
            idle: Some(self.timeout),
            interruptible: true,
        }
    }

    /// Tells the peer why this side ends, if that is still possible.
    pub fn send_final(&mut self, message: &Message) {
        if let Err(error) = self.send_with(
            message,
            IoTimeout::last(FINAL_MESSAGE_TIMEOUT, FINAL_MESSAGE_TIMEOUT),
        ) {
            tracing::debug!(?error, "cannot send the reason for the failure to the peer");
        }
    }

    fn send_with(&mut self, message: &Message, timeout: IoTimeout) -> Result<(), StreamError> {
        let mut frame = std::mem::take(&mut self.send_buffer);
        codec::encode(message, self.sent, &mut frame)?;
        let result = self.write(&mut [IoSlice::new(&frame)], timeout);
        self.send_buffer = frame;
        result
    }

    fn write(&mut self, mut rest: &mut [IoSlice<'_>], timeout: IoTimeout) -> Result<(), StreamError> {
        if self.incomplete_frame {
            return Err(ApiError::new(Code::LinkLost, "the link to the peer is broken").into());
        }
        self.incomplete_frame = true;
        let mut progress = self.last_progress_now();
        // Skips empty parts, whose write would look like a closed stream.
        IoSlice::advance_slices(&mut rest, 0);
        while !rest.is_empty() {
            let written = match &*rest {
                [only] => self.stream.write(only),
                parts => self.stream.write_vectored(parts),
            };
            match written {
                Ok(0) => return Err(ApiError::new(Code::LinkLost, "the peer accepts no more data").into()),
                Ok(count) => {
                    IoSlice::advance_slices(&mut rest, count);
                    progress = self.progress();
                }
                Err(error) => {
                    self.retry_or_fail("cannot send to the peer", &error, &mut progress, timeout)?
                }
            }
        }
        while let Err(error) = self.stream.flush() {
            self.retry_or_fail("cannot send to the peer", &error, &mut progress, timeout)?;
        }
        self.incomplete_frame = false;
        self.sent += 1;
        Ok(())
    }

    /// Reads one frame into `buffer`; returns it and its length on the wire.
    pub fn receive<'b>(&mut self, buffer: &'b mut Vec<u8>) -> Result<(Frame<'b>, usize), StreamError> {
        self.receive_with(buffer, self.default_timeout(), self.default_timeout())
    }

    /// As [`FramedStream::receive`], but returns `None` after a short wait, which `wakeup` ends, if no frame had begun.
    /// The idle timeout continues across such calls.
    pub(crate) fn receive_or_wake<'b>(
        &mut self,
        buffer: &'b mut Vec<u8>,
        wakeup: &Wakeup,
    ) -> Result<Option<(Frame<'b>, usize)>, StreamError> {
        let mut progress = self.waiting.take().unwrap_or_else(|| self.last_progress_now());
        let (mut first, timeout) = ([0], self.default_timeout());
        match wakeup.read(&mut self.stream, &mut first) {
            Ok(0) => Err(ApiError::new(Code::LinkLost, "the peer closed the link").into()),
            Ok(_) => self.receive_rest(first[0], buffer, timeout).map(Some),
            Err(error) => {
                // Messages sent between the calls change this count, but do not show that the peer is alive.
                progress.unacknowledged = None;
                self.retry_or_fail("cannot receive from the peer", &error, &mut progress, timeout)?;
                self.waiting = Some(progress);
                Ok(None)
            }
        }
    }

    /// Whether a small message can be sent even if the peer does not read.
    pub(crate) fn is_writable(&self) -> bool {
        wakeup::is_writable(&self.stream)
    }

    /// As [`FramedStream::receive`], but waits for the beginning of the frame without a timeout.
    pub fn receive_without_idle_timeout<'b>(
        &mut self,
        buffer: &'b mut Vec<u8>,
    ) -> Result<(Frame<'b>, usize), StreamError> {
        let before_frame = IoTimeout {
            idle: None,
            interruptible: true,
        };
        self.receive_with(buffer, before_frame, self.default_timeout())
    }

    /// Reads the next part of the content that follows a page list, or extents of disks.
    pub fn receive_content(&mut self, out: &mut [u8]) -> Result<(), StreamError> {
        self.read(out, HEADER_BYTES, self.default_timeout())
    }

    /// Waits for the peer's final message, which is a refusal or a cancel. The time limit `within` is extended while the
    /// peer's host is still reachable.
    pub fn receive_final(&mut self, within: Duration) -> Option<Message> {
        let (until, mut buffer) = (Instant::now() + within * FINAL_SLOW_PEER_FACTOR, Vec::new());
        loop {
            let left = until.checked_duration_since(Instant::now())?;
            let timeout = IoTimeout::last(within.min(left), left);
            let (frame, _) = self.receive_with(&mut buffer, timeout, timeout).ok()?;
            if let Frame::Message(message @ (Message::Refusal(_) | Message::Cancel(_))) = frame {
                return Some(message);
            }
        }
    }

    fn receive_with<'b>(
        &mut self,
        buffer: &'b mut Vec<u8>,
        before_frame: IoTimeout,
        inside_frame: IoTimeout,
    ) -> Result<(Frame<'b>, usize), StreamError> {
        let mut first = [0];
        self.read(&mut first, 0, before_frame)?;
        self.receive_rest(first[0], buffer, inside_frame)
    }

    /// Reads the frame that has begun with the byte `first`.
    fn receive_rest<'b>(
        &mut self,
        first: u8,
        buffer: &'b mut Vec<u8>,
        inside_frame: IoTimeout,
    ) -> Result<(Frame<'b>, usize), StreamError> {
        let mut raw = [0; HEADER_BYTES];
        raw[0] = first;
        self.read(&mut raw[1..], 1, inside_frame)?;
        let header = codec::decode_header(&raw, self.received)?;
        if header.kind == Kind::PagesWithoutCrc && !self.has_integrity() {
            return Err(bad_frame("received pages without a checksum on a stream without TLS").into());
        }
        if buffer.len() < header.length {
            buffer.resize(header.length, 0);
        }
        let payload = &mut buffer[..header.length];
        self.read(payload, HEADER_BYTES, inside_frame)?;
        self.received += 1;
        Ok((
            codec::decode_payload(&raw, header, payload)?,
            HEADER_BYTES + header.length,
        ))
    }

    /// Fills `out`. `before` is the number of bytes of this frame that were already read.
    fn read(&mut self, out: &mut [u8], before: usize, timeout: IoTimeout) -> Result<(), StreamError> {
        let (mut filled, mut progress) = (0, self.last_progress_now());
        while filled < out.len() {
            match self.stream.read(&mut out[filled..]) {
                Ok(0) if before + filled == 0 => {
                    return Err(ApiError::new(Code::LinkLost, "the peer closed the link").into());
                }
                Ok(0) => {
                    let message = format!("the stream ended inside a frame, after {} bytes", before + filled);
                    return Err(bad_frame(message).into());
                }
                Ok(count) => {
                    filled += count;
                    progress = self.progress();
                }
                Err(error) => {
                    self.retry_or_fail("cannot receive from the peer", &error, &mut progress, timeout)?
                }
            }
        }
        Ok(())
    }

    /// The initial progress state for a call that starts now.
    fn last_progress_now(&self) -> LastProgress {
        LastProgress {
            at: Instant::now(),
            elsewhere: self.monitor.other_progress(),
            unacknowledged: None,
        }
    }

    /// Shows the kernel's queue to the connection's gauge, and returns that. See [`QueueGauge::observe`].
    pub(crate) fn observe_queue(&mut self) -> &mut QueueGauge {
        let queue = self.stream.send_queue().unwrap_or_default();
        self.gauge.observe(self.created.elapsed(), queue);
        &mut self.gauge
    }

    /// See [`QueueGauge::rate`].
    pub(crate) fn link_rate(&self) -> Option<u64> {
        self.gauge.rate()
    }

    /// Number of written bytes that the peer's host has not acknowledged, and whether it differs from `before`, which
    /// is updated. A change counts as progress and is reported to the monitor.
    pub fn unacknowledged(&self, before: &mut Option<u64>) -> (u64, bool) {
        let now = self.stream.unacknowledged();
        let moves = before.is_some() && now != *before;
        if moves {
            self.monitor.on_progress();
        }
        *before = now;
        (now.unwrap_or(0), moves)
    }

    fn progress(&self) -> LastProgress {
        self.monitor.on_progress();
        self.last_progress_now()
    }

    /// Handles a failed read or write. Returns `Ok` if the caller should retry.
    fn retry_or_fail(
        &self,
        doing: &str,
        error: &io::Error,
        progress: &mut LastProgress,
        timeout: IoTimeout,
    ) -> Result<(), StreamError> {
        if !is_timeout(error) {
            return Err(failure(doing, error).into());
        }
        if let Some(error) = self.monitor.stop_reason().filter(|_| timeout.interruptible) {
            return Err(error);
        }
        self.monitor.on_wait();
        if self.monitor.other_progress() != progress.elsewhere {
            *progress = self.last_progress_now();
        }
        // A final message does not wait for the kernel to send all earlier data.
        if timeout.interruptible {
            let (_, moves) = self.unacknowledged(&mut progress.unacknowledged);
            if moves {
                progress.at = Instant::now();
            }
        }
        let silent = progress.at.elapsed();
        match timeout.idle {
            Some(idle) if idle.has_expired(silent, || self.stream.unanswered_for()) => {
                let stalled = format!("{doing}: no data was transferred for {} ms", silent.as_millis());
                Err(ApiError::new(Code::LinkLost, stalled).into())
            }
            _ => Ok(()),
        }
    }

    /// Reads and discards input for a limited time. Closing a socket with unread bytes resets the connection, and the
    /// peer might never see the final message.
    pub fn discard_input(&mut self) {
        let (until, mut bytes) = (Instant::now() + DISCARD_TIMEOUT, 0);
        let mut sink = vec![0; DISCARD_BUFFER_BYTES];
        while bytes < DISCARD_BYTES_MAX && Instant::now() < until {
            match self.stream.read(&mut sink) {
                Ok(0) => return,
                Ok(count) => bytes += count,
                Err(error) if is_timeout(&error) => {}
                Err(_) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    use super::super::SLOW_PEER_FACTOR;
    use super::*;
    use crate::codec::RoundAck;

    const SHORT: Duration = Duration::from_millis(200);

    fn control() -> Control {
        Control::new(|_| {})
    }

    fn ack(round: u32) -> Message {
        Message::RoundAck(RoundAck { round })
    }

    #[test]
    fn frames_arrive_unchanged_and_in_order() {
        let (near, far) = UnixStream::pair().unwrap();
        let (control, mut buffer) = (control(), Vec::new());
        let mut sender = FramedStream::new(near, SHORT, &control).unwrap();
        let mut receiver = FramedStream::new(far, SHORT, &control).unwrap();
        for round in 1..=3 {
            sender.send(&ack(round)).unwrap();
            assert_eq!(
                receiver.receive(&mut buffer).unwrap().0,
                Frame::Message(ack(round))
            );
        }
        drop(sender);
        let Err(StreamError::Failed(fault)) = receiver.receive(&mut buffer) else {
            panic!("no fault")
        };
        assert_eq!(fault.code, Code::LinkLost);
    }

    #[test]
    fn pages_without_crc_are_refused_on_a_stream_without_integrity() {
        let (near, far) = UnixStream::pair().unwrap();
        let (control, mut batch) = (control(), codec::Batch::default());
        batch.begin(1);
        batch.add(codec::Run { first: 0, count: 1 }, |_, out| out.fill(1));
        let mut sender = FramedStream::new(near, SHORT, &control).unwrap();
        sender
            .send_frame(batch.seal_pages_without_crc(0).unwrap().unwrap())
            .unwrap();
        let mut buffer = Vec::new();
        let mut receiver = FramedStream::new(far, SHORT, &control).unwrap();
        let Err(StreamError::Failed(fault)) = receiver.receive(&mut buffer) else {
            panic!("no fault")
        };
        assert_eq!(fault.code, Code::BadFrame);
    }

    #[test]
    fn a_stream_that_ends_inside_a_frame_is_a_bad_frame() {
        let (near, far) = UnixStream::pair().unwrap();
        let (control, mut frame) = (control(), Vec::new());
        codec::encode(&ack(1), 0, &mut frame).unwrap();
        (&near).write_all(&frame[..frame.len() - 1]).unwrap();
        drop(near);
        let Err(StreamError::Failed(fault)) = FramedStream::new(far, SHORT, &control)
            .unwrap()
            .receive(&mut Vec::new())
        else {
            panic!("no fault")
        };
        assert_eq!(fault.code, Code::BadFrame);
    }

    #[test]
    fn interrupted_waits_add_up_to_the_idle_timeout() {
        let (near, _far) = UnixStream::pair().unwrap();
        let (control, wakeup) = (control(), Wakeup::new().unwrap());
        let mut stream = FramedStream::new(near, Duration::from_millis(2), &control).unwrap();
        let error = (0..4 * SLOW_PEER_FACTOR).find_map(|round| {
            stream.send(&ack(round)).unwrap();
            stream.receive_or_wake(&mut Vec::new(), &wakeup).err()
        });
        assert!(matches!(error, Some(StreamError::Failed(fault)) if fault.code == Code::LinkLost));
    }

    #[test]
    fn a_peer_that_neither_sends_nor_receives_is_lost_after_the_timeout() {
        let (near, far) = UnixStream::pair().unwrap();
        let control = control();
        let mut stream = FramedStream::new(near, SHORT, &control).unwrap();
        let Err(StreamError::Failed(fault)) = stream.receive(&mut Vec::new()) else {
            panic!("no fault")
        };
        assert_eq!(fault.code, Code::LinkLost);
        let refusal = loop {
            if let Err(error) = stream.send(&ack(1)) {
                break error;
            }
        };
        assert!(matches!(refusal, StreamError::Failed(fault) if fault.code == Code::LinkLost));
        drop(far);
    }

    const SLICE: Duration = SHORT.checked_div(20).unwrap();

    /// A stream whose calls time out for `slices` intervals of `SLICE`, after which a reply arrives. The kernel makes
    /// progress during the first `moving` intervals. Intervals follow the clock, so a late wake-up adds no delay.
    struct SlowStream {
        slices: u64,
        moving: u64,
        /// Whether the peer's host responds.
        host_lives: bool,
        began: Option<Instant>,
        answer: std::io::Cursor<Vec<u8>>,
    }

    impl SlowStream {
        fn new(slices: u64, moving: u64) -> Self {
            let mut answer = Vec::new();
            codec::encode(&ack(1), 0, &mut answer).unwrap();
            Self {
                slices,
                moving,
                host_lives: false,
                began: None,
                answer: std::io::Cursor::new(answer),
            }
        }

        fn slices_over(&self) -> u64 {
            let elapsed = self.began.map(|began| began.elapsed()).unwrap_or_default();
            u64::try_from(elapsed.as_nanos() / SLICE.as_nanos()).unwrap()
        }

        fn slice(&mut self) -> io::Result<()> {
            match self.began {
                // The first call returns at once: progress is only seen from the second call on.
                None => self.began = Some(Instant::now()),
                Some(_) => std::thread::sleep(SLICE),
            }
            if self.slices_over() >= self.slices {
                return Ok(());
            }
            Err(io::ErrorKind::WouldBlock.into())
        }
    }

    impl Read for SlowStream {
        fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
            self.slice()?;
            self.answer.read(out)
        }
    }

    impl Write for SlowStream {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.slice().map(|()| bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl Stream for SlowStream {
        fn set_poll_interval(&self, _: Duration) -> io::Result<()> {
            Ok(())
        }

        fn unacknowledged(&self) -> Option<u64> {
            Some(self.moving.saturating_sub(self.slices_over()))
        }

        fn unanswered_for(&self) -> Option<Duration> {
            self.host_lives.then_some(Duration::ZERO)
        }
    }

    #[test]
    fn idle_timeout_is_extended_while_the_peer_host_is_reachable() {
        let control = control();
        let slow_stream = |slices| SlowStream {
            host_lives: true,
            ..SlowStream::new(slices, 0)
        };
        // Three times the idle timeout.
        let mut stream = FramedStream::new(slow_stream(60), SHORT, &control).unwrap();
        assert_eq!(stream.receive(&mut Vec::new()).unwrap().0, Frame::Message(ack(1)));
        let mut stream = FramedStream::new(slow_stream(60), SHORT, &control).unwrap();
        assert_eq!(stream.send(&ack(1)), Ok(()));
        let began = Instant::now();
        let mut stream = FramedStream::new(slow_stream(u64::MAX), SHORT, &control).unwrap();
        let Err(StreamError::Failed(fault)) = stream.receive(&mut Vec::new()) else {
            panic!("no fault")
        };
        assert_eq!(fault.code, Code::LinkLost);
        assert!(began.elapsed() >= SHORT * SLOW_PEER_FACTOR);
    }

    #[test]
    fn kernel_send_progress_extends_the_idle_timeout() {
        let control = control();
        // Three times the idle timeout.
        for moving in [60, 50] {
            let mut stream = FramedStream::new(SlowStream::new(60, moving), SHORT, &control).unwrap();
            let mut buffer = Vec::new();
            let answer = stream.receive(&mut buffer).unwrap().0;
            assert_eq!(answer, Frame::Message(ack(1)), "{moving}");
            let mut stream = FramedStream::new(SlowStream::new(60, moving), SHORT, &control).unwrap();
            assert_eq!(stream.send(&ack(1)), Ok(()), "{moving}");
        }
    }

    #[test]
    fn a_stream_with_a_stuck_send_queue_times_out() {
        let control = control();
        for moving in [0, 20] {
            let slow_stream =
                || FramedStream::new(SlowStream::new(u64::MAX, moving), SHORT, &control).unwrap();
            let (mut waits, mut sends) = (slow_stream(), slow_stream());
            let stops = [waits.receive(&mut Vec::new()).map(drop), sends.send(&ack(1))];
            for error in stops {
                assert!(
                    matches!(&error, Err(StreamError::Failed(fault)) if fault.code == Code::LinkLost),
                    "{error:?}"
                );
            }
        }
    }

    #[test]
    fn a_cancel_ends_a_wait_but_the_final_message_is_still_sent() {
        let (near, mut far) = UnixStream::pair().unwrap();
        let control = control();
        let mut stream = FramedStream::new(near, Duration::from_secs(60), &control).unwrap();
        control.cancel();
        assert_eq!(stream.receive(&mut Vec::new()), Err(StreamError::Cancelled));
        stream.send_final(&ack(9));
        drop(stream);
        let mut bytes = Vec::new();
        far.read_to_end(&mut bytes).unwrap();
        assert_eq!(codec::decode(&bytes, 0).unwrap().0, Frame::Message(ack(9)));
    }
}
