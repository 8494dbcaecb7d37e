//! Runs the selector and the gauges against a model of a worker, a link and a receiver.

use proptest::prelude::*;

use super::*;
use crate::bandwidth::{rate, time};
use crate::encode::budget::{QueueGauge, SendQueue, TurnGauge};

const MIB: u64 = 1 << 20;
const BATCH: usize = 256 << 10;
const SEND_BUFFER: u64 = 4 * MIB;
/// The size of a batch after each of [`LEVELS`], in percent.
const SIZES: [u64; 5] = [45, 36, 33, 32, 31];

/// A worker whose [`Level::ZSTD`] takes `speed` bytes per second, and which sends on a link of `link` bytes per second.
#[derive(Clone, Copy, Debug)]
struct Host {
    speed: u64,
    link: u64,
}

impl Host {
    /// The time and the size of a batch.
    fn pack(self, level: Option<Level>) -> (Duration, u64) {
        let Some(at) = LEVELS.iter().position(|(known, _)| Some(*known) == level) else {
            return (Duration::from_micros(20), BATCH as u64);
        };
        let took = time(BATCH as u64 * LEVELS[at].1 / 100, self.speed);
        (took, BATCH as u64 * SIZES[at] / 100)
    }

    /// The content per second of the best fixed level.
    fn best_fixed_rate(self) -> u64 {
        let levels = LEVELS.map(|(level, _)| Some(level)).into_iter().chain([None]);
        let time_of = |(took, size): (Duration, u64)| took.max(time(size, self.link));
        let least = levels.map(|level| time_of(self.pack(level))).min();
        rate(BATCH as u64, least.unwrap())
    }
}

#[derive(Default)]
struct Sender {
    selector: Selector,
    gauge: QueueGauge,
    now: Duration,
    queue: SendQueue,
}

impl Sender {
    fn pass(&mut self, host: Host, length: Duration) {
        let carried = u64::try_from(length.as_nanos() * u128::from(host.link) / 1_000_000_000).unwrap();
        let sent = carried.min(self.queue.unsent);
        (self.queue.unsent, self.queue.acknowledged) =
            (self.queue.unsent - sent, self.queue.acknowledged + sent);
        self.now += length;
    }

    fn pack(&mut self, host: Host, budget: Duration) -> (Duration, u64) {
        let level = self.selector.choose(BATCH, budget);
        let (took, size) = host.pack(level);
        if let Some(level) = level {
            self.selector.record(&Work {
                level,
                bytes: BATCH,
                elapsed: took,
                running: took,
            });
        }
        (took, size)
    }

    /// Sends a round, and returns its content per second.
    fn round(&mut self, host: Host, batches: u64) -> u64 {
        let began = self.now;
        for _ in 0..batches {
            self.gauge.observe(self.now, self.queue);
            let (took, size) = self.pack(host, self.gauge.budget(BATCH));
            self.pass(host, took);
            self.gauge.observe(self.now, self.queue);
            let excess = (self.queue.unsent + size).saturating_sub(SEND_BUFFER);
            self.pass(host, time(excess, host.link));
            self.queue.unsent += size;
        }
        self.pass(host, time(self.queue.unsent + 1, host.link));
        rate(batches * BATCH as u64, self.now - began)
    }
}

fn hosts() -> impl Strategy<Value = Host> {
    (100_u64..1500, 0.0..12.0_f64).prop_map(|(speed, doublings)| Host {
        speed: speed * MIB,
        link: Duration::from_secs_f64(doublings.exp2()).as_secs() * MIB,
    })
}

