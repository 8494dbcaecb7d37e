//! The small messages, as protobuf: fields are added, never changed or renumbered. An unknown field is skipped, a
//! missing one is its default, so the state machines validate the fields that they need.

use drover_proto::{ApiError, Code};
use prost::Message as _;

use super::{DiskMessage, Kind, bad_frame};

/// One region of guest memory.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct MemoryRegion {
    /// Guest-physical address.
    #[prost(uint64, tag = "1")]
    pub gpa: u64,
    /// Length in bytes.
    #[prost(uint64, tag = "2")]
    pub len: u64,
}

/// The source's first frame.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Hello {
    /// Lowest protocol version that the source speaks.
    #[prost(uint32, tag = "1")]
    pub version_min: u32,
    /// Highest protocol version that the source speaks.
    #[prost(uint32, tag = "2")]
    pub version_max: u32,
    /// The migration's id.
    #[prost(string, tag = "3")]
    pub migration: String,
    /// The VM's name.
    #[prost(string, tag = "4")]
    pub vm: String,
    /// The source's host.
    #[prost(string, tag = "5")]
    pub from_host: String,
    /// The VM's run epoch at the source.
    #[prost(uint64, tag = "6")]
    pub source_epoch: u64,
    /// The VM's run epoch at the target after the hand-over.
    #[prost(uint64, tag = "7")]
    pub target_epoch: u64,
    /// Page size in bytes.
    #[prost(uint32, tag = "8")]
    pub page_size: u32,
    /// Guest memory, in order of address.
    #[prost(message, repeated, tag = "9")]
    pub regions: Vec<MemoryRegion>,
    /// Version of the saved state that the source will send.
    #[prost(uint32, tag = "10")]
    pub device_model: u32,
    /// The CPU profile that the guest was started with.
    #[prost(string, tag = "11")]
    pub cpu_profile: String,
    /// Number of page streams that the source asks for; 0: pages are sent on the control channel.
    #[prost(uint32, tag = "12")]
    pub streams: u32,
    /// Whether the page streams are unencrypted (no TLS).
    #[prost(bool, tag = "13")]
    pub plaintext: bool,
    /// CPUID vendor string of the guest's CPU. Empty if the source does not report it.
    #[prost(string, tag = "14")]
    pub cpu_vendor: String,
    /// Feature bits that the source offers; see [`crate::handshake::feature`].
    #[prost(uint32, tag = "20")]
    pub features: u32,
    /// Whether the target is on the same host and takes over the memory itself: no page is sent.
    #[prost(bool, tag = "30")]
    pub local: bool,
}

/// The target's reply to an accepted [`Hello`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct HelloAck {
    /// The negotiated protocol version.
    #[prost(uint32, tag = "1")]
    pub version: u32,
    /// Number of page streams that the source has to open, at most as many as it asked for; 0: pages are sent on the
    /// control channel.
    #[prost(uint32, tag = "2")]
    pub streams: u32,
    /// The token that each page stream must present.
    #[prost(bytes = "vec", tag = "3")]
    pub token: Vec<u8>,
    /// The offered feature bits that the target accepts.
    #[prost(uint32, tag = "20")]
    pub features: u32,
    /// Human-readable reason why the target cannot use the offered post-copy; otherwise empty.
    #[prost(string, tag = "21")]
    pub post_copy_unavailable: String,
}

/// The first frame of a page stream, or of a new control channel in a post-copy: proves that it belongs to this migration.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Join {
    /// The token of the target's `HelloAck`.
    #[prost(bytes = "vec", tag = "1")]
    pub token: Vec<u8>,
    /// Index of this page stream, starting at 0.
    #[prost(uint32, tag = "2")]
    pub stream: u32,
}

/// The source has sent all of a round's pages that travel on this stream.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct StreamEnd {
    /// The round number.
    #[prost(uint32, tag = "1")]
    pub round: u32,
    /// Whether this was the final round, after the pause. If so, no more frames follow on this stream.
    #[prost(bool, tag = "2")]
    pub last: bool,
}

