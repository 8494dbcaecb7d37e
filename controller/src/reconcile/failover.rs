//! Builds the failover command for the task `starts`. A highly available VM fails over once its
//! host is declared down, at which point the VM has stopped running on that host. If no other host
//! has capacity, the VM waits until its host returns or capacity becomes available.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{FailOverVm, Reason};

/// Builds the command that restarts the VM on `host`, or that records why no host is available.
pub(super) fn command(vm: String, expected_epoch: u64, host: Result<String, Reason>) -> Kind {
    Kind::FailOverVm(FailOverVm {
        vm,
        expected_epoch,
        reason: host.as_ref().err().cloned(),
        host: host.unwrap_or_default(),
    })
}
