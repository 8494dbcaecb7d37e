//! Decides when pre-copy ends: the stop rule, the throttle and the abort rule, as pure functions of measured values.
//!
//! With `D` the bytes known dirty at the end of a round, `B` the measured bandwidth (limited), `w` the guest's dirty
//! rate in that round, `p` the share of time for which each vCPU was throttled, `R` the round trip, `S` the size of
//! the saved state, and `T` the longest blackout the user allows:
//!
//! ```text
//!  expected blackout   E = pause + flush + state + commit + 2 R + 9/8 (D + S + w * pause) / B
//!  stop rule           E <= T                    and another round is not worth it
//!  flush disks         E <= T for the first time, or E > T only because of the flush: the disks are flushed while the guest runs
//!  another round       D / B >= 1 ms  and  w * D / B <= 3/4 D,  at most 8 times, and before the deadline
//!  throttle            E > T and D above 3/4 of what the round sent:
//!                      p' = 1 - (B / 2) / (w / (1 - p)), at least 20 % and p + 10 %, at most the allowed maximum
//!  post-copy           if allowed, instead of an abort; also when, with no throttle left, D is above 3/4 of what the
//!                      second or a later round sent, or the next round would end after the deadline
//!  abort rule          the deadline passed; or pause + state + commit alone exceed T; or, with no throttle left,
//!                      D has not shrunk by a tenth for 5 rounds that took 3 s; or 60 rounds
//! ```
//!
//! Sources: pre-copy ends when the writable working set fits the allowed blackout, or stops shrinking (Clark et al.,
//! "Live Migration of Virtual Machines", NSDI 2005, sections 3 and 5). `D / B <= T` is QEMU's rule
//! (docs/devel/migration/main.rst, "downtime-limit"). Here the rest of the blackout counts too, since `T` is a
//! promise: the pause, the state's size and the time to save and restore it by the VMM's model, the measured round
//! trip, and the commit time that the cluster measured recently. The factor 9/8 covers a network that is slower during
//! the blackout than it was in the rounds. The pause includes the shortest fetch of the dirty log so far: the longer
//! ones also protected many pages again, which the last one does not.
//!
//! The extra rounds are our own addition: a guest that writes slowly could stop at `T` and would then have a blackout
//! of `T`; a few short rounds later it is down to milliseconds. The abort rule compares rounds, never samples in
//! time, because `D` over time is a saw-tooth.
//!
//! Throttling vCPUs until pre-copy converges is QEMU's auto-converge (docs/devel/migration, "auto-converge"), which
//! climbs fixed steps. Here the measurements choose the step: the guest may dirty half of what the network can send,
//! so each round halves the rest. A hot set that is rewritten within one round counts only once in `w`, so `w` can be
//! far too low and a step too small; the next round then shows a higher rate at the same throttle, and the throttle
//! rises again. It never falls within an attempt: pre-copy that converges is short, and a lower throttle would have
//! to be raised again.

use std::time::Duration;

use drover_proto::v1::MigrationOptions;
use drover_proto::{ApiError, Code};

use crate::bandwidth::time;

/// Default blackout limit.
pub const MAX_DOWNTIME_DEFAULT: Duration = Duration::from_millis(100);
/// Time from Ready until the vCPUs run, used if the cluster has not measured it: the log entry of three controllers
/// on one machine took 5 to 8 ms, the grant and the resume less than 2 ms.
pub const COMMIT_DEFAULT: Duration = Duration::from_millis(10);
/// Maximum number of extra rounds to shorten a blackout that is already within the limit.
pub const EXTRA_ROUNDS_MAX: u32 = 8;
/// Maximum number of disk flushes per attempt, up to a second each, while waiting for a fast enough flush.
pub const FLUSHES_MAX: u32 = 60;
/// If the remaining pages take less time than this, another round does not shorten the blackout noticeably.
pub const SHORT_ROUND: Duration = Duration::from_millis(1);
/// Pre-copy is stuck if the dirty set does not shrink for this many rounds and for at least [`STUCK_TIME`].
pub const STUCK_ROUNDS: u32 = 5;
/// Minimum duration of the [`STUCK_ROUNDS`]. Rounds may be short, and a write burst should not abort a migration.
pub const STUCK_TIME: Duration = Duration::from_secs(3);
/// Maximum number of rounds per attempt, regardless of progress.
pub const ROUNDS_MAX: u32 = 60;
/// Highest throttle, in percent: at 100 the vCPUs would not run at all, which no blackout limit would cover.
pub const THROTTLE_MAX: u32 = 99;
/// Lowest throttle, in percent: less has no noticeable effect.
pub const THROTTLE_FIRST: u32 = 20;
/// Minimum throttle increase, in percentage points.
pub const THROTTLE_STEP: u32 = 10;

