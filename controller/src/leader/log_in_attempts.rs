//! Limits how fast passwords can be guessed: by user name and by address.
//!
//! ```text
//!   failures   1 2 3 4 5     6     7       8 …
//!   pause               1 s   2 s   4 s       … 5 min
//! ```
//!
//! An attempt counts as failed until it succeeds, so concurrent attempts cannot bypass the limit. Unknown user names
//! count too, or the limit would reveal which users exist. Failures from other addresses do not lock a user out at an
//! address from which the user has logged in before. The counters are in the leader's memory and reset when the leader
//! changes.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use drover_pki::neighbourhood;
use drover_proto::{ApiError, Code};
use drover_state::limits::NAME_BYTES_MAX;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

/// Number of failures allowed without a delay, to tolerate typos.
const FREE_FAILURES: u32 = 5;
/// Initial delay between login attempts; it doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// The failure count resets after this time without a failure.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);
/// Maximum number of tracked names and addresses. The entry with the oldest failure is evicted first.
const ENTRIES_MAX: usize = 10_000;

/// Rate limiter for login attempts.
#[derive(Debug, Default)]
pub struct Attempts {
    memory: Mutex<Memory>,
    failed: Counter,
}

#[derive(Debug, Default)]
struct Memory {
    failures: HashMap<Source, Failures>,
    /// Time of the last login, by user and address.
    log_ins: HashMap<[Source; 2], Instant>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Source {
    User(String),
    /// The client's IP address; for IPv6, its network prefix.
    Address(IpAddr),
}

#[derive(Clone, Copy, Debug)]
struct Failures {
    count: u32,
    /// Start of the current delay: the time of the latest failure or of a pending attempt.
    last: Instant,
    /// Time of the last confirmed failure. `last` is reset to it if the pending attempt succeeds.
    last_failed: Instant,
}

impl Failures {
    /// Time until the next attempt is allowed. Capped while an attempt is pending, because a success ends the pause.
    fn remaining(self, now: Instant) -> Duration {
        // `now` is before `last` if another attempt has taken the lock first.
        let elapsed = now.saturating_duration_since(self.last);
        let remaining = self.pause().saturating_sub(elapsed);
        let is_pending = self.last > self.last_failed && elapsed < PAUSE_MIN;
        if is_pending {
            remaining.min(PAUSE_MIN)
        } else {
            remaining
        }
    }

