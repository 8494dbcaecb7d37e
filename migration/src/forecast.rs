//! Estimates a migration before it starts, by simulating its rounds with the rules of [`crate::convergence`].
//!
//! ```text
//!  sampling the running guest      W(t) = bytes of distinct pages that it writes within t, measured for a few t
//!  moving disks                    are copied first, each at its own compression; the deadline runs meanwhile
//!  round 1                         sends the populated memory, takes t1 = populated / B + R
//!  round k                         sends D = W(t) of the round before; with throttle p, W((1 - p) t)
//!                                  and less still where the page streams take processors from the vCPUs
//!  after each round                decide() on the sample that the source would have: next round, throttle, switchover, abort
//! ```
//!
//! Sampling several periods instead of one distinguishes a guest that keeps rewriting the same 64 MiB from one that
//! walks through its memory: for the first `W` stays the same for every `t` beyond some point, for the second it
//! keeps rising (the writable working set of Clark et al., NSDI 2005, section 3). Between the measured points `W` is
//! interpolated linearly. Beyond the last one it keeps flattening as it did between the last two, up to all writable
//! memory.
//!
//! The rules are not repeated here: this file only produces the samples. It assumes the bandwidth and the round trip,
//! that the guest keeps writing as it was sampled, that no populated page is zero, and that the pages of all rounds
//! compress like a sample of the populated memory. `B` counts memory, not bytes on the wire. Deltas are left out.
//!
//! Whether a migration converges is decided as if every round sent all its pages. The reported times also assume that
//! the migration slows the guest down, and include deferral: a round skips the pages that the guest rewrites before
//! their turn. The module `range` adds uncertainty ranges.

mod packing;
mod range;

use std::cmp::Reverse;
use std::time::Duration;

use drover_proto::{ApiError, v1};

pub use self::packing::Packing;
use crate::bandwidth::{rate, time};
use crate::convergence::{
    self, Costs, Decision, FLUSHES_MAX, Flush, Intent, ROUNDS_MAX, Sample, THROTTLE_MAX, Trend,
};
use crate::meter::{self, Meter};
use crate::pages::PAGE_SIZE;

/// Assumed bandwidth if none was measured, in bytes per second: 1 Gbit/s Ethernet without its frame overhead.
pub const BANDWIDTH_DEFAULT: u64 = 110 << 20;
/// A stream that sends this many bytes per second is assumed to keep a processor busy.
const STREAM_BYTES_PER_S: u64 = 256 << 20;
/// Assumed round trip, unless a migration has measured a longer one.
const ROUND_TRIP_MIN: Duration = Duration::from_micros(500);
/// The lowest speed of a guest during a migration, in percent of its sampled speed. Every round write-protects its
/// pages again.
const SLOW_GUEST_PERCENT: u32 = 50;
/// Guest speed for the reported figures, in percent: midway between the lowest speed and the sampled (highest) speed.
const USUAL_GUEST_PERCENT: u32 = SLOW_GUEST_PERCENT.midpoint(100);
/// The source defers no pages in a round that is shorter than this.
const DEFERRAL_ROUND_MIN: Duration = Duration::from_millis(50);
/// The pages that a guest writes within this time are assumed to be its whole working set.
const REWRITE_HORIZON: Duration = Duration::from_secs(2);
/// Longest blackout that is considered as a suggestion: the most a migration may ask for.
const MAX_DOWNTIME_LIMIT: Duration = Duration::from_secs(600);
/// Highest bandwidth that is considered as a suggestion, in MiB per second.
const BANDWIDTH_LIMIT_MIB: u64 = 100 << 10;
/// Page size in bytes.
const PAGE: u64 = PAGE_SIZE as u64;
/// Granularity of suggested blackout limits, in ms.
const SUGGESTION_STEP_MS: u64 = 10;

/// The amount of memory that a guest wrote during one sampling period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// Length of the sampling period.
    pub length: Duration,
    /// Bytes of distinct pages written during the period.
    pub bytes: u64,
}

/// How much a guest writes in any period, estimated from the sampled ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkingSet {
    /// The samples, ascending in both length and bytes.
    windows: Vec<Window>,
    limit: u64,
}

