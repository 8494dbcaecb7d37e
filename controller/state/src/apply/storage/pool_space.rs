//! Records the space usage of a host's local pools. `crate::storage::pool_space` decides when to propose an update.

use drover_proto::v1::NotePoolSpace;

use crate::apply::{Applied, Tx, applied};
use crate::storage::local_pools::pools_lost_with;

impl Tx<'_> {
    pub(crate) fn note_pool_space(&mut self, note: &NotePoolSpace) -> Applied {
        let own = pools_lost_with(self.state, &note.host).into_iter();
        let spaces = own.filter_map(|pool| note.pools.iter().find(|space| space.pool == pool));
        let spaces = spaces.cloned().collect();
        self.known_host("host", &note.host)?.pool_space = spaces;
        Ok(applied())
    }
}
