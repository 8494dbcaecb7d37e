//! Changes to a VM after its creation. Devices, guest memory and availability have their own files.

use drover_proto::v1::{ChangeVmRequest, VmSpec};
use drover_proto::{ApiError, Code};

use super::{Applied, Tx};
use crate::affinity::{check_rules, has_labels};
use crate::fields::quoted;
use crate::labels::changed_labels;
use crate::snapshots::start_purpose;
use crate::state::{occupies, spec_of};
use crate::{fields, placement, validate};

impl Tx<'_> {
    pub(super) fn change_vm(&mut self, asked: &ChangeVmRequest) -> Applied {
        let name = &asked.vm;
        let vm = self.known_vm("vm", name)?;
        let refused = |what: &str| Err(ApiError::new(Code::VmState, format!("{name} {what}")).field("vm"));
        if vm.deleting {
            return refused("is being deleted");
        }
        let resizes = asked.vcpus != 0 || asked.memory_mib != 0;
        if resizes && occupies(vm) {
            return refused("must be stopped to change its vCPUs or memory: use `ctl vm shutdown`");
        }
        if resizes && vm.restore.is_some() {
            return refused("is being restored from a snapshot and keeps its vCPUs and memory");
        }
        let changes_profile = !asked.cpu_profile.is_empty() && asked.cpu_profile != spec_of(vm).cpu_profile;
        if changes_profile && (occupies(vm) || vm.restore.is_some()) {
            return refused("must be stopped to change its CPU profile: use `ctl vm shutdown`");
        }
        let spec = self.changed(spec_of(vm), asked)?;
        if *spec_of(vm) == spec {
            return Ok(self.vm_response(name, true));
        }
        let only_labels = VmSpec {
            labels: spec_of(vm).labels.clone(),
            ..spec.clone()
        } == *spec_of(vm);
        if !only_labels {
            let purpose = start_purpose(self.state, vm);
            placement::check_feasible(self.state, &spec, purpose, |host| has_labels(&spec, host))?;
        }
        let (now_ms, caller) = (self.now_ms, self.caller);
        let vm = self.vm_mut(name);
        vm.spec = Some(spec);
        vm.changed_ms = now_ms;
        self.vm_event(
            "vm.changed",
            name,
            format!("{caller} changed the configuration of {name}"),
        );
        Ok(self.vm_response(name, true))
    }

    fn changed(&self, now: &VmSpec, asked: &ChangeVmRequest) -> Result<VmSpec, ApiError> {
        let mut spec = now.clone();
        if asked.vcpus != 0 {
            fields::vcpus("vcpus", asked.vcpus)?;
            spec.vcpus = asked.vcpus;
        }
        if asked.memory_mib != 0 {
            fields::memory_mib("memory_mib", asked.memory_mib)?;
            spec.memory_mib = asked.memory_mib;
            // The guest gets all of its memory again.
            if spec.memory_target_mib != 0 {
                spec.memory_target_mib = 0;
                spec.memory_revision += 1;
            }
        }
        if !asked.cpu_profile.is_empty() {
            let level = self.state.feature_level();
            spec.cpu_profile = validate::cpu_profile(level, "cpu_profile", &asked.cpu_profile)?;
        }
        if let Some(host) = &asked.host {
            if !host.is_empty() && self.state.host(host).is_none() {
                let message = format!("host {} not found", quoted(host));
                return Err(ApiError::new(Code::HostNotFound, message).field("host"));
            }
            spec.host.clone_from(host);
        }
        if asked.clear_rules {
            spec.rules.clear();
        }
        // A rule that is sent again replaces the old one, whether required or preferred.
        let said = |rule: &drover_proto::v1::PlacementRule| {
            let same = |new: &drover_proto::v1::PlacementRule| new.kind == rule.kind && new.name == rule.name;
            asked.rules.iter().any(same)
        };
        spec.rules.retain(|rule| !said(rule));
        spec.rules.extend(asked.rules.iter().cloned());
        check_rules("rules", &mut spec.rules)?;
        spec.labels = changed_labels(
            &spec.labels,
            ("set_labels", &asked.set_labels),
            ("remove_labels", &asked.remove_labels),
        )?;
        Ok(spec)
    }
}
