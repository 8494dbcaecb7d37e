//! Conditions that delay a VM after a cluster restore, from feature level [`crate::levels::WITNESSES`] on.
//!
//! Keepers extend leases without any controller, so no timeout proves that a guest of the lost cluster has stopped.
//!
//! | the VM | waits for |
//! | --- | --- |
//! | was reported with a valid run permission, or was created after the restore | nothing |
//! | was reported in another state, or not at all | the final confirmation that all machines without a report are off |
//! | has a stray run, or a volume that a stray run uses | the end of the stray runs on that host |
//!
//! A VM that waits gets no grant, begins no run, and has the power state "on".

use drover_proto::v1::{Reason, Vm, Volume};
use drover_proto::{ApiError, Code, text};

use crate::reasons::vm_name;
use crate::state::{State, occupies, spec_of};

/// The instruction appended to each message about the final confirmation.
pub(crate) const CONFIRM: &str = "An administrator must make sure that every machine that has not reported its VMs is powered off, and then confirm it: ctl cluster restore --end";

impl State {
    /// Whether the cluster was restored, and nobody has confirmed yet that all machines without a report are off.
    pub fn awaits_confirmation(&self) -> bool {
        self.restored_backup
            .is_some_and(|backup| backup.confirmed == Some(false))
    }

    /// A message with the number of VMs that wait for the final confirmation. `None` if no confirmation is pending.
    pub fn awaited_confirmation(&self) -> Option<Reason> {
        if !self.awaits_confirmation() {
            return None;
        }
        let waiting = self.vms().filter(|vm| vm.awaits_confirmation).count();
        let message = format!(
            "the restore is not confirmed, so {waiting} of {} VMs cannot start or resume. {CONFIRM}",
            self.vms.len()
        );
        Some(ApiError::new(Code::Recovering, message).into())
    }

    /// Whether the host has yet to report the end of any stray run.
    pub(crate) fn has_stray_runs(&self, host: &str) -> bool {
        self.host(host).is_some_and(|host| !host.stray_runs.is_empty())
    }

    /// Whether the host has yet to report the end of this stray run.
    pub fn has_stray_run(&self, host: &str, vm: &str, epoch: u64) -> bool {
        let mut runs = self.host(host).into_iter().flat_map(|host| &host.stray_runs);
        runs.any(|run| run.vm == vm && run.epoch == epoch)
    }
}

/// Whether a guest from before the cluster restore may still be running as this VM, or using its volumes.
pub(crate) fn may_run_elsewhere(vm: &Vm) -> bool {
    vm.awaits_confirmation || !vm.awaited_hosts.is_empty()
}

pub(crate) fn check_runs_nowhere_else(field: &str, vm: &Vm) -> Result<(), ApiError> {
    let wait = if vm.awaits_confirmation {
        format!(" may be running on a machine that the restored cluster has not heard from. {CONFIRM}")
    } else if let Some(host) = vm.awaited_hosts.first() {
        format!(" waits {}", until_strays_end(host))
    } else {
        return Ok(());
    };
    Err(ApiError::typed(Code::Recovering, text![vm_name(vm), wait]).field(field))
}

/// Refuses to move, resize or rename a detached volume that a run of the lost cluster may write to. Attached volumes
/// are covered by [`check_runs_nowhere_else`].
pub(crate) fn check_detached_is_unused(state: &State, name: &str) -> Result<(), ApiError> {
    match state.volume(name) {
        Some(volume) if state.vms_with_volume(name).next().is_none() => {
            check_no_unknown_writer(state, "name", "", volume)
        }
        _ => Ok(()),
    }
}

/// Refuses to give VM `vm` a volume that a run of the lost cluster may write to.
pub(crate) fn check_no_unknown_writer(
    state: &State,
    field: &str,
    vm: &str,
    volume: &Volume,
) -> Result<(), ApiError> {
    let name = &volume.name;
    let Some(backup) = state.restored_backup else {
        return Ok(());
    };
    if state.vms_with_volume(name).any(|user| spec_of(user).name == vm) {
        return Ok(());
    }
    let mut hosts = state.hosts.iter();
    let stray = hosts.find(|(_, host)| host.stray_runs.iter().any(|run| run.volumes.contains(name)));
    // A generation above the floor proves that the volume was created or assigned to a run after the cluster restore.
    let message = if state.awaits_confirmation() && volume.writer_generation <= backup.generation_floor {
        format!(
            "volume {name} may be in use on a machine that the restored cluster has not heard from. {CONFIRM}"
        )
    } else if let Some((host, _)) = stray {
        format!("volume {name} is in use {}", until_strays_end(host))
    } else {
        return Ok(());
    };
    Err(ApiError::new(Code::Recovering, message).field(field))
}

/// A message fragment that explains how the host's stray runs can be ended.
pub(crate) fn until_strays_end(host: &str) -> String {
    format!(
        "until the agent on {host} has ended outdated runs from before the restore. If {host} is lost, power it off and confirm that: ctl host confirm-off {host}"
    )
}

/// Sets the VM's displayed reason if the VM should run but is waiting because of a cluster restore.
pub fn with_restore_wait(mut vm: Vm) -> Vm {
    if let Err(wait) = check_runs_nowhere_else("", &vm)
        && (vm.desired_running || occupies(&vm))
    {
        let held = vm.reason.as_ref().filter(|why| why.code == Code::Held.as_str());
        let shown = match held {
            Some(held) => ApiError::typed(Code::Held, text![&wait, ". After that, ", held]),
            None => wait,
        };
        vm.reason = Some(shown.into());
    }
    vm
}
