//! Hosts that answer but cannot start VMs. Such a host stays the emptiest, so placement would choose it again and again.
//!
//! ```text
//!   STARTING ── the agent reports a failure ─────────────────────────────┐
//!      └─ cancelled by the leader ──> STOPPING ── the agent confirms ────┴──> the next start prefers other hosts
//! ```
//!
//! A cancelled start ends like any other run: without its agent's report, only the loss of the host frees the VM.

use drover_proto::Code;
use drover_proto::v1::{CancelStart, NoteHostProblem, Reason, VmState};

use crate::apply::{Applied, Tx, bounded, reason};
use crate::event_kind;
use crate::levels::HOST_PROBLEMS;
use crate::limits::{FAILED_HOSTS_MAX, SUSPECT_MS};
use crate::state::{epoch_of, host_of};
use crate::vms::checks::{awaits_first_report, has_reason, is_disk_locked, stale_epoch, wrong_vm_state};

impl Tx<'_> {
    pub(crate) fn note_host_problem(&mut self, note: &NoteHostProblem) -> Applied {
        let (name, problem) = (&note.host, note.problem.as_ref().map(bounded));
        let host = self.known_host("host", name)?;
        if host.problem != problem {
            host.problem.clone_from(&problem);
            match problem {
                Some(why) => self.host_event(
                    event_kind!("host.unhealthy"),
                    name,
                    format!("{name}: {}", why.message),
                ),
                None => self.host_event(
                    event_kind!("host.healthy"),
                    name,
                    format!("the data folder of {name} works again"),
                ),
            }
        }
        Ok(self.host_response(name))
    }

    pub(crate) fn cancel_start(&mut self, cancel: &CancelStart) -> Applied {
        let name = &cancel.vm;
        let vm = self.known_vm("vm", name)?;
        if epoch_of(vm) != cancel.epoch {
            return Err(stale_epoch("epoch", cancel.epoch, vm));
        }
        if !awaits_first_report(vm) {
            return Err(wrong_vm_state(
                name,
                vm,
                "only a start in progress can be cancelled",
            ));
        }
        let message = format!(
            "the start of {name} on {} was cancelled: {}",
            host_of(vm),
            cancel.message
        );
        let code = match cancel.stalled {
            true => Code::PoolStalled,
            false => Code::StartTimeout,
        };
        let why = self.stored(bounded(&reason(code, message)));
        self.vm_event(event_kind!("vm.start_cancelled"), name, &why);
        self.set_vm_state(name, VmState::Stopping, Some(why));
        Ok(self.vm_response(name, true))
    }

    /// Handles the agent's report that a stopping run has ended. After a cancelled start the VM tries each host once,
    /// regardless of its restart policy, and then fails. A start that waited for Ceph never fails.
    pub(super) fn on_stop_confirmed(&mut self, name: &str) {
        let vm = self.vm_mut(name);
        let is_stalled = has_reason(vm, Code::PoolStalled);
        let is_cancelled = is_stalled || has_reason(vm, Code::StartTimeout);
        if !vm.desired_running || !is_cancelled {
            return self.finish_run(name, "its VMM has ended");
        }
        let why = vm.reason.clone().unwrap_or_default();
        if self.note_failed_host(name) || is_stalled {
            self.finish_run(name, "its start was cancelled");
        } else {
            self.run_failed(name, why);
        }
    }

    pub(super) fn on_failure_reported(&mut self, name: &str, why: Reason) {
        // A locked disk is not the fault of the host that wants to open it.
        if self.state.feature_level < HOST_PROBLEMS || is_disk_locked(&why) {
            return self.run_failed(name, why);
        }
        let was_starting = awaits_first_report(self.vm_mut(name));
        let is_first_failure_here = self.note_failed_host(name);
        self.run_failed(name, why);
        if was_starting && is_first_failure_here {
            self.shorten_backoff(name);
        }
    }

    /// Remembers the host of a run that has failed early. Returns whether the list of such hosts has grown.
    fn note_failed_host(&mut self, name: &str) -> bool {
        if self.has_run_for_long(name) {
            return false;
        }
        let vm = self.vm_mut(name);
        let (host, before) = (host_of(vm).to_owned(), vm.failed_hosts.len());
        vm.failed_hosts.retain(|failed| *failed != host);
        vm.failed_hosts.push(host);
        if vm.failed_hosts.len() > FAILED_HOSTS_MAX {
            vm.failed_hosts.remove(0);
        }
        vm.failed_hosts.len() > before
    }

    /// Clears the VM's list of failed hosts if the ending run lasted long enough to count as healthy.
    pub(super) fn forget_failed_hosts(&mut self, name: &str) {
        if self.has_run_for_long(name) {
            self.vm_mut(name).failed_hosts.clear();
        }
    }

    fn has_run_for_long(&self, name: &str) -> bool {
        self.state.vm(name).is_some_and(|vm| {
            vm.seen_epoch == epoch_of(vm) && self.now_ms.saturating_sub(vm.started_ms) >= SUSPECT_MS
        })
    }
}
