//! Forming the cluster; hosts that register, go down and come back.
//!
//! When a host is declared down, its lease guarantees that its VMs have stopped, except for those that run without one
//! (`leases`). They become UNKNOWN; a VM that was stopping is stopped. A reboot ends all VMMs of a host. A boot id
//! never returns, so a message that names an earlier one was sent before the reboot and is refused.

use drover_proto::v1::{
    CommandResponse, Host, HostDown, HostSpec, HostState, HostUp, InitCluster, RaiseFeatureLevel, UpdateHost,
    VmState,
};
use drover_proto::{ApiError, Code};

use super::grace_period::host_down_message;
use super::leases::host_lost_message;
use crate::apply::storage::dropped_pools::dropped_pools;
use crate::apply::{Applied, Tx, applied, reason};
use crate::event_kind;
use crate::fields;
use crate::hosts::identity::{check_host_ids, check_takeover};
use crate::hosts::{check_not_switching_off, id_changed};
use crate::levels::{
    AUTOSTART, GRACE_PERIODS, NETWORKS, RECOVERY, REPORTED_RUNS, RETURNING_AGENTS, TAKEOVER_CHECKS,
};
use crate::limits::{EARLIER_BOOTS_MAX, HOSTS_MAX, TEXT_BYTES_MAX};
use crate::requests::validate;
use crate::scheduling::fencing::explain_wait;
use crate::state::{epoch_of, spec_of};

