//! A migration, with its receipt.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::BytesView;
use crate::enums::view_enum;
use crate::forecast::ForecastView;
use crate::moved_disk::MovedDiskView;
use crate::options::OptionsView;
use crate::reason::ReasonView;
use crate::text::prefixed;
use crate::units::{bytes, micros, millis};
use crate::wire::some;

/// A live migration, or a VMM upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct MigrationView {
    /// ID of the migration, such as `m1`.
    pub id: String,
    /// Name of the VM.
    pub vm: String,
    /// UUID of the VM; null if the VM had none.
    pub vm_uuid: Option<String>,
    /// Name of the source host.
    pub from: String,
    /// Name of the target host. It equals `from` for a VMM upgrade, and for the move of a volume.
    pub to: String,
    /// The volumes that move with the VM.
    pub disks: Vec<MovedDiskView>,
    /// Current phase of the migration.
    pub phase: MigrationPhase,
    /// Phase in which the migration was aborted, or `post-copy` if it ended there without a receipt; otherwise null.
    pub ended_in: Option<MigrationPhase>,
    /// Reason why the migration was aborted, or why the VM was lost during post-copy; otherwise null.
    pub reason: Option<ReasonView>,
    /// Measurements of the finished migration; null until it is done, and if the target did not report them.
    pub receipt: Option<ReceiptView>,
    /// Current progress; null before the first report and after the migration has ended.
    pub progress: Option<ProgressView>,
    /// Options of the migration.
    pub options: OptionsView,
    /// Forecast of a dry run made shortly before the migration; null if there was none.
    pub forecast: Option<ForecastView>,
    /// Run epoch that the VM gets on the target.
    pub epoch: u64,
    /// Identity that requested the migration, such as `user/admin`; null if unknown.
    pub requested_by: Option<String>,
    /// Time at which the migration was requested, in Unix milliseconds.
    pub created_ms: u64,
    /// Time of the last stored change of the migration, in Unix milliseconds. Progress does not count.
    pub changed_ms: u64,
}

/// The measurements of a finished migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ReceiptView {
    /// Time from the source's connection to the target until the guest ran there with all pages, in milliseconds.
    pub total_ms: u64,
    /// Data sent from the source to the target, including headers, in bytes.
    pub bytes: u64,
    /// Number of rounds over the dirty pages.
    pub rounds: u32,
    /// The blackout and its parts, in microseconds.
    pub blackout_us: BlackoutView,
    /// Number of pages sent with content.
    pub pages: u64,
    /// Number of pages sent as runs of zeros.
    pub zero_pages: u64,
    /// Method of dirty page tracking: `bitmap`, or `none` for a VMM upgrade.
    pub tracker: String,
    /// Number of TCP streams that carried pages.
    pub streams: u32,
    /// Whether the pages were sent unencrypted.
    pub plaintext: bool,
    /// Highest throttle applied, in percent of each vCPU's time.
    pub throttle_percent: u32,
    /// Compression statistics; null if the VMM did not report them.
    pub encoding: Option<EncodingView>,
    /// Statistics of post-copy; null if all pages arrived before the hand-over.
    pub post_copy: Option<PostCopyView>,
    /// Reason why post-copy was allowed but not available; null if it was available or not allowed.
    pub post_copy_unavailable: Option<String>,
    /// The copy of the disks; null if none moved.
    pub disks: Option<DiskReceiptView>,
    /// Round-trip time between the two hosts, in microseconds; null if it was not recorded.
    pub round_trip_us: Option<u64>,
}

/// Compression statistics of the pages that were sent with content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct EncodingView {
    /// Number of pages compressed with LZ4.
    pub lz4_pages: u64,
    /// Number of pages compressed with Zstandard.
    pub zstd_pages: u64,
    /// Number of pages sent as the difference from an earlier copy.
    pub delta_pages: u64,
    /// Size of all pages with content before encoding, in bytes.
    pub content_bytes: u64,
    /// Size of the frames that carried these pages, in bytes.
    pub sent_bytes: u64,
}

/// Statistics of post-copy, in which the guest ran on the target while pages were still arriving.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PostCopyView {
    /// Number of pages that the target lacked when the guest resumed.
    pub pages: u64,
    /// Time from the resume until the last page arrived, in microseconds.
    pub duration_us: u64,
    /// Number of pages for which the guest had to wait.
    pub faults: u64,
    /// Mean wait for a page, in microseconds.
    pub fault_mean_us: u64,
    /// Longest wait for a page, in microseconds.
    pub fault_longest_us: u64,
}

