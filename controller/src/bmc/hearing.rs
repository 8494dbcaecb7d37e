//! A leader cuts no power before it hears at least half of the hosts itself.
//!
//! The state calls hosts up until their leases have expired. So a new leader could otherwise carry out a pending order
//! although it is cut off, or although the hosts obey a cluster that was restored from a backup since.
//!
//! Unreachable hosts stay up and unheard. If they are the majority, no power is cut, and a person must confirm a host off.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::{ApiError, Code};
use drover_state::State;
use tokio::time::{Instant, sleep};

use super::switch::POLL_INTERVAL;

/// Whether this controller has accepted a call of the host within this time.
pub(crate) type Hears = Arc<dyn Fn(&str, Duration) -> bool + Send + Sync>;

/// The hosts that this controller hears, and all of them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Heard {
    heard: usize,
    all: usize,
}

impl Heard {
    pub(super) fn count(state: &State, hears: &Hears) -> Self {
        let within = Duration::from_millis(state.host_timeout_ms());
        let specs = state.hosts().filter_map(|host| host.spec.as_ref());
        Self {
            heard: specs.filter(|spec| hears(&spec.name, within)).count(),
            all: state.host_count(),
        }
    }
}

/// Returns when `count` has half of the hosts.
///
/// # Errors
/// Those of `count`, and `bmc_failed` after `limit`.
pub(super) async fn wait_for_half(
    limit: Duration,
    count: impl Fn() -> Result<Heard, ApiError>,
) -> Result<(), ApiError> {
    let give_up = Instant::now() + limit;
    loop {
        let Heard { heard, all } = count()?;
        if heard * 2 >= all {
            return Ok(());
        }
        if Instant::now() >= give_up {
            let message = format!(
                "the leader hears only {heard} of {all} hosts: it may be cut off, or outdated by a restore of the cluster"
            );
            return Err(ApiError::new(Code::BmcFailed, message));
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn a_leader_that_hears_less_than_half_of_the_hosts_gives_up() {
        let fault = wait_for_half(Duration::ZERO, || Ok(Heard { heard: 1, all: 3 })).await;
        assert_eq!(fault.unwrap_err().code, Code::BmcFailed);
    }

    #[tokio::test]
    async fn the_wait_ends_when_half_of_the_hosts_have_reported() {
        let heard = Cell::new(0);
        let count = || {
            heard.set(heard.get() + 1);
            Ok(Heard {
                heard: heard.get(),
                all: 6,
            })
        };
        wait_for_half(Duration::from_secs(600), count).await.unwrap();
        assert_eq!(heard.get(), 3);
    }
}