/// End of a round.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RoundEnd {
    /// The round, from 1.
    #[prost(uint32, tag = "1")]
    pub round: u32,
    /// Pages with content in this round.
    #[prost(uint64, tag = "2")]
    pub pages: u64,
    /// Zero pages in this round.
    #[prost(uint64, tag = "3")]
    pub zero_pages: u64,
    /// Whether this was the final round, after the pause. If so, only the VM's state may follow.
    #[prost(bool, tag = "4")]
    pub last: bool,
    /// The source has sent the set of missing pages instead of the pages; they follow while the VM runs. Only with
    /// `last`.
    #[prost(bool, tag = "5")]
    pub post_copy: bool,
    /// Number of missing pages.
    #[prost(uint64, tag = "6")]
    pub missing: u64,
}

/// Part of the set of pages that the target is missing, or has in an older version, when the source is paused.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Missing {
    /// Number of the first page in the bitmap, a multiple of 64.
    #[prost(uint64, tag = "1")]
    pub first: u64,
    /// One bit per page, least significant bit first. A multiple of 8 bytes, at most [`MISSING_BYTES_MAX`].
    #[prost(bytes = "vec", tag = "2")]
    pub bitmap: Vec<u8>,
}

/// Longest bitmap of a [`Missing`]: 256 MiB of guest memory.
pub const MISSING_BYTES_MAX: usize = 8 << 10;

/// Post-copy: the target asks for missing pages. An empty request is a keepalive. The source answers requests in
/// order, so several may be in flight.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PageRequest {
    /// Page numbers in ascending order, at most [`super::BATCH_PAGES`].
    #[prost(uint64, repeated, tag = "1")]
    pub pages: Vec<u64>,
}

/// Post-copy: all pages of the oldest unanswered request have been sent.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct PageAnswer {}

/// Post-copy: the target has every page. The source's memory is no longer needed.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Complete {}

/// The target has written the round to its memory.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RoundAck {
    /// The round number.
    #[prost(uint32, tag = "1")]
    pub round: u32,
}

/// The saved state, and what the target needs to verify the migration and to write the receipt.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct StateFrame {
    /// An encoded `VmSave`.
    #[prost(bytes = "vec", tag = "1")]
    pub state: Vec<u8>,
    /// Digest of the state and the page counts; see [`crate::digest::digest`].
    #[prost(bytes = "vec", tag = "2")]
    pub digest: Vec<u8>,
    /// Number of rounds, including the final round after the pause.
    #[prost(uint32, tag = "3")]
    pub rounds: u32,
    /// Pages with content in all rounds.
    #[prost(uint64, tag = "4")]
    pub pages: u64,
    /// Zero pages in all rounds.
    #[prost(uint64, tag = "5")]
    pub zero_pages: u64,
    /// How long stopping the vCPUs took, in µs.
    #[prost(uint64, tag = "6")]
    pub pause_us: u64,
    /// From the pause until the last pages were acknowledged, in µs. For an early state: until they were sent.
    #[prost(uint64, tag = "7")]
    pub last_pages_us: u64,
    /// How long saving the state took, in µs.
    #[prost(uint64, tag = "8")]
    pub save_us: u64,
    /// Time from the source's connect to the start of the pause, in µs.
    #[prost(uint64, tag = "9")]
    pub before_blackout_us: u64,
    /// How dirty pages were found: "bitmap", or "none" for a VMM upgrade.
    #[prost(string, tag = "10")]
    pub tracker: String,
    /// Highest throttle of each vCPU before the pause, percent of its time.
    #[prost(uint32, tag = "11")]
    pub throttle_percent: u32,
    /// How much of the pause was spent on the VM's disks, in µs.
    #[prost(uint64, tag = "12")]
    pub flush_us: u64,
    /// The shortest round trip between the two VMMs, in µs.
    #[prost(uint64, tag = "13")]
    pub round_trip_us: u64,
}

