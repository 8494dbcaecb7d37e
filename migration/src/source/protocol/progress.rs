//! The progress that the source's protocol reports.

use std::time::Duration;

use drover_proto::v1::{MigrationPhase, Progress};

use super::SourceProtocol;
use crate::bandwidth;
use crate::pages::PAGE_SIZE;
use crate::source::events::Action;

impl SourceProtocol {
    pub(super) fn report(&mut self, now: Duration, phase: MigrationPhase) -> Action {
        self.reported_at = now;
        let sample = self.sample(now);
        let bandwidth = self.live_bandwidth(now);
        let eta = match (phase, bandwidth.saturating_sub(sample.dirty_rate)) {
            (MigrationPhase::PreCopy, net @ 1..) => bandwidth::time(sample.remaining, net).as_millis().max(1),
            _ => 0,
        };
        Action::Report(Progress {
            disks: None,
            phase: phase.into(),
            round: self.round,
            bytes_sent: self.sent.bytes,
            bytes_total: self.config.total_pages.saturating_mul(PAGE_SIZE as u64),
            bytes_remaining: sample.remaining,
            dirty_bytes_per_s: sample.dirty_rate,
            bandwidth_bytes_per_s: bandwidth,
            eta_ms: u64::try_from(eta).unwrap_or(u64::MAX),
            throttle_percent: self.throttle,
            streams: self.streams.max(1),
            link_lost_ms: 0,
            // Filled in by the driver, which owns the streams.
            by_stream: Vec::new(),
        })
    }

    /// The bandwidth of this round or the last one; 0 if nothing was measured yet.
    fn live_bandwidth(&self, now: Duration) -> u64 {
        let mut live = self.meter.clone();
        live.round(
            self.round_sent.effective_bytes(),
            now.saturating_sub(self.round_began),
        );
        live.measured().unwrap_or(0)
    }
}