impl WorkingSet {
    /// Builds the estimate from windows with a common start, in any order. `limit`: writable guest memory, in bytes.
    pub fn new(windows: &[Window], limit: u64) -> Self {
        let mut windows: Vec<Window> = windows
            .iter()
            .copied()
            .filter(|window| !window.length.is_zero())
            .collect();
        windows.sort_by_key(|window| (window.length, Reverse(window.bytes)));
        windows.dedup_by_key(|window| window.length);
        let mut seen = 0;
        for window in &mut windows {
            seen = window.bytes.min(limit).max(seen);
            window.bytes = seen;
        }
        Self { windows, limit }
    }

    /// The measured points.
    pub fn windows(&self) -> &[Window] {
        &self.windows
    }

    /// Estimated bytes of distinct pages that the guest writes within `length`.
    pub fn bytes_within(&self, length: Duration) -> u64 {
        let after = self.windows.partition_point(|window| window.length < length);
        let origin = Window {
            length: Duration::ZERO,
            bytes: 0,
        };
        // Use the line through the two surrounding points, or through the last two points.
        let right = after.min(self.windows.len().saturating_sub(1));
        let Some(right_point) = self.windows.get(right) else {
            return 0;
        };
        let left = right
            .checked_sub(1)
            .and_then(|left| self.windows.get(left))
            .unwrap_or(&origin);
        let run = (right_point.length - left.length).as_nanos().max(1);
        let rise = u128::from(right_point.bytes - left.bytes);
        let along = length.saturating_sub(left.length).as_nanos();
        let bytes = u128::from(left.bytes).saturating_add(rise.saturating_mul(along) / run);
        let linear = u64::try_from(bytes).unwrap_or(u64::MAX).min(self.limit);
        if length > right_point.length && left.bytes > 0 {
            linear.min(power_law(left, right_point, length))
        } else {
            linear
        }
    }
}

/// The bytes within `length` on the curve `a * t^b` through two earlier points. `b` is 1 for a guest that walks through
/// its memory, and 0 for one that has written all of its working set.
#[allow(clippy::cast_sign_loss, reason = "all factors are positive")]
fn power_law(left: &Window, right: &Window, length: Duration) -> u64 {
    let growth = right.bytes as f64 / left.bytes as f64;
    let exponent = growth.ln() / right.length.div_duration_f64(left.length).ln();
    let bytes = right.bytes as f64 * length.div_duration_f64(right.length).powf(exponent);
    (bytes.round() as u64).max(right.bytes)
}

/// The properties of the VM and the network that a forecast is based on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForecastInput {
    /// The guest's memory, in bytes.
    pub memory: u64,
    /// Populated guest memory (without holes), in bytes.
    pub populated: u64,
    /// The guest's writable working set.
    pub working_set: WorkingSet,
    /// The threads that compete for the source's processors.
    pub threads: Threads,
    /// Estimated bandwidth, in bytes per second.
    pub bandwidth: u64,
    /// The ways in which its pages can be sent. Empty: only whole.
    pub packings: Vec<Packing>,
    /// The disks that move with the VM.
    pub disks: Vec<MovingDisk>,
    /// The parts of the blackout other than pages.
    pub costs: Costs,
}

impl ForecastInput {
    /// The bandwidth within the migration's limit, in bytes per second.
    fn wire(&self, intent: &Intent) -> u64 {
        self.bandwidth.min(intent.bandwidth.unwrap_or(u64::MAX))
    }

    /// The time in which the disks are copied.
    fn disk_time(&self, intent: &Intent) -> Duration {
        let wire = self.wire(intent);
        let copy = |disk: &MovingDisk| time(disk.bytes, Packing::fastest(&disk.packings, wire).rate(wire));
        (self.disks.iter().map(copy)).fold(Duration::ZERO, Duration::saturating_add)
    }
}

/// A disk that is copied before the first round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MovingDisk {
    /// Its size without holes, in bytes.
    pub bytes: u64,
    /// The ways in which its data can be sent. Empty: only whole.
    pub packings: Vec<Packing>,
}

/// The source's processors and the threads that share them. With the default, the streams do not slow the guest down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Threads {
    /// Processors that the VMM may use.
    pub processors: u32,
    /// Number of vCPUs.
    pub vcpus: u32,
    /// Number of page streams.
    pub streams: u32,
}

