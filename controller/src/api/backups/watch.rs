//! Opens each store regularly, so that the status shows a lost store before a backup or a restore needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::{NoteBackupStore, StoredBackupStore};
use drover_state::limits::NOTED_BACKUPS_MAX;
use drover_state::{State, Topic};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, timeout};

use super::observations::{can_record, list_vms, record};
use super::stores::{deadline, failure_of, name_of, opening, printable, unchanged};
use crate::api::Shared;

/// The time between two visits of a store that works.
const INTERVAL: Duration = Duration::from_secs(3600);
/// The time between two visits of a store that fails, or that a restore may be waiting for.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

struct Visit {
    stored: StoredBackupStore,
    has_failed: bool,
    ended: Instant,
}

impl Visit {
    fn is_recent(&self, state: &State) -> bool {
        unchanged(state, &self.stored).is_some_and(|current| {
            let fails = self.has_failed || failure_of(current).is_some();
            let is_urgent = fails || state.is_restoring_from(name_of(current));
            self.ended.elapsed() < if is_urgent { RETRY_INTERVAL } else { INTERVAL }
        })
    }
}

pub(super) async fn keep_watching(api: &Shared) {
    let mut recent: BTreeMap<String, Visit> = BTreeMap::new();
    // Each store has at most one visit at a time, and waits for no other store.
    let mut busy: BTreeSet<String> = BTreeSet::new();
    let mut visits = FuturesUnordered::new();
    loop {
        let change = api.consensus.next_change([Topic::Cluster, Topic::Backups]);
        api.stores.doubted.lock().retain(|name| {
            recent.remove(name);
            busy.contains(name)
        });
        api.consensus.read(|state| {
            recent.retain(|_, last| last.is_recent(state));
            for store in state.backup_stores().filter(|_| can_record(state)) {
                if !recent.contains_key(&store.name)
                    && let Ok(stored) = state.backup_store("", &store.name)
                    && busy.insert(store.name.clone())
                {
                    visits.push(visit(api, stored.clone()));
                }
            }
        });
        tokio::select! {
            biased;
            Some(done) = visits.next() => {
                busy.remove(name_of(&done.stored));
                recent.insert(name_of(&done.stored).to_owned(), done);
            }
            () = api.stores.new_doubt.notified() => {}
            _ = timeout(RETRY_INTERVAL, change.wait()) => {}
        }
    }
}

async fn visit(api: &Shared, stored: StoredBackupStore) -> Visit {
    let has_failed = open_and_compare(api, &stored).await.is_err();
    Visit {
        stored,
        has_failed,
        ended: Instant::now(),
    }
}

async fn open_and_compare(api: &Shared, stored: &StoredBackupStore) -> Result<(), ApiError> {
    let work = opening(stored);
    let opened = api
        .stores
        .run_raw(stored, work, Vec::new(), deadline())
        .await
        .flatten();
    let reason = |fault: &ApiError| ApiError::new(fault.code, printable(&fault.message)).to_reason();
    let failure = opened.as_ref().err().map(reason);
    // Only the codes are compared, because a server's text may differ in each answer.
    let code = failure.as_ref().map(|why| &why.code);
    let is_news = api.consensus.read(|state| {
        unchanged(state, stored).is_some_and(|current| failure_of(current).map(|why| &why.code) != code)
    });
    if is_news {
        let note = NoteBackupStore {
            store: name_of(stored).to_owned(),
            failure,
            ..NoteBackupStore::default()
        };
        record(api, note).await;
    }
    let present = BTreeSet::from_iter(opened?.uuids);
    let differing = api
        .consensus
        .read(|state| differing_vms(state, name_of(stored), present));
    for uuids in differing.chunks(NOTED_BACKUPS_MAX) {
        list_vms(api, stored, uuids, true, deadline()).await?;
    }
    Ok(())
}

/// The UUIDs of the VMs that have a recorded backup but are not `present` in the store, or the reverse.
fn differing_vms(state: &State, store: &str, present: BTreeSet<String>) -> Vec<String> {
    let has_backup = |uuid: &str| {
        state
            .backup_record(uuid, store)
            .is_some_and(|record| record.last_good.is_some())
    };
    let lost = state.backup_statuses(|uuid, _| has_backup(uuid) && !present.contains(uuid));
    let lost = lost.into_iter().filter(|status| status.store == store);
    let unknown = present
        .into_iter()
        .filter(|uuid| state.vm_with_uuid(uuid).is_some() && !has_backup(uuid));
    lost.map(|status| status.uuid).chain(unknown).collect()
}