/// The blackout of a migration, during which the guest did not run, and its parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct BlackoutView {
    /// Time to stop the vCPUs, including `flush`, in microseconds.
    pub pause: u64,
    /// Time to send the last dirty pages, in microseconds.
    pub last_pages: u64,
    /// Time to save, send, restore and verify the device state, in microseconds.
    pub state: u64,
    /// Time from when the target was ready until it received its grant, in microseconds.
    pub commit: u64,
    /// Time from the grant until the vCPUs ran, in microseconds.
    pub resume: u64,
    /// The whole blackout, in microseconds.
    pub total: u64,
    /// Part of `pause` spent flushing the guest's last disk writes, in microseconds.
    pub flush: u64,
    /// The parts of `commit`. Null if they were not measured.
    pub commit_parts: Option<CommitPartsView>,
}

/// The parts of a blackout's commit. `queue`, `log` and `delivery` add up to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct CommitPartsView {
    /// Time that the hand-over waited on the leader for a log entry, in microseconds.
    pub queue: u64,
    /// Time to sync, replicate and apply the entry, in microseconds.
    pub log: u64,
    /// Part of `log` spent waiting for the leader's disk, in microseconds.
    pub leader_sync: u64,
    /// Remaining time, from the target's VMM through its agent to the leader and back, in microseconds.
    pub delivery: u64,
}

impl From<v1::CommitParts> for CommitPartsView {
    fn from(parts: v1::CommitParts) -> Self {
        Self {
            queue: parts.queue,
            log: parts.log,
            leader_sync: parts.leader_sync,
            delivery: parts.delivery,
        }
    }
}

/// What the copy of a migration's disks took.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DiskReceiptView {
    /// Data sent, including the guest's writes meanwhile, in bytes. Not part of the receipt's `bytes`.
    pub bytes: u64,
    /// The part of the receipt's `total_ms` before the memory was sent, in milliseconds.
    pub copy_ms: u64,
}

/// The progress of a running migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ProgressView {
    /// Number of the current round over the dirty pages.
    pub round: u32,
    /// Data sent so far, in bytes.
    pub bytes_sent: u64,
    /// Memory size of the VM, in bytes.
    pub bytes_total: u64,
    /// Memory that is known to be dirty or not sent yet, in bytes.
    pub bytes_remaining: u64,
    /// Rate at which the guest dirties memory, in bytes per second; 0 until it is measured.
    pub dirty_bytes_per_s: u64,
    /// Measured bandwidth, in bytes per second; 0 until it is measured.
    pub bandwidth_bytes_per_s: u64,
    /// Estimated remaining time, in milliseconds; null if unknown.
    pub eta_ms: Option<u64>,
    /// Current throttle, in percent of each vCPU's time.
    pub throttle_percent: u32,
    /// Number of TCP streams in use.
    pub streams: u32,
    /// Progress of each TCP stream; empty outside pre-copy.
    pub by_stream: Vec<StreamView>,
    /// The copy of the disks, which precedes round 1; null if none moves.
    pub disks: Option<BytesView>,
    /// Time for which a post-copy has been waiting for the link between its hosts, in milliseconds; null if it is not waiting.
    pub link_lost_ms: Option<u64>,
}

/// The progress of one TCP stream of a migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct StreamView {
    /// Number of the stream, starting at 0.
    pub number: u32,
    /// Data sent on the stream so far, in bytes.
    pub bytes: u64,
    /// Recent throughput of the stream, in bytes per second.
    pub bytes_per_s: u64,
    /// Number of pages that wait to be written to the stream.
    pub pages_queued: u64,
    /// Time for which the stream has had data but sent nothing, in milliseconds; null if that is less than a second.
    pub stalled_ms: Option<u64>,
}

view_enum! {
    /// Phase of a migration.
    MigrationPhase from MigrationPhase {
        /// The migration was accepted and waits to begin.
        Planned = "planned",
        /// The target host starts a VMM.
        Preparing = "preparing",
        /// Memory is copied while the guest runs on the source.
        PreCopy = "pre-copy",
        /// The guest is paused; the last pages and the device state are copied.
        Switchover = "switchover",
        /// The target has verified the VM and waits for the hand-over.
        Ready = "ready",
        /// The VM belongs to the target; the migration can no longer be cancelled.
        Committed = "committed",
        /// The guest runs on the target, which fetches the missing pages from the source.
        PostCopy = "post-copy",
        /// The migration ended after the hand-over.
        Done = "done",
        /// The migration ended without a hand-over.
        Aborted = "aborted",
        /// A value that this version does not know.
        Unspecified = "unspecified",
    }
}

