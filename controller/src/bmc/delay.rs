//! Decides when a lost host has had its time to return. Uses no I/O and no clock.
//!
//! Only a heartbeat brings a host back, but its agent registers first. That is only in the memory of the leader that
//! answered. So a new leader listens for one host timeout before it orders a power cut.

use std::time::Duration;

use drover_proto::{ApiError, Code};
use drover_state::fencing::{POWER_CUT_DELAY_MS, PowerCut};

/// How long a host that has registered may take to send a heartbeat, unless the host timeout is longer.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

/// The wait before one power cut. Times are relative to its start.
#[derive(Debug)]
pub(super) struct Delay {
    heartbeat_timeout: Duration,
    not_before: Duration,
    /// Since when the host has been in contact without returning.
    heard_since: Option<Duration>,
}

impl Delay {
    pub(super) fn new(host_timeout: Duration, has_led_for: Duration) -> Self {
        Self {
            heartbeat_timeout: HEARTBEAT_TIMEOUT.max(host_timeout),
            not_before: host_timeout.saturating_sub(has_led_for),
            heard_since: None,
        }
    }

    /// How long after its registration a host counts as returning.
    pub(super) fn heartbeat_timeout(&self) -> Duration {
        self.heartbeat_timeout
    }

    /// Whether the power may be cut now.
    ///
    /// # Errors
    /// `bmc_failed`: the host keeps registering. It stays on, and its VMs stop waiting for the BMC.
    pub(super) fn is_over(
        &mut self,
        now: Duration,
        cut: PowerCut,
        is_returning: bool,
    ) -> Result<bool, ApiError> {
        if !is_returning {
            self.heard_since = None;
            let is_due = cut == PowerCut::Prompt || now >= Duration::from_millis(POWER_CUT_DELAY_MS);
            return Ok(is_due && now >= self.not_before);
        }
        if now < *self.heard_since.get_or_insert(now) + self.heartbeat_timeout * 2 {
            return Ok(false);
        }
        let message = "its agent keeps registering, but sends no heartbeat";
        Err(ApiError::new(Code::BmcFailed, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG_S: u64 = 3_600;

    /// The second in which the wait ends, and whether the power is cut then. The host registers in the seconds `calls`.
    fn end(cut: PowerCut, has_led_for_s: u64, calls: &[u64]) -> (u64, bool) {
        let mut delay = Delay::new(Duration::from_secs(6), Duration::from_secs(has_led_for_s));
        let ended = (0..LONG_S).find_map(|now| {
            let within_s = delay.heartbeat_timeout().as_secs();
            let is_returning = calls.iter().any(|at| (*at..=at + within_s).contains(&now));
            match delay.is_over(Duration::from_secs(now), cut, is_returning) {
                Ok(false) => None,
                result => Some((now, result.is_ok())),
            }
        });
        ended.unwrap()
    }

    #[test]
    fn silent_host_is_switched_off_promptly_or_after_the_delay() {
        assert_eq!(end(PowerCut::Prompt, LONG_S, &[]), (0, true));
        assert_eq!(end(PowerCut::Delayed, LONG_S, &[]), (60, true));
    }

    #[test]
    fn registered_host_gets_time_for_its_first_heartbeat() {
        assert_eq!(end(PowerCut::Prompt, LONG_S, &[0]), (31, true));
        assert_eq!(end(PowerCut::Delayed, LONG_S, &[0, 59]), (90, true));
    }

    #[test]
    fn host_that_keeps_registering_stays_on() {
        assert_eq!(end(PowerCut::Prompt, LONG_S, &[0, 20, 40, 60]), (60, false));
    }

    #[test]
    fn new_leader_listens_for_one_host_timeout() {
        assert_eq!(end(PowerCut::Prompt, 1, &[]), (5, true));
    }
}