impl Threads {
    /// A busy guest's speed while the streams send `bandwidth` bytes per second, in percent of its normal speed.
    fn speed_percent(self, bandwidth: u64) -> u32 {
        // In hundredths of a processor. Each busy thread gets a whole processor or an equal share of all.
        let [processors, vcpus, streams] =
            [self.processors.max(1), self.vcpus, self.streams].map(|count| u64::from(count) * 100);
        let sending = streams.min(bandwidth / (STREAM_BYTES_PER_S / 100));
        let percent = vcpus.max(processors) * 100 / (vcpus + sending).max(processors);
        u32::try_from(percent).expect("at most 100")
    }
}

/// The predicted outcome of a migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Estimate {
    /// Success, or the predicted abort reason.
    pub ended: Result<(), ApiError>,
    /// Time from the connect until the guest runs at the target or the attempt aborts.
    pub total: Duration,
    /// Time at which the blackout first meets the limit. Later rounds only shorten the blackout.
    pub allowed_at: Option<Duration>,
    /// Bytes of pages and state on the wire.
    pub bytes: u64,
    /// Number of rounds, including the final round after the pause.
    pub rounds: u32,
    /// Length of the blackout; for an aborted attempt, if the guest were paused at that point.
    pub blackout: Duration,
    /// Highest throttle of each vCPU, in percent.
    pub throttle: u32,
    /// Duration of the post-copy phase, if the migration converges only by post-copy.
    pub post_copy: Option<Duration>,
}

/// Settings that would each prevent a predicted abort. A field is `None` if no allowed value helps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Suggestions {
    /// Required blackout limit.
    pub max_downtime: Option<Duration>,
    /// Required bandwidth in bytes per second, assuming that no lower bandwidth limit is set.
    pub bandwidth: Option<u64>,
    /// Required maximum throttle, in percent.
    pub throttle: Option<u32>,
}

/// Assumptions of a simulation in addition to its input.
#[derive(Clone, Copy, Debug)]
struct Assumptions {
    /// The guest's speed, in percent of its sampled speed.
    guest_percent: u32,
    /// Whether rewritten pages are deferred.
    defers: bool,
    /// The link's round trip, at least [`ROUND_TRIP_MIN`].
    round_trip: Duration,
}

impl Assumptions {
    /// Assumptions for deciding whether a migration converges.
    fn cautious(round_trip: Duration) -> Self {
        Self {
            guest_percent: 100,
            defers: false,
            round_trip,
        }
    }

    /// Assumptions for the reported figures.
    fn usual(round_trip: Duration) -> Self {
        Self {
            guest_percent: USUAL_GUEST_PERCENT,
            defers: true,
            round_trip,
        }
    }
}

/// The state of a simulated migration between two rounds.
struct Simulation<'a> {
    input: &'a ForecastInput,
    intent: &'a Intent,
    /// The link's bandwidth, in bytes per second.
    wire: u64,
    packing: Packing,
    /// The memory that travels, in bytes per second.
    link: u64,
    /// The time in which the disks are copied.
    disk_time: Duration,
    round_trip: Duration,
    meter: Meter,
    elapsed: Duration,
    allowed_at: Option<Duration>,
    bytes: u64,
    round: u32,
    extra_rounds: u32,
    throttle: u32,
    trend: Trend,
}

/// Simulates the migration without deferring pages. Runs at most [`ROUNDS_MAX`] rounds for any input.
pub fn simulate(input: &ForecastInput, intent: &Intent, round_trip: Duration) -> Estimate {
    simulate_with(input, intent, Assumptions::cautious(round_trip))
}

