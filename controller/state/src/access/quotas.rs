//! Computes each team's quota usage, and checks whether a change exceeds a quota.
//!
//! | object | counts | for the labels of |
//! | --- | --- | --- |
//! | VM, in any state | vCPUs and memory | the VM |
//! | volume in a pool | its size | the VM that writes it, or else `Volume.kept_for` |
//! | snapshot, unless it has failed or is being deleted | memory and writable disks | its VM |
//!
//! Only users' commands are checked, so nothing else may raise the usage. That is why stopped VMs count, why UEFI variables
//! do not, and why a pending restore or resize counts with the larger of its two outcomes.
//!
//! Usage is derived, and never stored. A check reads only the changed rows, unless a limited resource has grown. Then it reads
//! the objects of that label.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{Quota, QuotaResources, Snapshot, Vm, VmDisk, VmSpec, Volume};

use crate::requests::labels::labels_of;
use crate::state::index::{By, VmBy};
use crate::state::{State, specs_of};
use crate::storage::snapshots::{is_usable, labels_of_snapshot, snapshot_spec, volume_for_run};

/// A resource that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    Vcpus,
    Memory,
    Storage,
}

impl Resource {
    pub(crate) const ALL: [Self; 3] = [Self::Vcpus, Self::Memory, Self::Storage];

    pub(crate) fn of(self, amounts: QuotaResources) -> u64 {
        match self {
            Self::Vcpus => amounts.vcpus,
            Self::Memory => amounts.memory_mib,
            Self::Storage => amounts.storage_mib,
        }
    }
}

/// A limit that a change exceeds. The amounts are numbers of vCPUs, or MiB.
pub(crate) struct Excess {
    pub(crate) label: String,
    pub(crate) resource: Resource,
    pub(crate) limit: u64,
    /// Usage before the change.
    pub(crate) used: u64,
    pub(crate) growth: u64,
}

impl State {
    /// The quotas whose labels pass the filter `wanted`, sorted by label, with their usage.
    pub fn quotas_with_usage(&self, wanted: impl Fn(&String) -> bool) -> Vec<Quota> {
        let quotas = self.quotas.values().filter(|quota| wanted(&quota.label));
        quotas.map(|quota| self.quota_with_usage(quota)).collect()
    }

    pub(crate) fn quota_with_usage(&self, quota: &Quota) -> Quota {
        Quota {
            used: Some(usage_of(self, &quota.label)),
            ..quota.clone()
        }
    }
}

/// The first quota limit that an increase in usage exceeds. `before` is the state from earlier in the same command.
pub(crate) fn find_excess(before: &State, after: &State) -> Option<Excess> {
    let mut changed = Objects {
        vms: after.vms.changed_keys().cloned().collect(),
        volumes: after.volumes.changed_keys().cloned().collect(),
        snapshots: after.snapshots.changed_keys().copied().collect(),
    };
    changed.add_storage_of_vms(before);
    changed.add_storage_of_vms(after);
    let earlier = changed.usage_by_label(before);
    for (label, now) in changed.usage_by_label(after) {
        let quota = after.quotas.get(label);
        let limits = quota.and_then(|quota| quota.limits).unwrap_or_default();
        let then = earlier.get(label).copied().unwrap_or_default();
        let mut total = None;
        for resource in Resource::ALL {
            let limit = resource.of(limits);
            let growth = resource.of(now).saturating_sub(resource.of(then));
            if limit == 0 || growth == 0 {
                continue;
            }
            let used = resource.of(*total.get_or_insert_with(|| usage_of(before, label)));
            if used.saturating_add(growth) > limit {
                return Some(Excess {
                    label: label.to_owned(),
                    resource,
                    limit,
                    used,
                    growth,
                });
            }
        }
    }
    None
}

/// The number of volumes that the team keeps, or that its VMs write.
pub(crate) fn volume_count(state: &State, label: &str) -> usize {
    objects_of(state, label).volumes.len()
}

fn usage_of(state: &State, label: &str) -> QuotaResources {
    let usage = objects_of(state, label).usage_by_label(state);
    usage.get(label).copied().unwrap_or_default()
}

fn objects_of(state: &State, label: &str) -> Objects {
    let vms = state.vms.tagged(VmBy::Label, label);
    let volumes = state.volumes.tagged(By::Label, label);
    let snapshots = state.snapshots.tagged(By::Label, label);
    let mut objects = Objects {
        vms: vms.keys().map(|(_, name)| name.clone()).collect(),
        volumes: volumes.keys().map(|(_, name)| name.clone()).collect(),
        snapshots: snapshots.keys().map(|(_, number)| *number).collect(),
    };
    objects.add_storage_of_vms(state);
    objects
}

