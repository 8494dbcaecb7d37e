//! Panics and hangs of guests, and the NMIs with which users provoke a dump.
//!
//! A crash report ends nothing. If the crash ends the run, the agent reports that like any other failure.

use drover_proto::crash::CONSOLE_BYTES_MAX;
use drover_proto::v1::{CrashKind, GuestCrash, SendNmiRequest, Vm, VmRun, VmState};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx};
use crate::event_kind;
use crate::levels::GUEST_CRASHES;
use crate::limits::{CRASH_CONSOLES_MAX, MODEL_GUESTS};
use crate::state::index::VmBy;
use crate::state::{epoch_of, host_of, occupies, spec_of};
use crate::vms::checks::wrong_vm_state;
use crate::vms::{device_model, uuid};

impl Tx<'_> {
    pub(crate) fn send_nmi(&mut self, asked: &SendNmiRequest) -> Applied {
        let name = &asked.name;
        let vm = self.known_vm("name", name)?;
        if vm.state() != VmState::Running {
            return Err(wrong_vm_state(name, vm, "only a running VM can get an NMI"));
        }
        if let Some(model) = device_model::of_run(vm).filter(|model| *model < MODEL_GUESTS) {
            let message = format!(
                "{name} runs with device model {model}, but an NMI needs {MODEL_GUESTS}; upgrade all hosts, then restart it"
            );
            return Err(ApiError::new(Code::DeviceMissing, message).field("name"));
        }
        let (now_ms, caller) = (self.now_ms, self.caller);
        let vm = self.vm_mut(name);
        // Using the time keeps the NMI number above any number that was lost in a cluster restore.
        vm.nmi = now_ms.max(vm.nmi + 1);
        self.vm_event(
            event_kind!("vm.nmi"),
            name,
            format!("{caller} sent an NMI to {name}"),
        );
        Ok(self.vm_response(name, true))
    }

    /// Records the first crash of the current guest. Every VMM that takes the guest over reports it again.
    pub(super) fn on_crash_report(&mut self, name: &str, reported: &GuestCrash) -> Applied {
        let vm = self.known_vm("vm", name)?;
        if !occupies(vm) {
            return Ok(self.vm_response(name, false));
        }
        let is_known = |crash: &GuestCrash| {
            let is_same = crash.epoch == epoch_of(vm) && reported.console.ends_with(&crash.console);
            crash.current || (reported.rebooted && is_same)
        };
        if vm.last_crash.as_ref().is_some_and(is_known) {
            if reported.rebooted
                && let Some(crash) = &mut self.vm_mut(name).last_crash
            {
                crash.current = false;
            }
            return Ok(self.vm_response(name, true));
        }
        let excess = reported.console.len().saturating_sub(CONSOLE_BYTES_MAX);
        let crash = GuestCrash {
            kind: reported.kind().into(),
            console: reported.console[excess..].to_vec(),
            at_ms: self.now_ms,
            host: host_of(vm).to_owned(),
            epoch: epoch_of(vm),
            current: !reported.rebooted,
            rebooted: false,
        };
        let (kind, what) = match crash.kind() {
            CrashKind::Hang => (event_kind!("vm.hung"), "has stopped feeding its watchdog"),
            CrashKind::Panic | CrashKind::Unspecified => (event_kind!("vm.panicked"), "has panicked"),
        };
        self.make_room_for_console(name);
        self.vm_mut(name).last_crash = Some(crash);
        let message =
            format!("the guest of {name} {what}; `ctl vm console {name} --crash` shows its last output");
        self.vm_event(kind, name, message);
        Ok(self.vm_response(name, true))
    }

    /// Drops the oldest crash console output of another VM if the limit on stored outputs is reached.
    fn make_room_for_console(&mut self, name: &str) {
        let kept = self.state.vms.find(VmBy::CrashConsole, "");
        let others: Vec<&Vm> = kept.filter(|vm| spec_of(vm).name != name).collect();
        if others.len() < CRASH_CONSOLES_MAX {
            return;
        }
        let age = |vm: &Vm| {
            (
                vm.last_crash.as_ref().map(|crash| crash.at_ms),
                spec_of(vm).name.clone(),
            )
        };
        if let Some((_, oldest)) = others.into_iter().map(age).min()
            && let Some(crash) = &mut self.vm_mut(&oldest).last_crash
        {
            crash.console = Vec::new();
        }
    }

    /// Marks the VM's last crash as no longer current, and drops a pending NMI so that the next guest does not get it.
    pub(super) fn forget_guest(&mut self, name: &str) {
        let vm = self.vm_mut(name);
        vm.nmi = 0;
        if let Some(crash) = &mut vm.last_crash {
            crash.current = false;
        }
    }

    /// Adopts the VM generation ID of a run reported after a cluster restore. `continues`: the backup has this run.
    pub(crate) fn adopt_guest(&mut self, run: &VmRun, continues: bool) {
        if self.state.feature_level < GUEST_CRASHES {
            return;
        }
        if !continues {
            self.forget_guest(&run.vm);
            // Clear the recorded device model, because it may belong to an earlier run.
            self.vm_mut(&run.vm).handed_over_device_model = 0;
        }
        let reported = run.desired.as_ref().map(|desired| &desired.generation);
        if let Some(generation) = reported.filter(|generation| uuid::is_valid(generation)) {
            let vm = self.vm_mut(&run.vm);
            let is_first = *generation == uuid::uuid_of(vm);
            vm.generation = if is_first {
                String::new()
            } else {
                generation.clone()
            };
        }
    }
}