/// The user's limits and options for the migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Intent {
    /// Longest blackout allowed.
    pub max_downtime: Duration,
    /// The switchover must begin within this time after the connect.
    pub deadline: Option<Duration>,
    /// Bandwidth limit in bytes per second, if any.
    pub bandwidth: Option<u64>,
    /// Highest throttle of each vCPU, percent of its time; 0: none.
    pub max_throttle: u32,
    /// Whether the VM may run at the target before all its pages are there.
    pub post_copy: bool,
}

impl Default for Intent {
    fn default() -> Self {
        Self {
            max_downtime: MAX_DOWNTIME_DEFAULT,
            deadline: None,
            bandwidth: None,
            max_throttle: 0,
            post_copy: false,
        }
    }
}

impl Intent {
    /// Reads `options`, in which 0 stands for the default or for "no limit".
    pub fn from_options(options: &MigrationOptions) -> Self {
        Self {
            max_downtime: match options.max_downtime_ms {
                0 => MAX_DOWNTIME_DEFAULT,
                ms => Duration::from_millis(ms.into()),
            },
            deadline: (options.deadline_ms > 0).then(|| Duration::from_millis(options.deadline_ms)),
            bandwidth: (options.bandwidth_mib_s > 0).then(|| options.bandwidth_mib_s.saturating_mul(1 << 20)),
            max_throttle: options.max_throttle_percent.min(THROTTLE_MAX),
            post_copy: options.allow_postcopy,
        }
    }
}

/// Time needed to flush the guest's last disk writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Flush {
    /// The VM has no disk that needs a flush.
    #[default]
    Never,
    /// No flush has completed yet.
    Unknown,
    /// The expected duration of the flush.
    Takes(Duration),
}

impl Flush {
    fn known_time(self) -> Duration {
        match self {
            Self::Never | Self::Unknown => Duration::ZERO,
            Self::Takes(time) => time,
        }
    }
}

/// The parts of a blackout other than page data, as estimated before the switchover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Costs {
    /// Time to stop the vCPUs, plus the time to fetch the dirty log if already measured.
    pub pause: Duration,
    /// Time to flush the VM's disks.
    pub flush: Flush,
    /// Time to save the state and to restore it at the target.
    pub state: Duration,
    /// Bytes of the encoded state.
    pub state_bytes: u64,
    /// Time from Ready until the vCPUs run.
    pub commit: Duration,
}

impl Costs {
    /// No cost at all, for tests of other rules.
    pub const NONE: Self = Self {
        pause: Duration::ZERO,
        flush: Flush::Never,
        state: Duration::ZERO,
        state_bytes: 0,
        commit: Duration::ZERO,
    };

    /// Uses the times that the cluster measured recently (`pause_us`, `state_us`, `commit_us`) plus a quarter; 0
    /// means not measured. The state time includes other VMs, so it never goes below this VM's own estimate.
    ///
    /// Measured times raise the sum of the three to at most half of the allowed blackout. Otherwise a slow migration
    /// could leave later ones no time for pages, and none would complete to measure better times.
    #[must_use]
    pub fn with_measured_times(self, options: &MigrationOptions) -> Self {
        let or = |measured_us: u32, model: Duration| {
            let measured = Duration::from_micros(measured_us.into());
            match measured_us {
                0 => model,
                _ => measured + measured / 4,
            }
        };
        let measured = [
            or(options.pause_us, self.pause),
            or(options.state_us, self.state).max(self.state),
            or(options.commit_us, self.commit),
        ];
        let least = [
            measured[0].min(self.pause),
            self.state,
            measured[2].min(self.commit),
        ];
        let half = Intent::from_options(options).max_downtime / 2;
        let [pause, state, commit] = reduced_to(half, measured, least);
        Self {
            pause,
            state,
            commit,
            ..self
        }
    }

    /// Adds the time to fetch the dirty log, which is done once more in the blackout and grows with the guest's memory.
    #[must_use]
    pub fn with_fetch_time(self, fetch: Duration) -> Self {
        Self {
            pause: self.pause.saturating_add(fetch),
            ..self
        }
    }

    /// The part of the blackout that does not depend on the network.
    fn min_blackout(&self) -> Duration {
        let stopped = self.pause.saturating_add(self.flush.known_time());
        stopped.saturating_add(self.state).saturating_add(self.commit)
    }
}

