//! Console input. A client repeats a write whose answer it has not got, and the guest must not read it twice.

use std::collections::VecDeque;

use super::Machine;
use crate::sys::time::boottime_ns;

/// Writes that are remembered. A client has one in progress at a time, but others may type meanwhile.
const WRITES_MAX: usize = 256;

/// The IDs of the last writes, with the number of bytes that each has delivered.
pub(super) type RecentInput = VecDeque<(u64, usize)>;

impl Machine {
    /// Writes console input. A VM that may be saved at any moment, or has ended, accepts nothing; nor does one whose
    /// lease has expired, even if its vCPUs are not stopped yet.
    pub fn write_input(&self, bytes: &[u8]) -> usize {
        self.write_input_once(bytes, 0)
    }

    /// [`Self::write_input`], unless the write `write_id` has already delivered bytes; 0: it has no ID.
    pub fn write_input_once(&self, bytes: &[u8], write_id: u64) -> usize {
        let mut core = self.core();
        if let Some((_, accepted)) = core.recent_input.iter().find(|(id, _)| *id == write_id) {
            return *accepted;
        }
        let accepted = match self.vm() {
            Some(vm) if core.takes_input() && core.permission.may_run(boottime_ns()) => vm.write_input(bytes),
            _ => 0,
        };
        if accepted > 0 && write_id != 0 {
            core.recent_input.truncate(WRITES_MAX - 1);
            core.recent_input.push_front((write_id, accepted));
        }
        accepted
    }
}
