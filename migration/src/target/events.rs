//! The inputs and outputs of the target's protocol.

use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::{Progress, Receipt};

use crate::codec::{CompressedPages, Deltas, Frame, Message, PageList, Runs};
use crate::pages::{PageSet, Run};
use crate::stream_auth::StreamAuth;

/// What happened.
#[derive(Clone, Debug)]
pub enum Event<'a> {
    /// The source sent this frame, of this many bytes.
    Received(Frame<'a>, usize),
    /// The VM uses the source's memory now.
    MemoryAdopted,
    /// The VM took the state.
    Restored,
    /// Whoever touches a page that is missing waits from now on.
    MissingRegistered,
    /// These pages, which were missing, are in memory.
    Placed(Runs<'a>),
    /// The VM may be granted to run.
    MarkedReady,
    /// The stream broke or stalled, or a frame could not be read.
    ConnectionFailed(ApiError),
    /// As `ConnectionFailed`, if it was the control channel itself, which a post-copy can replace.
    LinkBroken(ApiError),
    /// Post-copy: a new control channel has shown the token, and has replaced the old one.
    Reconnected,
    /// The VM could not do what an action asked.
    VmFailed(ApiError),
    /// The VMM is to end.
    Cancelled,
}

/// What the driver has to do, in order. Unless the list contains an `AdoptMemory`, a `Restore` or an `End`, the next
/// frame is read after it.
#[derive(Clone, Debug, PartialEq)]
pub enum Action<'a> {
    /// Wait at the pause point of this name, if a test holds it.
    PausePoint(&'static str),
    /// Report the progress.
    Report(Progress),
    /// Write the frame.
    Send(Message),
    /// Wait for the streams that were agreed on.
    AcceptStreams(StreamAuth),
    /// Write the data to these pages.
    Write {
        /// Which pages.
        runs: Runs<'a>,
        /// Their content.
        data: &'a [u8],
    },
    /// Read the content of these pages from the stream that brought the list, write it, and check it.
    ReadContent(PageList<'a>),
    /// Decompress and write these pages.
    Decompress(CompressedPages<'a>),
    /// Change these pages.
    ApplyDeltas(Deltas<'a>),
    /// Make these pages zero.
    Zero {
        /// Which pages.
        runs: Runs<'a>,
    },
    /// Take over the memory that was passed over the control channel → `MemoryAdopted`.
    AdoptMemory,
    /// Restore the VM from this encoded `VmSave` → `Restored`. In a post-copy it may access missing pages, so frames
    /// and page faults are handled in the meantime.
    Restore(Vec<u8>),
    /// Post-copy: discard these pages, and block every access to them.
    Discard(Vec<Run>),
    /// Post-copy: the same for the last of them, and handle page faults from now on → `MissingRegistered`.
    RegisterMissing(PageSet),
    /// Post-copy: close the control channel. Nothing is read until `Reconnected`.
    HangUp,
    /// Post-copy: place the pages that memory does not have yet → `Placed`.
    Place {
        /// Which pages.
        runs: Runs<'a>,
        /// Their content.
        data: &'a [u8],
    },
    /// Post-copy: make these pages zero where they have no content → `Placed`.
    PlaceZeros {
        /// Which pages.
        runs: Runs<'a>,
    },
    /// Post-copy: Ready was sent, from now on the VM may get a grant → `MarkedReady`.
    MarkReady(ReadyVm),
    /// The attempt has ended. Comes with or after the frame that tells the source.
    End(Result<ReadyVm, ApiError>),
}

/// The result of a migration whose VM is ready to run.
#[derive(Clone, Debug, PartialEq)]
pub struct ReadyVm {
    /// The receipt but for the blackout's `commit`, `resume`, `total` and for `total_ms`.
    pub receipt: Receipt,
    /// From the source's connect until it began to pause.
    pub before_blackout: Duration,
    /// The `now` at which everything was restored.
    pub ready_at: Duration,
}
