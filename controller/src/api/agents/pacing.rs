//! Short waits that bound the leader's work for many agents. In a small cluster they take no time.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::consensus::Consensus;

/// Clusters with fewer hosts are not paced.
const HOSTS_MIN: u64 = 50;
/// Interval between leadership confirmations, in µs per host: 20 ms for a thousand hosts.
const ROUND_US_PER_HOST: u64 = 20;
/// Minimum interval between responses that only update peers. One migration can affect every host.
const PEER_ANSWER_INTERVAL: Duration = Duration::from_millis(2);

pub(crate) struct Pacing {
    started: Instant,
    watches: Mutex<()>,
    next_peer_answer: Mutex<Instant>,
}

impl Default for Pacing {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            watches: Mutex::default(),
            next_peer_answer: Mutex::new(Instant::now()),
        }
    }
}

fn paced_hosts(consensus: &Consensus) -> Option<u64> {
    Some(consensus.read(|state| state.host_count() as u64)).filter(|hosts| *hosts >= HOSTS_MIN)
}

impl Pacing {
    /// Aligns agents' calls, so that one round of messages confirms the leadership for all of them.
    pub(super) async fn next_round(&self, consensus: &Consensus) {
        if let Some(hosts) = paced_hosts(consensus) {
            let round_us = hosts * ROUND_US_PER_HOST;
            let elapsed_us = self.started.elapsed().as_micros() as u64;
            sleep(Duration::from_micros(round_us - elapsed_us % round_us)).await;
        }
    }

    /// Lets one watch continue at a time, after the other tasks that are ready. So a busy leader delays watches, not heartbeats.
    pub(super) async fn turn_for_watch(&self, consensus: &Consensus) {
        if paced_hosts(consensus).is_some() {
            let _turn = self.watches.lock().await;
            tokio::task::yield_now().await;
        }
    }

    /// Rate-limits responses that only update peers. Changes during the wait are included in the same response.
    pub(super) async fn turn_for_peers(&self, consensus: &Consensus) {
        if paced_hosts(consensus).is_some() {
            let mut next = self.next_peer_answer.lock().await;
            sleep_until(*next).await;
            *next = (*next + PEER_ANSWER_INTERVAL).max(Instant::now());
        }
    }
}
