//! The commands of a cluster shutdown. [`crate::hosts::cluster_shutdown`] explains the steps.

use drover_proto::Code;
use drover_proto::v1::{
    AdvanceShutdown, ClusterShutdown, DrainPhase, EndDrain, ShutdownClusterRequest, ShutdownPhase,
    StartClusterRequest, VmState,
};

use crate::apply::vms::restarts::{explain_restart, withdraw_shutdown};
use crate::apply::{Applied, Tx, applied, reason};
use crate::event_kind;
use crate::fields::{invalid, listed};
use crate::hosts::cluster_shutdown::{Step, progress, step_at};
use crate::hosts::{drain_phase, host_name};
use crate::levels::WITHDRAWN_SHUTDOWNS;
use crate::limits::{SHUTDOWN_MS, SHUTDOWN_MS_MAX};
use crate::reasons::stored;
use crate::vms::checks::{awaits_first_report, has_reason};

impl Tx<'_> {
    pub(crate) fn shutdown_cluster(&mut self, asked: &ShutdownClusterRequest) -> Applied {
        if asked.force_after_ms > SHUTDOWN_MS_MAX {
            let message = format!(
                "force_after_ms is {}, at most {SHUTDOWN_MS_MAX} (a day) is allowed",
                asked.force_after_ms
            );
            return Err(invalid("force_after_ms", message));
        }
        let force_after_ms = Some(asked.force_after_ms).filter(|ms| *ms != 0);
        if let Some(shutdown) = self.state.shutdown.as_mut() {
            shutdown.force_after_ms = force_after_ms.unwrap_or(shutdown.force_after_ms);
            // The power may have failed again while the hosts were booting.
            shutdown.rebooted_hosts.clear();
            return Ok(applied());
        }
        *self.state.shutdown = Some(ClusterShutdown {
            phase: ShutdownPhase::Stopping.into(),
            started_ms: self.now_ms,
            requested_by: self.caller.to_owned(),
            force_after_ms: force_after_ms.unwrap_or(SHUTDOWN_MS),
            ..ClusterShutdown::default()
        });
        let message = format!("{} requested a shutdown of the cluster", self.caller);
        self.cluster_event(event_kind!("cluster.shutdown"), message.clone());
        let why = reason(Code::ClusterShutdown, message);
        let migrating: Vec<String> = self
            .state
            .active_migrations()
            .map(|migration| migration.vm.clone())
            .collect();
        for vm in migrating {
            self.abort_uncommitted(&vm, why.clone());
        }
        let draining = self
            .state
            .hosts_with_drains()
            .filter(|host| drain_phase(host) == DrainPhase::Moving);
        let draining: Vec<String> = draining.map(|host| host_name(host).to_owned()).collect();
        for host in draining {
            let reason = Some(why.clone());
            self.end_drain(&EndDrain { host, reason })?;
        }
        Ok(applied())
    }

    pub(crate) fn advance_shutdown(&mut self, advance: &AdvanceShutdown) -> Applied {
        match step_at(self.state, advance.has_waited, self.now_ms) {
            Some(Step::ShutDown(vms)) => vms.iter().for_each(|vm| self.shut_down_with_cluster(vm)),
            Some(Step::Enter(phase)) => {
                if let Some(shutdown) = self.state.shutdown.as_mut() {
                    shutdown.set_phase(phase);
                }
                let (kind, message) = match phase {
                    ShutdownPhase::Stopped => (event_kind!("cluster.stopped"), self.stopped_message()),
                    _ => (
                        event_kind!("cluster.shutdown"),
                        "a lost host has returned: its guests are shut down".to_owned(),
                    ),
                };
                self.cluster_event(kind, message);
            }
            Some(Step::Start) => self.end_shutdown("the hosts have rebooted"),
            None => {}
        }
        Ok(applied())
    }

    fn stopped_message(&self) -> String {
        let left = progress(self.state).map_or(0, |shutdown| shutdown.vms_unreachable);
        let copying = listed(&self.state.copying_operations());
        if left == 0 && !copying.is_empty() {
            return format!(
                "all guests have stopped, but powering off interrupts these operations: {copying}"
            );
        }
        if left == 0 {
            return "no VM runs on a host that is up: the machines can be powered off".to_owned();
        }
        format!(
            "VMs that may still run on unreachable or lost hosts: {left}; all other guests have stopped. On such a host, run: ctl local shutdown --all"
        )
    }

    /// Shuts the VM down as for a restart, but its next run waits until the cluster shutdown ends.
    fn shut_down_with_cluster(&mut self, name: &str) {
        let level = self.state.feature_level;
        let force_after_ms = self
            .state
            .shutdown()
            .map_or(SHUTDOWN_MS, |shutdown| shutdown.force_after_ms);
        self.vm_event(
            event_kind!("vm.shutdown"),
            name,
            format!("{name} is shut down with the cluster"),
        );
        let vm = self.vm_mut(name);
        if awaits_first_report(vm) {
            return self.end_run(name);
        }
        if level < WITHDRAWN_SHUTDOWNS {
            vm.restarting = vm.desired_running;
        }
        let message = format!(
            "the cluster is shutting down: the guest has {} s to power off",
            force_after_ms.div_ceil(1_000)
        );
        vm.reason = Some(stored(level, reason(Code::ClusterShutdown, message)));
        self.press_power_button(name, force_after_ms);
    }

    pub(crate) fn note_reboot_in_shutdown(&mut self, host: &str) {
        let Some(shutdown) = self.state.shutdown.as_mut() else {
            return;
        };
        let rebooted = &mut shutdown.rebooted_hosts;
        rebooted.retain(|known| known != host && self.state.hosts.contains_key(known));
        rebooted.push(host.to_owned());
        rebooted.sort();
    }

    pub(crate) fn start_cluster(&mut self, _: &StartClusterRequest) -> Applied {
        self.end_shutdown(&format!("{} ended the cluster shutdown", self.caller));
        Ok(applied())
    }

    fn end_shutdown(&mut self, cause: &str) {
        let (level, now_ms) = (self.state.feature_level, self.now_ms);
        let Some(shutdown) = self.state.shutdown.take() else {
            return;
        };
        self.state.vms.update_all(|vm| {
            let state = vm.state();
            vm.ordered_start |= vm.desired_running && matches!(state, VmState::Pending | VmState::Unknown);
            vm.autostart_once |= state == VmState::Unknown;
            // A guest that obeys the power button starts again. One that ignores it is forced off only if a user has asked for that.
            if vm.restarting
                && let Some(force_after_ms) = vm.restart_force_after_ms
            {
                vm.force_after_ms = force_after_ms;
            } else if vm.restarting && vm.force_after_ms == shutdown.force_after_ms {
                vm.force_after_ms = 0;
            }
            // A shutdown or a restart that a user has requested continues.
            if level >= WITHDRAWN_SHUTDOWNS && vm.desired_running && !vm.restarting {
                withdraw_shutdown(vm, now_ms);
            }
            if has_reason(vm, Code::ClusterShutdown) {
                vm.reason = None;
                explain_restart(level, vm);
            }
        });
        self.cluster_event(
            event_kind!("cluster.started"),
            format!("{cause}: the VMs start again in the order of their priority"),
        );
    }
}
