//! The random numbers of a run (SplitMix64), which depend only on its seed.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// For the simulator's own choices.
static OWN: AtomicU64 = AtomicU64::new(0);
/// For `getrandom`.
static PRODUCT: AtomicU64 = AtomicU64::new(0);

/// Begins the numbers of a run.
pub fn seed(seed: u64) {
    OWN.store(seed, Relaxed);
    OWN.store(next(&OWN), Relaxed);
    PRODUCT.store(next(&OWN), Relaxed);
}

fn next(state: &AtomicU64) -> u64 {
    let value = state.load(Relaxed).wrapping_add(0x9e37_79b9_7f4a_7c15);
    state.store(value, Relaxed);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

pub(super) fn byte_for_product() -> u8 {
    next(&PRODUCT).to_le_bytes()[0]
}

/// A number in `0..limit`; 0 if that is empty.
pub fn below(limit: u64) -> u64 {
    next(&OWN).checked_rem(limit).unwrap_or(0)
}

/// A number in `low..=high`.
pub fn between(low: u64, high: u64) -> u64 {
    low + below(high - low + 1)
}

/// True in `percent` of 100 calls.
pub fn chance(percent: u64) -> bool {
    below(100) < percent
}

/// One of `items`.
pub fn pick<T>(items: &[T]) -> Option<&T> {
    items.get(usize::try_from(below(items.len() as u64)).ok()?)
}

/// One of a fixed list.
pub fn one_of<T: Copy, const N: usize>(items: [T; N]) -> T {
    *pick(&items).expect("the list is not empty")
}

/// One of the items, which come with their weights.
pub fn weighted<T>(items: &[(u64, T)]) -> Option<&T> {
    at_weight(items, below(items.iter().map(|(weight, _)| weight).sum()))
}

/// The item that covers `position` if their weights are laid end to end; `None` beyond the last.
pub fn at_weight<T>(items: &[(u64, T)], position: u64) -> Option<&T> {
    let mut left = position;
    let found = items.iter().find(|(weight, _)| {
        let is_it = left < *weight;
        left = left.saturating_sub(*weight);
        is_it
    });
    found.map(|(_, item)| item)
}

/// A duration of `low` to `high` ms.
pub fn millis(low: u64, high: u64) -> Duration {
    Duration::from_micros(between(low * 1_000, high * 1_000))
}

/// A duration of less than `most`.
pub fn part_of(most: Duration) -> Duration {
    Duration::from_micros(below(u64::try_from(most.as_micros()).unwrap_or(u64::MAX)))
}

/// Removes one of `items`.
pub fn take<T>(items: &mut Vec<T>) -> Option<T> {
    let at = usize::try_from(below(items.len() as u64)).ok()?;
    (at < items.len()).then(|| items.swap_remove(at))
}