impl From<v1::Migration> for MigrationView {
    fn from(migration: v1::Migration) -> Self {
        let phase = migration.phase();
        let ended_in = some(migration.ended_in());
        let ended = matches!(phase, v1::MigrationPhase::Done | v1::MigrationPhase::Aborted);
        let options = migration.options.unwrap_or_default();
        Self {
            id: migration.id,
            vm: migration.vm,
            vm_uuid: some(migration.vm_uuid),
            from: migration.from,
            to: migration.to,
            disks: migration.disks.into_iter().map(MovedDiskView::from).collect(),
            phase: phase.into(),
            ended_in: ended_in.map(MigrationPhase::from),
            reason: ReasonView::from_proto(migration.reason),
            receipt: migration.receipt.map(ReceiptView::from),
            progress: migration.progress.filter(|_| !ended).map(ProgressView::from),
            options: OptionsView::from(options),
            forecast: migration.forecast.map(ForecastView::from),
            epoch: migration.epoch,
            requested_by: some(migration.requested_by),
            created_ms: migration.created_ms,
            changed_ms: migration.changed_ms,
        }
    }
}

impl From<v1::Receipt> for ReceiptView {
    fn from(receipt: v1::Receipt) -> Self {
        let blackout = receipt.blackout_us.unwrap_or_default();
        Self {
            total_ms: receipt.total_ms,
            bytes: receipt.bytes,
            rounds: receipt.rounds,
            disks: receipt.disks.map(|disks| DiskReceiptView {
                bytes: disks.bytes,
                copy_ms: disks.copy_ms,
            }),
            blackout_us: BlackoutView {
                pause: blackout.pause,
                last_pages: blackout.last_pages,
                state: blackout.state,
                commit: blackout.commit,
                resume: blackout.resume,
                total: blackout.total,
                flush: blackout.flush,
                commit_parts: blackout.commit_parts.map(CommitPartsView::from),
            },
            pages: receipt.pages,
            zero_pages: receipt.zero_pages,
            tracker: receipt.tracker,
            streams: receipt.streams,
            plaintext: receipt.plaintext,
            throttle_percent: receipt.throttle_percent,
            encoding: receipt.encoding.map(|encoding| EncodingView {
                lz4_pages: encoding.lz4_pages,
                zstd_pages: encoding.zstd_pages,
                delta_pages: encoding.delta_pages,
                content_bytes: encoding.content_bytes,
                sent_bytes: encoding.sent_bytes,
            }),
            post_copy: receipt.post_copy.map(PostCopyView::from),
            post_copy_unavailable: some(receipt.post_copy_unavailable),
            round_trip_us: (receipt.round_trip_us > 0).then_some(receipt.round_trip_us),
        }
    }
}

impl From<v1::PostCopyReceipt> for PostCopyView {
    fn from(receipt: v1::PostCopyReceipt) -> Self {
        Self {
            pages: receipt.pages,
            duration_us: receipt.duration_us,
            faults: receipt.faults,
            fault_mean_us: receipt.fault_mean_us,
            fault_longest_us: receipt.fault_longest_us,
        }
    }
}

impl From<v1::Progress> for ProgressView {
    fn from(progress: v1::Progress) -> Self {
        Self {
            round: progress.round,
            disks: progress.disks.map(BytesView::from),
            bytes_sent: progress.bytes_sent,
            bytes_total: progress.bytes_total,
            bytes_remaining: progress.bytes_remaining,
            dirty_bytes_per_s: progress.dirty_bytes_per_s,
            bandwidth_bytes_per_s: progress.bandwidth_bytes_per_s,
            eta_ms: some(progress.eta_ms),
            link_lost_ms: some(progress.link_lost_ms),
            throttle_percent: progress.throttle_percent,
            streams: progress.streams,
            by_stream: progress.by_stream.into_iter().map(StreamView::from).collect(),
        }
    }
}

impl From<v1::StreamProgress> for StreamView {
    fn from(stream: v1::StreamProgress) -> Self {
        Self {
            number: stream.number,
            bytes: stream.bytes,
            bytes_per_s: stream.bytes_per_s,
            pages_queued: stream.pages_queued,
            stalled_ms: some(stream.stalled_ms),
        }
    }
}

impl StreamView {
    /// What it does, for people.
    pub fn line(&self) -> String {
        let sent = format!("{} sent", bytes(self.bytes));
        match (self.stalled_ms, self.pages_queued) {
            (Some(ms), pages) => format!("stalled for {}, {pages} pages queued, {sent}", millis(ms)),
            (None, 0) => format!("{}/s, {sent}", bytes(self.bytes_per_s)),
            (None, pages) => format!("{}/s, {sent}, {pages} pages queued", bytes(self.bytes_per_s)),
        }
    }
}

impl MigrationView {
    /// Whether nothing more will happen.
    pub fn ended(&self) -> bool {
        matches!(self.phase, MigrationPhase::Done | MigrationPhase::Aborted)
    }

