//! Decides which agent may act for a host, by the boot id of its kernel and the installation id in its data folder.
//!
//! ```text
//!   host is up    only the same boot and installation may act for it; a copied machine, a second agent or a new data folder is refused
//!   host is down  the next agent that registers becomes the host; earlier runs are over, and the old agent is refused
//! ```
//!
//! An empty id, from an older agent, matches any id. No other installation can take over a host with stray runs.
//!
//! After a cluster restore, a host is down until its report is complete, although no lease has expired. Once the report has
//! named a run, only the same boot and installation may continue, until a user confirms that their machine is off.

use drover_proto::v1::Vm;
use drover_proto::{ApiError, Code};

use crate::hosts::id_changed;
use crate::levels::REPORTED_RUNS;
use crate::state::{State, host_of, occupies};
use crate::vms::restore_waits::until_strays_end;

/// Checks that an agent with these ids may take over the host: the previous agent's VMs must be unable to run.
///
/// # Errors
/// `host_name_taken`
pub fn check_takeover(state: &State, host: &str, boot_id: &str, installation: &str) -> Result<(), ApiError> {
    if state.host_is_up(host) {
        return check_host_ids(state, host, boot_id, installation);
    }
    if state.has_partial_report(host) && check_host_ids(state, host, boot_id, installation).is_err() {
        let known = state.host(host).and_then(|known| known.spec.as_ref());
        let message = format!(
            "the agent at {} has begun to report the VMs of {host} to the restored cluster, and this is another machine, boot or installation. If that agent's machine is off or has rebooted, confirm it: ctl host confirm-off {host}. Otherwise give this one another name and its own certificate",
            known.map_or("", |known| known.agent_addr.as_str())
        );
        return Err(ApiError::new(Code::HostNameTaken, message).field("host"));
    }
    // Reject another installation while the host has stray runs, because it would wrongly report them as ended.
    if state.has_stray_runs(host) && id_changed(state.installation_of(host), installation) {
        let message = format!(
            "another installation cannot replace {host} {}",
            until_strays_end(host)
        );
        return Err(ApiError::new(Code::HostNameTaken, message).field("host"));
    }
    Ok(())
}

/// Checks that the ids match the registered host. An unknown host passes.
///
/// # Errors
/// `host_name_taken`
pub fn check_host_ids(state: &State, host: &str, boot_id: &str, installation: &str) -> Result<(), ApiError> {
    let Some(known) = state.host(host).and_then(|host| host.spec.as_ref()) else {
        return Ok(());
    };
    let what = if id_changed(&known.installation, installation) {
        "another agent, or an agent with another data folder"
    } else if id_changed(&known.boot_id, boot_id) {
        "another machine, or another boot of the same one"
    } else {
        return Ok(());
    };
    let remedy = match state.check_not_unreachable(host) {
        Ok(()) => format!(
            "If the other agent has stopped, this one is accepted {} s after its last heartbeat; otherwise give this one another name and its own certificate",
            state.host_timeout_ms().div_ceil(1_000)
        ),
        Err(fault) => format!("This one is accepted once the host is down: {}", fault.message),
    };
    let message = format!(
        "{host} is already registered by the agent at {}, and this is {what}. {remedy}",
        known.agent_addr
    );
    Err(ApiError::new(Code::HostNameTaken, message).field("host"))
}

impl State {
    /// Whether the host has reported runs since the cluster was restored, but has not completed its report.
    fn has_partial_report(&self, host: &str) -> bool {
        // After a restore by an older release, a user's command can mark an unreported run as adopted.
        let tracks_runs = self
            .restored_backup
            .is_some_and(|backup| backup.confirmed.is_some());
        let is_adopted = |vm: &Vm| occupies(vm) && vm.adoptable_epoch == 0;
        self.feature_level >= REPORTED_RUNS
            && tracks_runs
            && self.awaits_report_of(host)
            && (self.has_stray_runs(host) || self.vms_on(host).any(is_adopted))
    }

    /// The installation id of the host's agent; empty if it reports none.
    pub(crate) fn installation_of(&self, host: &str) -> &str {
        let spec = self.host(host).and_then(|host| host.spec.as_ref());
        spec.map_or("", |spec| spec.installation.as_str())
    }

    /// Whether the host's current agent installation is the one that started the run.
    pub(crate) fn agent_has_run(&self, vm: &Vm) -> bool {
        let of_run = vm
            .placement
            .as_ref()
            .map_or("", |placement| placement.installation.as_str());
        !id_changed(of_run, self.installation_of(host_of(vm)))
    }

    /// Whether only its agent can end the VM's run. That includes a run on an unreachable host, whose lease may be valid.
    pub(crate) fn agent_is_reachable(&self, vm: &Vm) -> bool {
        self.host_is_up(host_of(vm)) && self.agent_has_run(vm)
    }
}
