//! Linearizable reads (Raft dissertation §6.4, ReadIndex). Concurrent callers share one confirmation round.
//! A round only yields the commit index. Each caller then waits for the entries that it needs, so no round waits for `apply`.
//!
//! ```text
//! callers   a   b c        d
//!           │   └─┴─ wait ─┴───────┐
//! rounds    ├── round 1 ──┤├── round 2 ──┤      a round serves the callers that were waiting when it began
//! ```

use std::time::Duration;

use drover_proto::{ApiError, Code};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::confirmation::LeadContext;
use super::peer::{leader_of, not_leader};

/// Maximum number of callers that can wait for one round.
const WAITING_MAX: usize = 4096;
/// Minimum timeout of a round including retries.
const ROUND_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// Timeout of a round, in heartbeat intervals. A failed call is retried after one interval.
const ROUND_HEARTBEATS: u32 = 4;
/// Timeout for applying the entries that a read needs.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

type Caller = oneshot::Sender<Result<u64, ApiError>>;

/// The handle of the task that confirms the leadership.
#[derive(Clone)]
pub(crate) struct ReadIndex {
    callers: mpsc::Sender<Caller>,
}

impl ReadIndex {
    /// Returns the handle and the confirmation task, which the caller must spawn.
    pub(crate) fn new(
        context: LeadContext,
        heartbeat: Duration,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (callers, waiting) = mpsc::channel(WAITING_MAX);
        let timeout = ROUND_TIMEOUT_MIN.max(heartbeat * ROUND_HEARTBEATS);
        (
            Self { callers },
            serve(waiting, move || context.clone().confirm(timeout)),
        )
    }

    /// See [`super::Consensus::confirm_lead`].
    pub(crate) async fn confirm(&self) -> Result<u64, ApiError> {
        let stopped = || ApiError::new(Code::NoLeader, "this controller is shutting down");
        let (caller, confirmed) = oneshot::channel();
        self.callers.send(caller).await.map_err(|_| stopped())?;
        confirmed.await.map_err(|_| stopped())?
    }
}

/// Limits a caller's wait for committed entries.
pub(super) async fn await_applied<T>(applied: impl Future<Output = T>) -> Result<T, ApiError> {
    timeout(APPLY_TIMEOUT, applied).await.map_err(|_| {
        let message = "this controller has not applied all committed entries yet; try again";
        ApiError::new(Code::NoLeader, message)
    })
}

/// Runs one round for all callers that are waiting when it starts, then the next.
async fn serve<F: Future<Output = Result<u64, ApiError>>>(
    mut waiting: mpsc::Receiver<Caller>,
    round: impl Fn() -> F,
) {
    let mut served = Vec::new();
    while waiting.recv_many(&mut served, WAITING_MAX).await > 0 {
        let confirmed = round().await;
        for caller in served.drain(..) {
            // Ignore a send error, because the caller may have stopped waiting.
            let _ = caller.send(confirmed.clone());
        }
    }
}

impl LeadContext {
    async fn confirm(mut self, limit: Duration) -> Result<u64, ApiError> {
        let (elected, mut missing) = (self.shared.vote.get(), "its first entry is not committed");
        let confirmed = async {
            // Wait until the leadership is established, so that the commit index covers earlier leaders' entries.
            let term = Some(elected.vote.leader_id.term);
            self.leading.wait_for(|leading| *leading == term).await.ok()?;
            let committed = self.shared.disk.committed();
            missing = "no majority of the controllers answered";
            self.rounds.confirm(elected.vote).await;
            Some(committed)
        };
        let confirmed = tokio::select! {
            biased;
            known = self.shared.vote.until(|known| *known != elected || known.leader() != Some(self.me)) => {
                let leader = leader_of(&self.raft.metrics().borrow(), known.leader());
                return Err(not_leader(leader.map(|leader| leader.address()).as_ref()));
            }
            confirmed = timeout(limit, confirmed) => confirmed,
        };
        confirmed.ok().flatten().ok_or_else(|| {
            let message = format!("this controller could not confirm its leadership: {missing}; try again");
            ApiError::new(Code::NoLeader, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use tokio::sync::Semaphore;

    use super::*;

    /// Test fixture in which each round ends when `ends` gets a permit. `begun` counts the rounds started.
    struct Stage {
        rounds: ReadIndex,
        begun: Arc<AtomicU64>,
        ends: Arc<Semaphore>,
    }

    fn stage() -> Stage {
        let (callers, waiting) = mpsc::channel(WAITING_MAX);
        let (begun, ends) = (Arc::new(AtomicU64::new(0)), Arc::new(Semaphore::new(0)));
        let (count, end) = (begun.clone(), ends.clone());
        tokio::spawn(serve(waiting, move || {
            count.fetch_add(1, Ordering::SeqCst);
            let end = end.clone();
            async move {
                end.acquire().await.expect("never closed").forget();
                Ok(7)
            }
        }));
        Stage {
            rounds: ReadIndex { callers },
            begun,
            ends,
        }
    }

    async fn until(condition: impl Fn() -> bool) {
        while !condition() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn concurrent_reads_share_the_next_read_index_round() {
        let Stage { rounds, begun, ends } = stage();
        let call = || {
            let rounds = rounds.clone();
            tokio::spawn(async move { rounds.confirm().await })
        };
        let first = call();
        until(|| begun.load(Ordering::SeqCst) == 1).await;
        let late: Vec<_> = (0..50).map(|_| call()).collect();
        until(|| rounds.callers.capacity() == WAITING_MAX - 50).await;

        ends.add_permits(1);
        assert_eq!(first.await.unwrap(), Ok(7));
        until(|| begun.load(Ordering::SeqCst) == 2).await;
        assert!(
            late.iter().all(|caller| !caller.is_finished()),
            "round 1 began before they called"
        );

        ends.add_permits(1);
        for caller in late {
            assert_eq!(caller.await.unwrap(), Ok(7));
        }
        assert_eq!(begun.load(Ordering::SeqCst), 2, "fifty callers, one round");
    }

    #[tokio::test]
    async fn confirmation_fails_after_the_task_has_stopped() {
        let (callers, waiting) = mpsc::channel(1);
        drop(waiting);
        assert_eq!(
            ReadIndex { callers }.confirm().await.unwrap_err().code,
            Code::NoLeader
        );
    }
}
