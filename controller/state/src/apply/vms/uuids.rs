//! Assigns UUIDs to new VMs, adopted VMs, and VMs created below the feature level [`IDENTITIES`].

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::Vm;

use crate::apply::Tx;
use crate::levels::IDENTITIES;
use crate::vms::uuid::{self, uuid_of};

impl Tx<'_> {
    /// A UUID for an object that this command creates; empty below [`IDENTITIES`].
    pub(crate) fn new_uuid(&self, name: &str) -> String {
        if self.state.feature_level < IDENTITIES {
            return String::new();
        }
        uuid::for_new_vm(self.state, name, self.now_ms, self.take_id())
    }

    /// Whether a host has reported a valid UUID that no VM has.
    pub(crate) fn is_unknown_uuid(&self, uuid: &str) -> bool {
        self.state.feature_level >= IDENTITIES
            && uuid::is_valid(uuid)
            && self.state.vms().all(|vm| uuid_of(vm) != uuid)
    }

    /// Upgrades a state from before [`IDENTITIES`]. Each VM gets a UUID, and so do the snapshots, migrations and events
    /// that it names or that were made since its creation. The others are of deleted VMs and get none.
    pub(crate) fn assign_uuids(&mut self) {
        let state = &mut *self.state;
        if state.feature_level < IDENTITIES {
            return;
        }
        let lacking = state.vms.iter().filter(|(_, vm)| uuid_of(vm).is_empty());
        let uuids: BTreeMap<String, String> = lacking
            .map(|(name, vm)| (name.clone(), uuid::for_existing_vm(state, name, vm)))
            .collect();
        let vms = &state.vms;
        let assign = |uuid: &mut String, name: &str, is_own: &dyn Fn(&Vm) -> bool| {
            if let Some(new) = uuids.get(name).filter(|_| vms.get(name).is_some_and(is_own)) {
                uuid.clone_from(new);
            }
        };
        state.snapshots.update_all(|snapshot| {
            let (id, made_ms) = (&snapshot.id, snapshot.created_ms);
            let uuid = &mut snapshot.spec.get_or_insert_default().uuid;
            assign(uuid, &snapshot.vm, &|vm| {
                vm.created_ms <= made_ms || vm.snapshot == *id
            });
        });
        state.migrations.update_all(|migration| {
            let (id, made_ms) = (&migration.id, migration.created_ms);
            let is_own = |vm: &Vm| vm.created_ms <= made_ms || vm.last_migration == *id;
            assign(&mut migration.vm_uuid, &migration.vm, &is_own);
        });
        state.events.update_all(|event| {
            let (name, made_ms) = (event.subject.strip_prefix("vm/"), event.time_ms);
            assign(&mut event.vm_uuid, name.unwrap_or_default(), &|vm| {
                vm.created_ms <= made_ms
            });
        });
        for (name, uuid) in uuids {
            let vm = self.vm_mut(&name);
            for spec in vm.spec.iter_mut().chain(&mut vm.spec_before_restore) {
                spec.uuid.clone_from(&uuid);
            }
        }
        // Remove deleted VMs from drains, where older versions left them.
        let drains = self.state.hosts().filter_map(|host| host.drain.as_ref());
        let drained = drains.flat_map(|drain| &drain.vms).map(|entry| entry.vm.clone());
        let deleted: BTreeSet<String> = drained.filter(|vm| self.state.vm(vm).is_none()).collect();
        for name in deleted {
            self.forget_in_drains(&name);
        }
    }
}
