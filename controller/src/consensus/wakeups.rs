//! Wakes the tasks that are waiting for a change to a topic of the state.

use std::collections::BTreeMap;

use drover_state::levels::CEPH_ON_HOSTS;
use drover_state::{State, Topic};
use futures_util::future::select_all;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

/// Something that a task waits for in the state.
pub(super) type Condition = fn(&State) -> bool;

/// Subscriptions by topic. A change drops the topic's sender, waking its receivers.
#[derive(Default)]
pub(super) struct Wakeups {
    senders: Mutex<BTreeMap<Topic, watch::Sender<()>>>,
    /// The conditions that have not held yet.
    conditions: Mutex<Vec<(Condition, oneshot::Sender<()>)>>,
}

/// Whether the leader has a Ceph to look after.
pub(super) fn uses_ceph(state: &State) -> bool {
    state.feature_level() >= CEPH_ON_HOSTS
        && !(state.ceph().clusters.is_empty() && state.ceph_pool_names().is_empty())
}

/// A subscription that completes on the next change to any of its topics.
pub(crate) struct Wakeup(Vec<watch::Receiver<()>>);

impl Wakeups {
    pub(super) fn subscribe(&self, topics: impl IntoIterator<Item = Topic>) -> Wakeup {
        let mut senders = self.senders.lock();
        Wakeup(
            topics
                .into_iter()
                .map(|topic| senders.entry(topic).or_default().subscribe())
                .collect(),
        )
    }

    /// Completes when [`Self::check_conditions`] finds that `condition` holds. Unlike a topic wait, this draws
    /// no random number from the runtime, so it does not affect a simulation in which the condition never holds.
    pub(super) fn once(&self, condition: Condition) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.conditions.lock().push((condition, sender));
        receiver
    }

    pub(super) fn check_conditions(&self, state: &State) {
        let mut conditions = self.conditions.lock();
        for (_, sender) in conditions.extract_if(.., |(holds, sender)| sender.is_closed() || holds(state)) {
            // Fails only if nobody waits any more.
            let _ = sender.send(());
        }
    }

    pub(super) fn wake(&self, topics: &[Topic]) {
        let mut senders = self.senders.lock();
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
        // The result is always an error, because a wakeup drops the sender.
        let _ = select_all(self.0.iter_mut().map(|topic| Box::pin(topic.changed()))).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_condition_is_checked_only_until_it_holds() {
        let (wakeups, state) = (Wakeups::default(), State::default());
        let is_empty = wakeups.once(|state| state.host_count() == 0);
        let has_ceph = wakeups.once(uses_ceph);
        wakeups.check_conditions(&state);
        assert_eq!(wakeups.conditions.lock().len(), 1);
        assert_eq!(is_empty.now_or_never(), Some(Ok(())));
        assert!(has_ceph.now_or_never().is_none());
        wakeups.check_conditions(&state);
        assert!(wakeups.conditions.lock().is_empty(), "nobody waits any more");
    }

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
