//! Estimates the pause, device state and commit times for a migration's stop rule from earlier receipts.
//!
//! Each estimate is the median of the newest receipts for the same source and target, because the times depend on both
//! hosts and their links. Receipts expire: an overestimate aborts migrations, and aborted migrations yield no new
//! measurements. Without a receipt the time is 0, and the VMM uses its own estimate.
//!
//! The round-trip time between two hosts is used only for forecasts, because a migration measures its own.

use drover_proto::v1::{Blackout, MigrationOptions};

use crate::levels::ROUTE_TIMES;
use crate::state::{State, blackout_of};

/// Maximum number of receipts used for an estimate.
const RECEIPTS_MAX: usize = 8;
/// Age at which a receipt expires, in ms. A correction of the cluster's clock preserves ages of up to an hour.
const EXPIRY_MS: u64 = 3_600_000;

/// Extracts one part of a blackout, in µs. Each is capped, so that slow samples still leave blackout time for pages.
type Part = fn(&Blackout) -> u32;

const COMMIT: Part = |blackout| at_most(40_000, blackout.commit.saturating_add(blackout.resume));
/// The pause time, excluding the disk flush, which depends on the VM.
const PAUSE: Part = |blackout| at_most(20_000, blackout.pause.saturating_sub(blackout.flush));
const STATE: Part = |blackout| at_most(20_000, blackout.state);

fn at_most(limit_us: u32, us: u64) -> u32 {
    u32::try_from(us).unwrap_or(limit_us).min(limit_us)
}

/// Sets the estimated times in the options of a migration that is planned at `now_ms`.
pub(crate) fn set_times(state: &State, from: &str, to: &str, now_ms: u64, options: &mut MigrationOptions) {
    let time = |part| match state.feature_level() >= ROUTE_TIMES {
        true => median_of_route(state, from, to, now_ms, part),
        false => second_largest_of_cluster(state, part),
    };
    (options.commit_us, options.pause_us, options.state_us) = (time(COMMIT), time(PAUSE), time(STATE));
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
    [(one, other), (other, one)]
        .into_iter()
        .flat_map(|(from, to)| state.measured_migrations(from, to, RECEIPTS_MAX))
        .filter_map(|migration| Some((migration.changed_ms, migration.receipt.as_ref()?.round_trip_us)))
        .filter(|(_, time_us)| *time_us > 0)
        .max()
        .map_or(0, |(_, time_us)| time_us)
}

/// The cluster-wide estimate that is used below feature level [`ROUTE_TIMES`].
fn second_largest_of_cluster(state: &State, part: Part) -> u32 {
    let newest = state.migrations_with_receipts(RECEIPTS_MAX, |migration| blackout_of(migration).is_some());
    let mut times: Vec<u32> = newest.into_iter().filter_map(blackout_of).map(part).collect();
    times.sort_unstable_by(|one, other| other.cmp(one));
    times.get(1).or(times.first()).copied().unwrap_or(0)
}