/// The blocks of a disk that have changed since its backups.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ChangedBlocks {
    /// See [`crate::vm::SourceVm::changed_blocks`]. Empty in the target's answer.
    #[prost(bytes = "vec", tag = "1")]
    pub update: Vec<u8>,
    /// Whether the source waits for an answer.
    #[prost(bool, tag = "2")]
    pub wants_answer: bool,
}

/// The part of the vCPUs' state that does not change while the guest runs.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CpuDescription {
    /// See [`crate::vm::SourceVm::describe_cpu`]. Empty in the target's answer.
    #[prost(bytes = "vec", tag = "1")]
    pub description: Vec<u8>,
}

/// Keeps TCP's congestion window of the control channel open, so that the state needs no slow start in the blackout.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Padding {
    /// Filler bytes, which the target ignores.
    #[prost(bytes = "vec", tag = "1")]
    pub bytes: Vec<u8>,
}

/// The target has verified and restored everything.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Ready {
    /// The digest as the target computed it.
    #[prost(bytes = "vec", tag = "1")]
    pub digest: Vec<u8>,
    /// Pages with content, as the target counted.
    #[prost(uint64, tag = "2")]
    pub pages: u64,
    /// Zero pages, as the target counted.
    #[prost(uint64, tag = "3")]
    pub zero_pages: u64,
}

/// The target's message that it aborts the migration.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Refusal {
    /// Stable error code.
    #[prost(string, tag = "1")]
    pub code: String,
    /// Human-readable error message.
    #[prost(string, tag = "2")]
    pub message: String,
}

/// The source's message that it aborts the migration.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Cancel {
    /// Stable error code.
    #[prost(string, tag = "1")]
    pub code: String,
    /// Human-readable error message.
    #[prost(string, tag = "2")]
    pub message: String,
}

/// Maximum length of a peer's error message, in bytes. Longer messages are truncated.
const PEER_TEXT_MAX: usize = 1024;

impl From<&ApiError> for Refusal {
    fn from(fault: &ApiError) -> Self {
        Self {
            code: fault.code.as_str().to_owned(),
            message: truncated(&fault.message),
        }
    }
}

impl From<&ApiError> for Cancel {
    fn from(fault: &ApiError) -> Self {
        Self {
            code: fault.code.as_str().to_owned(),
            message: truncated(&fault.message),
        }
    }
}

impl Refusal {
    /// Converts to the error that the source reports. A code that this build does not know becomes `target_failed`.
    pub fn fault(&self) -> ApiError {
        let code = Code::parse(&self.code).unwrap_or(Code::TargetFailed);
        ApiError::new(code, format!("the target reports: {}", truncated(&self.message)))
    }
}

impl Cancel {
    /// Converts to the error that the target reports, keeping the source's message. An unknown code becomes `cancelled`.
    pub fn fault(&self) -> ApiError {
        let code = Code::parse(&self.code).unwrap_or(Code::Cancelled);
        ApiError::new(code, truncated(&self.message))
    }
}

/// Truncates a text sent to or received from the peer to `PEER_TEXT_MAX` bytes.
pub(crate) fn truncated(text: &str) -> String {
    let end = (0..=PEER_TEXT_MAX.min(text.len()))
        .rev()
        .find(|at| text.is_char_boundary(*at));
    text[..end.unwrap_or(0)].to_owned()
}

