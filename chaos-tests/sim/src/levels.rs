//! Older feature levels: the controllers report a lower level than they support, as before an upgrade.
//!
//! Level 2 has closed holes that the rules would find again. So a cluster is only filled at level 1, and meets faults from
//! level 2 on.

#![allow(unsafe_code, reason = "the limit is an environment variable")]

use std::time::Duration;

use drover_state::levels::FEATURE_LEVEL;

use crate::cluster::{cluster, until};
use crate::kernel::random;
use crate::pools;
use crate::shape::{has_backups, has_ceph, has_maintenance};
use crate::timeline::{note, violation};

const OLDEST_WITH_FAULTS: u32 = 2;
/// How long a healthy cluster may take to raise its level.
const RAISE_TIMEOUT: Duration = Duration::from_secs(20);

/// The levels of a run.
pub struct Levels {
    /// While the cluster forms and gets its VMs.
    pub first: u32,
    /// When the faults begin.
    pub with_faults: u32,
}

impl Levels {
    /// Mostly the newest. Always with backups, Ceph, maintenance runs, local pools or two links, for which the rules expect
    /// what that level has brought.
    pub fn choose() -> Self {
        let needs_newest =
            has_backups() || has_ceph() || has_maintenance() || pools::has_local() || cluster().has_two_links;
        let first = if !needs_newest && random::chance(40) {
            random::one_of([1, OLDEST_WITH_FAULTS, 3, 4])
        } else {
            FEATURE_LEVEL
        };
        Self {
            first,
            with_faults: first.max(OLDEST_WITH_FAULTS),
        }
    }
}

/// Lets all controllers support `level`. Has no effect without the feature `chaos`.
pub fn support(level: u32) {
    note!("the controllers support feature level {level}");
    // SAFETY: only one thread of a run executes at a time.
    unsafe { std::env::set_var("DROVER_LIMIT_FEATURE_LEVEL", level.to_string()) };
}

/// The same, and waits until the cluster uses it.
pub async fn raise(level: u32) {
    support(level);
    if !until(RAISE_TIMEOUT, || {
        cluster().look(|state| Some(state.feature_level())) >= Some(level)
    })
    .await
    {
        violation(
            "operation-ends",
            format!("the cluster does not reach feature level {level}"),
        );
    }
}
