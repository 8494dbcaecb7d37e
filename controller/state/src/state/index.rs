//! The indexes of the state's tables. None is stored: decoding a state builds them again.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, OnceLock};

use drover_proto::Code;
use drover_proto::v1::{
    Host, Migration, Network, PlacementRuleKind, Snapshot, SnapshotPhase, Vm, VmSpec, VmState, Volume,
};

use crate::state::collections::{Map, Row, Tag};
use crate::state::rows::{
    awaits_removal, blackout_of, content_to_fill, host_of, is_ended, is_importing, migration_number,
    occupies, spec_bytes, spec_of, specs_of,
};

/// Index keys of the VMs table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum VmBy {
    /// The host of the VM's current or last run.
    Host,
    /// The host on which the VM is booting. Excludes restores.
    BootsOn,
    Volume,
    Network,
    /// The network of a plugged NIC, with its IP address as the sort number.
    Address,
    /// The network of a plugged NIC with declared addresses.
    Declares,
    /// The assigned and declared MACs of a plugged NIC.
    Mac,
    /// An affinity or anti-affinity group.
    Group,
    Label,
    Kernel,
    /// The VM's initrd or CD.
    Medium,
    /// The snapshot of the VM's pending restore.
    Restore,
    /// VMs with a pending disk-only restore.
    DiskRestore,
    /// VMs that have a last migration, sorted by that migration's number.
    LastMigration,
    Migrating,
    Starting,
    /// VMs that should be running but have no run.
    Waiting,
    /// VMs in the state `Unknown`.
    Lost,
    /// VMs that have failed, were restarted repeatedly or stop for a restart, whose VMM does not answer, or that have a
    /// device with a reason.
    Troubled,
    ShuttingDown,
    Uuid,
    /// VMs whose last crash has stored console output.
    CrashConsole,
}

/// Used capacity of a host: its VMs, and those that are migrating to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Guest memory, in MiB.
    pub memory_mib: u64,
    /// vCPUs.
    pub vcpus: u32,
    /// VMs on the host, without those that are still migrating to it.
    pub vms: u32,
}

impl Usage {
    pub(crate) fn add(&mut self, spec: &VmSpec) {
        self.memory_mib = self.memory_mib.saturating_add(spec.memory_mib);
        self.vcpus = self.vcpus.saturating_add(spec.vcpus);
    }
}

/// Totals over all VMs, excluding the capacity that migrations reserve.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct VmTotals {
    /// Used capacity, by host.
    pub(crate) usages: Map<String, Usage>,
    /// Number of NICs in use, by network and host.
    pub(crate) nics: Map<String, Map<String, u32>>,
    pub(crate) cloud_init_bytes: usize,
}

/// The resources that a run uses on its host.
#[derive(PartialEq)]
pub(crate) struct Footprint<'a> {
    host: &'a str,
    memory_mib: u64,
    vcpus: u32,
    networks: Vec<&'a String>,
}

pub(crate) fn footprint(vm: &Vm) -> Option<Footprint<'_>> {
    let spec = spec_of(vm);
    occupies(vm).then(|| Footprint {
        host: host_of(vm),
        memory_mib: spec.memory_mib,
        vcpus: spec.vcpus,
        networks: spec.nics.iter().map(|nic| &nic.network).collect(),
    })
}

impl VmTotals {
    /// Adds (`sign` 1) or subtracts (-1) a run. The sums wrap, so that sizes from a corrupt backup cannot panic.
    fn add(&mut self, run: Option<Footprint<'_>>, sign: i32) {
        let Some(run) = run else { return };
        self.usages.adjust(run.host.to_owned(), |usage| {
            let memory_mib = run.memory_mib.cast_signed().wrapping_mul(sign.into());
            usage.memory_mib = usage.memory_mib.wrapping_add_signed(memory_mib);
            usage.vcpus = usage
                .vcpus
                .wrapping_add_signed(run.vcpus.cast_signed().wrapping_mul(sign));
            usage.vms = usage.vms.wrapping_add_signed(sign);
        });
        for network in run.networks {
            self.nics.adjust(network.clone(), |hosts| {
                hosts.adjust(run.host.to_owned(), |nics| *nics = nics.wrapping_add_signed(sign));
            });
        }
    }
}

