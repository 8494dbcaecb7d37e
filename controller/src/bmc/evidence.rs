//! Decides from a BMC's responses whether its host is switched off. Uses no I/O and no clock.
//!
//! A BMC that was restarted, or that caches the power state, reports "off" for a running host. So a reading alone proves
//! nothing: the BMC must also have answered `ForceOff`.
//!
//! | answer to `ForceOff` | readings | off |
//! | --- | --- | --- |
//! | accepted | on, then off | at once |
//! | accepted | only off | after [`POWER_CUT_TIME`] |
//! | refused, as many BMCs do for a host that is off | off | after [`CACHE_TIME`], with the command repeated |
//!
//! Only the first row holds for a BMC that is known to report "off" for a running host: it may be another machine's.

use std::time::Duration;

use super::driver::Power;

/// How long a BMC may take to cut the power after it has accepted the command.
pub(super) const POWER_CUT_TIME: Duration = Duration::from_secs(10);
/// How long a BMC may report an outdated power state. Some cache it for more than 30 s.
pub(super) const CACHE_TIME: Duration = Duration::from_secs(35);

/// A BMC's responses so far. Times are relative to an arbitrary fixed instant.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    misreports_off: bool,
    has_seen_on: bool,
    accepted_at: Option<Duration>,
    /// Since when the BMC has reported only "off" and refused the command.
    refused_since: Option<Duration>,
}

impl Evidence {
    pub(super) fn new(misreports_off: bool) -> Self {
        Self {
            misreports_off,
            ..Self::default()
        }
    }

    /// Whether `ForceOff` must be sent, or sent again.
    pub(super) fn needs_command(&self) -> bool {
        self.accepted_at.is_none()
    }

    pub(super) fn on_accepted(&mut self, now: Duration) {
        self.accepted_at = Some(now);
    }

    pub(super) fn on_refused(&mut self, now: Duration) {
        self.refused_since.get_or_insert(now);
    }

    /// Discards the evidence after a failure other than a refusal, because the BMC may be restarting.
    pub(super) fn on_failure(&mut self) {
        *self = Self::new(self.misreports_off);
    }

    /// Takes a reading that was requested at `now`; returns whether the host is off.
    pub(super) fn on_reading(&mut self, now: Duration, power: &Power) -> bool {
        if *power != Power::Off {
            (self.has_seen_on, self.refused_since) = (true, None);
            return false;
        }
        let has_lasted = |since: Option<Duration>, time| since.is_some_and(|since| now >= since + time);
        let has_changed = self.has_seen_on && self.accepted_at.is_some();
        let has_waited = has_lasted(self.accepted_at, POWER_CUT_TIME)
            || self.accepted_at.is_none() && has_lasted(self.refused_since, CACHE_TIME);
        has_changed || has_waited && !self.misreports_off
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn on() -> Power {
        Power::Other("On".to_owned())
    }

    #[test]
    fn power_readings_alone_do_not_confirm_power_off() {
        let mut evidence = Evidence::default();
        assert!(!evidence.on_reading(at(0), &Power::Off));
        assert!(!evidence.on_reading(at(1), &on()));
        assert!(!evidence.on_reading(at(600), &Power::Off));
        assert!(evidence.needs_command());
    }

    #[test]
    fn power_off_is_confirmed_by_a_transition_or_after_a_delay() {
        for (first, off_at) in [(on(), 2), (Power::Off, 11)] {
            let mut evidence = Evidence::default();
            assert!(!evidence.on_reading(at(0), &first));
            evidence.on_accepted(at(1));
            let first_off = (2..).find(|now| evidence.on_reading(at(*now), &Power::Off));
            assert_eq!(first_off, Some(off_at));
        }
    }

    #[test]
    fn rejected_command_confirms_power_off_only_after_cache_expiry() {
        let mut evidence = Evidence::default();
        evidence.on_refused(at(0));
        assert!(evidence.needs_command());
        assert!(!evidence.on_reading(at(34), &Power::Off));
        assert!(evidence.on_reading(at(35), &Power::Off));
        assert!(!evidence.on_reading(at(36), &on()));
        assert!(
            !evidence.on_reading(at(90), &Power::Off),
            "that refusal was for a running host"
        );
    }

    #[test]
    fn misreporting_bmc_requires_an_on_to_off_transition() {
        let mut evidence = Evidence::new(true);
        evidence.on_accepted(at(0));
        assert!(!evidence.on_reading(at(600), &Power::Off));
        evidence.on_reading(at(601), &on());
        assert!(evidence.on_reading(at(602), &Power::Off));
    }

    #[test]
    fn power_off_command_is_resent_after_a_bmc_failure() {
        let mut evidence = Evidence::default();
        evidence.on_reading(at(0), &on());
        evidence.on_accepted(at(1));
        evidence.on_failure();
        assert!(!evidence.on_reading(at(20), &Power::Off));
        assert!(evidence.needs_command());
    }
}