/// Scales `times` down to a sum of at most `limit`, with `least` as the lower bounds. The excess of each time over its
/// lower bound shrinks by the same factor.
fn reduced_to(limit: Duration, times: [Duration; 3], least: [Duration; 3]) -> [Duration; 3] {
    let sum = |times: [Duration; 3]| times.iter().map(Duration::as_nanos).sum::<u128>();
    let (excess, room) = (
        sum(times) - sum(least),
        limit.as_nanos().saturating_sub(sum(least)),
    );
    if excess <= room {
        return times;
    }
    std::array::from_fn(|part| {
        let kept = times[part].saturating_sub(least[part]).as_nanos() * room / excess;
        least[part] + Duration::from_nanos(u64::try_from(kept).expect("less than a measured time"))
    })
}

impl Default for Costs {
    /// Costs for a VM without an estimate. They exceed the real costs of a VM with a few vCPUs.
    fn default() -> Self {
        Self {
            pause: Duration::from_millis(2),
            flush: Flush::Never,
            state: Duration::from_millis(5),
            state_bytes: 512 << 10,
            commit: COMMIT_DEFAULT,
        }
    }
}

/// Measurements taken at the end of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    /// Number of completed rounds.
    pub round: u32,
    /// Time since the source connected.
    pub elapsed: Duration,
    /// Bytes of the pages that the round carried.
    pub carried: u64,
    /// Bytes known dirty or unsent.
    pub remaining: u64,
    /// The guest's dirty rate in the last round, in bytes of distinct pages per second.
    pub dirty_rate: u64,
    /// Bandwidth of the network, in bytes per second.
    pub bandwidth: u64,
    /// The shortest measured round-trip time.
    pub round_trip: Duration,
    /// The parts of the blackout other than pages.
    pub costs: Costs,
    /// Number of extra rounds since the expected blackout first met the limit.
    pub extra_rounds: u32,
    /// Number of disk flushes in preparation for the switchover.
    pub flushes: u32,
    /// Throttle of each vCPU in the round, in percent.
    pub throttle: u32,
}

/// The sender's next action after a pre-copy round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Pause and send the rest.
    Switchover,
    /// Send another round while the guest runs.
    NextRound,
    /// Flush the VM's disks while the guest runs, then send another round.
    FlushDisks,
    /// Throttle each vCPU by this percentage, then send another round.
    Throttle(u32),
    /// Pause, and run the VM at the target while the remaining pages are sent.
    PostCopy,
    /// Abort the migration.
    Abort(ApiError),
}

/// How long the blackout would be if the guest were paused now.
pub fn expected_blackout(sample: &Sample, intent: &Intent) -> Duration {
    let Sample { costs, bandwidth, .. } = *sample;
    let meanwhile = u128::from(sample.dirty_rate) * costs.pause.as_nanos() / 1_000_000_000;
    let bytes = sample
        .remaining
        .saturating_add(costs.state_bytes)
        .saturating_add(u64::try_from(meanwhile).unwrap_or(u64::MAX));
    let bandwidth = bandwidth.min(intent.bandwidth.unwrap_or(u64::MAX));
    costs
        .min_blackout()
        .saturating_add(sample.round_trip.saturating_mul(2))
        .saturating_add(time(bytes.saturating_add(bytes / 8), bandwidth))
}

/// Whether the expected blackout is within the user's limit.
pub fn fits(sample: &Sample, intent: &Intent) -> bool {
    expected_blackout(sample, intent) <= intent.max_downtime
}

/// Whether the expected blackout exceeds the limit only because of the disk flush.
fn only_disks_exceed_limit(sample: &Sample, intent: &Intent) -> bool {
    let mut flushed = *sample;
    flushed.costs.flush = Flush::Never;
    !fits(sample, intent) && fits(&flushed, intent)
}

/// Whether the disk flush is still too slow after `FLUSHES_MAX` attempts. Below that count, a post-copy retries the
/// flush before it pauses the VM.
fn disks_too_slow(sample: &Sample, intent: &Intent) -> bool {
    let is_long = || check_min_blackout(&sample.costs, intent).is_some();
    sample.flushes >= FLUSHES_MAX && (sample.costs.flush == Flush::Unknown || is_long())
}

/// Whether another round would shorten a blackout that already meets the limit. Throttling aims to halve the remaining
/// pages, so the shrink threshold is above one half.
fn is_worth_another_round(sample: &Sample, intent: &Intent) -> bool {
    let round = time(sample.remaining, sample.bandwidth);
    let dirty_after = u128::from(sample.dirty_rate) * round.as_nanos() / 1_000_000_000;
    let in_time = intent
        .deadline
        .is_none_or(|deadline| sample.elapsed.saturating_add(round) < deadline);
    round >= SHORT_ROUND
        && dirty_after <= u128::from(sample.remaining / 4 * 3)
        && sample.extra_rounds < EXTRA_ROUNDS_MAX
        && sample.round < ROUNDS_MAX
        && in_time
}

