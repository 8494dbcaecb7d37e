//! A queue in which callers take turns, so that one caller's backlog does not delay the others.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedSemaphorePermit, Semaphore};

/// One lock per name. A lock exists only while it is in use.
#[derive(Default)]
pub(crate) struct NamedLocks(Mutex<BTreeMap<String, Weak<AsyncMutex<()>>>>);

impl NamedLocks {
    pub(crate) fn of(&self, name: &str) -> Arc<AsyncMutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(name).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(name.to_owned(), Arc::downgrade(&lock));
        lock
    }
}

/// A semaphore whose queue has at most one request of each caller. The caller's other requests wait behind that one.
pub(crate) struct Turns {
    permits: Arc<Semaphore>,
    callers: NamedLocks,
}

impl Turns {
    pub(crate) fn new(at_once: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(at_once)),
            callers: NamedLocks::default(),
        }
    }

    /// Waits for a turn, which lasts until the permit is dropped.
    pub(crate) async fn take(&self, caller: &str) -> OwnedSemaphorePermit {
        let _first_of_caller = self.callers.of(caller).lock_owned().await;
        let permit = self.permits.clone().acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn queued_requests_are_served_round_robin_by_caller() {
        let (turns, order) = (Turns::new(1), RefCell::new(String::new()));
        let work = async |caller: &str| {
            let _turn = turns.take(caller).await;
            order.borrow_mut().push_str(caller);
            tokio::task::yield_now().await;
        };
        join_all(["a", "a", "a", "a", "a", "b", "c"].map(|caller| Box::pin(work(caller)))).await;
        assert_eq!(*order.borrow(), "aabcaaa");
    }
}