    /// The outcome in a sentence.
    pub fn sentence(&self) -> String {
        let Self {
            id,
            vm,
            from,
            to,
            phase,
            ..
        } = self;
        match (*phase, &self.receipt, &self.reason) {
            (MigrationPhase::Done, Some(receipt), _) if from == to => {
                format!(
                    "{id}: {vm} upgraded to another VMM on {to}, blackout {}",
                    micros(receipt.blackout_us.total)
                )
            }
            (MigrationPhase::Done, Some(receipt), _) => {
                format!(
                    "{id}: {vm} migrated {from} -> {to}, blackout {}",
                    micros(receipt.blackout_us.total)
                )
            }
            (MigrationPhase::Aborted, _, reason) => {
                let during = prefixed(" during ", self.ended_in);
                let why = prefixed(": ", reason.as_ref().map(ReasonView::line));
                format!("{id}: {vm} {from} -> {to} was aborted{during}{why}")
            }
            _ => format!("{id}: {vm} {from} -> {to} is {phase}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn done() -> v1::Migration {
        v1::Migration {
            id: "m1".to_owned(),
            vm: "vm1".to_owned(),
            from: "host1".to_owned(),
            to: "host2".to_owned(),
            phase: v1::MigrationPhase::Done.into(),
            receipt: Some(v1::Receipt {
                total_ms: 812,
                bytes: 70_000_000,
                rounds: 4,
                streams: 4,
                plaintext: true,
                throttle_percent: 76,
                blackout_us: Some(v1::Blackout {
                    pause: 100,
                    last_pages: 2_000,
                    state: 3_000,
                    commit: 4_000,
                    resume: 500,
                    total: 9_600,
                    flush: 40,
                    commit_parts: Some(v1::CommitParts {
                        queue: 100,
                        log: 2_700,
                        leader_sync: 1_100,
                        delivery: 1_200,
                    }),
                }),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn a_migrations_json_has_the_promised_fields() {
        let json = serde_json::to_value(MigrationView::from(done())).unwrap();
        assert_eq!(
            (
                &json["id"],
                &json["vm"],
                &json["from"],
                &json["to"],
                &json["phase"]
            ),
            (
                &json!("m1"),
                &json!("vm1"),
                &json!("host1"),
                &json!("host2"),
                &json!("done")
            )
        );
        assert_eq!(json["receipt"]["total_ms"], 812);
        assert_eq!(json["receipt"]["bytes"], 70_000_000);
        assert_eq!(json["receipt"]["rounds"], 4);
        assert_eq!(json["receipt"]["streams"], 4);
        assert_eq!(json["receipt"]["plaintext"], true);
        assert_eq!(json["receipt"]["throttle_percent"], 76);
        assert_eq!(
            json["receipt"]["blackout_us"],
            json!({"pause": 100, "last_pages": 2000, "state": 3000, "commit": 4000, "resume": 500, "total": 9600, "flush": 40,
                   "commit_parts": {"queue": 100, "log": 2700, "leader_sync": 1100, "delivery": 1200}})
        );
        assert_eq!(json["reason"], json!(null));
    }

    #[test]
    fn an_aborted_migration_says_when_and_why() {
        let migration = v1::Migration {
            phase: v1::MigrationPhase::Aborted.into(),
            ended_in: v1::MigrationPhase::PreCopy.into(),
            reason: Some(v1::Reason {
                code: "cancelled".to_owned(),
                message: "a person cancelled".to_owned(),
                details: Vec::new(),
            }),
            receipt: None,
            ..done()
        };
        let view = MigrationView::from(migration);
        assert!(view.ended());
        assert_eq!(
            view.sentence(),
            "m1: vm1 host1 -> host2 was aborted during pre-copy: a person cancelled [cancelled]"
        );
        let json = serde_json::to_value(&view).unwrap();
        assert_eq!(json["reason"]["code"], "cancelled");
        assert_eq!(json["ended_in"], "pre-copy");
        assert_eq!(json["receipt"], json!(null));
    }

    #[test]
    fn progress_is_shown_only_while_it_lasts() {
        let progress = Some(v1::Progress {
            round: 2,
            bytes_sent: 5,
            ..Default::default()
        });
        let running = v1::Migration {
            phase: v1::MigrationPhase::PreCopy.into(),
            receipt: None,
            progress,
            ..done()
        };
        let view = MigrationView::from(running.clone());
        assert_eq!(view.progress.as_ref().map(|p| p.round), Some(2));
        let ended = v1::Migration {
            phase: v1::MigrationPhase::Done.into(),
            ..running
        };
        assert_eq!(MigrationView::from(ended).progress, None);
    }
}
