//! The [`GrantScope`] of each entry that is in the log but not yet applied.
//!
//! The log records an entry before it writes it, and so before the entry can be committed. An entry that replaces a
//! truncated one also replaces its record. An entry without a record counts as affecting every host.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use drover_state::{GrantScope, State};
use openraft::EntryPayload;
use parking_lot::Mutex;

use super::types::{Entry, Proposal};

/// Scopes by log index.
#[derive(Default)]
pub(crate) struct Unapplied(Mutex<BTreeMap<u64, Arc<GrantScope>>>);

impl Unapplied {
    pub(super) fn on_append(&self, entry: &Entry) {
        let scope = match &entry.payload {
            EntryPayload::Normal(Proposal(command)) => GrantScope::of(command),
            EntryPayload::Blank | EntryPayload::Membership(_) => GrantScope::default(),
        };
        self.0.lock().insert(entry.log_id.index, Arc::new(scope));
    }

    pub(super) fn on_applied(&self, applied: u64) {
        self.0.lock().retain(|index, _| *index > applied);
    }

    /// Whether the entries `indexes`, which directly follow `state`, may change a grant of `host`.
    pub(super) fn may_affect(&self, indexes: RangeInclusive<u64>, state: &State, host: &str) -> bool {
        let scopes: Option<Vec<_>> = indexes.map(|index| self.0.lock().get(&index).cloned()).collect();
        scopes.is_none_or(|scopes| {
            let scopes: Vec<&GrantScope> = scopes.iter().map(Arc::as_ref).collect();
            GrantScope::may_affect(&scopes, state, host)
        })
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::command::Kind;
    use drover_proto::v1::{Command, CommandBatch};

    use super::super::types::LogId;
    use super::*;

    fn command(kind: Kind) -> Command {
        Command {
            kind: Some(kind),
            ..Command::default()
        }
    }

    fn entry(index: u64, kind: Kind) -> Entry {
        Entry {
            log_id: LogId::new(openraft::CommittedLeaderId::default(), index),
            payload: EntryPayload::Normal(Proposal(command(kind))),
        }
    }

    #[test]
    fn only_recorded_entries_can_be_skipped() {
        let unapplied = Unapplied::default();
        let affects = |indexes| unapplied.may_affect(indexes, &State::default(), "host1");
        unapplied.on_append(&entry(5, Kind::CreateVm(Default::default())));
        assert!(!affects(5..=5));
        assert!(affects(4..=5), "entry 4 was written before a restart");
        unapplied.on_applied(5);
        assert!(affects(5..=5), "the reader's state is older than the records");
    }

    #[test]
    fn changes_of_hosts_leases_and_terms_affect_every_host() {
        for kind in [
            Kind::HostDown(Default::default()),
            Kind::ExpireRuns(Default::default()),
            Kind::UpdateHost(Default::default()),
            Kind::UpdateSettings(Default::default()),
            Kind::ConfirmTerms(Default::default()),
            Kind::RestoreCluster(Default::default()),
        ] {
            let (unapplied, name) = (Unapplied::default(), kind.name());
            // A new leader replaces this entry.
            unapplied.on_append(&entry(1, Kind::CreateVm(Default::default())));
            let commands = vec![command(Kind::CreateVm(Default::default())), command(kind)];
            unapplied.on_append(&entry(1, Kind::Batch(CommandBatch { commands })));
            assert!(unapplied.may_affect(1..=1, &State::default(), "host1"), "{name}");
        }
    }
}
