//! The inputs and outputs of the source's protocol.

use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::Progress;

use crate::codec::{Hello, Message};
use crate::convergence::{Costs, Intent};
use crate::pages::{PAGE_SIZE, PageSet, Run};

/// The parameters of an attempt.
#[derive(Clone, Debug)]
pub struct Config {
    /// The `Hello` to send to the target.
    pub hello: Hello,
    /// Pages of guest memory, at least 1.
    pub total_pages: u64,
    /// The user's limits and options for the migration.
    pub intent: Intent,
    /// The parts of the blackout other than pages.
    pub costs: Costs,
    /// Name of the dirty page tracking method, reported in the receipt.
    pub tracker: String,
    /// Seeded bug for checking the tests: skip the final pass after the pause.
    pub skip_final_pass: bool,
    /// Seeded bug for checking the tests: drop pages that were deferred because the guest rewrote them.
    pub drop_deferred: bool,
}

/// An input to the source's state machine.
#[derive(Clone, Debug)]
pub enum Event {
    /// The control channel has connected or reconnected.
    Connected,
    /// A message from the target has arrived.
    Received(Message),
    /// All negotiated page streams are open.
    StreamsOpen,
    /// The dirty log is on.
    LogStarted,
    /// The batch was sent, or queued if there are page streams. Holds the amounts sent since the last event.
    BatchSent(Sent),
    /// The rest of the round's batches was sent, and every page stream has ended its part of the round.
    StreamsEnded(Sent),
    /// The pages written since the last fetch of the dirty log.
    DirtyFetched(PageSet),
    /// Some or all of the pages written since the last fetch of the dirty log.
    DirtyPeeked(PageSet),
    /// The guest's disk writes are flushed, except for the most recent ones.
    DisksFlushed {
        /// Time that the flush at the pause would take now; `None`: no flush has completed.
        flush: Option<Duration>,
    },
    /// All vCPUs have stopped, and no disk I/O is pending.
    Paused {
        /// Time taken to pause the VM.
        took: Duration,
        /// The part of `took` spent on flushing the disks.
        flush: Duration,
    },
    /// The paused VM's state.
    Saved {
        /// The encoded `VmSave`.
        state: Vec<u8>,
        /// Time taken to save the state.
        took: Duration,
    },
    /// The stream broke or stalled, or the target broke the protocol.
    ConnectionFailed(ApiError),
    /// An action on the VM failed.
    VmFailed(ApiError),
    /// The migration was cancelled. Reported instead of the last action's result, or in the middle of a `SendBatch`
    /// or a `Receive`; never once a `Pause` has begun.
    Cancelled,
}

/// Page and byte counts of sent batches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sent {
    /// Pages with content.
    pub pages: u64,
    /// Zero pages.
    pub zero_pages: u64,
    /// Bytes on the wire.
    pub bytes: u64,
}

impl Sent {
    /// Adds the counters of `other`.
    pub fn add(&mut self, other: Self) {
        self.pages += other.pages;
        self.zero_pages += other.zero_pages;
        self.bytes += other.bytes;
    }

    /// Content bytes for the bandwidth estimate.
    pub(super) fn effective_bytes(self) -> u64 {
        crate::meter::effective_bytes(self.pages.saturating_mul(PAGE_SIZE as u64), self.bytes)
    }
}

/// An action for the driver. In each list all but the last action complete immediately; the last one produces the next
/// event, or ends the attempt.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Wait at the pause point of this name, if a test holds it.
    PausePoint(&'static str),
    /// Report the progress.
    Report(Progress),
    /// Sleep briefly, to leave the processors to the starting target in case both sides share them.
    YieldCpu,
    /// Throttle each vCPU by this percentage of its time; 0 ends the throttle immediately.
    Throttle(u32),
    /// Write the frame.
    Send(Message),
    /// Receive a message → `Received` (or `ConnectionFailed`).
    Receive,
    /// Open the page streams, each of which presents the token → `StreamsOpen`.
    OpenStreams {
        /// Number of page streams, at least 1.
        count: u32,
        /// The token from the target's `HelloAck`.
        token: Vec<u8>,
    },
    /// Enable the page encodings that the target supports.
    Encode {
        /// The negotiated feature bits; see [`crate::handshake::feature`].
        features: u32,
        /// Number of page streams, 0 for the control channel alone.
        streams: u32,
    },
    /// Start the dirty log → `LogStarted`.
    StartLog,
    /// Read the pages, send them as frames → `BatchSent`.
    SendBatch {
        /// The round number.
        round: u32,
        /// At most `JOB_PAGES` pages, ascending.
        runs: Vec<Run>,
        /// Whether the bandwidth limit applies. False during the blackout.
        capped: bool,
    },
    /// Wait until all batches are sent, and end the round on every page stream → `StreamsEnded`.
    EndStreams {
        /// The round number.
        round: u32,
        /// Whether this is the last round on the streams.
        last: bool,
    },
    /// Fetch the dirty log, possibly while batches are being sent → `DirtyFetched`.
    FetchDirty,
    /// Peek at the dirty log, possibly while batches are being sent → `DirtyPeeked`.
    PeekDirty,
    /// Flush the disks while the guest runs → `DisksFlushed`.
    FlushDisks,
    /// Pause the VM → `Paused`.
    Pause,
    /// Save the VM's state → `Saved`.
    Save,
    /// Post-copy: keep the pages available from now on. The hand-over may be committed before the source reads Ready.
    StartPostCopy,
    /// Post-copy: send these pages unencoded over the control channel, before all others, and skip them in the
    /// background.
    SendRequested {
        /// The round number.
        round: u32,
        /// At most [`crate::codec::BATCH_PAGES`] pages, ascending.
        runs: Vec<Run>,
    },
    /// Post-copy: send these pages unencoded in the background.
    SendRemaining {
        /// The round number.
        round: u32,
        /// All pages that the target is missing.
        pages: PageSet,
    },
    /// Post-copy: close the control channel, wait, and open a new one that presents the token → `Connected`.
    Reconnect {
        /// The token from the target's `HelloAck`.
        token: Vec<u8>,
        /// How long to wait before connecting.
        delay: Duration,
    },
    /// The attempt has ended.
    End(Outcome),
}

/// How an attempt ended, for the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The VM is paused and the target has sent Ready. Only the outcome in the log decides what happens next.
    AwaitOutcome,
    /// `SourceVm::pause` was never called: the VM continues to run. The caller reports the error.
    FailedRunning(ApiError),
    /// The VM is paused (`SourceVm::pause` was called). The caller reports the error and keeps the VM paused until the
    /// log has the outcome, because a commit may reach the log before the requested abort.
    FailedPaused(ApiError),
}
