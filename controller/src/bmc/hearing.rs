//! The leader switches a host off only while it is in direct contact with at least half of the hosts.
//!
//! Hosts are recorded as up until their leases expire. Without this check, a new leader could execute a pending power
//! order while it is partitioned, or while the hosts follow a cluster that has since been restored from a backup.
//!
//! Unreachable hosts count as up but not in contact. If they are the majority, an operator must confirm a host is off.

use std::time::Duration;

use drover_proto::{ApiError, Code};
use drover_state::State;
use tokio::time::{Instant, sleep};

use super::switch::POLL_INTERVAL;
use crate::leader::leases::Leases;

/// The number of hosts in contact with this controller, and the total number of hosts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Heard {
    heard: usize,
    all: usize,
}

impl Heard {
    pub(super) fn count(state: &State, leases: &Leases) -> Self {
        let within = Duration::from_millis(state.host_timeout_ms());
        let now = std::time::Instant::now();
        let specs = state.hosts().filter_map(|host| host.spec.as_ref());
        Self {
            heard: specs
                .filter(|spec| leases.is_responsive(&spec.name, within, now))
                .count(),
            all: state.host_count(),
        }
    }
}

/// Waits until `count` reports contact with at least half of the hosts.
///
/// # Errors
/// Any error from `count`, or `bmc_failed` if `limit` expires.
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
    async fn wait_fails_if_fewer_than_half_of_the_hosts_have_reported() {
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
