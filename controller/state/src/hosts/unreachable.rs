//! Effects of unreachable hosts on VMs and operations. `apply::hosts::unreachable` handles the log entries.

use drover_proto::ApiError;
use drover_proto::v1::{Host, KeeperTerms, MigrationPhase, Reason, Vm};

use crate::reasons::stored;
use crate::state::{State, host_of, occupies};

impl State {
    /// Whether the host is known, up and not unreachable. Decisions about safety use [`State::host_is_up`].
    pub fn host_is_reachable(&self, name: &str) -> bool {
        self.host(name).is_some_and(Host::is_reachable)
    }

    /// [`Host::check_not_unreachable`] by name. An unknown host passes.
    ///
    /// # Errors
    /// `heard_by_witnesses` or `witnesses_missing`.
    pub fn check_not_unreachable(&self, name: &str) -> Result<(), ApiError> {
        self.host(name).map_or(Ok(()), Host::check_not_unreachable)
    }

    /// The reason to show instead of the VM's own, if its run depends on an unreachable host. It is not stored, because the
    /// VM's own reason applies again when the host returns.
    pub fn unreachable_reason(&self, vm: &Vm) -> Option<Reason> {
        if !occupies(vm) {
            return None;
        }
        let post_copy =
            (self.migration(&vm.migration)).filter(|found| found.phase() == MigrationPhase::PostCopy);
        let source = post_copy.map(|migration| migration.from.as_str());
        let mut hosts = std::iter::once(host_of(vm)).chain(source);
        let fault = hosts.find_map(|host| self.check_not_unreachable(host).err())?;
        Some(stored(self.feature_level, fault.into()))
    }

    /// Whether any VMM that the cluster still depends on may exist on the host.
    pub fn has_runs(&self, name: &str) -> bool {
        self.has_stray_runs(name) || self.vms_involving(name).into_iter().any(occupies)
    }

    /// Whether withholding grants lets the VM's lease expire. A keeper would extend it for as long as the VMM runs.
    pub(crate) fn lease_runs_out(&self, vm: &Vm) -> bool {
        let extends = |terms: &KeeperTerms| !terms.witnesses.is_empty();
        vm.vmm_killed || (self.host(host_of(vm))).is_some_and(|host| !host.terms.iter().any(extends))
    }
}
