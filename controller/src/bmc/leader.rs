//! The context that the checks and the power orders of one leader's term share.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::driver::Bmcs;
use super::logins::Refusals;
use crate::consensus::Consensus;
use crate::leader::memory::LeaderMemory;

pub(super) struct Leader {
    pub(super) consensus: Consensus,
    pub(super) bmcs: Arc<dyn Bmcs>,
    pub(super) memory: Arc<LeaderMemory>,
    /// When this controller became the leader.
    pub(super) since: Instant,
    pub(super) refusals: Mutex<Refusals>,
}

impl Leader {
    pub(super) fn new(consensus: Consensus, bmcs: Arc<dyn Bmcs>, memory: Arc<LeaderMemory>) -> Self {
        let since = Instant::now();
        Self {
            consensus,
            bmcs,
            memory,
            since,
            refusals: Mutex::new(Refusals::new(since)),
        }
    }
}
