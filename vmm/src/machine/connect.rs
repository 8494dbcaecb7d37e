//! Connections to ports of the running guest.
//!
//! They survive every pause after which the VM may continue here: an expired lease, a snapshot, an aborted hand-over.
//! During a pause no data is transferred, since no device works.

use drover_proto::{ApiError, Code};

use super::{Core, Machine};
use crate::devices::virtio::vsock::connection::Connection;
use crate::devices::virtio::vsock::streams::CloseReason;
use crate::sys::time::boottime_ns;

impl Machine {
    /// Connects to this port of the guest. Fails if the VM is not running.
    pub fn connect(&self, port: u32) -> Result<Connection, ApiError> {
        let core = self.core();
        let Some(vm) = self.vm().filter(|_| core.takes_input()) else {
            let state = core.permission.state(boottime_ns()).as_str_name();
            let message = format!("cannot connect to a VM in {state}");
            return Err(ApiError::new(Code::VmState, message));
        };
        vm.devices().manager.connect(port)
    }

    /// The VM has ended, or is about to: closes its connections with the reason.
    pub(super) fn end_connections(&self, core: &Core) {
        let moved = core.permission.is_handed_over() || core.permission.is_post_copy_source();
        self.end_connections_as(if moved {
            CloseReason::Moved
        } else {
            CloseReason::Stopped
        });
    }

    /// Closes the connections with this reason.
    pub(super) fn end_connections_as(&self, reason: CloseReason) {
        if let Some(vm) = self.vm() {
            vm.devices().manager.end_connections(reason);
        }
    }
}
