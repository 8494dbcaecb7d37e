//! The command by which the task `starts` moves a highly available VM whose host was declared down: by then the VM no longer
//! runs there.
//!
//! A VM that fits no other host waits: it continues when its host returns, or starts elsewhere when there is capacity.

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