    fn pause(self) -> Duration {
        let Some(doublings) = self.count.checked_sub(FREE_FAILURES) else {
            return Duration::ZERO;
        };
        let factor = 1_u32.checked_shl(doublings).unwrap_or(u32::MAX);
        PAUSE_MIN.saturating_mul(factor).min(PAUSE_MAX)
    }
}

fn sources(user: &str, from: IpAddr) -> [Source; 2] {
    let name = user.chars().take(NAME_BYTES_MAX + 1).collect();
    [Source::User(name), Source::Address(neighbourhood(from))]
}

fn forget_oldest<K: Clone + Eq + Hash, V>(all: &mut HashMap<K, V>, last: fn(&V) -> Instant) {
    while all.len() > ENTRIES_MAX {
        let oldest = all.iter().min_by_key(|(_, entry)| last(entry));
        let Some(oldest) = oldest.map(|(key, _)| key.clone()) else {
            break;
        };
        all.remove(&oldest);
    }
}

impl Attempts {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "log_in_failures",
            "Attempts to log in with a wrong name or password, while this controller led",
            self.failed.clone(),
        );
    }

    /// Begins an attempt, which counts as failed from now on.
    ///
    /// # Errors
    /// `too_many_attempts`, with the time to wait.
    pub(crate) fn begin(&self, user: &str, from: IpAddr, now: Instant) -> Result<(), ApiError> {
        let sources = sources(user, from);
        let mut memory = self.memory.lock();
        let Memory {
            failures: all,
            log_ins,
        } = &mut *memory;
        let [_, address] = &sources;
        let is_known = log_ins.contains_key(&sources);
        let remaining = |source| Some(all.get(source)?.remaining(now));
        let counted = sources.iter().filter(|source| !is_known || *source == address);
        let remaining = counted.filter_map(remaining).max().unwrap_or_default();
        if !remaining.is_zero() {
            let seconds = remaining.as_nanos().div_ceil(1_000_000_000);
            let message = format!("too many failed attempts to log in; retry after {seconds} s");
            return Err(ApiError {
                retry_after_s: u16::try_from(seconds).unwrap_or(u16::MAX),
                ..ApiError::new(Code::TooManyAttempts, message)
            });
        }
        let none = Failures {
            count: 0,
            last: now,
            last_failed: now,
        };
        for source in sources {
            let failures = all.entry(source).or_insert(none);
            if now.saturating_duration_since(failures.last) > FORGOTTEN_AFTER {
                *failures = none;
            }
            failures.count = failures.count.saturating_add(1);
            failures.last = now;
        }
        forget_oldest(all, |failures| failures.last);
        Ok(())
    }

    /// Records a success. The address keeps its earlier failures, which may be guesses of other users' passwords.
    pub(crate) fn succeeded(&self, user: &str, from: IpAddr, now: Instant) {
        let sources = sources(user, from);
        let [name, address] = &sources;
        let mut memory = self.memory.lock();
        memory.failures.remove(name);
        if let Some(failures) = memory.failures.get_mut(address) {
            failures.count = failures.count.saturating_sub(1);
            failures.last = failures.last_failed;
        }
        memory.log_ins.insert(sources, now);
        forget_oldest(&mut memory.log_ins, |last| *last);
    }

    /// Records a failed login attempt and starts the delay at `now`.
    pub(crate) fn failed(&self, user: &str, from: IpAddr, now: Instant) {
        self.failed.inc();
        let mut memory = self.memory.lock();
        for source in sources(user, from) {
            if let Some(failures) = memory.failures.get_mut(&source) {
                (failures.last, failures.last_failed) = (now, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        [192, 0, 2, last].into()
    }

    /// Makes attempts until one is rejected. Returns the number of allowed attempts and the error message.
    fn exhaust(attempts: &Attempts, user: &str, from: IpAddr, now: Instant) -> (u32, String) {
        for count in 0.. {
            if let Err(refused) = attempts.begin(user, from, now) {
                assert_eq!(refused.code, Code::TooManyAttempts);
                return (count, refused.message);
            }
        }
        unreachable!()
    }

    #[test]
    fn pauses_begin_after_five_failures_and_double_up_to_five_minutes() {
        let (attempts, mut now) = (Attempts::default(), Instant::now());
        let (count, message) = exhaust(&attempts, "ada", address(1), now);
        assert_eq!(count, FREE_FAILURES);
        assert!(message.ends_with("retry after 1 s"), "{message}");
        for seconds in [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300] {
            let pause = Duration::from_secs(seconds);
            assert!(
                attempts
                    .begin("ada", address(1), now + pause - Duration::from_millis(1))
                    .is_err()
            );
            now += pause;
            assert_eq!(exhaust(&attempts, "ada", address(1), now).0, 1);
        }
        now += FORGOTTEN_AFTER + PAUSE_MAX;
        assert_eq!(exhaust(&attempts, "ada", address(1), now).0, FREE_FAILURES);
    }

    #[test]
    fn the_announced_pause_is_rounded_up_to_whole_seconds() {
        let (attempts, begun) = (Attempts::default(), Instant::now());
        exhaust(&attempts, "ada", address(1), begun);
        let now = begun + PAUSE_MIN - Duration::from_nanos(1);
        let refused = attempts.begin("ada", address(1), now).unwrap_err();
        assert_eq!(refused.retry_after_s, 1);
        assert!(refused.message.ends_with("retry after 1 s"), "{refused:?}");
    }

    #[test]
    fn attempt_with_an_out_of_order_timestamp_is_not_delayed() {
        let (attempts, now) = (Attempts::default(), Instant::now());
        let later = now + Duration::from_micros(1);
        attempts.begin("ada", address(1), later).unwrap();
        assert_eq!(attempts.begin("bob", address(1), now), Ok(()));
    }

    #[test]
    fn login_limit_applies_per_user_and_per_address() {
        let (attempts, now) = (Attempts::default(), Instant::now());
        exhaust(&attempts, "ada", address(1), now);
        assert!(attempts.begin("ada", address(2), now).is_err());
        assert!(attempts.begin("bob", address(1), now).is_err());
        assert!(attempts.begin("bob", address(2), now).is_ok());
    }

    #[test]
    fn success_resets_the_failures_of_the_user_but_not_of_the_address() {
        let (attempts, now) = (Attempts::default(), Instant::now());
        for _ in 0..4 {
            attempts.begin("ada", address(1), now).unwrap();
        }
        attempts.begin("bob", address(1), now).unwrap();
        attempts.succeeded("bob", address(1), now);
        assert!(
            attempts.begin("bob", address(1), now).is_ok(),
            "the fifth of this address"
        );
        assert!(attempts.begin("carl", address(1), now).is_err());
        attempts.succeeded("ada", address(2), now);
        assert_eq!(exhaust(&attempts, "ada", address(3), now).0, FREE_FAILURES);
    }

    #[test]
    fn success_extends_neither_the_pause_nor_the_failure_expiry() {
        let (attempts, begun) = (Attempts::default(), Instant::now());
        exhaust(&attempts, "ada", address(1), begun);
        attempts.failed("ada", address(1), begun);
        for now in [PAUSE_MIN, PAUSE_MIN, FORGOTTEN_AFTER].map(|later| begun + later) {
            attempts.begin("bob", address(1), now).unwrap();
            attempts.succeeded("bob", address(1), now);
        }
        let now = begun + FORGOTTEN_AFTER + PAUSE_MIN;
        assert_eq!(exhaust(&attempts, "carl", address(1), now).0, FREE_FAILURES);
    }

    #[test]
    fn retry_after_grows_only_after_the_pending_login_fails() {
        let (attempts, begun) = (Attempts::default(), Instant::now());
        exhaust(&attempts, "ada", address(1), begun);
        let now = begun + PAUSE_MIN;
        attempts.begin("ada", address(1), now).unwrap();
        let announced = || attempts.begin("bob", address(1), now).unwrap_err().retry_after_s;
        assert_eq!(announced(), 1);
        attempts.failed("ada", address(1), now);
        assert_eq!(announced(), 2);
    }

    #[test]
    fn failures_elsewhere_do_not_lock_a_user_out_at_a_known_address() {
        let (attempts, now) = (Attempts::default(), Instant::now());
        attempts.begin("ada", address(1), now).unwrap();
        attempts.succeeded("ada", address(1), now);
        exhaust(&attempts, "ada", address(2), now);
        assert!(attempts.begin("ada", address(3), now).is_err());
        assert_eq!(
            exhaust(&attempts, "ada", address(1), now).0,
            FREE_FAILURES,
            "guesses from there are limited all the same"
        );
    }

    #[test]
    fn login_attempt_tables_are_limited_in_size() {
        let (attempts, now) = (Attempts::default(), Instant::now());
        for number in 0..ENTRIES_MAX {
            let from = IpAddr::from(u32::try_from(number).unwrap().to_be_bytes());
            attempts.begin(&format!("user{number}"), from, now).unwrap();
            attempts.memory.lock().log_ins.insert(sources("ada", from), now);
        }
        attempts.succeeded("ada", address(1), now);
        let memory = attempts.memory.lock();
        assert_eq!(
            (memory.failures.len(), memory.log_ins.len()),
            (ENTRIES_MAX, ENTRIES_MAX)
        );
    }
}