impl Tx<'_> {
    pub(crate) fn init_cluster(&mut self, init: &InitCluster) -> Applied {
        if self.state.cluster_id == init.cluster_id && !init.cluster_id.is_empty() {
            return Ok(applied());
        }
        if !self.state.cluster_id.is_empty() {
            let message = format!(
                "cluster_id is {}, but this cluster was formed as {}",
                fields::quoted(&init.cluster_id),
                fields::quoted(&self.state.cluster_id)
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("cluster_id"));
        }
        fields::name("cluster_id", &init.cluster_id)?;
        self.state.settings = validate::settings(init.settings.as_ref())?;
        self.state.cluster_id.clone_from(&init.cluster_id);
        self.cluster_event(event_kind!("cluster.formed"), "the cluster was formed".to_owned());
        Ok(applied())
    }

    /// Raises the feature level. The leader proposes this once every controller has reported support.
    pub(crate) fn raise_feature_level(
        &mut self,
        &RaiseFeatureLevel { level }: &RaiseFeatureLevel,
    ) -> Applied {
        if level > self.state.feature_level {
            let former_level = std::mem::replace(&mut self.state.feature_level, level);
            self.state.begin_ids(former_level);
            let reached_ms = self.state.latest_audit_ms();
            self.state.raise_issue_floor(reached_ms, self.now_ms);
            if level >= crate::levels::ISSUE_FLOOR {
                self.state.fix_host_cutoffs();
            }
            if self.state.lineage.formed_ms == 0 && level >= RECOVERY {
                self.state.lineage.formed_ms = self.now_ms;
            }
            let message = format!("all controllers support feature level {level}, which is now in use");
            self.cluster_event(event_kind!("cluster.feature_level"), message);
            self.assign_uuids();
            self.publish_images_in_use(former_level);
            self.stop_failed_restores(former_level);
            self.compare_bmcs();
            self.state.inherit_witnesses(level);
        }
        Ok(applied())
    }

    /// Whether to recheck an agent's ids: another agent's entry may have been committed since the leader's check.
    fn checks_takeovers(&self) -> bool {
        self.state.feature_level >= TAKEOVER_CHECKS && !drover_failpoints::seeded_bug("no-takeover-check")
    }

    pub(crate) fn update_host(&mut self, update: &UpdateHost) -> Applied {
        let Some(spec) = &update.spec else {
            return Err(fields::invalid("spec", "spec is missing".to_owned()));
        };
        self.check_not_overtaken(spec, &update.known_boot_id)?;
        self.check_has_reported("spec.name", &spec.name)?;
        self.register_host(spec)
    }

    /// Rejects an agent's call that the leader validated before a cluster restore: the host must report its VMs first.
    fn check_has_reported(&self, field: &str, host: &str) -> Result<(), ApiError> {
        if !self.state.awaits_report_of(host) {
            return Ok(());
        }
        let message = format!("a backup was restored in the meantime: {host} must report its VMs");
        Err(ApiError::new(Code::HostNotFound, message).field(field))
    }

    /// Rejects a stale registration. `known_boot_id` is the boot id that the leader knew; empty if it knew none.
    pub(crate) fn check_not_overtaken(
        &mut self,
        spec: &HostSpec,
        known_boot_id: &str,
    ) -> Result<(), ApiError> {
        if known_boot_id.is_empty() && self.state.host(&spec.name).is_none() {
            return Ok(());
        }
        let host = self.known_host("spec.name", &spec.name)?;
        let now = host.spec.as_ref().map_or("", |spec| spec.boot_id.as_str());
        if now == known_boot_id || now == spec.boot_id {
            return Ok(());
        }
        let message = format!("another boot of {} has registered in the meantime", spec.name);
        Err(ApiError::new(Code::HostNameTaken, message).field("spec.boot_id"))
    }

    pub(crate) fn register_host(&mut self, spec: &HostSpec) -> Applied {
        let mut spec = validate::host_spec(spec)?;
        let known = self.state.host(&spec.name).and_then(|host| host.spec.as_ref());
        if let Some(known) = known.filter(|known| shares_clock(known, &spec)) {
            // Keep the known timestamp if none is sent, as by older agents and leaders below `ORDERED_REGISTRATIONS`.
            if spec.taken_boottime_ns == 0 {
                spec.taken_boottime_ns = known.taken_boottime_ns;
            } else if spec.taken_boottime_ns < known.taken_boottime_ns {
                return Ok(self.host_response(&spec.name));
            }
        }
        // An agent that was downgraded or cannot read the id must not end a BMC mismatch.
        if spec.hardware_id.is_none() {
            spec.hardware_id = known
                .filter(|known| !id_changed(&known.installation, &spec.installation))
                .and_then(|known| known.hardware_id.clone());
        }
        let has_new_limits =
            !spec.pool_limits.is_empty() && known.is_none_or(|known| known.pool_limits != spec.pool_limits);
        let has_new_hardware =
            known.and_then(|known| known.hardware_id.as_ref()) != spec.hardware_id.as_ref();
        let (name, dropped) = (spec.name.clone(), dropped_pools(self.state, &spec));
        let response = self.store_host(spec, dropped)?;
        self.abort_moves_in_dropped_pools(&name);
        self.announce_kept_data(&name);
        if has_new_hardware {
            self.compare_bmcs();
        }
        if has_new_limits {
            self.recheck_sizes();
        }
        Ok(response)
    }

    fn store_host(&mut self, spec: HostSpec, dropped_pools: Vec<String>) -> Applied {
        let name = spec.name.clone();
        if self.checks_takeovers() {
            check_takeover(self.state, &name, &spec.boot_id, &spec.installation)?;
        }
        let Some(host) = self.state.hosts.get_mut(&name) else {
            if self.state.hosts.len() >= HOSTS_MAX {
                let message = format!(
                    "the cluster has {HOSTS_MAX} hosts, the maximum: {name} cannot be added; remove one first"
                );
                return Err(ApiError::new(Code::InvalidArgument, message).field("spec.name"));
            }
            let mut host = Host {
                tunnel: last_tunnel(self.state.feature_level, "", &spec),
                spec: Some(spec),
                registered_ms: self.now_ms,
                changed_ms: self.now_ms,
                ..Host::default()
            };
            host.set_state(HostState::Up);
            self.state.hosts.insert(name.clone(), host);
            self.refresh_ceph_of(&name);
            self.host_event(event_kind!("host.registered"), &name, format!("{name} joined"));
            return Ok(self.host_response(&name));
        };
        // A newer timestamp alone is not a change, but is stored so that older registrations in flight are ignored.
        let repeated = host.spec.clone().map(|known| HostSpec {
            taken_boottime_ns: spec.taken_boottime_ns,
            ..known
        });
        if repeated.as_ref() == Some(&spec) {
            host.spec = repeated;
            return Ok(self.host_response(&name));
        }
        let rebooted = detect_reboot(host, &name, "spec.boot_id", &spec.boot_id)?;
        let known = host.spec.as_ref().map_or("", |spec| spec.installation.as_str());
        let is_anew = id_changed(known, &spec.installation);
        let is_told = known.is_empty() && !spec.installation.is_empty();
        host.tunnel = last_tunnel(self.state.feature_level, &host.tunnel, &spec);
        (host.spec, host.dropped_pools) = (Some(spec), dropped_pools);
        host.changed_ms = self.now_ms;
        self.refresh_ceph_of(&name);
        self.host_event(
            event_kind!("host.changed"),
            &name,
            format!("{name} reported changed properties"),
        );
        if is_told {
            self.on_installation_reported(&name);
        }
        if rebooted {
            self.host_rebooted(&name);
        } else if is_anew {
            let message = format!("the agent on {name} was reinstalled and does not know its VMs any more");
            self.host_event(event_kind!("host.reinstalled"), &name, message);
            let mut vms = self.vms_on(&name);
            vms.retain(|vm| !self.has_agent_back(vm));
            self.fail_runs(vms, &name, "has a reinstalled agent that does not know the VM");
        }
        Ok(self.host_response(&name))
    }

    pub(crate) fn host_down(&mut self, down: &HostDown) -> Applied {
        let name = &down.host;
        let host = self.known_host("host", name)?;
        if host.state() == HostState::Down {
            return Ok(self.host_response(name));
        }
        let is_scheduled =
            host.unreachable.is_some() && host.bmc.as_ref().is_some_and(|bmc| bmc.switching_off_ms != 0);
        self.set_down(name);
        if !is_scheduled {
            self.schedule_switch_off(name);
        }
        self.on_host_down(name, "lease expired");
        Ok(self.host_response(name))
    }

    /// Declares an unreachable host down once it is known to be off, without waiting for its witnesses.
    pub(super) fn set_down_if_unreachable(&mut self, name: &str) {
        if self
            .state
            .host(name)
            .is_some_and(|host| host.unreachable.is_some())
        {
            self.set_down(name);
            self.on_host_down(name, "it is off");
        }
    }

    fn set_down(&mut self, name: &str) {
        if let Some(host) = self.state.hosts.get_mut(name) {
            host.set_state(HostState::Down);
            (host.unreachable, host.fenced_ms, host.changed_ms) = (None, 0, self.now_ms);
        }
    }

    fn on_host_down(&mut self, host: &str, cause: &str) {
        self.host_event(event_kind!("host.down"), host, format!("{host} is down: {cause}"));
        self.record_host_loss(host);
        self.end_departure(host);
        for name in self.vms_on(host) {
            self.on_host_lost(&name, host);
        }
    }

    /// Updates a VM whose agent can no longer report its state.
    fn on_host_lost(&mut self, name: &str, host: &str) {
        let Some(vm) = self.state.vm(name) else { return };
        let (state, without_lease) = (vm.state(), vm.without_lease);
        let awaits_bmc = explain_wait(self.state, vm).is_some();
        let why = if without_lease {
            host_lost_message(vm)
        } else {
            host_down_message(self.state, vm)
        };
        let why = reason(Code::HostDown, why);
        match state {
            VmState::Starting | VmState::Running | VmState::Paused => {
                self.fail_snapshot_of(name, why.clone());
                self.set_vm_state(name, VmState::Unknown, Some(why));
                self.vm_event(
                    event_kind!("vm.unknown"),
                    name,
                    format!("{name}: its host {host} is down"),
                );
                // Restart in priority order during a grace period, because the loss of most hosts may be a power cut.
                self.vm_mut(name).ordered_start =
                    self.state.feature_level >= AUTOSTART && self.state.grace_period().is_some();
                self.count_host_loss(name);
            }
            VmState::Stopping if without_lease || awaits_bmc => self.set_vm_state(name, state, Some(why)),
            VmState::Stopping => self.finish_run(name, "its host is down"),
            _ => {}
        }
    }

    pub(crate) fn host_up(&mut self, up: &HostUp) -> Applied {
        let now_ms = self.now_ms;
        if self.state.feature_level >= REPORTED_RUNS {
            // The leader could declare the host down again without its keeper's terms, which only a complete report has.
            self.check_has_reported("host", &up.host)?;
        }
        if self.checks_takeovers() {
            check_takeover(self.state, &up.host, &up.boot_id, &up.installation)?;
            // Reject a heartbeat with another installation id, because only a registration may change that id.
            check_host_ids(self.state, &up.host, "", &up.installation)?;
        }
        let host = self.known_host("host", &up.host)?;
        check_not_switching_off(host)?;
        let rebooted = detect_reboot(host, &up.host, "boot_id", &up.boot_id)?;
        if let Some(spec) = host.spec.as_mut()
            && !up.boot_id.is_empty()
            && spec.boot_id != up.boot_id
        {
            spec.taken_boottime_ns = 0;
            spec.boot_id.clone_from(&up.boot_id);
        }
        let was_down = host.state() == HostState::Down;
        if was_down {
            host.set_state(HostState::Up);
            (host.changed_ms, host.confirmed_off) = (now_ms, false);
            if let Some(bmc) = &mut host.bmc {
                // Keep a pending switch-on, because the heartbeat may predate the switch-off.
                bmc.switching_off_ms = 0;
            }
            if host.quarantined_ms != 0 {
                host.quarantined_ms = now_ms;
            }
            self.host_event(
                event_kind!("host.up"),
                &up.host,
                format!("{} is up again", up.host),
            );
            self.extend_grace_period(&up.host);
        }
        self.end_unreachable(&up.host);
        self.announce_kept_data(&up.host);
        if rebooted {
            self.host_rebooted(&up.host);
        }
        if was_down {
            for name in self.vms_on(&up.host) {
                let has_run = self
                    .state
                    .vm(&name)
                    .is_some_and(|vm| self.state.agent_has_run(vm));
                let vm = self.vm_mut(&name);
                if vm.state() == VmState::Unknown && has_run {
                    // A VM that has run in this epoch resumes with the host's next lease. Otherwise it is starting
                    // until its agent reports it.
                    let seen = vm.seen_epoch == epoch_of(vm);
                    (vm.ordered_start, vm.autostart_once) = (false, false);
                    self.set_vm_state(
                        &name,
                        if seen { VmState::Running } else { VmState::Starting },
                        None,
                    );
                    self.vm_event(
                        event_kind!("vm.resumed"),
                        &name,
                        format!("{name}: its host {} is up again", up.host),
                    );
                    if self.state.feature_level >= GRACE_PERIODS {
                        // Reset the VM's count of crashed hosts, because this host did not crash.
                        self.vm_mut(&name).hosts_lost = 0;
                    }
                    if self.vm_mut(&name).left_alone {
                        self.update_lease(&name);
                    }
                }
            }
        }
        Ok(self.host_response(&up.host))
    }

    /// Handles a host reboot by ending all runs on the host.
    fn host_rebooted(&mut self, host: &str) {
        self.host_event(
            event_kind!("host.rebooted"),
            host,
            format!("{host} was rebooted: its VMs have ended"),
        );
        self.end_unreachable(host);
        if let Some(host) = self.state.hosts.get_mut(host) {
            host.updates = None;
        }
        self.note_reboot_in_shutdown(host);
        self.drop_terms(host);
        self.end_stray_runs(host, |_| true);
        self.fail_runs(self.vms_on(host), host, "was rebooted");
    }

    /// Whether the VM runs without a lease, and was started by the installation that has just taken the host over.
    fn has_agent_back(&self, name: &str) -> bool {
        let placement = self.state.vm(name).and_then(|vm| vm.placement.as_ref());
        self.state.feature_level >= RETURNING_AGENTS
            && placement.is_some_and(|run| run.installation == self.state.installation_of(&run.host))
    }

    /// Ends the runs of `vms` on the host; `became` is the reason. Runs without a lease that belong to another installation are
    /// only marked as lost.
    fn fail_runs(&mut self, vms: Vec<String>, host: &str, became: &str) {
        for name in vms {
            if !self
                .state
                .vm(&name)
                .is_some_and(|vm| self.state.agent_has_run(vm))
            {
                self.on_host_lost(&name, host);
                continue;
            }
            match self.vm_mut(&name).state() {
                VmState::Starting | VmState::Running | VmState::Paused | VmState::Unknown => {
                    self.on_run_gone(&name, reason(Code::VmmDied, format!("{host} {became}")));
                }
                VmState::Stopping => self.finish_run(&name, format!("its host {became}")),
                _ => {}
            }
        }
    }

    pub(crate) fn known_host(&mut self, field: &str, name: &str) -> Result<&mut Host, ApiError> {
        self.state.hosts.get_mut(name).ok_or_else(|| {
            let message = format!("host {} not found", fields::quoted(name));
            ApiError::new(Code::HostNotFound, message).field(field)
        })
    }

    pub(crate) fn vms_on(&self, host: &str) -> Vec<String> {
        self.state
            .vms_on(host)
            .map(|vm| spec_of(vm).name.clone())
            .collect()
    }

    pub(crate) fn host_response(&self, name: &str) -> CommandResponse {
        CommandResponse {
            host: self.state.host(name).cloned().map(Box::new),
            current: true,
            ..CommandResponse::default()
        }
    }
}

