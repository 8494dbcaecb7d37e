//! The conditions for the successful end of a drain.

use drover_proto::text::Text;
use drover_proto::v1::{DrainPhase, Host, Migration};
use drover_proto::{ApiError, Code};

use crate::hosts::drain_phase;
use crate::scheduling::cordons::{drains_data, is_rebooting};
use crate::state::{State, occupies};
use crate::storage::host_data::has_files;

/// The cause of a drain's wait for Ceph while the leader has named none.
pub(crate) const NOT_AGREED: &str = "Ceph has not agreed yet";

/// Whether a VM runs on the host, or is about to run there again.
pub(crate) fn has_vms(state: &State, host: &str) -> bool {
    (state.vms_on(host)).any(|vm| occupies(vm) || is_rebooting(state, vm, host))
}

/// A migration that needs the host. A VM may be migrating to it, or still be fetching post-copy pages from it.
pub(super) fn migration_involving<'a>(state: &'a State, host: &str) -> Option<&'a Migration> {
    (state.active_migrations()).find(|migration| migration.from == host || migration.to == host)
}

/// Refuses the end of a drain that must still wait for Ceph.
pub(crate) fn check_ceph_agrees(state: &State, host: &str) -> Result<(), ApiError> {
    let drain = state.host(host).and_then(|host| host.drain.as_ref());
    match drain {
        Some(drain) if !drain.ignore_ceph && !drain.ceph_cleared && state.is_gated_by_ceph(host) => {
            let why = drain
                .ceph_obstacle
                .as_ref()
                .map_or_else(|| Text::from(NOT_AGREED), Text::from);
            Err(ApiError::typed(Code::CephUnsafe, why).field("host"))
        }
        _ => Ok(()),
    }
}

impl State {
    /// Whether the host's drain is in progress, and nothing except Ceph can keep it from ending.
    pub fn drain_awaits_only_ceph(&self, host: &str) -> bool {
        let is_draining = |found: &&Host| drain_phase(found) == DrainPhase::Moving && found.is_reachable();
        let Some(found) = self.host(host).filter(is_draining) else {
            return false;
        };
        let is_needed = has_vms(self, host)
            || migration_involving(self, host).is_some()
            || (drains_data(found) && has_files(self, host));
        !is_needed && self.check_drain_may_end(host).is_ok()
    }
}