/// The next throttle, if one is allowed and the remaining set does not shrink by itself.
fn throttle(sample: &Sample, intent: &Intent) -> Option<u32> {
    let allowed = intent.max_throttle.min(THROTTLE_MAX);
    if sample.throttle >= allowed || sample.remaining <= sample.carried / 4 * 3 {
        return None;
    }
    let unthrottled = u128::from(sample.dirty_rate) * 100 / u128::from(100 - sample.throttle);
    let runs = u128::from(sample.bandwidth / 2) * 100 / unthrottled.max(1);
    let asked = 100 - u32::try_from(runs.min(100)).expect("no more than 100");
    let least = (sample.throttle + THROTTLE_STEP).max(THROTTLE_FIRST);
    Some(asked.max(least).min(allowed))
}

/// Applies the stop rule, the throttle, post-copy if allowed, and the abort rule. `trend` already includes this
/// sample.
pub fn decide(sample: &Sample, trend: &Trend, intent: &Intent) -> Decision {
    match pre_copy(sample, trend, intent) {
        // Post-copy does not help with slow disks: their flush is part of its blackout too.
        Decision::Abort(_) if intent.post_copy && !disks_too_slow(sample, intent) => Decision::PostCopy,
        Decision::NextRound if intent.post_copy && is_futile(sample, intent) => Decision::PostCopy,
        decision => decision,
    }
}

/// Whether the blackout exceeds the limit, and another round would not help or would miss the deadline.
fn is_futile(sample: &Sample, intent: &Intent) -> bool {
    let round = time(sample.remaining, sample.bandwidth);
    let late = |deadline| sample.elapsed.saturating_add(round) >= deadline;
    let shrinks = sample.remaining <= sample.carried / 4 * 3;
    !fits(sample, intent) && ((sample.round > 1 && !shrinks) || intent.deadline.is_some_and(late))
}

fn flush_disks(sample: &Sample, intent: &Intent) -> Decision {
    if sample.flushes < FLUSHES_MAX {
        Decision::FlushDisks
    } else {
        Decision::Abort(slow_disks(sample, intent))
    }
}

/// The decision if post-copy is not allowed.
fn pre_copy(sample: &Sample, trend: &Trend, intent: &Intent) -> Decision {
    if fits(sample, intent) {
        return if is_worth_another_round(sample, intent) {
            Decision::NextRound
        } else if sample.costs.flush == Flush::Unknown {
            flush_disks(sample, intent)
        } else {
            Decision::Switchover
        };
    }
    if let Some(fault) = past_deadline(sample.elapsed, intent) {
        return Decision::Abort(fault);
    }
    if only_disks_exceed_limit(sample, intent) {
        return flush_disks(sample, intent);
    }
    if sample.round >= ROUNDS_MAX {
        return Decision::Abort(no_convergence(sample, intent));
    }
    if let Some(percent) = throttle(sample, intent) {
        return Decision::Throttle(percent);
    }
    if trend.is_stuck(sample.elapsed) {
        return Decision::Abort(no_convergence(sample, intent));
    }
    Decision::NextRound
}

/// The error for a VM whose switchover would exceed the limit even without any page, reported before anything is
/// sent.
pub fn check_min_blackout(costs: &Costs, intent: &Intent) -> Option<ApiError> {
    let least = costs.min_blackout();
    (least > intent.max_downtime).then(|| {
        let message = format!(
            "a switchover of this VM takes about {} ms even without dirty pages (pause {} ms, flush of \
             its disks {} ms, state {} ms, commit {} ms) and {} ms are allowed: allow {} ms with \
             max-downtime",
            least.as_millis(),
            costs.pause.as_millis(),
            costs.flush.known_time().as_millis(),
            costs.state.as_millis(),
            costs.commit.as_millis(),
            intent.max_downtime.as_millis(),
            suggestion_ms(least),
        );
        ApiError::new(Code::NoConvergence, message).field("max_downtime_ms")
    })
}

/// Returns an error if pre-copy has passed its deadline.
pub fn past_deadline(elapsed: Duration, intent: &Intent) -> Option<ApiError> {
    let deadline = intent.deadline.filter(|deadline| elapsed >= *deadline)?;
    Some(
        ApiError::new(
            Code::DeadlineExceeded,
            format!(
                "the migration was not ready for its switchover after {} ms, its deadline was {} ms: give \
                 it a longer deadline, a longer max-downtime or more bandwidth",
                elapsed.as_millis(),
                deadline.as_millis()
            ),
        )
        .field("deadline_ms"),
    )
}

