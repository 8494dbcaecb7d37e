//! Records the leader's notices and the results of its calls. [`crate::notifications`] explains the record.
//!
//! These commands emit no events, so that reporting an event never causes another one.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use drover_proto::v1::{
    AnnouncedItem, NoticeDelivery, NoticeItem, NotifyFailure, RecordDelivery, RecordNotice, StoredNotices,
};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, applied};
use crate::fields::truncate;
use crate::limits::REASON_BYTES_MAX;
use crate::notifications::{
    BURST_MS, PACE_MS, PAST_ITEMS_MAX, REPETITION_MS, key_of, position, problems_max,
};

/// Maximum size of an item's title and of its detail, in bytes. Each is one line.
const TEXT_BYTES_MAX: usize = 256;
/// After a target has failed for this long, a new notice replaces its pending message, in ms. The target then gets no
/// outdated message when it returns.
const OUTDATED_MS: u64 = 900_000;

impl Tx<'_> {
    pub(crate) fn record_notice(&mut self, notice: &RecordNotice) -> Applied {
        let last = self.state.notices.last_notice;
        if notice.after != last {
            let message = format!("after is {}, but the last notice is {last}", notice.after);
            return Err(ApiError::new(Code::Changed, message).field("after"));
        }
        if self.state.notify_targets().next().is_none() {
            return Ok(applied());
        }
        let (number, now_ms) = (last + 1, self.now_ms);
        self.add_deliveries(number);
        let record = &mut *self.state.notices;
        record.last_notice = number;
        record.last_event = record.last_event.max(notice.last_event);
        Writer { record, now_ms }.write(notice);
        self.prune_past();
        for delivery in &mut self.state.notices.deliveries {
            let is_long = |failure: &NotifyFailure| now_ms.saturating_sub(failure.since_ms) >= OUTDATED_MS;
            if delivery.refused.is_none() && delivery.failure.as_ref().is_some_and(is_long) {
                delivery.pending = delivery.delivered;
            }
        }
        self.advance_deliveries();
        Ok(applied())
    }

    pub(super) fn advance_deliveries(&mut self) {
        for index in 0..self.state.notices.deliveries.len() {
            self.advance_delivery(index);
            self.skip_refused(index);
        }
    }

    pub(crate) fn record_delivery(&mut self, result: &RecordDelivery) -> Applied {
        let is_meant =
            |delivery: &NoticeDelivery| delivery.target == result.target && delivery.joined == result.joined;
        let Some(index) = self.state.notices.deliveries.iter().position(is_meant) else {
            return Ok(applied());
        };
        let delivery = &mut self.state.notices.deliveries[index];
        if !result.error.is_empty() {
            let since_ms = (delivery.failure.as_ref()).map_or(self.now_ms, |failure| failure.since_ms);
            let mut message = result.error.clone();
            truncate(&mut message, REASON_BYTES_MAX);
            delivery.failure = Some(NotifyFailure { since_ms, message });
            if delivery.delivered < result.notice && result.notice == delivery.pending {
                delivery.refused = result.refused;
                self.skip_refused(index);
            }
            return Ok(applied());
        }
        delivery.failure = None;
        if delivery.delivered < result.notice && result.notice <= delivery.pending {
            // A message that replaced this one has not been sent, so it can still change.
            (delivery.delivered, delivery.pending) = (result.notice, result.notice);
            delivery.dropped = 0;
            self.advance_delivery(index);
        }
        Ok(applied())
    }

    fn add_deliveries(&mut self, joined: u64) {
        let last_event = self.state.last_event();
        let targets = (self.state.notify_targets()).filter_map(|stored| stored.target.as_ref());
        let added: Vec<NoticeDelivery> = targets
            .filter(|target| self.state.delivery(&target.name).is_none())
            .map(|target| NoticeDelivery {
                target: target.name.clone(),
                joined,
                last_event,
                ..NoticeDelivery::default()
            })
            .collect();
        let record = &mut *self.state.notices;
        if record.deliveries.is_empty() {
            record.last_event = last_event;
        }
        record.deliveries.extend(added);
        record.deliveries.sort_by(|a, b| a.target.cmp(&b.target));
    }

    /// Gives a target without a pending message its next one, and skips the notices that have nothing for it.
    fn advance_delivery(&mut self, index: usize) {
        let last = self.state.notices.last_notice;
        let target = self.state.notices.deliveries[index].target.clone();
        while self.state.pending_news(&target).is_empty() {
            let delivery = &mut self.state.notices.deliveries[index];
            (delivery.delivered, delivery.refused) = (delivery.pending, None);
            if delivery.pending >= last {
                return;
            }
            (delivery.pending, delivery.pending_ms) = (last, self.now_ms);
        }
    }

    /// Gives up a refused message if a later one waits for it. That one counts what nobody has received.
    fn skip_refused(&mut self, index: usize) {
        let delivery = &mut self.state.notices.deliveries[index];
        let Some(missed) = delivery.refused else { return };
        let before = delivery.clone();
        (delivery.delivered, delivery.dropped) = (delivery.pending, missed);
        self.advance_delivery(index);
        if self.state.pending_news(&before.target).is_empty() {
            self.state.notices.deliveries[index] = before;
        }
    }

    /// Drops the past items that are of no more use, and the least important ones beyond the limit.
    fn prune_past(&mut self) {
        let state = &*self.state;
        let (past, deliveries) = (&state.notices.past, &state.notices.deliveries);
        let readers: Vec<_> = deliveries.iter().map(|delivery| state.reader(delivery)).collect();
        let mut dropped = vec![0_u32; readers.len()];
        let mut ranked = Vec::new();
        for (index, announced) in past.iter().enumerate() {
            let waiting: Vec<usize> = (0..readers.len())
                .filter(|at| readers[*at].is_some_and(|reader| reader.news(announced, u64::MAX).is_some()))
                .collect();
            if !waiting.is_empty() || is_recent(announced, self.now_ms) {
                let rank = (waiting.is_empty(), announced.raised == 0, Reverse(index));
                ranked.push((rank, index, waiting));
            }
        }
        ranked.sort();
        for (_, index, waiting) in ranked.iter().skip(PAST_ITEMS_MAX) {
            let count = past[*index].item.as_ref().map_or(0, |item| item.count);
            for at in waiting {
                dropped[*at] = dropped[*at].saturating_add(count);
            }
        }
        let kept = ranked.iter().take(PAST_ITEMS_MAX).map(|(_, index, _)| *index);
        let kept: BTreeSet<usize> = kept.collect();
        let past = kept.into_iter().map(|index| past[index].clone()).collect();
        let record = &mut *self.state.notices;
        record.past = past;
        for (delivery, count) in record.deliveries.iter_mut().zip(dropped) {
            delivery.dropped = delivery.dropped.saturating_add(count);
        }
    }
}