/// Keys of the objects whose quota usage is summed. A key may refer to a missing object.
struct Objects {
    vms: BTreeSet<String>,
    volumes: BTreeSet<String>,
    snapshots: BTreeSet<u64>,
}

impl Objects {
    /// Adds the volumes and snapshots that can count for the labels of the VMs.
    fn add_storage_of_vms(&mut self, state: &State) {
        for name in &self.vms {
            let disks = state
                .vm(name)
                .into_iter()
                .flat_map(specs_of)
                .flat_map(|spec| &spec.disks);
            let written = disks.filter(|disk| !disk.read_only);
            self.volumes.extend(written.map(|disk| disk.volume.clone()));
            let snapshots = state.snapshots.tagged(By::Vm, name);
            self.snapshots.extend(snapshots.keys().map(|(_, number)| *number));
        }
    }

    fn usage_by_label<'a>(&self, state: &'a State) -> BTreeMap<&'a str, QuotaResources> {
        let vms = self
            .vms
            .iter()
            .filter_map(|name| state.vm(name).map(charge_for_vm));
        let volumes = (self.volumes.iter()).filter_map(|name| charge_for_volume(state, state.volume(name)?));
        let snapshots = (self.snapshots.iter())
            .filter_map(|number| charge_for_snapshot(state, state.snapshots.get(number)?));
        let mut sums: BTreeMap<&str, QuotaResources> = BTreeMap::new();
        for (labels, amounts) in vms.chain(volumes).chain(snapshots) {
            for label in labels {
                let sum = sums.entry(label.as_str()).or_default();
                sum.vcpus = sum.vcpus.saturating_add(amounts.vcpus);
                sum.memory_mib = sum.memory_mib.saturating_add(amounts.memory_mib);
                sum.storage_mib = sum.storage_mib.saturating_add(amounts.storage_mib);
            }
        }
        sums
    }
}

/// The labels to which an object is charged, and the resources that it uses.
type Charge<'a> = (&'a [String], QuotaResources);

fn charge_for_vm(vm: &Vm) -> Charge<'_> {
    let largest = |amount: fn(&VmSpec) -> u64| specs_of(vm).map(amount).max().unwrap_or(0);
    let amounts = QuotaResources {
        vcpus: largest(|spec| u64::from(spec.vcpus)),
        memory_mib: largest(|spec| spec.memory_mib),
        storage_mib: 0,
    };
    (labels_of(vm), amounts)
}

fn charge_for_volume<'a>(state: &'a State, volume: &'a Volume) -> Option<Charge<'a>> {
    if volume.is_on_export() {
        return None;
    }
    // Checking the first VM is enough, because a writable volume is attached to only one VM.
    let users = state.vms.tagged(VmBy::Volume, &volume.name);
    let user = users.keys().next().and_then(|(_, name)| state.vm(name));
    let writes = |disk: &&VmDisk| disk.volume == volume.name && !disk.read_only && disk.detach_revision == 0;
    let disk = user.and_then(|vm| specs_of(vm).flat_map(|spec| &spec.disks).find(writes));
    let bytes = volume
        .size_bytes
        .max(volume.growth.unwrap_or_default().size_bytes);
    match user.zip(disk) {
        None => Some((volume.kept_for.as_slice(), storage(bytes))),
        Some((_, disk)) if disk.uefi_variables => None,
        Some((vm, _)) => {
            let restored_bytes = volume_for_run(state, vm, &volume.name).map_or(0, |next| next.size_bytes);
            Some((labels_of(vm), storage(bytes.max(restored_bytes))))
        }
    }
}

fn charge_for_snapshot<'a>(state: &'a State, snapshot: &'a Snapshot) -> Option<Charge<'a>> {
    // One team's clone of a template must not use up the quota of the template's own team.
    if !is_usable(snapshot) || !snapshot.clone_team.is_empty() {
        return None;
    }
    let spec = snapshot_spec(snapshot);
    let disks = spec.disks.iter().zip(&snapshot.volumes);
    let copied = disks.filter(|(disk, _)| !disk.read_only && !disk.uefi_variables);
    let sizes = copied.map(|(_, volume)| volume.size_bytes);
    let bytes = sizes.fold(snapshot.memory_bytes(), u64::saturating_add);
    Some((labels_of_snapshot(state, snapshot), storage(bytes)))
}

const MIB: u64 = 1 << 20;

fn storage(bytes: u64) -> QuotaResources {
    QuotaResources {
        storage_mib: bytes.div_ceil(MIB),
        ..QuotaResources::default()
    }
}
