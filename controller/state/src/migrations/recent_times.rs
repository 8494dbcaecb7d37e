//! Estimates from earlier receipts the pause, device state and commit times for a migration's stop rule, and the rate of its link.
//!
//! Each estimate is the median of the newest receipts for the same source and target, because the times depend on both
//! hosts and their links. Receipts expire: an overestimate aborts migrations, and aborted migrations yield no new
//! measurements. Without a receipt the time is 0, and the VMM uses its own estimate.
//!
//! The rate and the round-trip time of a link come from its newest receipt, and do not expire, because a migration measures
//! its own. It needs the rate only for its first batches, and the round-trip time is used only for forecasts.

use drover_proto::v1::{Blackout, Migration, MigrationOptions, Receipt};

use crate::levels::{LINK_RATES, ROUTE_TIMES};
use crate::state::{State, blackout_of};

/// Maximum number of receipts used for an estimate.
const RECEIPTS_MAX: usize = 8;
/// Age at which a receipt expires, in ms. A correction of the cluster's clock preserves ages of up to an hour.
const EXPIRY_MS: u64 = 3_600_000;
/// Minimum bytes sent for a receipt to count. Smaller migrations measure latency rather than bandwidth.
const RECEIPT_BYTES_MIN: u64 = 32 << 20;
/// Maximum ratio of zero pages to sent pages. Above it, the duration reflects the guest's size, not the bandwidth.
const ZERO_PAGES_PER_PAGE_MAX: u64 = 32;

/// Extracts one part of a blackout, in µs. Each is capped, so that slow samples still leave blackout time for pages.
type Part = fn(&Blackout) -> u32;

const COMMIT: Part = |blackout| at_most(40_000, blackout.commit.saturating_add(blackout.resume));
/// The pause time, excluding the disk flush, which depends on the VM.
const PAUSE: Part = |blackout| at_most(20_000, blackout.pause.saturating_sub(blackout.flush));
const STATE: Part = |blackout| at_most(20_000, blackout.state);

fn at_most(limit_us: u32, us: u64) -> u32 {
    u32::try_from(us).unwrap_or(limit_us).min(limit_us)
}

/// Sets the estimates in the options of a migration that is planned at `now_ms`.
pub(crate) fn set_times(state: &State, from: &str, to: &str, now_ms: u64, options: &mut MigrationOptions) {
    let time = |part| match state.feature_level() >= ROUTE_TIMES {
        true => median_of_route(state, from, to, now_ms, part),
        false => second_largest_of_cluster(state, part),
    };
    (options.commit_us, options.pause_us, options.state_us) = (time(COMMIT), time(PAUSE), time(STATE));
    if state.feature_level() >= LINK_RATES {
        options.link_bytes_per_s = newest_of_link(state, from, to, |migration| {
            transfer_rate(migration.receipt.as_ref().filter(|_| !migration.is_capped())?)
        });
    }
}

/// Uses the lower median for an even number of receipts, so that one slow migration out of two is ignored.
fn median_of_route(state: &State, from: &str, to: &str, now_ms: u64, part: Part) -> u32 {
    let newest = state.measured_migrations(from, to, RECEIPTS_MAX).into_iter();
    let recent = newest.filter(|migration| now_ms.saturating_sub(migration.changed_ms) < EXPIRY_MS);
    let mut times: Vec<u32> = recent.filter_map(blackout_of).map(part).collect();
    times.sort_unstable();
    times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

/// The round-trip time between two hosts, in µs, from the newest receipt in either direction; 0 if unknown. It is
/// already the minimum of several measurements, so a median would only react more slowly to link changes.
pub fn round_trip_us(state: &State, one: &str, other: &str) -> u64 {
    newest_of_link(state, one, other, |migration| {
        Some(migration.receipt.as_ref()?.round_trip_us)
    })
}

/// The newest measured `figure` of the migrations between two hosts in either direction; 0 if none has it.
fn newest_of_link(state: &State, one: &str, other: &str, figure: fn(&Migration) -> Option<u64>) -> u64 {
    [(one, other), (other, one)]
        .into_iter()
        .flat_map(|(from, to)| state.measured_migrations(from, to, RECEIPTS_MAX))
        .filter_map(|migration| Some((migration.changed_ms, figure(migration)?)))
        .filter(|(_, value)| *value > 0)
        .max()
        .map_or(0, |(_, value)| value)
}

/// Transfer rate while pages were sent, in bytes per second. `None` if too few pages were sent.
pub fn transfer_rate(receipt: &Receipt) -> Option<u64> {
    if receipt.zero_pages / ZERO_PAGES_PER_PAGE_MAX > receipt.pages {
        return None;
    }
    let blackout = receipt.blackout_us.unwrap_or_default();
    let idle_us = blackout.total.saturating_sub(blackout.last_pages);
    let copy_ms = receipt.disks.map_or(0, |disks| disks.copy_ms);
    let took_us = receipt
        .total_ms
        .saturating_sub(copy_ms)
        .saturating_mul(1_000)
        .saturating_sub(idle_us);
    // Subtract the round trips, which a forecast adds back, but at most half of the time in case they are overstated.
    let waited_us = receipt.round_trip_us.saturating_mul(receipt.rounds.into());
    let took_us = took_us - waited_us.min(took_us / 2);
    let rate = (u128::from(receipt.bytes) * 1_000_000).checked_div(took_us.into())?;
    (receipt.bytes >= RECEIPT_BYTES_MIN && rate > 0).then(|| u64::try_from(rate).unwrap_or(u64::MAX))
}

/// The cluster-wide estimate that is used below feature level [`ROUTE_TIMES`].
fn second_largest_of_cluster(state: &State, part: Part) -> u32 {
    let newest = state.migrations_with_receipts(RECEIPTS_MAX, |migration| blackout_of(migration).is_some());
    let mut times: Vec<u32> = newest.into_iter().filter_map(blackout_of).map(part).collect();
    times.sort_unstable_by(|one, other| other.cmp(one));
    times.get(1).or(times.first()).copied().unwrap_or(0)
}
