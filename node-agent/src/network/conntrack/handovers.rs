//! Tracks the migrations for which this host sends or receives conntrack entries. Does no I/O.
//!
//! The last copy follows the commit, when the source's desired state no longer has the VM. So a hand-over is remembered
//! until its task removes it.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use drover_proto::v1::{Migration, MigrationPhase, VmDesired, VmRole};

use crate::network::nic::Nic;
use crate::vmm::id::VmmId;

/// Hand-overs by migration ID.
pub(crate) type Handovers = BTreeMap<String, Handover>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The guest runs on the source.
    PreCopy,
    /// The guest runs on the target. A source also enters this stage if the VM has stopped.
    Committed,
    Aborted,
}

#[derive(Clone, Debug)]
pub(crate) struct Handover {
    /// The migration as last seen before its commit or abort.
    pub(crate) migration: Migration,
    /// The address of the source's agent. Absent: this host is the source.
    pub(crate) source_addr: Option<String>,
    /// The VMM on this host, and its NICs.
    pub(crate) vmm: VmmId,
    pub(crate) nics: Vec<Nic>,
    pub(crate) stage: Stage,
    /// Whether the target's first pull has ended, with any result.
    pub(crate) has_pulled: bool,
}

impl Handover {
    /// Whether `host` may read the connections of `vm`.
    pub(crate) fn is_offered(&self, vm: &str, host: &str) -> bool {
        self.source_addr.is_none()
            && self.stage != Stage::Aborted
            && self.vmm.vm == vm
            && self.migration.to == host
    }

    /// Whether the target's first pull of connections is still pending.
    pub(crate) fn awaits_first_pull(&self) -> bool {
        self.stage == Stage::PreCopy && !self.has_pulled && !self.nics.is_empty()
    }

    /// Whether both hosts may share one conntrack table, as in a development cluster.
    pub(crate) fn may_share_table(&self) -> bool {
        let target = self.migration.target_addr.parse::<SocketAddr>();
        target.ok().is_none_or(|target| target.ip().is_loopback())
    }

    fn stage_in(&self, vms: &[VmDesired]) -> Stage {
        let id = &self.migration.id;
        let run = vms.iter().find(|vm| vmm_of(vm) == self.vmm);
        if run.and_then(pending).is_some_and(|migration| migration.id == *id) {
            return Stage::PreCopy;
        }
        let runs_here = run.is_some_and(|run| run.role() == VmRole::Run);
        if runs_here == self.source_addr.is_some() {
            Stage::Committed
        } else {
            Stage::Aborted
        }
    }
}

/// Creates hand-overs and advances their stages to match the desired state `vms`.
pub(crate) fn update(handovers: &mut Handovers, vms: &[VmDesired], nics_of: impl Fn(&VmmId) -> Vec<Nic>) {
    for vm in vms.iter().filter(|vm| vm.firewall.is_some()) {
        let Some(migration) = pending(vm) else { continue };
        let handover = handovers.entry(migration.id.clone()).or_insert_with(|| Handover {
            migration: migration.clone(),
            source_addr: (vm.role() == VmRole::Incoming).then(|| vm.source_addr.clone()),
            vmm: vmm_of(vm),
            nics: Vec::new(),
            stage: Stage::PreCopy,
            has_pulled: false,
        });
        handover.migration.clone_from(migration);
    }
    for handover in handovers
        .values_mut()
        .filter(|handover| handover.stage == Stage::PreCopy)
    {
        handover.stage = handover.stage_in(vms);
        // Refresh the source's address, because it changes when a network link is lost.
        let run = vms
            .iter()
            .find(|vm| vmm_of(vm) == handover.vmm && !vm.source_addr.is_empty());
        if let (Some(addr), Some(run)) = (&mut handover.source_addr, run) {
            addr.clone_from(&run.source_addr);
        }
        let nics = nics_of(&handover.vmm);
        if !nics.is_empty() {
            handover.nics = nics;
        }
    }
}

/// The VM's migration between two hosts, if that is neither committed nor aborted.
fn pending(vm: &VmDesired) -> Option<&Migration> {
    use MigrationPhase::{Aborted, Committed, Done, PostCopy};
    let migration = vm.migration.as_ref()?;
    let is_decided = matches!(migration.phase(), Committed | PostCopy | Done | Aborted);
    (!is_decided && migration.from != migration.to).then_some(migration)
}

fn vmm_of(vm: &VmDesired) -> VmmId {
    match (vm.role(), &vm.migration, vm.started_by_migration.as_str()) {
        (VmRole::Incoming, Some(migration), _) => VmmId::incoming(&vm.vm, vm.epoch, &migration.id),
        (_, _, "") => VmmId::start(&vm.vm, vm.epoch),
        (_, _, arrival) => VmmId::incoming(&vm.vm, vm.epoch, arrival),
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::MigrationPhase::{Aborted, Done, PostCopy, PreCopy};
    use drover_proto::v1::VmFirewall;

    use super::*;

    fn desired(role: VmRole, phase: MigrationPhase) -> VmDesired {
        VmDesired {
            vm: "web".into(),
            role: role.into(),
            firewall: Some(VmFirewall::default()),
            started_by_migration: if phase == Done { "m1".into() } else { String::new() },
            migration: Some(Migration {
                id: "m1".into(),
                from: "host1".into(),
                to: "host2".into(),
                phase: phase.into(),
                ..Migration::default()
            }),
            ..VmDesired::default()
        }
    }

    fn after(first: VmDesired, then: Option<VmDesired>) -> Option<Handover> {
        let mut handovers = Handovers::new();
        update(&mut handovers, &[first], |_| {
            vec![Nic::placeholder("lan", None, 1500)]
        });
        update(&mut handovers, then.as_slice(), |_| Vec::new());
        handovers.remove("m1")
    }

    #[test]
    fn handover_stage_follows_the_migration_on_source_and_target() {
        use VmRole::{Incoming, PostCopySource, Run};
        for (role, then, stage) in [
            (Run, Some(desired(Run, PreCopy)), Stage::PreCopy),
            (Run, Some(desired(Run, Aborted)), Stage::Aborted),
            (Run, Some(desired(PostCopySource, PostCopy)), Stage::Committed),
            (Run, None, Stage::Committed),
            (Incoming, Some(desired(Incoming, PreCopy)), Stage::PreCopy),
            (Incoming, Some(desired(Run, Done)), Stage::Committed),
            (Incoming, None, Stage::Aborted),
        ] {
            let handover = after(desired(role, PreCopy), then).unwrap();
            assert_eq!((handover.stage, handover.nics.len()), (stage, 1), "{role:?}");
        }
    }

    #[test]
    fn handover_is_skipped_for_unfiltered_local_or_finished_migrations() {
        let mut vms = [PreCopy, PreCopy, Done].map(|phase| desired(VmRole::Run, phase));
        vms[0].firewall = None;
        vms[1].migration.as_mut().unwrap().to = "host1".into();
        for vm in vms {
            assert!(after(vm, None).is_none());
        }
    }

    #[test]
    fn connections_are_offered_only_to_the_migration_target() {
        let source = desired(VmRole::Run, PreCopy);
        let committed = after(source.clone(), None).unwrap();
        assert!(committed.is_offered("web", "host2"));
        assert!(!committed.is_offered("web", "host3"));
        assert!(!committed.is_offered("db", "host2"));
        let aborted = after(source, Some(desired(VmRole::Run, Aborted))).unwrap();
        assert!(!aborted.is_offered("web", "host2"));
    }
}
