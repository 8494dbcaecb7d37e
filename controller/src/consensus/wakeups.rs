//! Wakes those who wait for a topic of the state.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use drover_state::Topic;
use futures_util::future::select_all;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, watch};

/// A topic's sender is dropped when the topic is touched, which wakes its receivers. The [`Notify`] is for the first backup store.
#[derive(Default)]
pub(super) struct Wakeups(Mutex<BTreeMap<Topic, watch::Sender<()>>>, Notify);

/// Ends with the first change of one of its topics after its creation.
pub(crate) struct Wakeup(Vec<watch::Receiver<()>>);

impl Wakeups {
    pub(super) fn subscribe(&self, topics: impl IntoIterator<Item = Topic>) -> Wakeup {
        let mut senders = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Wakeup(
            topics
                .into_iter()
                .map(|topic| senders.entry(topic).or_default().subscribe())
                .collect(),
        )
    }

    /// Ends with the next [`Self::announce_store`]. Unlike waiting for a topic, this draws no random number from the runtime,
    /// so a simulated cluster without a store does not notice it.
    pub(super) fn next_store(&self) -> Notified<'_> {
        self.1.notified()
    }

    pub(super) fn announce_store(&self) {
        self.1.notify_waiters();
    }

    pub(super) fn wake(&self, topics: &[Topic]) {
        let mut senders = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for topic in topics {
            match topic {
                Topic::Everything => senders.clear(),
                topic => drop(senders.remove(topic)),
            }
        }
    }
}

impl Wakeup {
    pub(crate) async fn wait(mut self) {
        if self.0.is_empty() {
            return std::future::pending().await;
        }
        // The result is always that the sender is gone.
        let _ = select_all(self.0.iter_mut().map(|topic| Box::pin(topic.changed()))).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_change_wakes_only_the_subscribers_of_its_topics() {
        let (wakeups, host) = (Wakeups::default(), |name: &str| Topic::Host(name.to_owned()));
        for (touched, expected) in [
            (host("a"), [true, false]),
            (Topic::Starts, [false, false]),
            (Topic::Cluster, [true, true]),
            (Topic::Everything, [true, true]),
        ] {
            let waiting = ["a", "b"].map(|name| wakeups.subscribe([Topic::Cluster, host(name)]));
            wakeups.wake(&[touched]);
            assert_eq!(waiting.map(|one| one.wait().now_or_never().is_some()), expected);
        }
    }
}
