//! Records the free space of local pools, which hosts report in their heartbeats, for the placement.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_state::{State, pool_space_update};

use super::{Clock, Reconciler};
use crate::leader::memory::LeaderMemory;

pub(super) struct PoolSpace(pub(super) Arc<LeaderMemory>);

impl Reconciler for PoolSpace {
    const NAME: &'static str = "pool_space";
    const PERIOD: Duration = Duration::from_secs(2);

    fn plan(&mut self, state: &State, _: Clock) -> Vec<Kind> {
        let updates = state.hosts().filter_map(|host| {
            let name = &host.spec.as_ref()?.name;
            pool_space_update(state, name, &self.0.leases.pools(name))
        });
        updates.map(Kind::NotePoolSpace).collect()
    }
}