fn tag_if<By>(applies: bool, by: By, name: &str) -> Option<Tag<'_, By>> {
    applies.then_some((by, name, 0))
}

fn label_tags<By: Copy>(by: By, labels: &[String]) -> impl Iterator<Item = Tag<'_, By>> {
    labels.iter().map(move |label| (by, label.as_str(), 0))
}

fn is_troubled(vm: &Vm) -> bool {
    let mut devices = vm.devices.iter().flat_map(|devices| &devices.devices);
    vm.state() == VmState::Failed
        || (vm.state() == VmState::Stopping && vm.desired_running)
        || vm.restarts >= crate::limits::CRASH_LOOP_RESTARTS
        || (vm.reason.as_ref()).is_some_and(|why| why.code == Code::VmmUnresponsive.as_str())
        || devices.any(|device| device.reason.is_some())
}

impl Row for Vm {
    type By = VmBy;
    type Totals = VmTotals;

    fn tags(&self) -> Vec<Tag<'_, VmBy>> {
        let boots = self.state() == VmState::Starting && self.restore.is_none();
        let restores_disks = self.restore.as_ref().is_some_and(|restore| restore.disks_only);
        let own = [
            Some((VmBy::Host, host_of(self), 0)),
            Some((VmBy::Kernel, spec_of(self).kernel.as_str(), 0)),
            tag_if(!spec_of(self).uuid.is_empty(), VmBy::Uuid, &spec_of(self).uuid),
            tag_if(boots, VmBy::BootsOn, host_of(self)),
            self.restore
                .as_ref()
                .map(|restore| (VmBy::Restore, &*restore.snapshot, 0)),
            tag_if(restores_disks, VmBy::DiskRestore, ""),
            migration_number(&self.last_migration).map(|number| (VmBy::LastMigration, "", number)),
            tag_if(!self.migration.is_empty(), VmBy::Migrating, ""),
            tag_if(self.desired_running && !occupies(self), VmBy::Waiting, ""),
            tag_if(self.state() == VmState::Starting, VmBy::Starting, ""),
            tag_if(self.state() == VmState::Unknown, VmBy::Lost, ""),
            tag_if(is_troubled(self), VmBy::Troubled, ""),
            tag_if(self.shutdown != 0, VmBy::ShuttingDown, ""),
            tag_if(
                self.last_crash
                    .as_ref()
                    .is_some_and(|crash| !crash.console.is_empty()),
                VmBy::CrashConsole,
                "",
            ),
        ];
        let mut tags: Vec<_> = own.into_iter().flatten().collect();
        for image in [&spec_of(self).initrd, &spec_of(self).cdrom] {
            tags.extend(tag_if(!image.is_empty(), VmBy::Medium, image));
        }
        tags.extend(label_tags(VmBy::Label, &spec_of(self).labels));
        for rule in &spec_of(self).rules {
            tags.extend(tag_if(
                rule.kind() != PlacementRuleKind::HostLabel,
                VmBy::Group,
                &rule.name,
            ));
        }
        for spec in specs_of(self) {
            tags.extend(spec.disks.iter().map(|disk| (VmBy::Volume, &*disk.volume, 0)));
            tags.extend(spec.nics.iter().map(|nic| (VmBy::Network, &*nic.network, 0)));
            for nic in spec.nics.iter().filter(|nic| !nic.unplugged) {
                tags.push((VmBy::Mac, &nic.mac, 0));
                tags.extend(nic.macs.iter().map(|mac| (VmBy::Mac, mac.as_str(), 0)));
                tags.extend(tag_if(!nic.addresses.is_empty(), VmBy::Declares, &nic.network));
                let ip = nic.ip.parse::<Ipv4Addr>();
                tags.extend(ip.map(|ip| (VmBy::Address, &*nic.network, u64::from(ip.to_bits()))));
            }
        }
        tags
    }

    fn count(totals: &mut VmTotals, old: Option<&Self>, new: Option<&Self>) {
        totals.cloud_init_bytes += new.map(spec_of).map_or(0, spec_bytes);
        totals.cloud_init_bytes -= old.map(spec_of).map_or(0, spec_bytes);
        let (old, new) = (old.and_then(footprint), new.and_then(footprint));
        if old != new {
            totals.add(old, -1);
            totals.add(new, 1);
        }
    }
}

