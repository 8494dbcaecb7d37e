//! The inputs and outputs of the target's protocol.

use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::{Progress, Receipt};

use crate::codec::{CompressedPages, Deltas, Frame, Message, PageList, Runs};
use crate::pages::Run;
use crate::stream_auth::StreamAuth;

/// An input to the target's state machine.
#[derive(Clone, Debug)]
pub enum Event<'a> {
    /// A frame from the source, with its size in bytes.
    Received(Frame<'a>, usize),
    /// The VM uses the source's memory now.
    MemoryAdopted,
    /// The VM's state was restored.
    Restored,
    /// The missing pages are registered: any access to one now blocks.
    MissingRegistered,
    /// These previously missing pages were written to guest memory.
    Placed(Runs<'a>),
    /// The VM is marked ready and may receive a grant.
    MarkedReady,
    /// The stream broke or stalled, or a frame could not be read.
    ConnectionFailed(ApiError),
    /// The control channel itself failed. Unlike with `ConnectionFailed`, a post-copy can reconnect.
    LinkBroken(ApiError),
    /// Post-copy: a new control channel has presented the token, and has replaced the old one.
    Reconnected,
    /// An action on the VM failed.
    VmFailed(ApiError),
    /// The VMM was asked to exit.
    Cancelled,
}

/// An action for the driver, executed in list order. Unless the list contains an `AdoptMemory`, a `Restore` or an
/// `End`, the next frame is read after the list.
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
        /// The page numbers, as runs.
        runs: Runs<'a>,
        /// The content of the pages, in the order of the runs.
        data: &'a [u8],
    },
    /// Read the content of these pages from the stream that brought the list, write it, and check it.
    ReadContent(PageList<'a>),
    /// Decompress and write these pages.
    Decompress(CompressedPages<'a>),
    /// Apply these deltas to their pages.
    ApplyDeltas(Deltas<'a>),
    /// Make these pages zero.
    Zero {
        /// The page numbers, as runs.
        runs: Runs<'a>,
    },
    /// Take over the memory that was passed over the control channel → `MemoryAdopted`.
    AdoptMemory,
    /// Restore the VM from this encoded `VmSave` → `Restored`. In a post-copy it may access missing pages, so frames
    /// and page faults are handled in the meantime.
    Restore(Vec<u8>),
    /// Post-copy: discard these pages, and block every access to them.
    Discard(Vec<Run>),
    /// Post-copy: start handling page faults → `MissingRegistered`.
    RegisterMissing,
    /// Post-copy: close the control channel. Nothing is read until `Reconnected`.
    HangUp,
    /// Post-copy: place the pages that memory does not have yet → `Placed`.
    Place {
        /// The page numbers, as runs.
        runs: Runs<'a>,
        /// The content of the pages, in the order of the runs.
        data: &'a [u8],
    },
    /// Post-copy: make these pages zero where they have no content → `Placed`.
    PlaceZeros {
        /// The page numbers, as runs.
        runs: Runs<'a>,
    },
    /// Post-copy: Ready was sent, from now on the VM may get a grant → `MarkedReady`.
    MarkReady(ReadyVm),
    /// The attempt has ended. Any frame that notifies the source precedes this action.
    End(Result<ReadyVm, ApiError>),
}

/// The result of a migration whose VM is ready to run.
#[derive(Clone, Debug, PartialEq)]
pub struct ReadyVm {
    /// The receipt, still without `total_ms` and the blackout's `commit`, `resume` and `total`.
    pub receipt: Receipt,
    /// Time from the source's connect to the start of the pause.
    pub before_blackout: Duration,
    /// Time at which the restore finished, on the protocol's clock.
    pub ready_at: Duration,
}