fn simulate_with(input: &ForecastInput, intent: &Intent, assumptions: Assumptions) -> Estimate {
    let wire = input.wire(intent).max(1);
    let packing = Packing::fastest(&input.packings, wire);
    let disk_time = input.disk_time(intent);
    let mut simulation = Simulation {
        input,
        intent,
        wire,
        packing,
        link: packing.rate(wire),
        disk_time,
        meter: Meter::default(),
        round_trip: assumptions.round_trip,
        elapsed: assumptions.round_trip.saturating_add(disk_time),
        allowed_at: None,
        bytes: 0,
        round: 0,
        extra_rounds: 0,
        throttle: 0,
        trend: Trend::default(),
    };
    if let Some(fault) = convergence::check_min_blackout(&input.costs, intent) {
        let sample = simulation.sample(0, 0, assumptions.round_trip);
        return simulation.estimate(Err(fault), &sample);
    }
    let speed_percent = input.threads.speed_percent(simulation.link) * assumptions.guest_percent / 100;
    // Only populated memory counts as content, because zero pages take negligible time to send.
    let (mut carried, mut content) = (input.memory, input.populated.min(input.memory));
    loop {
        let share = (100 - simulation.throttle) * speed_percent;
        // Round down to whole pages, as the source does: near a threshold, a partial page could change the decision.
        let written = |took: Duration| {
            let running = took.saturating_mul(share) / 10_000;
            input.working_set.bytes_within(running) / PAGE * PAGE
        };
        let whole_round = time(content, simulation.link);
        let deferred = match assumptions.defers && whole_round >= DEFERRAL_ROUND_MIN {
            true => deferred_bytes(content, written(whole_round), &input.working_set),
            false => 0,
        };
        let took = simulation.send(content - deferred);
        let dirty = written(took).max(deferred);
        let sample = simulation.sample(carried, dirty, took);
        if let Some(fault) = convergence::past_deadline(simulation.elapsed, intent) {
            let unsent = simulation.cut_at_deadline();
            if intent.post_copy {
                return simulation.with_post_copy(&sample, sample.remaining.saturating_add(unsent));
            }
            return simulation.estimate(Err(fault), &sample);
        }
        simulation.trend = simulation.trend.after(&sample);
        let fits = convergence::fits(&sample, intent);
        if fits {
            simulation.allowed_at.get_or_insert(simulation.elapsed);
        }
        match convergence::decide(&sample, &simulation.trend, intent) {
            Decision::FlushDisks | Decision::NextRound => simulation.extra_rounds += u32::from(fits),
            Decision::Throttle(percent) => {
                simulation.throttle = percent.min(THROTTLE_MAX);
                simulation.trend = Trend::default();
            }
            Decision::Abort(fault) => return simulation.estimate(Err(fault), &sample),
            Decision::PostCopy => return simulation.with_post_copy(&sample, sample.remaining),
            Decision::Switchover => return simulation.estimate(Ok(()), &sample),
        }
        debug_assert!(simulation.round < ROUNDS_MAX, "the rules end an attempt by then");
        (carried, content) = (dirty, dirty);
    }
}

/// The part of a round's `content` that is deferred if the guest writes `written` bytes during the round. Its writes are
/// assumed to be spread evenly over its working set, and half of those that hit the round come before the page is sent.
fn deferred_bytes(content: u64, written: u64, working_set: &WorkingSet) -> u64 {
    let spread = working_set
        .bytes_within(REWRITE_HORIZON)
        .max(content)
        .max(written);
    let hit = u128::from(content) * u128::from(written) / u128::from(spread.max(1));
    u64::try_from(hit / 2).expect("at most half of the content") / PAGE * PAGE
}

