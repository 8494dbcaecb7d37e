//! Decides when a refused login is tried again. Uses no I/O and no clock.
//!
//! Every stored login has worked, because a BMC is probed before it is set. So a refusal may be spurious, as it is at times
//! on iLO and on BMCs under load. But BMCs lock an account or an address after a few failures, commonly three within a
//! minute. The first refused attempt counts as two: Basic authentication, and then a session. Each retry counts as one.
//!
//! ```text
//!   works ── refused ──> suspect ── a check is refused ──> rejected, with an alert
//!     ^                     │ RETRY_DELAY                     │ RECHECK_DELAY
//!     └─────── accepted ────┴─────────────────────────────────┘
//! ```
//!
//! The replicated state has these three states, but no times. A new leader assumes that the refusal has just happened.

use std::collections::BTreeMap;
use std::time::Duration;

use drover_proto::v1::Bmc;
use tokio::time::Instant;

/// Minimum time between a refused login and the next one. Longer than the minute in which iDRAC counts failures.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(65);
/// The same for checks of a rejected login. One failure at this interval locks only an account whose failures never expire.
const RECHECK_DELAY: Duration = Duration::from_secs(20 * 60);
/// Number of refusals that end a power order. VMs without storage fencing wait meanwhile.
const REFUSALS_MAX: u32 = 3;

/// The refused logins of one leader's term, by checks and by power orders.
#[derive(Debug)]
pub(super) struct Refusals {
    leading_since: Instant,
    latest: BTreeMap<String, Instant>,
}

impl Refusals {
    pub(super) fn new(leading_since: Instant) -> Self {
        Self {
            leading_since,
            latest: BTreeMap::new(),
        }
    }

    pub(super) fn note(&mut self, host: &str, now: Instant) {
        self.latest.retain(|_, at| now < *at + RECHECK_DELAY);
        self.latest.insert(host.to_owned(), now);
    }

    /// The earliest time at which a power order may send the password to the host's BMC.
    pub(super) fn next_login(&self, host: &str, bmc: &Bmc) -> Instant {
        self.after_latest(host, bmc, RETRY_DELAY)
    }

    /// The same for a check.
    pub(super) fn next_check(&self, host: &str, bmc: &Bmc) -> Instant {
        let delay = if is_rejected(bmc) {
            RECHECK_DELAY
        } else {
            RETRY_DELAY
        };
        self.after_latest(host, bmc, delay)
    }

    fn after_latest(&self, host: &str, bmc: &Bmc, delay: Duration) -> Instant {
        let inherited = bmc.login_rejected.then_some(self.leading_since);
        let latest = self.latest.get(host).copied().or(inherited);
        latest.map_or(self.leading_since, |at| at + delay)
    }
}

fn is_rejected(bmc: &Bmc) -> bool {
    bmc.login_rejected && !bmc.refusal_unconfirmed
}

/// Number of refusals that end a power order. No failover waits for retries of a password that has probably changed.
pub(super) fn refusals_max(bmc: &Bmc) -> u32 {
    if is_rejected(bmc) { 1 } else { REFUSALS_MAX }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::Reason;

    use super::*;

    #[test]
    fn refusal_delays_checks_and_power_orders_of_its_host() {
        let (began, bmc) = (Instant::now(), Bmc::default());
        let (mut refusals, refused) = (Refusals::new(began), began + Duration::from_secs(500));
        refusals.note("host1", refused);
        assert_eq!(refusals.next_login("host1", &bmc), refused + RETRY_DELAY);
        assert_eq!(refusals.next_check("host1", &bmc), refused + RETRY_DELAY);
        assert_eq!(refusals.next_login("host2", &bmc), began);
    }

    #[test]
    fn new_leader_waits_after_a_recorded_refusal() {
        let began = Instant::now();
        let refusals = Refusals::new(began);
        for (refusal_unconfirmed, check_delay, most) in
            [(true, RETRY_DELAY, REFUSALS_MAX), (false, RECHECK_DELAY, 1)]
        {
            let bmc = Bmc {
                login_rejected: true,
                refusal_unconfirmed,
                check_problem: Some(Reason {
                    message: "any wording".to_owned(),
                    ..Reason::default()
                }),
                ..Bmc::default()
            };
            assert_eq!(refusals.next_login("host1", &bmc), began + RETRY_DELAY);
            assert_eq!(refusals.next_check("host1", &bmc), began + check_delay);
            assert_eq!(refusals_max(&bmc), most);
        }
    }
}
