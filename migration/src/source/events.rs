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
    /// What is offered to the target.
    pub hello: Hello,
    /// Pages of guest memory, at least 1.
    pub total_pages: u64,
    /// What the user asked for.
    pub intent: Intent,
    /// The parts of the blackout other than pages.
    pub costs: Costs,
    /// For the receipt: how dirty pages are found.
    pub tracker: String,
    /// A deliberate mistake for tests of the tests: leave out the pass after the pause.
    pub skip_final_pass: bool,
    /// Another: forget the pages that were put off because they were written again.
    pub drop_deferred: bool,
}

/// What happened.
#[derive(Clone, Debug)]
pub enum Event {
    /// The control channel is there, for the first time or again.
    Connected,
    /// The target wrote this.
    Received(Message),
    /// Every agreed stream is there.
    StreamsOpen,
    /// The dirty log is on.
    LogStarted,
    /// The batch was sent. With page streams: it was queued, and this was sent since the last event.
    BatchSent(Sent),
    /// The rest of the round's batches was sent, and every page stream has ended its part of the round.
    StreamsEnded(Sent),
    /// The pages that were written since the last time.
    DirtyFetched(PageSet),
    /// Pages that were written since the last time, some of them at least.
    DirtyPeeked(PageSet),
    /// What the guest wrote to its disks is on their medium, but for what it wrote last.
    DisksFlushed {
        /// Time that the flush at the pause would take now; `None`: no flush has completed.
        flush: Option<Duration>,
    },
    /// No vCPU executes any more, and nothing waits for a disk.
    Paused {
        /// How long it took.
        took: Duration,
        /// How much of that the disks took.
        flush: Duration,
    },
    /// The paused VM's state.
    Saved {
        /// The encoded `VmSave`.
        state: Vec<u8>,
        /// How long it took.
        took: Duration,
    },
    /// The stream broke or stalled, or the target broke the protocol.
    ConnectionFailed(ApiError),
    /// The VM could not do what an action asked.
    VmFailed(ApiError),
    /// The migration was cancelled. Reported instead of the last action's result, or in the middle of a `SendBatch`
    /// or a `Receive`; never once a `Pause` has begun.
    Cancelled,
}

/// What a batch became.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sent {
    /// Pages with content.
    pub pages: u64,
    /// Zero pages.
    pub zero_pages: u64,
    /// On the wire.
    pub bytes: u64,
}

impl Sent {
    /// Adds what another batch became.
    pub fn add(&mut self, other: Self) {
        self.pages += other.pages;
        self.zero_pages += other.zero_pages;
        self.bytes += other.bytes;
    }

    /// Bytes of content to reckon with for what comes next: a quarter of what encoding saved is left out, since the next pages may lend
    /// themselves less to it.
    pub(super) fn effective_bytes(self) -> u64 {
        let content = self.pages.saturating_mul(PAGE_SIZE as u64);
        content - content.saturating_sub(self.bytes) / 4
    }
}

/// What the driver has to do. In each list all but the last action complete immediately; the last one produces the
/// next event, or ends the attempt.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Wait at the pause point of this name, if a test holds it.
    PausePoint(&'static str),
    /// Report the progress.
    Report(Progress),
    /// Do nothing for a moment: the target starts now, and where it shares processors with this side they are the target's.
    YieldCpu,
    /// Throttle each vCPU by this percentage of its time; 0 ends the throttle immediately.
    Throttle(u32),
    /// Write the frame.
    Send(Message),
    /// → `Received` (or `ConnectionFailed`).
    Receive,
    /// Open the streams that pages are to travel on, each of which shows the token → `StreamsOpen`.
    OpenStreams {
        /// How many, at least 1.
        count: u32,
        /// From the target.
        token: Vec<u8>,
        /// Whether the target reads page lists on them.
        page_lists: bool,
    },
    /// From now on pages may go in the forms that the target can read.
    Encode {
        /// See [`crate::handshake::feature`].
        features: u32,
        /// Number of page streams, 0 for the control channel alone.
        streams: u32,
    },
    /// → `LogStarted`.
    StartLog,
    /// Read the pages, send them as frames → `BatchSent`.
    SendBatch {
        /// The round.
        round: u32,
        /// At most `JOB_PAGES` pages, ascending.
        runs: Vec<Run>,
        /// Whether the bandwidth's cap is to be kept: not in the blackout.
        capped: bool,
    },
    /// Wait until all batches are sent, and end the round on every page stream → `StreamsEnded`.
    EndStreams {
        /// The round.
        round: u32,
        /// Whether nothing more will come on the streams.
        last: bool,
    },
    /// → `DirtyFetched`.
    FetchDirty,
    /// May run while batches are being sent → `DirtyPeeked`.
    PeekDirty,
    /// → `DisksFlushed`.
    FlushDisks,
    /// → `Paused`.
    Pause,
    /// → `Saved`.
    Save,
    /// Post-copy: once the target is ready it may need this side's pages at any moment, the commit may be in the log before Ready is read here.
    StartPostCopy,
    /// Post-copy: send these pages unencoded over the control channel, before all others, and skip them in the
    /// background.
    SendRequested {
        /// The round.
        round: u32,
        /// At most [`crate::codec::BATCH_PAGES`] pages, ascending.
        runs: Vec<Run>,
    },
    /// Post-copy: send these pages as they are in the background.
    SendRemaining {
        /// The round.
        round: u32,
        /// All pages that the target is missing.
        pages: PageSet,
    },
    /// Post-copy: close the control channel, wait, and open a new one that shows the token → `Connected`.
    Reconnect {
        /// From the target.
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
    /// The VM is paused (`SourceVm::pause` was called). The caller reports the fault and stays paused until it learns the
    /// outcome from the log: the abort it asks for may come second there.
    FailedPaused(ApiError),
}