impl Simulation<'_> {
    /// Simulates a round that sends `content` bytes; returns its duration.
    fn send(&mut self, content: u64) -> Duration {
        let took = time(content, self.link).saturating_add(self.round_trip);
        let measured = meter::effective_bytes(content, self.packing.size(content));
        self.meter.acknowledged_round(measured, took, self.round_trip);
        self.round += 1;
        self.elapsed = self.elapsed.saturating_add(took);
        self.bytes = self.bytes.saturating_add(content);
        took
    }

    /// The sample that the source would have measured.
    fn sample(&self, carried: u64, dirty: u64, took: Duration) -> Sample {
        Sample {
            round: self.round,
            // The source's rules count the time from the end of the disks' copy. The leader counts all of it.
            elapsed: self.elapsed.saturating_sub(self.disk_time),
            carried,
            remaining: dirty,
            dirty_rate: rate(dirty, took),
            bandwidth: self.meter.estimate(self.intent.bandwidth),
            // Halved: the stop rule counts two round trips, but the state is sent without waiting for an acknowledgement.
            round_trip: (self.round_trip / 2).max(ROUND_TRIP_MIN),
            costs: self.input.costs,
            extra_rounds: self.extra_rounds,
            // Use the maximum count, so that the convergence rules request no further flush.
            flushes: FLUSHES_MAX,
            throttle: self.throttle,
        }
    }

    /// Truncates the current round at the deadline. Returns the number of bytes left unsent.
    fn cut_at_deadline(&mut self) -> u64 {
        let deadline = self.intent.deadline.unwrap_or_default();
        let over = self.elapsed.saturating_sub(deadline).as_nanos();
        let unsent = u128::from(self.link).saturating_mul(over) / 1_000_000_000;
        let unsent = u64::try_from(unsent).unwrap_or(u64::MAX).min(self.bytes);
        self.bytes -= unsent;
        // A post-copy cannot begin before the disks have arrived.
        let earliest = match self.intent.post_copy {
            true => self.disk_time,
            false => Duration::ZERO,
        };
        self.elapsed = self.elapsed.min(deadline.max(earliest));
        unsent
    }

    /// The estimate for a migration that sends the last `remaining` bytes by post-copy.
    fn with_post_copy(&self, sample: &Sample, remaining: u64) -> Estimate {
        let paused = Sample {
            remaining: 0,
            ..*sample
        };
        let remaining = remaining.min(self.input.memory);
        // A post-copy compresses nothing.
        let phase = time(remaining, self.wire);
        let estimate = self.estimate(Ok(()), &paused);
        Estimate {
            total: estimate.total.saturating_add(phase),
            bytes: estimate.bytes.saturating_add(remaining),
            post_copy: Some(phase),
            ..estimate
        }
    }

    fn estimate(&self, ended: Result<(), ApiError>, sample: &Sample) -> Estimate {
        let blackout = convergence::expected_blackout(sample, self.intent);
        let mut estimate = Estimate {
            ended,
            total: self.elapsed,
            allowed_at: self.allowed_at,
            bytes: self.packing.size(self.bytes),
            rounds: self.round,
            blackout,
            throttle: self.throttle,
            post_copy: None,
        };
        if estimate.ended.is_ok() {
            // Forecast the typical case: remove the safety margin (up to 25 %) from all parts except the round trip.
            estimate.blackout = blackout - blackout.saturating_sub(self.round_trip) / 5;
            estimate.total = estimate.total.saturating_add(estimate.blackout);
            estimate.bytes = estimate
                .bytes
                .saturating_add(self.packing.size(sample.remaining))
                .saturating_add(self.input.costs.state_bytes);
            estimate.rounds += 1;
        }
        estimate
    }
}