/// Index keys of the host, volume, network, snapshot and migration tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum By {
    /// Pending work: hosts with a drain, volumes to fill, and snapshots to remove.
    Task,
    /// A network's gateway host; source and target of a migration that has not ended.
    Host,
    /// The name of a snapshot's VM; a VM to which a network forwards a port.
    Vm,
    /// Isolated networks.
    Isolated,
    FloatingAddress,
    /// Volumes on NBD exports.
    Export,
    /// Snapshots that are being moved.
    Moving,
    /// The current pool of a volume or snapshot, and the target pool of its move.
    Pool,
    /// A team label in a volume's `kept_for`, or a VM label stored in a snapshot.
    Label,
    /// A volume's stored name, if it differs from the volume's name.
    StoredName,
    /// Migrations that have a receipt.
    Receipt,
}

/// Cached values derived from all hosts. Each is recomputed on first use after a host has changed.
#[derive(Debug, Default)]
pub(crate) struct HostFacts {
    pub(crate) device_model: OnceLock<u32>,
    /// The name of one host for each set of CPU features.
    pub(crate) cpu_kinds: OnceLock<Vec<String>>,
    /// The TSC rates of the hosts without TSC scaling, for each CPU vendor.
    pub(crate) unscaled_rates: OnceLock<BTreeMap<Option<String>, crate::vms::run_cpu::UnscaledRates>>,
    pub(crate) addresses: OnceLock<BTreeMap<Ipv4Addr, String>>,
    /// The only host of each pool; `None` if it has several.
    pub(crate) pool_hosts: OnceLock<BTreeMap<String, Option<String>>>,
    /// The largest file that any host can create in each pool with a limit, in bytes.
    pub(crate) pool_limits: OnceLock<BTreeMap<String, u64>>,
}

/// Caches are ignored when states are compared.
impl PartialEq for HostFacts {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Row for Host {
    type By = By;
    type Totals = Arc<HostFacts>;

    fn tags(&self) -> Vec<Tag<'_, By>> {
        Vec::from_iter(tag_if(self.drain.is_some(), By::Task, ""))
    }

    fn count(facts: &mut Arc<HostFacts>, old: Option<&Self>, new: Option<&Self>) {
        if old != new {
            *facts = Arc::default();
        }
    }
}

/// The [`By::Task`] index key for volumes with a pending resize.
pub(crate) const GROWTH_TASK: &str = "growth";

/// The [`By::Task`] index key for snapshots that are valid only while their volumes stay unchanged.
pub(crate) const READS_VOLUMES_TASK: &str = "volumes";

/// Pending use of a pool that its reported free space does not reflect yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PoolLoad {
    /// Size of the volumes that are being imported or moved into the pool, in bytes.
    pub(crate) incoming_bytes: u64,
    /// Number of volumes that wait in the pool for their first VM.
    pub(crate) unused_volumes: u32,
}

/// Adds (`sign` 1) or subtracts (-1) a volume's load. The sums wrap, like those of [`VmTotals`].
fn add_load(loads: &mut Map<String, PoolLoad>, volume: &Volume, sign: i32) {
    let moves_to = volume.moving.as_ref().map(|moving| &moving.pool);
    if let Some(pool) = moves_to.or(is_importing(volume).then_some(&volume.pool)) {
        let bytes = volume.size_bytes.cast_signed().wrapping_mul(sign.into());
        loads.adjust(pool.clone(), |load| {
            load.incoming_bytes = load.incoming_bytes.wrapping_add_signed(bytes);
        });
    }
    if !volume.initialized && !volume.unplaced {
        loads.adjust(volume.pool.clone(), |load| {
            load.unused_volumes = load.unused_volumes.wrapping_add_signed(sign);
        });
    }
}

impl Row for Volume {
    type By = By;
    /// Pending load, by pool.
    type Totals = Map<String, PoolLoad>;

    fn count(loads: &mut Self::Totals, old: Option<&Self>, new: Option<&Self>) {
        for (volume, sign) in [(old, -1), (new, 1)] {
            if let Some(volume) = volume {
                add_load(loads, volume, sign);
            }
        }
    }

