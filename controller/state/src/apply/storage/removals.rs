//! Schedules the removal of data from pools.

use drover_proto::v1::{Removal, Volume};

use crate::apply::Tx;
use crate::limits::REMOVALS_MAX;

impl Tx<'_> {
    /// Schedules the removal of an old content of the volume.
    pub(crate) fn remove_content(&mut self, volume: &Volume, content: u64) {
        self.order_removal(Removal {
            pool: volume.pool.clone(),
            volume: volume.stored_as().to_owned(),
            content_id: content,
            ..Removal::default()
        });
    }

    pub(super) fn order_removal(&mut self, removal: Removal) {
        let removals = &mut self.state.removals;
        removals.insert((removal.volume, removal.content_id), removal.pool);
        let first = removals.keys().next().cloned();
        if let Some(first) = first.filter(|_| removals.len() > REMOVALS_MAX) {
            removals.remove(&first);
        }
    }
}
