//! The subset of the state that controllers compare to detect divergence: run and write permissions, and access control.
//!
//! The rest may differ permanently after an upgrade, because members applied some entries with different versions.
//! Versions word events and reasons differently, and newer ones record more. `apply::events` says when they may add events.

use drover_proto::v1::{
    CephPermit, Host, HostSpec, Migration, Snapshot, StateSnapshot, StoredCeph, Vm, Volume,
};
use prost::Message;

use crate::state::State;

impl State {
    /// Encodes the part of the state that all versions must derive identically from the same log.
    pub fn encode_essentials(&self) -> Vec<u8> {
        StateSnapshot {
            cluster_id: self.cluster_id.clone(),
            feature_level: self.feature_level,
            policy: Some(self.policy),
            hosts: self.hosts.values().map(host).collect(),
            vms: self.vms.values().map(vm).collect(),
            volumes: self.volumes.values().map(volume).collect(),
            migrations: self.migrations.values().map(migration).collect(),
            snapshots: self.snapshots.values().map(snapshot).collect(),
            next_migration: self.next_migration,
            next_snapshot: self.next_snapshot,
            last_operation: self.last_operation,
            last_id: self.last_id,
            epoch_floor: self.epoch_floor,
            retired: self.retired_refs(),
            users: self.users.values().cloned().collect(),
            tokens: self.tokens.values().cloned().collect(),
            join_tokens: self.join_tokens.values().cloned().collect(),
            quotas: self.quotas.values().cloned().collect(),
            publications: self.publications.values().cloned().collect(),
            firewall_policies: self.firewall_policies.values().cloned().collect(),
            authority: self.authority.clone(),
            revocations: Some(self.revocations().clone()).filter(|list| !list.entries.is_empty()),
            ceph: ceph(self.ceph()),
            ..StateSnapshot::default()
        }
        .encode_to_vec()
    }
}

fn ceph(ceph: &StoredCeph) -> Option<StoredCeph> {
    let essentials = StoredCeph {
        identity: ceph.identity.clone(),
        permit: ceph.permit.as_ref().map(|permit| CephPermit {
            host: permit.host.clone(),
            ..CephPermit::default()
        }),
        ..StoredCeph::default()
    };
    (essentials != StoredCeph::default()).then_some(essentials)
}

fn host(host: &Host) -> Host {
    let spec = host.spec.as_ref().map(|spec| HostSpec {
        name: spec.name.clone(),
        boot_id: spec.boot_id.clone(),
        installation: spec.installation.clone(),
        capacity: spec.capacity,
        ..HostSpec::default()
    });
    Host {
        spec,
        state: host.state,
        terms: host.terms.clone(),
        ..Host::default()
    }
}

fn vm(vm: &Vm) -> Vm {
    Vm {
        spec: vm.spec.clone(),
        state: vm.state,
        placement: vm.placement.clone(),
        awaits_confirmation: vm.awaits_confirmation,
        awaited_hosts: vm.awaited_hosts.clone(),
        desired_running: vm.desired_running,
        deleting: vm.deleting,
        epoch_floor: vm.epoch_floor,
        migration: vm.migration.clone(),
        left_alone: vm.left_alone,
        without_lease: vm.without_lease,
        ..Vm::default()
    }
}

fn volume(volume: &Volume) -> Volume {
    Volume {
        name: volume.name.clone(),
        pool: volume.pool.clone(),
        export: volume.export.clone(),
        size_bytes: volume.size_bytes,
        content_id: volume.content_id,
        writer_generation: volume.writer_generation,
        moving: volume.moving.clone(),
        ..Volume::default()
    }
}

fn migration(migration: &Migration) -> Migration {
    Migration {
        id: migration.id.clone(),
        vm: migration.vm.clone(),
        to: migration.to.clone(),
        phase: migration.phase,
        epoch: migration.epoch,
        ..Migration::default()
    }
}

fn snapshot(snapshot: &Snapshot) -> Snapshot {
    Snapshot {
        id: snapshot.id.clone(),
        phase: snapshot.phase,
        ..Snapshot::default()
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{Event, Placement, Reason};

    use super::*;

    fn with(epoch: u64, wording: &str) -> State {
        let mut state = State::default();
        let vm = Vm {
            spec: Some(Default::default()),
            placement: Some(Placement {
                epoch,
                ..Placement::default()
            }),
            reason: Some(Reason {
                code: "host_down".into(),
                message: wording.into(),
                details: Vec::new(),
            }),
            ..Vm::default()
        };
        state.vms.insert("vm1".into(), vm);
        state.events.insert(
            1,
            Event {
                message: wording.into(),
                ..Event::default()
            },
        );
        state
    }

    #[test]
    fn essentials_include_epochs_but_not_reason_texts() {
        let essentials = with(1, "is down").encode_essentials();
        assert_eq!(with(1, "was lost").encode_essentials(), essentials);
        assert_ne!(with(2, "is down").encode_essentials(), essentials);
    }
}