/// The error for a VM whose disks cannot be flushed quickly enough.
pub fn slow_disks(sample: &Sample, intent: &Intent) -> ApiError {
    let Flush::Takes(flush) = sample.costs.flush else {
        let message = "the guest's disks cannot be flushed in time: none of several flushes finished within a second. \
         Check the storage, or let the guest write less to its disks";
        return ApiError::new(Code::NoConvergence, message).field("max_downtime_ms");
    };
    let blackout = expected_blackout(sample, intent);
    let message = format!(
        "flushing the guest's disks still takes {} ms after several flushes, so the blackout would be {} \
         ms and {} ms are allowed: allow {} ms with max-downtime, or let the guest write less to its \
         disks",
        flush.as_millis(),
        blackout.as_millis(),
        intent.max_downtime.as_millis(),
        suggestion_ms(blackout),
    );
    ApiError::new(Code::NoConvergence, message).field("max_downtime_ms")
}

fn no_convergence(sample: &Sample, intent: &Intent) -> ApiError {
    const MIB: f64 = 1_048_576.0;
    let blackout = expected_blackout(sample, intent);
    let idle = Sample {
        remaining: 0,
        dirty_rate: 0,
        ..*sample
    };
    let unavoidable = expected_blackout(&idle, intent);
    if unavoidable > intent.max_downtime {
        let message = format!(
            "the pause, the state of the VM's vCPUs and devices ({:.1} MiB), and the commit take {} ms without any \
             memory, so the blackout would be {} ms and {} ms are allowed: allow {} ms with max-downtime",
            sample.costs.state_bytes as f64 / MIB,
            unavoidable.as_millis(),
            blackout.as_millis(),
            intent.max_downtime.as_millis(),
            suggestion_ms(blackout),
        );
        return ApiError::new(Code::NoConvergence, message).field("max_downtime_ms");
    }
    let cap = match intent.bandwidth {
        Some(cap) if sample.bandwidth >= cap - cap / 8 => " (its cap)",
        _ => "",
    };
    let held_back = match sample.throttle {
        0 => String::new(),
        percent => format!(" while its vCPUs are throttled by {percent} %"),
    };
    let throttle = if sample.throttle >= THROTTLE_MAX {
        "let the guest write less".to_owned()
    } else if intent.max_throttle == 0 {
        "slow its vCPUs down with throttle, or let the guest write less".to_owned()
    } else {
        format!(
            "allow a throttle above {} %, or let the guest write less",
            intent.max_throttle
        )
    };
    let message = format!(
        "after {} rounds {:.1} MiB stay dirty: the guest rewrites {:.1} MiB/s of its memory{held_back} and the link \
         carries {:.1} MiB/s{cap}, so the blackout would be {} ms and {} ms are allowed: allow {} ms with \
         max-downtime, give the migration more bandwidth, {throttle}",
        sample.round,
        sample.remaining as f64 / MIB,
        sample.dirty_rate as f64 / MIB,
        sample.bandwidth as f64 / MIB,
        blackout.as_millis(),
        intent.max_downtime.as_millis(),
        suggestion_ms(blackout),
    );
    ApiError::new(Code::NoConvergence, message).field("max_downtime_ms")
}

/// The error without the advice that follows "… ms are allowed", for a caller that has better remedies.
pub(crate) fn without_advice(mut fault: ApiError) -> ApiError {
    if let Some(at) = fault.message.find(": allow ") {
        fault.message.truncate(at);
    }
    fault
}

/// The suggested limit in ms: `blackout` plus 25 % and 10 ms, rounded up to a multiple of 10 ms.
fn suggestion_ms(blackout: Duration) -> u128 {
    (blackout.as_millis() * 5 / 4 + 10).next_multiple_of(10)
}

/// Whether the remaining set shrinks from round to round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Trend {
    best: Option<u64>,
    best_at: Duration,
    rounds_since: u32,
}

impl Trend {
    /// The trend after one more round.
    #[must_use]
    pub fn after(self, sample: &Sample) -> Self {
        match self.best {
            Some(best) if sample.remaining > best - best / 10 => Self {
                rounds_since: self.rounds_since + 1,
                ..self
            },
            _ => Self {
                best: Some(sample.remaining),
                best_at: sample.elapsed,
                rounds_since: 0,
            },
        }
    }

    fn is_stuck(&self, elapsed: Duration) -> bool {
        self.rounds_since >= STUCK_ROUNDS && elapsed.saturating_sub(self.best_at) >= STUCK_TIME
    }
}

#[cfg(test)]
mod tests;
