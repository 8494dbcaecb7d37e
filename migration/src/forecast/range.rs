//! The ranges in which a migration's total time and blackout are expected, in nine of ten cases.
//!
//! A forecast rests on one second of the guest's writes, a sample of its pages and the bandwidth of earlier migrations, and
//! all vary. So the migration is also simulated with a favourable and an unfavourable variant of its input. The range spans all
//! results. If that is more than a factor of 4, its upper end is cut off first: a guest that writes at full speed is
//! slowed down by the migration itself, so results cluster near the lower end.

use std::time::Duration;

use drover_proto::v1::ForecastRange;

use super::{
    Assumptions, Estimate, ForecastInput, Packing, SLOW_GUEST_PERCENT, micros, millis, simulate_with,
};
use crate::convergence::{Costs, Flush, Intent};

/// The upper end of a range is at most this multiple of its lower end.
const WIDTH_MAX: u64 = 4;
/// The bandwidth, and the speed of compression, may be this many times higher or lower than assumed.
const BANDWIDTH_FACTOR: u64 = 2;
/// Bounds of the size of compressed data under a bandwidth limit, in percent of its estimate. The rate is then known, and
/// the sample of pages is what may mislead. Without a limit, [`BANDWIDTH_FACTOR`] covers that too.
const PACKED_PERCENT: [u64; 2] = [80, 125];
/// The size of data that is sent uncompressed, in thousandths.
const WHOLE: u64 = Packing::NONE.per_mille;
/// Time for handshakes and stream setup in the unfavourable variant. The simulation leaves them out.
const SETUP_MAX: Duration = Duration::from_millis(100);
/// Round trips added to `SETUP_MAX`: the page streams' handshakes and TCP's slow start.
const SETUP_ROUND_TRIPS: u32 = 4;
/// Round trips by which a blackout may be longer: the last pages may need a second TCP window, and the commit may cross
/// the same link.
const EXTRA_ROUND_TRIPS: u32 = 2;
/// Bounds of the blackout's fixed parts, percent of their estimate. The commit has a long tail on busy hosts.
const FIXED_PARTS_PERCENT: [u64; 2] = [65, 300];
/// Bounds of the disk flush, in percent of its estimate. The blackout flushes only the writes since the last flush,
/// maybe none. With a lower bound under 1 / [`WIDTH_MAX`], the range would exclude storage that is always slow.
const FLUSH_PERCENT: [u64; 2] = [100 / WIDTH_MAX, 300];
/// The lower end of the total time is at least this percentage of the estimate.
const TOTAL_PERCENT_MIN: u64 = 40;

/// The ranges of one forecast. Each contains the estimate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ranges {
    pub total_ms: ForecastRange,
    pub blackout_us: ForecastRange,
}

/// The ranges around `estimate`; `None` if it ends in an abort.
pub(super) fn around(
    estimate: &Estimate,
    input: &ForecastInput,
    intent: &Intent,
    round_trip: Duration,
) -> Option<Ranges> {
    if estimate.ended.is_err() {
        return None;
    }
    let variant = |scaled: fn(u64) -> u64, packed_percent: u64, assumptions: Assumptions| {
        let mut input = input.clone();
        input.bandwidth = scaled(input.bandwidth);
        let of_disks = input.disks.iter_mut().flat_map(|disk| &mut disk.packings);
        for packing in input.packings.iter_mut().chain(of_disks) {
            packing.speed = scaled(packing.speed);
            if intent.bandwidth.is_some() && packing.per_mille < WHOLE {
                packing.per_mille = percent_of(packing.per_mille, packed_percent).min(WHOLE);
            }
        }
        simulate_with(&input, intent, assumptions)
    };
    let slow_guest = Assumptions {
        guest_percent: SLOW_GUEST_PERCENT,
        ..Assumptions::usual(round_trip)
    };
    let ([smaller, larger], cautious) = (PACKED_PERCENT, Assumptions::cautious(round_trip));
    let good = variant(|rate| rate.saturating_mul(BANDWIDTH_FACTOR), smaller, slow_guest);
    let bad = variant(|rate| rate / BANDWIDTH_FACTOR, larger, cautious);

    let total = millis(estimate.total);
    let shortest = millis(good.total).max(percent_of(total, TOTAL_PERCENT_MIN));
    let setup = SETUP_MAX.saturating_add(round_trip.saturating_mul(SETUP_ROUND_TRIPS));
    let longest = millis(bad.total.max(estimate.total).saturating_add(setup));

    let (blackout, (fixed, flush)) = (micros(estimate.blackout), fixed_parts_us(&input.costs));
    let [least_fixed, most_fixed] = [0, 1].map(|end| {
        percent_of(fixed, FIXED_PARTS_PERCENT[end]).saturating_add(percent_of(flush, FLUSH_PERCENT[end]))
    });
    let rest = |blackout_us: u64| blackout_us.saturating_sub(fixed).saturating_sub(flush);
    let lowest = rest(micros(good.blackout).min(blackout)).saturating_add(least_fixed);
    let highest = rest(micros(bad.blackout).max(blackout))
        .saturating_add(most_fixed)
        .saturating_add(micros(round_trip.saturating_mul(EXTRA_ROUND_TRIPS)));
    Some(Ranges {
        total_ms: narrowed(shortest, total, longest),
        // Cap the range at the blackout limit, which the stop rule enforces.
        blackout_us: narrowed(lowest, blackout, highest.min(micros(intent.max_downtime))),
    })
}

/// The fixed parts of the blackout without the rules' safety margin, in µs: (all parts but the flush, the flush).
fn fixed_parts_us(costs: &Costs) -> (u64, u64) {
    let flush = match costs.flush {
        Flush::Takes(time) => time,
        Flush::Never | Flush::Unknown => Duration::ZERO,
    };
    let others = costs
        .pause
        .saturating_add(costs.state)
        .saturating_add(costs.commit);
    (micros(others) / 5 * 4, micros(flush) / 5 * 4)
}

fn percent_of(value: u64, percent: u64) -> u64 {
    u64::try_from(u128::from(value) * u128::from(percent) / 100).unwrap_or(u64::MAX)
}

/// The lowest part of `low..=high` that contains `estimate` and is not too wide.
fn narrowed(low: u64, estimate: u64, high: u64) -> ForecastRange {
    let low = low.clamp(estimate.div_ceil(WIDTH_MAX), estimate);
    ForecastRange {
        low,
        high: high.clamp(estimate, low.saturating_mul(WIDTH_MAX)),
    }
}

/// Extends `range` by a step that takes `length` at the assumed speed. The result stays within [`WIDTH_MAX`].
pub(super) fn extended(range: ForecastRange, length: u64) -> ForecastRange {
    ForecastRange {
        low: range.low.saturating_add(length.div_ceil(BANDWIDTH_FACTOR)),
        high: range.high.saturating_add(length.saturating_mul(BANDWIDTH_FACTOR)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn narrowed_range_contains_the_estimate_and_spans_at_most_4x() {
        for ((low, estimate, high), expected) in [
            ((10, 15, 30), (10, 30)),
            ((10, 15, 100), (10, 40)),
            ((10, 80, 100), (20, 80)),
            ((20, 15, 12), (15, 15)),
            ((0, 0, 100), (0, 0)),
        ] {
            let range = narrowed(low, estimate, high);
            assert_eq!((range.low, range.high), expected, "{low} {estimate} {high}");
        }
    }
}