/// A protobuf message: any frame that carries no guest memory.
#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// Source's first frame.
    Hello(Hello),
    /// Target: accepts the `Hello`.
    HelloAck(HelloAck),
    /// Source: end of a round.
    RoundEnd(RoundEnd),
    /// Target: the round is written.
    RoundAck(RoundAck),
    /// Source: the saved state.
    State(StateFrame),
    /// Target: the VM is verified and restored.
    Ready(Ready),
    /// Target: aborts the migration with an error.
    Refusal(Refusal),
    /// Source: aborts the migration.
    Cancel(Cancel),
    /// Source: a stream for pages begins.
    Join(Join),
    /// Source: a stream's part of a round ends.
    StreamEnd(StreamEnd),
    /// Source: pages that the target is missing, and discards at once.
    Discard(Missing),
    /// Target: asks for missing pages.
    PageRequest(PageRequest),
    /// Source: the requested pages have been sent.
    PageAnswer(PageAnswer),
    /// Target: it has all pages.
    Complete(Complete),
    /// Source or target: a message on the disk connection.
    Disk(DiskMessage),
    /// Source: changed blocks of a disk. Target: the answer.
    ChangedBlocks(ChangedBlocks),
    /// Source: padding, which the target ignores.
    Padding(Padding),
    /// Source: the guest's CPU. Target: it has prepared its vCPUs.
    CpuDescription(CpuDescription),
}

impl Message {
    /// The frame kind of this message.
    pub fn kind(&self) -> Kind {
        match self {
            Self::Hello(_) => Kind::Hello,
            Self::HelloAck(_) => Kind::HelloAck,
            Self::RoundEnd(_) => Kind::RoundEnd,
            Self::RoundAck(_) => Kind::RoundAck,
            Self::State(_) => Kind::State,
            Self::Ready(_) => Kind::Ready,
            Self::Refusal(_) => Kind::Refusal,
            Self::Cancel(_) => Kind::Cancel,
            Self::Join(_) => Kind::Join,
            Self::StreamEnd(_) => Kind::StreamEnd,
            Self::Discard(_) => Kind::Discard,
            Self::PageRequest(_) => Kind::PageRequest,
            Self::PageAnswer(_) => Kind::PageAnswer,
            Self::Complete(_) => Kind::Complete,
            Self::Disk(_) => Kind::Disk,
            Self::ChangedBlocks(_) => Kind::ChangedBlocks,
            Self::Padding(_) => Kind::Padding,
            Self::CpuDescription(_) => Kind::CpuDescription,
        }
    }

    pub(super) fn decode(kind: Kind, payload: &[u8]) -> Result<Self, ApiError> {
        let decoded = match kind {
            Kind::Hello => Hello::decode(payload).map(Self::Hello),
            Kind::HelloAck => HelloAck::decode(payload).map(Self::HelloAck),
            Kind::RoundEnd => RoundEnd::decode(payload).map(Self::RoundEnd),
            Kind::RoundAck => RoundAck::decode(payload).map(Self::RoundAck),
            Kind::State => StateFrame::decode(payload).map(Self::State),
            Kind::Ready => Ready::decode(payload).map(Self::Ready),
            Kind::Refusal => Refusal::decode(payload).map(Self::Refusal),
            Kind::Cancel => Cancel::decode(payload).map(Self::Cancel),
            Kind::Join => Join::decode(payload).map(Self::Join),
            Kind::StreamEnd => StreamEnd::decode(payload).map(Self::StreamEnd),
            Kind::Discard => Missing::decode(payload).map(Self::Discard),
            Kind::PageRequest => PageRequest::decode(payload).map(Self::PageRequest),
            Kind::PageAnswer => PageAnswer::decode(payload).map(Self::PageAnswer),
            Kind::Complete => Complete::decode(payload).map(Self::Complete),
            Kind::Disk => DiskMessage::decode(payload).map(Self::Disk),
            Kind::ChangedBlocks => ChangedBlocks::decode(payload).map(Self::ChangedBlocks),
            Kind::Padding => Padding::decode(payload).map(Self::Padding),
            Kind::CpuDescription => CpuDescription::decode(payload).map(Self::CpuDescription),
            Kind::Pages
            | Kind::PagesWithoutCrc
            | Kind::PageList
            | Kind::CompressedPages
            | Kind::Deltas
            | Kind::Zeros => {
                return Err(bad_frame("received a page frame, expected a control message"));
            }
        };
        decoded.map_err(|error| bad_frame(format!("a {kind:?} frame cannot be read: {error}")))
    }
}
