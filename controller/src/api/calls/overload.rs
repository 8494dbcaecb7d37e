//! Refuses users' requests with `overloaded` before they slow the controller down. Agents' calls are never refused.
//!
//! A caller gets a slot only while it holds fewer slots than are free. One caller can take half of them, a second half
//! of the rest, and so on, so the busiest callers are rejected first. All tokens of a user count as one caller.

use std::collections::BTreeMap;
use std::time::Duration;

use drover_proto::rpc::{self, Method, Rpc};
use drover_proto::{ApiError, Code};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::turns::Turns;
use crate::threads::{compute, processors};

/// Maximum concurrent changes by users. With [`STOPS_MAX`] it bounds their backlog in the proposal queue.
const CHANGES_MAX: usize = 512;
/// Additional slots reserved for the methods in [`STOPS`].
const STOPS_MAX: usize = 128;
/// Maximum concurrent reads and long polls. All changes still fit in the 4,096 streams of a connection to the leader.
const READS_MAX: usize = 3_072;
/// How long a read may wait for a processor.
const READ_WAIT: Duration = Duration::from_secs(3);

/// Methods that stop guests, or revoke the token of a client that causes the overload.
const STOPS: &[Method] = &[
    rpc::StopVm::METHOD,
    rpc::ShutdownVm::METHOD,
    rpc::ShutdownCluster::METHOD,
    rpc::RevokeToken::METHOD,
];

pub(crate) struct Overload {
    changes: Pool,
    stops: Pool,
    reads: Pool,
    processors: Turns,
}

impl Default for Overload {
    fn default() -> Self {
        Self {
            changes: Pool::new(CHANGES_MAX),
            stops: Pool::new(STOPS_MAX),
            reads: Pool::new(READS_MAX),
            processors: Turns::new(processors()),
        }
    }
}

fn overloaded(what: &str, caller: &str) -> ApiError {
    let message = format!(
        "the controller has too many {what} in progress to accept more from {caller}; retry in a second"
    );
    ApiError::new(Code::Overloaded, message)
}

impl Overload {
    /// Acquires a concurrency slot for a request. Dropping the returned guard releases the slot.
    pub(crate) fn begin<'a>(&'a self, method: &Method, caller: &'a str) -> Result<InProgress<'a>, ApiError> {
        if !method.is_change {
            return self.reads.take(caller).ok_or_else(|| overloaded("reads", caller));
        }
        let reserved = || STOPS.contains(method).then(|| self.stops.take(caller))?;
        let place = self.changes.take(caller).or_else(reserved);
        place.ok_or_else(|| overloaded("changes", caller))
    }

    /// Runs a read. At most one read per CPU runs at a time, which also bounds the memory for long lists.
    pub(crate) async fn read<T>(
        &self,
        caller: &str,
        look: impl FnOnce() -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let _turn = self.processor(caller).await?;
        compute(look)
    }

    fn processor<'a>(&'a self, caller: &'a str) -> BoxFuture<'a, Result<OwnedSemaphorePermit, ApiError>> {
        let turn = timeout(READ_WAIT, self.processors.take(caller));
        Box::pin(async move { turn.await.map_err(|_| overloaded("reads", caller)) })
    }
}

/// The concurrency slots for one kind of request.
#[derive(Debug)]
struct Pool(Mutex<Usage>);

#[derive(Debug)]
struct Usage {
    free: usize,
    by_caller: BTreeMap<String, usize>,
}

/// A request's slot in a pool, released on drop.
#[derive(Debug)]
pub(crate) struct InProgress<'a> {
    pool: &'a Pool,
    caller: &'a str,
}

impl Pool {
    fn new(free: usize) -> Self {
        let by_caller = BTreeMap::new();
        Self(Mutex::new(Usage { free, by_caller }))
    }

    fn take<'a>(&'a self, caller: &'a str) -> Option<InProgress<'a>> {
        let mut usage = self.0.lock();
        let held = usage.by_caller.get(caller).copied().unwrap_or(0);
        if held >= usage.free {
            return None;
        }
        usage.free -= 1;
        usage.by_caller.insert(caller.to_owned(), held + 1);
        Some(InProgress { pool: self, caller })
    }
}

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        let mut usage = self.pool.0.lock();
        usage.free += 1;
        match usage.by_caller.get_mut(self.caller) {
            Some(held) if *held > 1 => *held -= 1,
            _ => drop(usage.by_caller.remove(self.caller)),
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse;
    use futures_util::future::join_all;

    use super::*;
    use crate::rest::error::RestError;

    const CHANGE: &Method = &rpc::ChangeVm::METHOD;

    fn take_all<'a>(overload: &'a Overload, method: &Method, caller: &'a str) -> Vec<InProgress<'a>> {
        std::iter::from_fn(|| overload.begin(method, caller).ok()).collect()
    }

    #[test]
    fn a_change_beyond_the_limit_is_refused_with_retry_after() {
        let overload = Overload::default();
        let mut begun = take_all(&overload, CHANGE, "a");
        let refused = RestError::from(overload.begin(CHANGE, "a").unwrap_err()).into_response();
        assert_eq!(refused.status(), 503);
        assert_eq!(refused.headers()["retry-after"], "1");
        drop(begun.pop());
        assert!(overload.begin(CHANGE, "a").is_ok());
        drop(begun);
        assert!(overload.changes.0.lock().by_caller.is_empty());
    }

    #[test]
    fn stop_requests_have_reserved_slots_under_overload() {
        let overload = Overload::default();
        let callers = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k"];
        let changes = callers.map(|caller| take_all(&overload, CHANGE, caller));
        assert_eq!(
            changes.each_ref().map(Vec::len),
            [256, 128, 64, 32, 16, 8, 4, 2, 1, 1, 0]
        );
        let reads = take_all(&overload, &rpc::ListEvents::METHOD, "a");
        assert_eq!(reads.len(), READS_MAX / 2);
        for method in STOPS {
            let stops = ["a", "k"].map(|caller| take_all(&overload, method, caller));
            assert_eq!(stops.each_ref().map(Vec::len), [64, 32]);
        }
    }

    #[tokio::test]
    async fn read_is_rejected_when_all_processors_stay_busy() {
        let overload = Overload::default();
        let busy = join_all((0..processors()).map(|_| overload.processors.take("a"))).await;
        assert_eq!(
            overload.read("b", || Ok(())).await.unwrap_err().code,
            Code::Overloaded
        );
        drop(busy);
        assert_eq!(overload.read("b", || Ok(7)).await, Ok(7));
    }
}
