//! The grants in a heartbeat's answer, which say which VMs may run on this host and until when.

use std::collections::BTreeMap;

use drover_proto::v1::{GrantRequest, HeartbeatResponse, HostDesired};

/// The grants in the newest answered heartbeat.
#[derive(Clone, Debug, Default)]
pub struct Grants {
    /// The heartbeat's send time, in ns of `CLOCK_BOOTTIME`; 0 before the first answer.
    pub sent_ns: u64,
    /// When the grants expire.
    pub deadline_ns: u64,
    /// The revision of the desired state.
    pub revision: u64,
    /// The revision of the desired state, excluding changes of peers.
    pub base_revision: u64,
    /// The VMs that may run here, by name and epoch.
    pub granted: BTreeMap<(String, u64), LeaseTerms>,
    /// The id of the cluster's certificate authority; empty if the cluster issues no certificates.
    pub authority: Vec<u8>,
}

/// The lease terms of a VM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseTerms {
    /// The VM continues to run without further grants.
    pub without_lease: bool,
    /// The VM needs no lease, and is restarted after a crash. See [`GrantRequest::restarts_without_lease`].
    pub restarts_without_lease: bool,
    /// The revision of the need for a lease.
    pub revision: u64,
}

impl LeaseTerms {
    /// Builds the grant for a VMM that has already received lease terms up to `highest_revision`.
    ///
    /// The leader may answer heartbeats in another order than they were sent, so a later deadline can come with older terms.
    /// Older terms renew the lease but never set `without_lease`: the cluster may already rely on the lease. Current
    /// VMMs enforce this too; older VMMs do not.
    pub fn request(self, epoch: u64, deadline_boottime_ns: u64, highest_revision: u64) -> GrantRequest {
        let revision = match drover_failpoints::seeded_bug("older-lease-terms-win") {
            true => highest_revision,
            false => self.revision,
        };
        GrantRequest {
            epoch,
            deadline_boottime_ns,
            without_lease: self.without_lease && revision >= highest_revision,
            restarts_without_lease: self.restarts_without_lease && revision >= highest_revision,
            lease_revision: Some(revision),
            requested_boottime_ns: None,
        }
    }
}

impl Grants {
    /// Whether `desired` was current when the leader issued these grants. Ignores peer lists, which reach hosts gradually.
    pub fn confirm(&self, desired: &HostDesired) -> bool {
        self.revision == desired.revision
            || (self.base_revision != 0 && self.base_revision == desired.base_revision)
    }

    /// The grants in the answer to the heartbeat that was sent at `sent_ns`.
    pub fn new(sent_ns: u64, answer: HeartbeatResponse) -> Self {
        Self {
            sent_ns,
            deadline_ns: deadline_ns(sent_ns, answer.lease_ms),
            revision: answer.revision,
            base_revision: answer.base_revision,
            authority: answer.authority,
            granted: answer
                .grants
                .into_iter()
                .map(|vm| {
                    let terms = LeaseTerms {
                        without_lease: vm.without_lease,
                        restarts_without_lease: vm.restarts_without_lease,
                        revision: vm.lease_revision,
                    };
                    ((vm.vm, vm.epoch), terms)
                })
                .collect(),
        }
    }
}

/// The expiry time of a lease of `lease_ms` that was requested at `sent_ns`.
pub fn deadline_ns(sent_ns: u64, lease_ms: u64) -> u64 {
    sent_ns.saturating_add(lease_ms.saturating_mul(1_000_000))
}