fn is_recent(announced: &AnnouncedItem, now_ms: u64) -> bool {
    now_ms.saturating_sub(announced.announced_ms) < REPETITION_MS
}

/// Writes the items of the notice `record.last_notice`.
struct Writer<'a> {
    record: &'a mut StoredNotices,
    now_ms: u64,
}

impl Writer<'_> {
    fn write(&mut self, notice: &RecordNotice) {
        let number = self.record.last_notice;
        for item in &notice.muted {
            if let Ok(index) = position(self.record, &item.kind, &item.subject) {
                self.record.current[index].muted = true;
            }
        }
        for item in &notice.ended {
            if let Ok(index) = position(self.record, &item.kind, &item.subject) {
                let mut announced = self.record.current.remove(index);
                (announced.ended, announced.announced_ms) = (number, self.now_ms);
                self.record.past.push(announced);
            }
        }
        for item in notice.began.iter().chain(&notice.continued) {
            self.announce(item);
        }
        for item in &notice.happened {
            let announced = self.first_record(item);
            self.record.past.push(announced);
        }
        let lists = [&notice.began, &notice.continued, &notice.ended, &notice.happened];
        if lists.iter().any(|list| !list.is_empty()) {
            let paced_ms = (self.record.paced_ms).clamp(self.now_ms, self.now_ms.saturating_add(BURST_MS));
            self.record.paced_ms = paced_ms.saturating_add(PACE_MS);
            self.record.announced_ms = self.now_ms;
            if self.record.outage_ms != 0 {
                self.record.outage_updates = self.record.outage_updates.saturating_add(1);
            }
        }
        if notice.begins_outage {
            (self.record.outage_ms, self.record.outage_updates) = (self.now_ms, 0);
        }
    }

    /// Announces a problem for the first time or again.
    fn announce(&mut self, item: &NoticeItem) {
        let number = self.record.last_notice;
        match position(self.record, &item.kind, &item.subject) {
            Ok(index) => {
                let announced = &mut self.record.current[index];
                let known = announced.item.as_ref();
                let was_critical = known.is_some_and(|known| known.critical);
                let has_grown = known.is_some_and(|known| item.count > known.count);
                if has_grown {
                    announced.began = number;
                }
                if item.critical && (has_grown || !was_critical) {
                    announced.raised = number;
                }
                announced.item = Some(bounded(item));
                (announced.continued, announced.muted, announced.announced_ms) = (number, false, self.now_ms);
            }
            Err(index) if item.subject.is_empty() || self.has_room(&item.kind) => {
                let announced = self.first_record(item);
                self.record.current.insert(index, announced);
            }
            Err(_) => {}
        }
    }

    fn has_room(&self, kind: &str) -> bool {
        let keys = self.record.current.iter().map(key_of);
        keys.filter(|(of, subject)| *of == kind && !subject.is_empty())
            .count()
            < problems_max(kind)
    }

    fn first_record(&self, item: &NoticeItem) -> AnnouncedItem {
        let number = self.record.last_notice;
        let key = (item.kind.as_str(), item.subject.as_str());
        let earlier = self.record.past.iter().rfind(|earlier| key_of(earlier) == key);
        let earlier = earlier.filter(|earlier| is_recent(earlier, self.now_ms));
        AnnouncedItem {
            item: Some(bounded(item)),
            began: number,
            raised: if item.critical { number } else { 0 },
            announced_ms: self.now_ms,
            returns: earlier.map_or(0, |earlier| earlier.returns.saturating_add(1)),
            ..AnnouncedItem::default()
        }
    }
}

fn bounded(item: &NoticeItem) -> NoticeItem {
    let mut item = item.clone();
    truncate(&mut item.title, TEXT_BYTES_MAX);
    truncate(&mut item.detail, TEXT_BYTES_MAX);
    item
}