proptest! {
    #[test]
    fn selected_levels_are_within_5_percent_of_the_best_fixed_one_on_any_link(host in hosts()) {
        let (found, best) = (Sender::default().round(host, 4000), host.best_fixed_rate());
        prop_assert!(found >= best / 105 * 100, "{} instead of {} MiB/s", found / MIB, best / MIB);
    }

    #[test]
    fn selection_follows_a_change_of_the_link_and_the_processor(before in hosts(), host in hosts()) {
        let mut sender = Sender::default();
        sender.round(before, 500);
        sender.round(host, 300);
        let (found, best) = (sender.round(host, 4000), host.best_fixed_rate());
        prop_assert!(found >= best / 105 * 100, "{} instead of {} MiB/s", found / MIB, best / MIB);
    }

    #[test]
    fn sender_without_a_view_of_the_queue_is_within_a_third_of_the_best_fixed_level(host in hosts()) {
        let (mut sender, mut gauge) = (Sender::default(), TurnGauge::default());
        let (mut sending, mut all) = (Duration::ZERO, Duration::ZERO);
        for _ in 0..4000 {
            let (took, size) = sender.pack(host, gauge.budget());
            gauge.record(took, sending.saturating_sub(took));
            all += took.max(sending);
            sending = time(size, host.link);
        }
        let (found, best) = (rate(4000 * BATCH as u64, all), host.best_fixed_rate());
        prop_assert!(found >= best / 3 * 2, "{} instead of {} MiB/s", found / MIB, best / MIB);
    }
}

#[test]
fn mixed_levels_beat_every_fixed_one_if_neither_the_link_nor_the_worker_suffices() {
    let host = Host {
        speed: 300 * MIB,
        link: 450 * MIB,
    };
    assert!(Sender::default().round(host, 4000) > host.best_fixed_rate() / 100 * 125);
}

#[test]
fn queue_of_a_receiver_that_falls_behind_gives_no_budget() {
    let budget_with = |window| {
        let mut gauge = QueueGauge::default();
        for step in 0..100 {
            let queue = SendQueue {
                unsent: SEND_BUFFER,
                acknowledged: step * MIB,
                window: if step == 0 { MIB } else { window },
            };
            gauge.observe(Duration::from_millis(step), queue);
        }
        gauge.budget(BATCH)
    };
    assert!(budget_with(MIB) > Duration::from_millis(1));
    assert_eq!(budget_with(MIB / 10), Duration::ZERO);
}

#[test]
fn assumed_rate_compresses_the_first_batch_and_yields_to_a_faster_link() {
    let mut gauge = QueueGauge::default();
    let level = |gauge: &QueueGauge| Selector::default().choose(BATCH, gauge.budget(BATCH));
    assert_eq!(level(&gauge), None);
    gauge.assume(50 * MIB);
    assert_eq!((level(&gauge), gauge.rate()), (Some(Level::ZSTD), None));
    for step in 0..20 {
        gauge.observe(Duration::from_millis(step), SendQueue::default());
        gauge.assume(50 * MIB);
    }
    assert_eq!(level(&gauge), None);
}

#[test]
fn worker_that_waits_for_a_processor_uses_no_strong_level() {
    let level_after = |elapsed_us| {
        let mut selector = Selector::default();
        let work = Work {
            level: Level::ZSTD,
            bytes: BATCH,
            elapsed: Duration::from_micros(elapsed_us),
            running: Duration::from_micros(600),
        };
        (0..50).for_each(|_| selector.record(&work));
        selector.choose(BATCH, Duration::from_secs(1))
    };
    assert_eq!(
        [600, 900].map(level_after),
        [Level::Zstd(6), Level::ZSTD].map(Some)
    );
}

#[test]
fn strong_levels_pause_after_a_batch_that_had_too_little_time() {
    let mut selector = Selector::default();
    let mut choose = |ms| selector.choose(1 << 20, Duration::from_millis(ms));
    assert_eq!([choose(1_000), choose(0)], [Some(Level::Zstd(6)), None]);
    let later: Vec<_> = (0..FRUGAL_BATCHES).map(|_| choose(1_000)).collect();
    assert_eq!(
        [later.first(), later.last()],
        [Some(&Some(Level::ZSTD)), Some(&Some(Level::Zstd(6)))]
    );
}
