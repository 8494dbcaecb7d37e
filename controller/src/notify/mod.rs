//! Tells the notification targets about problems, and about events such as failovers.
//!
//! ```text
//!   problems, events ──> planner ── RecordNotice ──> record ──> one courier for each target ──> mail, webhook
//!                                                      ^                    │
//!                                                      └── RecordDelivery ──┘
//!   no quorum ──> `quorum`, on any controller, from its last state ───────────────────────────> mail, webhook
//! ```
//!
//! Nothing runs until the cluster has a target. See docs/internals/notifications.md.

mod candidates;
mod courier;
mod happenings;
mod leader;
mod message;
mod planner;
mod quorum;
mod sender;
#[cfg(test)]
mod tests;

pub use drover_notify::{Notification, Status};
use futures_util::future::join;

use self::courier::Lists;
pub(crate) use self::sender::NotifySender;
pub use self::sender::Transport;
use crate::consensus::Consensus;

/// Time between two reminders of a lasting problem, in ms.
const REMINDER_MS: u64 = 86_400_000;

/// The kinds of the events that are sent. Silences accept them like the kinds of problems.
pub(crate) fn event_kinds() -> impl Iterator<Item = &'static str> {
    happenings::KINDS.iter().map(|kind| kind.name)
}

/// Runs this controller's part of the notifications.
pub(crate) async fn run(consensus: Consensus, lists: Lists, sender: NotifySender) {
    consensus.first_notify_target().await;
    let leader = leader::run(&consensus, lists, &sender);
    join(leader, quorum::run(&consensus, &sender)).await;
}