    fn tags(&self) -> Vec<Tag<'_, By>> {
        let mut tags = Vec::from_iter(tag_if(content_to_fill(self).is_some(), By::Task, ""));
        tags.extend(tag_if(self.is_on_export(), By::Export, ""));
        tags.extend(tag_if(self.growth.is_some(), By::Task, GROWTH_TASK));
        tags.extend(tag_if(
            !self.stored_name.is_empty(),
            By::StoredName,
            &self.stored_name,
        ));
        tags.push((By::Pool, self.pool.as_str(), 0));
        tags.extend(self.moving.iter().map(|to| (By::Pool, to.pool.as_str(), 0)));
        tags.extend(label_tags(By::Label, &self.kept_for));
        tags
    }
}

impl Row for Network {
    type By = By;
    type Totals = ();

    fn tags(&self) -> Vec<Tag<'_, By>> {
        let mut tags = vec![(By::Host, self.gateway_host.as_str(), 0)];
        tags.extend(tag_if(self.isolate, By::Isolated, ""));
        tags.extend(tag_if(
            !self.floating_address.is_empty(),
            By::FloatingAddress,
            &self.floating_address,
        ));
        tags.extend(
            self.forwards
                .iter()
                .map(|forward| (By::Vm, forward.vm.as_str(), 0)),
        );
        tags
    }
}

impl Row for Migration {
    type By = By;
    /// The numbers of the migrations with a measured blackout, by source and target.
    type Totals = Map<(String, String), Map<u64, ()>>;

    fn tags(&self) -> Vec<Tag<'_, By>> {
        let hosts = [&self.from, &self.to].into_iter();
        hosts
            .filter_map(|host| tag_if(!is_ended(self), By::Host, host))
            .chain(tag_if(self.receipt.is_some(), By::Receipt, ""))
            .collect()
    }

    fn count(routes: &mut Self::Totals, old: Option<&Self>, new: Option<&Self>) {
        let [old, new] = [old, new].map(|row| {
            let row = row.filter(|row| blackout_of(row).is_some())?;
            Some(((row.from.clone(), row.to.clone()), migration_number(&row.id)?))
        });
        if let Some((route, number)) = old {
            routes.adjust(route, |numbers| {
                numbers.remove(&number);
            });
        }
        if let Some((route, number)) = new {
            routes.adjust(route, |numbers| numbers.insert(number, ()));
        }
    }
}

impl Row for Snapshot {
    type By = By;
    /// Bytes of cloud-init data.
    type Totals = usize;

    fn tags(&self) -> Vec<Tag<'_, By>> {
        let mut tags = vec![(By::Vm, &*self.vm, 0)];
        tags.extend(
            self.spec
                .iter()
                .flat_map(|spec| label_tags(By::Label, &spec.labels)),
        );
        tags.extend(tag_if(awaits_removal(self), By::Task, ""));
        tags.extend(tag_if(self.moving.is_some(), By::Moving, ""));
        let reads_volumes = match self.phase() {
            SnapshotPhase::Creating => self.of_stopped_vm,
            SnapshotPhase::Ready => self.linked,
            _ => false,
        };
        tags.extend(tag_if(reads_volumes, By::Task, READS_VOLUMES_TASK));
        tags.push((By::Pool, self.pool.as_str(), 0));
        tags.extend(self.moving.iter().map(|to| (By::Pool, to.pool.as_str(), 0)));
        tags
    }

    fn count(bytes: &mut usize, old: Option<&Self>, new: Option<&Self>) {
        let [old, new] = [old, new].map(|row| row.and_then(|row| row.spec.as_ref()).map_or(0, spec_bytes));
        *bytes = *bytes + new - old;
    }
}

/// A row of the removals table: the name of the pool that holds the data to remove.
impl Row for String {
    type By = ();
    /// Number of pending removals, by pool.
    type Totals = Map<String, usize>;

    fn tags(&self) -> Vec<Tag<'_, ()>> {
        vec![((), self, 0)]
    }

    fn count(pools: &mut Self::Totals, old: Option<&Self>, new: Option<&Self>) {
        if let Some(pool) = old {
            pools.adjust(pool.clone(), |count| *count -= 1);
        }
        if let Some(pool) = new {
            pools.adjust(pool.clone(), |count| *count += 1);
        }
    }
}
