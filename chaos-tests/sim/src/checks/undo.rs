//! Rules that keep data from being destroyed by surprise: a restore ends with its operation, and protection holds.

use std::collections::BTreeMap;

use drover_proto::v1::{ListAuditRequest, Vm};
use drover_state::access::list_audit;
use drover_state::levels::FINAL_FAILURES;
use drover_state::{State, uuid_of};

use super::room::spec_of;
use crate::timeline::violation;

/// The protected objects of the last state.
#[derive(Default)]
pub struct Protections {
    /// The names of the VMs, by UUID.
    vms: BTreeMap<String, String>,
    /// The names of the volumes, by UUID.
    volumes: BTreeMap<String, String>,
    /// The last audit record of that state.
    audit: u64,
}

impl Protections {
    pub fn follow(&mut self, state: &State) {
        let request = ListAuditRequest {
            after_seq: Some(self.audit),
            ..Default::default()
        };
        let records = list_audit(state, &request).records;
        self.audit = records.last().map_or(self.audit, |record| record.seq);
        // One entry may end a protection and then delete the object.
        let was_changed = |action: &str, subject: String| {
            (records.iter()).any(|record| record.action == action && record.subject == subject)
        };
        let volumes = state.volumes_with_users();
        // A restored cluster learns of deletions after its backup.
        if state.lineage().restores == 0 {
            for (uuid, name) in &self.vms {
                let is_deleted = state.vm_with_uuid(uuid).is_none_or(|vm| vm.deleting);
                if is_deleted && !was_changed("UpdateVm", format!("vm/{name}")) {
                    violation("protection-holds", format!("the protected VM {name} was deleted"));
                }
            }
            for (uuid, name) in &self.volumes {
                let is_deleted = volumes.iter().all(|volume| volume.uuid != *uuid);
                if is_deleted && !was_changed("SetVolumeProtection", format!("volume/{name}")) {
                    violation(
                        "protection-holds",
                        format!("the protected volume {name} was deleted"),
                    );
                }
            }
        }
        let vms = state.vms().filter(|vm| spec_of(vm).protected);
        self.vms = vms
            .map(|vm| (uuid_of(vm).to_owned(), spec_of(vm).name.clone()))
            .collect();
        let volumes = volumes
            .into_iter()
            .filter(|volume| volume.protected && !volume.importing);
        let known = volumes.filter(|volume| !volume.uuid.is_empty());
        self.volumes = known.map(|volume| (volume.uuid, volume.name)).collect();
    }
}

/// No restore is about to overwrite a protected VM, or a VM whose restore has no operation any more.
pub fn check_restores(state: &State) {
    if state.feature_level() < FINAL_FAILURES {
        return;
    }
    let is_overwritten =
        |vm: &&Vm| vm.desired_running && vm.restore.as_ref().is_some_and(|restore| !restore.clone);
    for vm in state.vms().filter(is_overwritten) {
        let name = &spec_of(vm).name;
        if spec_of(vm).protected {
            violation(
                "protection-holds",
                format!("the protected VM {name} is being restored"),
            );
        }
        let has_memory = vm.restore.as_ref().is_some_and(|restore| !restore.disks_only);
        if has_memory && state.operation_of_vm(vm).is_empty() {
            violation(
                "restore-ends-with-operation",
                format!("{name} is still to be restored"),
            );
        }
    }
}
