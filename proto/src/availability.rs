//! Restart policies, and the words for what keeps a VM from failing over.

use crate::v1::{FailoverObstacle, RestartPolicy};

impl RestartPolicy {
    /// Whether a VM with this policy starts again after a failure.
    pub fn restarts(self) -> bool {
        matches!(self, Self::OnFailure | Self::Auto)
    }
}

impl FailoverObstacle {
    /// The obstacle and its remedy, as a phrase that fits one VM or several.
    pub fn description(self) -> &'static str {
        match self {
            Self::Unspecified => "unknown reason",
            Self::LocalVolume => "a volume is in a local pool; `ctl volume move` moves it to a shared pool",
            Self::NbdExport => {
                "a writable disk is an NBD export, which cannot fence a lost host; `ctl vm set VM --restart on-failure` accepts that risk"
            }
            Self::ControllerMachine => {
                "the loss of one controller's machine would pause highly available guests; run controllers on three machines"
            }
            Self::RestartNever => "the restart policy is never; `ctl vm set VM --restart auto` changes it",
            Self::Pinned => "pinned to a host; `ctl vm set VM --any-host` unpins a VM",
            Self::LeaseUnconfirmed => "the host has not confirmed the lease yet",
            Self::NoQuorum => {
                "the majority of the controllers or of the witnesses would be lost with the host"
            }
            Self::NoHost => "no other host is suitable; `ctl vm show VM` says why",
            Self::NoCapacity => "the other hosts lack the capacity; add a host, or stop or shrink VMs",
        }
    }
}
