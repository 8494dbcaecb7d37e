//! The commands by which the task `starts` places a VM that is not running.
//!
//! A guest that reboots shortly after its start is placed this way; otherwise the entry that reports the reboot also
//! places it.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{PlaceVm, Reason, VmPending};

/// Builds the command that starts the VM on `host`, or that records why no host is available.
pub(super) fn command(vm: String, expected_epoch: u64, host: Result<String, Reason>) -> Kind {
    match host {
        Ok(host) => Kind::PlaceVm(PlaceVm {
            vm,
            host,
            expected_epoch,
        }),
        Err(reason) => Kind::VmPending(VmPending {
            vm,
            reason: Some(reason),
        }),
    }
}