/// Whether the timestamps of both specs are comparable: they come from the same installation and boot.
fn shares_clock(known: &HostSpec, new: &HostSpec) -> bool {
    !new.boot_id.is_empty() && known.boot_id == new.boot_id && known.installation == new.installation
}

/// The host's last VXLAN address. Older controllers do not keep it.
fn last_tunnel(feature_level: u32, known: &str, spec: &HostSpec) -> String {
    let address = if spec.vxlan.is_empty() { known } else { &spec.vxlan };
    if feature_level < NETWORKS {
        return String::new();
    }
    address.to_owned()
}

/// Whether the boot id `now` is new; if so, records the previous id. Rejects the id of an earlier boot.
fn detect_reboot(host: &mut Host, name: &str, field: &str, now: &str) -> Result<bool, ApiError> {
    let refused = |why: String| {
        let message = format!("{field} is {}; {why}", fields::quoted(now));
        Err(ApiError::new(Code::InvalidArgument, message).field(field))
    };
    if now.len() > TEXT_BYTES_MAX {
        return refused(format!("at most {TEXT_BYTES_MAX} bytes are allowed"));
    }
    if host.earlier_boot_ids.iter().any(|earlier| earlier == now) {
        return refused(format!("{name} was rebooted since, so this message is outdated"));
    }
    let known = host.spec.as_ref().map_or("", |spec| spec.boot_id.as_str());
    if !id_changed(known, now) {
        return Ok(false);
    }
    let known = known.to_owned();
    host.earlier_boot_ids.push(known);
    let excess = host.earlier_boot_ids.len().saturating_sub(EARLIER_BOOTS_MAX);
    host.earlier_boot_ids.drain(..excess);
    Ok(true)
}