/// Binary search for the smallest value in `low..=high` that satisfies `is_enough`; `None` if `high` does not. If
/// `is_enough` is not monotonic, the result satisfies it but may not be the smallest such value.
fn smallest(mut low: u64, mut high: u64, is_enough: impl Fn(u64) -> bool) -> Option<u64> {
    if low > high || !is_enough(high) {
        return None;
    }
    while low < high {
        let middle = low + (high - low) / 2;
        if is_enough(middle) {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    Some(high)
}

/// Suggests settings that would prevent a predicted abort. Empty if no abort is predicted.
fn suggest(input: &ForecastInput, intent: &Intent, round_trip: Duration) -> Suggestions {
    let cautious = Assumptions::cautious(round_trip);
    let converges =
        |input: &ForecastInput, intent: &Intent| simulate_with(input, intent, cautious).ended.is_ok();
    if converges(input, intent) {
        return Suggestions::default();
    }
    let allowed = |steps: u64| Intent {
        max_downtime: Duration::from_millis(steps * SUGGESTION_STEP_MS),
        ..*intent
    };
    let steps = |length: Duration| u64::try_from(length.as_millis()).unwrap_or(u64::MAX) / SUGGESTION_STEP_MS;
    let linked = |mib: u64| ForecastInput {
        bandwidth: mib << 20,
        ..input.clone()
    };
    let uncapped = Intent {
        bandwidth: None,
        ..*intent
    };
    let held_back = |percent: u64| Intent {
        max_throttle: u32::try_from(percent).unwrap_or(THROTTLE_MAX),
        ..*intent
    };
    Suggestions {
        max_downtime: smallest(
            steps(intent.max_downtime) + 1,
            steps(MAX_DOWNTIME_LIMIT),
            |steps| converges(input, &allowed(steps)),
        )
        .map(|steps| allowed(steps).max_downtime),
        bandwidth: smallest(1, BANDWIDTH_LIMIT_MIB, |mib| converges(&linked(mib), &uncapped))
            .map(|mib| mib << 20),
        throttle: smallest(
            u64::from(intent.max_throttle) + 1,
            u64::from(THROTTLE_MAX),
            |percent| converges(input, &held_back(percent)),
        )
        .map(|percent| held_back(percent).max_throttle),
    }
}

fn micros(length: Duration) -> u64 {
    u64::try_from(length.as_micros()).unwrap_or(u64::MAX)
}

fn millis(length: Duration) -> u64 {
    u64::try_from(length.as_millis()).unwrap_or(u64::MAX)
}

/// The estimate with deferral if pre-copy converges both with and without deferral; otherwise the cautious estimate.
fn likely_estimate(input: &ForecastInput, intent: &Intent, round_trip: Duration) -> Estimate {
    let converges = |estimate: &Estimate| estimate.ended.is_ok() && estimate.post_copy.is_none();
    let cautious = simulate(input, intent, round_trip);
    let usual = simulate_with(input, intent, Assumptions::usual(round_trip));
    if converges(&cautious) && converges(&usual) {
        usual
    } else {
        cautious
    }
}

/// The inputs that the other fields of a forecast do not show.
fn inputs_of(input: &ForecastInput, round_trip: Duration) -> v1::ForecastInputs {
    let ForecastInput { threads, costs, .. } = input;
    v1::ForecastInputs {
        processors: threads.processors,
        vcpus: threads.vcpus,
        streams: threads.streams,
        pause_us: micros(costs.pause),
        flush_us: match costs.flush {
            Flush::Takes(time) => micros(time),
            Flush::Never | Flush::Unknown => 0,
        },
        state_us: micros(costs.state),
        state_bytes: costs.state_bytes,
        commit_us: micros(costs.commit),
        log_start_ms: 0,
        round_trip_us: micros(round_trip),
    }
}

/// Adds a step that comes before the rounds, such as starting the dirty log, to the total time and its range.
pub fn add_step(forecast: &mut v1::Forecast, length_ms: u64) {
    forecast.total_ms = forecast.total_ms.saturating_add(length_ms);
    forecast.total_range_ms = forecast
        .total_range_ms
        .map(|total| range::extended(total, length_ms));
}

/// The complete forecast: samples, assumptions, the predicted outcome, and suggestions if an abort is predicted. A
/// `round_trip` below 0.5 ms is taken as 0.5 ms.
pub fn forecast(input: &ForecastInput, intent: &Intent, round_trip: Duration) -> v1::Forecast {
    let round_trip = round_trip.max(ROUND_TRIP_MIN);
    let estimate = likely_estimate(input, intent, round_trip);
    let ranges = range::around(&estimate, input, intent, round_trip);
    let suggestions = suggest(input, intent, round_trip);
    let windows = input.working_set.windows();
    let millis32 = |length: Duration| u32::try_from(length.as_millis()).unwrap_or(u32::MAX);
    v1::Forecast {
        disk_bytes: input.disks.iter().map(|disk| disk.bytes).sum(),
        disk_ms: millis(input.disk_time(intent)),
        memory_bytes: input.memory,
        populated_bytes: input.populated,
        dirty_bytes_per_s: windows
            .first()
            .map_or(0, |window| rate(window.bytes, window.length)),
        working_set_bytes: windows.last().map_or(0, |window| window.bytes),
        windows: windows
            .iter()
            .map(|window| v1::DirtyWindow {
                us: micros(window.length),
                bytes: window.bytes,
            })
            .collect(),
        bandwidth_bytes_per_s: input.wire(intent),
        max_downtime_ms: millis32(intent.max_downtime),
        converges: estimate.ended.is_ok(),
        // Drop the rules' advice, which is based on one round. The suggestions come from full simulations.
        reason: estimate
            .ended
            .err()
            .map(|fault| convergence::without_advice(fault).into()),
        total_ms: millis(estimate.total),
        bytes: estimate.bytes,
        rounds: estimate.rounds,
        blackout_us: micros(estimate.blackout),
        throttle_percent: estimate.throttle,
        max_downtime_ms_needed: suggestions.max_downtime.map_or(0, millis32),
        bandwidth_bytes_per_s_needed: suggestions.bandwidth.unwrap_or(0),
        throttle_percent_needed: suggestions.throttle.unwrap_or(0),
        bandwidth_source: String::new(),
        made_ms: 0,
        post_copy: estimate.post_copy.is_some(),
        post_copy_ms: estimate.post_copy.map_or(0, millis),
        total_range_ms: ranges.map(|ranges| ranges.total_ms),
        blackout_range_us: ranges.map(|ranges| ranges.blackout_us),
        inputs: Some(inputs_of(input, round_trip)),
    }
}

#[cfg(test)]
mod tests;
