//! The record of notifications. The leader announces changes in numbered **notices**, and each target has a position
//! among them, so the record does not grow with the number of targets or with the time that one of them is away.
//!
//! ```text
//!   notices   1   2   3   4   5   6
//!                     ^       ^   ^ last_notice
//!             delivered       pending: the next message covers 4 and 5, whichever leader sends it
//! ```
//!
//! See docs/internals/notifications.md.

mod event_kinds;
pub(crate) mod silences;
pub(crate) mod targets;

use drover_proto::v1::{
    AnnouncedItem, NoticeDelivery, NoticeItem, NotifyFailure, RecordDelivery, Severity, StoredNotices,
};

pub use self::event_kinds::{EventKind, Notified};
use crate::limits::HOSTS_MAX;
use crate::state::State;
pub use crate::state::notices::{PAST_ITEMS_MAX, key_of};

/// The value of [`problems_max`] for most kinds.
pub const PROBLEMS_OF_KIND_MAX: usize = 128;
/// An item that is announced again within this time is a repetition, in ms.
pub const REPETITION_MS: u64 = 3_600_000;
/// The sustained rate of notices is one in this time, in ms.
pub const PACE_MS: u64 = 300_000;
/// How far notices may get ahead of the sustained rate, in ms. It allows a burst of twelve.
pub const BURST_MS: u64 = 11 * PACE_MS;

/// Maximum number of current problems of `kind` that are recorded one by one. One more item counts the others.
/// Every lost host has room, so that its loss and its return are reported with its name.
pub fn problems_max(kind: &str) -> usize {
    match kind {
        "host_down" | "host_unreachable" => HOSTS_MAX,
        _ => PROBLEMS_OF_KIND_MAX,
    }
}

/// What a message says about an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum News {
    /// The problem is new, has become critical, or stands for more subjects than before.
    Began,
    /// The event has happened.
    Happened,
    /// The problem still exists.
    Continues,
    /// The problem has ended. A target that was away may not know its beginning.
    Ended,
}

/// The index of a problem in `StoredNotices.current`, or else the index at which it belongs.
pub(crate) fn position(record: &StoredNotices, kind: &str, subject: &str) -> Result<usize, usize> {
    (record.current).binary_search_by(|announced| key_of(announced).cmp(&(kind, subject)))
}

/// A target that gets messages.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a> {
    delivery: &'a NoticeDelivery,
    only_critical: bool,
}

impl Reader<'_> {
    /// What the target's message about the notices up to `last` says about the item.
    pub(crate) fn news(self, announced: &AnnouncedItem, last: u64) -> Option<News> {
        let (item, delivery) = (announced.item.as_ref()?, self.delivery);
        let first = match self.only_critical {
            true => announced.raised,
            false => announced.began,
        };
        let is_about_itself = item.subject.strip_prefix("notify/") == Some(delivery.target.as_str());
        if announced.muted || is_about_itself || !(1..=last).contains(&first) {
            return None;
        }
        let is_new = |notice: u64| delivery.delivered < notice && notice <= last;
        if item.event != 0 {
            (is_new(first) && item.event > delivery.last_event).then_some(News::Happened)
        } else if (1..=last).contains(&announced.ended) {
            (is_new(announced.ended) && announced.ended > delivery.joined).then_some(News::Ended)
        } else if is_new(first) || is_new(announced.raised) {
            Some(News::Began)
        } else {
            (is_new(announced.continued) && (item.critical || !self.only_critical)).then_some(News::Continues)
        }
    }
}

impl State {
    /// The record of notifications. It is empty while the cluster has no target.
    pub fn notices(&self) -> &StoredNotices {
        &self.notices
    }

    /// The record of a problem that was announced, and whose end was not.
    pub fn announced(&self, kind: &str, subject: &str) -> Option<&AnnouncedItem> {
        let index = position(&self.notices, kind, subject).ok()?;
        self.notices.current.get(index)
    }

    /// The start time of an announced problem, in Unix milliseconds.
    pub fn problem_since(&self, kind: &str, subject: &str) -> Option<u64> {
        Some(self.announced(kind, subject)?.item.as_ref()?.since_ms)
    }

    /// The progress of a target. A new target has none until the leader's next notice.
    pub fn delivery(&self, target: &str) -> Option<&NoticeDelivery> {
        (self.notices.deliveries.iter()).find(|delivery| delivery.target == target)
    }

    /// Why the target's last call failed.
    pub fn notify_failure(&self, target: &str) -> Option<&NotifyFailure> {
        self.delivery(target)?.failure.as_ref()
    }

    /// The command that ends the target's failure, if it has one, after it has accepted a test message.
    pub fn end_of_notify_failure(&self, target: &str) -> Option<RecordDelivery> {
        let delivery = self
            .delivery(target)
            .filter(|delivery| delivery.failure.is_some())?;
        Some(RecordDelivery {
            target: target.to_owned(),
            joined: delivery.joined,
            ..RecordDelivery::default()
        })
    }

    /// The content of the target's next message, oldest first. Empty: it has received everything.
    pub fn pending_news(&self, target: &str) -> Vec<(News, &NoticeItem)> {
        let Some(reader) = self.delivery(target).and_then(|delivery| self.reader(delivery)) else {
            return Vec::new();
        };
        let last = reader.delivery.pending;
        let all = self.notices.past.iter().chain(&self.notices.current);
        all.filter_map(|announced| Some((reader.news(announced, last)?, announced.item.as_ref()?)))
            .collect()
    }

    /// `None` for a heartbeat target.
    pub(crate) fn reader<'a>(&self, delivery: &'a NoticeDelivery) -> Option<Reader<'a>> {
        let mut targets = self.notify_targets().filter_map(|stored| stored.target.as_ref());
        let target = targets.find(|target| target.name == delivery.target)?;
        (target.heartbeat_ms == 0).then_some(Reader {
            delivery,
            only_critical: target.severity() == Severity::Critical,
        })
    }

    /// Forgets a target that is removed or replaced. Without any target, nobody would record the ends of problems.
    pub(crate) fn forget_deliveries(&mut self, target: &str) {
        (self.notices.deliveries).retain(|delivery| delivery.target != target);
        if self.notices.deliveries.is_empty() {
            self.forget_notices();
        }
    }

    /// Ends the failure of a target whose new settings have passed a test. It keeps its position.
    pub(crate) fn forget_notify_failure(&mut self, target: &str) {
        let mut deliveries = self.notices.deliveries.iter_mut();
        if let Some(delivery) = deliveries.find(|delivery| delivery.target == target) {
            (delivery.failure, delivery.refused) = (None, None);
        }
    }

    /// Makes all targets new. The numbers of notices continue, so that a late result is not taken for a new one.
    pub(crate) fn forget_notices(&mut self) {
        *self.notices = StoredNotices {
            last_notice: self.notices.last_notice,
            ..StoredNotices::default()
        };
    }

    /// The times in the record that follow a step of the cluster's time.
    pub(crate) fn notice_times(&mut self) -> Vec<&mut u64> {
        let record = &mut *self.notices;
        let mut times = vec![
            &mut record.announced_ms,
            &mut record.outage_ms,
            &mut record.paced_ms,
        ];
        for announced in record.current.iter_mut().chain(&mut record.past) {
            times.push(&mut announced.announced_ms);
            times.extend(announced.item.as_mut().map(|item| &mut item.since_ms));
        }
        let failures = (record.deliveries.iter_mut()).filter_map(|delivery| delivery.failure.as_mut());
        times.extend(failures.map(|failure| &mut failure.since_ms));
        times
    }
}
