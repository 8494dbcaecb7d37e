//! Probes this member's disk when the leader asks, stops the member if its disk hangs, and reports the members' free space.

use std::sync::{Arc, Weak};
use std::time::Duration;

use drover_proto::{ApiError, Code};
use drover_storage::{DiskSpace, LogStore};
use tokio::time::sleep;

use super::fatal_error::FatalError;
use super::freshness::ignores_hung_disk;
use super::state_machine::Shared;
use super::types::Raft;
use super::{Consensus, Inner};

/// A member shuts down after a write has been pending for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two probes, and between two checks.
const INTERVAL: Duration = Duration::from_millis(500);

impl Inner {
    pub(super) fn own_disk_space(&self) -> Option<DiskSpace> {
        self.store.upgrade()?.disk_space()
    }
}

impl Consensus {
    /// The space on the disk of the member `id`. Only the leader has values for peers.
    pub(crate) fn disk_space(&self, id: u64) -> Option<DiskSpace> {
        if id == self.inner.me.id {
            return self.inner.own_disk_space();
        }
        let leads = self.inner.leading.borrow().is_some();
        self.inner.contacts.disk_space(id).filter(|_| leads)
    }
}

/// Measures the disk's sync latency whenever the leader requests a probe.
pub(crate) async fn probe(shared: Arc<Shared>, store: Weak<dyn LogStore>, fatal_error: FatalError) {
    loop {
        shared.disk.probe_wanted.notified().await;
        let Some(store) = store.upgrade() else { return };
        if shared.disk.pending_for().is_none()
            && let Err(error) = shared
                .disk
                .durable_in_background(|done| store.append(&[], done))
                .await
        {
            return fatal_error.raise(ApiError::new(Code::Internal, error.to_string()));
        }
        sleep(INTERVAL).await;
    }
}

/// Stops this member if a disk write hangs and the peers have committed an entry without this member. Until then, the
/// peers may need this member to confirm the leader and so keep the guests' leases valid.
pub(crate) async fn end_if_hung(shared: Arc<Shared>, raft: Raft, fatal_error: FatalError) {
    let mut hung = Duration::ZERO;
    // openraft's metrics still show the log as it was before the hung write.
    let is_left_behind = || Some(shared.freshness.leader_index()) > raft.metrics().borrow().last_log_index;
    while hung < WRITE_TIMEOUT || !is_left_behind() || ignores_hung_disk() {
        sleep(INTERVAL).await;
        // Add at most one interval per check, so that time during which the process was suspended is ignored.
        hung = shared.disk.pending_for().unwrap_or_default().min(hung + INTERVAL);
    }
    let message = format!(
        "a disk write has been pending for {} s: check the disk of data_dir",
        hung.as_secs()
    );
    fatal_error.raise(ApiError::new(Code::Internal, message));
}
