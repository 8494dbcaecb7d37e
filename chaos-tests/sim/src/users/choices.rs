//! What a command is about: mostly something for which the cluster will accept it. There are few names, so they are reused.

use drover_proto::v1::{
    Balloon, BootDevice, BootMode, CloudInit, CopyOptions, Host, Migration, MigrationPolicy,
    MigrationPolicyChange, PlacementRule, PlacementRuleKind, RestartPolicy, Snapshot, Vm, VmDisk, VmNic,
    VmSpec, VmState, Volume, WitnessChoice, WitnessMode,
};
use drover_state::State;
use drover_state::levels::{AUTOSTART, GUEST_AGENT, LARGE_VMS, MIGRATION_POLICIES, TEAM_STORAGE, VM_NOTES};

use crate::cluster::cluster;
use crate::host::ISO;
use crate::identities::TEAM_LABEL;
use crate::kernel::lock;
use crate::kernel::random::{self, chance, one_of};
use crate::pools;
use crate::shape::has_guest_features;

/// The state that a user looks at.
pub struct Choices<'a>(pub &'a State);

/// One of the items that fit; sometimes any.
fn one<T: Clone>(items: impl Iterator<Item = T>, fits: impl Fn(&T) -> bool) -> Option<T> {
    let any = chance(10);
    random::pick(&items.filter(|item| any || fits(item)).collect::<Vec<_>>()).cloned()
}

/// One of the names `{prefix}1` to `{prefix}{count}`.
pub fn name(prefix: &str, count: u64) -> String {
    format!("{prefix}{}", random::between(1, count))
}

fn unused_name(prefix: &str, count: u64, is_used: impl Fn(&str) -> bool) -> Option<String> {
    one((1..=count).map(|number| format!("{prefix}{number}")), |name| {
        !is_used(name)
    })
}

/// `value` in `percent` of 100 calls, else the default.
pub fn sometimes<T: Default>(percent: u64, value: T) -> T {
    if chance(percent) { value } else { T::default() }
}

/// The name of a host.
pub fn host_name() -> String {
    cluster().any_server().name.to_owned()
}

/// The name of a pool.
pub fn pool_name() -> String {
    pools::any_of(&host_name())
}

/// The label of one of two teams.
pub fn team_label() -> Vec<String> {
    vec![one_of([TEAM_LABEL, TEAM_LABEL, "team=b"]).to_owned()]
}

/// Options for a VM that is a copy; mostly none.
pub fn copy_options() -> Option<CopyOptions> {
    let options = CopyOptions {
        omit_labels: sometimes(20, vec!["team".to_owned()]),
        omit_all_labels: chance(40),
        link_down: chance(50),
    };
    chance(20).then_some(options)
}

/// A restart policy or the default, as in messages.
pub fn restart_policy() -> i32 {
    one_of([
        RestartPolicy::OnFailure,
        RestartPolicy::OnFailure,
        RestartPolicy::Unspecified,
        RestartPolicy::Never,
    ])
    .into()
}

/// A boot mode for a VM without a kernel, as in messages.
pub fn boot_mode() -> i32 {
    one_of([BootMode::Auto, BootMode::Auto, BootMode::Uefi, BootMode::Bios]).into()
}

/// A boot device other than the disks that the VM's firmware can use, as in messages.
pub fn boot_device(spec: &VmSpec) -> i32 {
    let has_network = spec.boot() == BootMode::Uefi && !spec.nics.is_empty();
    match has_network && chance(70) {
        true => BootDevice::Network.into(),
        false => BootDevice::Cdrom.into(),
    }
}

/// A migration policy that sets some of its fields.
pub fn migration_policy() -> MigrationPolicy {
    MigrationPolicy {
        max_downtime_ms: one_of([None, Some(100), Some(1_000)]),
        max_throttle_percent: one_of([None, Some(0), Some(60), Some(99)]),
        allow_postcopy: one_of([None, Some(false), Some(true)]),
        bandwidth_mib_s: one_of([None, Some(0), Some(1_000)]),
    }
}

/// A change that sets some fields of a migration policy, and resets some.
pub fn migration_policy_change() -> MigrationPolicyChange {
    MigrationPolicyChange {
        set: chance(70).then(migration_policy),
        reset_downtime: chance(50),
        reset_throttle: chance(50),
        reset_postcopy: chance(50),
        reset_bandwidth: chance(50),
    }
}

/// A choice of witnesses.
pub fn witness_choice() -> WitnessChoice {
    let mode = one_of([
        WitnessMode::Controllers,
        WitnessMode::Hosts,
        WitnessMode::Hosts,
        WitnessMode::Named,
        WitnessMode::None,
    ]);
    let count = if mode == WitnessMode::Named {
        one_of([1, 3, 3, 5])
    } else {
        0
    };
    let mut servers = cluster().servers.clone();
    let hosts = (0..count).filter_map(|_| random::take(&mut servers));
    WitnessChoice {
        mode: mode.into(),
        hosts: hosts.map(|server| server.name.to_owned()).collect(),
    }
}

/// A placement rule.
pub fn rule() -> PlacementRule {
    let (kind, name) = one_of([
        (PlacementRuleKind::Affinity, "together"),
        (PlacementRuleKind::AntiAffinity, "apart"),
        (PlacementRuleKind::HostLabel, "rack=a"),
    ]);
    PlacementRule {
        kind: kind.into(),
        name: name.to_owned(),
        preferred: chance(50),
    }
}

impl Choices<'_> {
    /// The specification of a VM.
    pub fn spec(&self, fits: impl Fn(&Vm) -> bool) -> Option<&VmSpec> {
        one(self.0.vms(), |vm| fits(vm))?.spec.as_ref()
    }

    /// The name of a VM.
    pub fn vm(&self, fits: impl Fn(&Vm) -> bool) -> Option<String> {
        self.spec(fits).map(|spec| spec.name.clone())
    }

    /// The name of a VM that runs.
    pub fn running_vm(&self) -> Option<String> {
        self.vm(|vm| vm.state() == VmState::Running)
    }

    /// A VM for a snapshot or a clone: mostly a running one.
    pub fn vm_to_copy(&self) -> Option<String> {
        match chance(30) {
            true => self.vm(|vm| !vm.desired_running),
            false => self.running_vm(),
        }
    }

    /// A name for a new VM.
    pub fn new_vm_name(&self) -> Option<String> {
        unused_name("vm", 8, |name| self.0.vm(name).is_some())
    }

    /// A new VM.
    pub fn new_vm(&self) -> Option<VmSpec> {
        let has_kernel = chance(70);
        let host_mib = lock(&cluster().any_server().host).memory_mib();
        let may_add_vcpus = has_guest_features() && self.0.feature_level() >= LARGE_VMS;
        // A group matters only with several members.
        let known_rules = self.spec(|vm| vm.spec.as_ref().is_some_and(|spec| !spec.rules.is_empty()));
        Some(VmSpec {
            name: self.new_vm_name()?,
            vcpus: one_of([1, 1, 2]),
            max_vcpus: if may_add_vcpus { one_of([0, 4, 6]) } else { 0 },
            guest_agent: has_guest_features() && self.0.feature_level() >= GUEST_AGENT && chance(70),
            memory_mib: one_of([128, 512, 512, host_mib * 3 / 8]),
            kernel: if has_kernel { "probe" } else { "" }.to_owned(),
            boot: if has_kernel { 0 } else { boot_mode() },
            cdrom: sometimes(if has_kernel { 5 } else { 70 }, ISO.to_owned()),
            restart: restart_policy(),
            autostart: self.0.feature_level() >= AUTOSTART && chance(40),
            migration_policy: (self.0.feature_level() >= MIGRATION_POLICIES && chance(25))
                .then(migration_policy),
            host: sometimes(15, host_name()),
            disks: sometimes(70, self.new_disk().into_iter().collect()),
            nics: sometimes(40, self.new_nic().into_iter().collect()),
            cloud_init: chance(if has_kernel { 10 } else { 40 }).then(CloudInit::default),
            seed_only_if_new: !has_kernel,
            rules: known_rules
                .filter(|_| chance(50))
                .map_or_else(|| sometimes(10, vec![rule()]), |spec| spec.rules.clone()),
            labels: sometimes(70, team_label()),
            note: sometimes(
                if self.0.feature_level() >= VM_NOTES { 20 } else { 0 },
                name("note\n", 3),
            ),
            balloon: sometimes(50, Balloon::On.into()),
            priority: one_of([0, 1, 2, 3]),
            ..VmSpec::default()
        })
    }

    /// A disk on a volume that no VM has, or that other VMs read.
    pub fn new_disk(&self) -> Option<VmDisk> {
        let disks = self.0.vms().flat_map(|vm| &vm.spec).flat_map(|spec| &spec.disks);
        let read: Vec<_> = disks.filter(|disk| disk.read_only).collect();
        let shared = random::pick(&read).filter(|_| chance(40));
        Some(VmDisk {
            read_only: shared.is_some() || chance(if pools::has_local() { 15 } else { 5 }),
            volume: match shared {
                Some(disk) => disk.volume.clone(),
                None => self.free_volume()?.name,
            },
            ..VmDisk::default()
        })
    }

    /// A NIC in a network.
    pub fn new_nic(&self) -> Option<VmNic> {
        Some(VmNic {
            network: self.network()?,
            ..VmNic::default()
        })
    }

    /// A volume.
    pub fn volume(&self, fits: impl Fn(&Volume) -> bool) -> Option<Volume> {
        one(self.0.volumes_with_users().into_iter(), fits)
    }

    /// A volume that no VM has.
    pub fn free_volume(&self) -> Option<Volume> {
        self.volume(|volume| volume.vms.is_empty())
    }

    /// A volume in a pool with which no VM runs, preferably one of a VM.
    pub fn idle_volume(&self) -> Option<Volume> {
        let is_idle = |volume: &Volume| {
            let mut vms = volume.vms.iter().filter_map(|name| self.0.vm(name));
            !volume.is_on_export() && !vms.any(drover_state::occupies)
        };
        let of_vm = self.volume(|volume| is_idle(volume) && !volume.vms.is_empty());
        of_vm.or_else(|| self.volume(is_idle))
    }

    /// A name for a new volume.
    pub fn new_volume_name(&self) -> Option<String> {
        unused_name("d", 5, |name| self.0.volume(name).is_some())
    }

    /// A new volume: empty, of an image, or on an export.
    pub fn new_volume(&self) -> Option<Volume> {
        let name = self.new_volume_name()?;
        let mut volume = Volume::default();
        match random::below(10) {
            0 => volume.image = "base".to_owned(),
            1 | 2 => volume.export = format!("nbd://10.0.9.1/{name}"),
            _ => volume.size_bytes = 64 << 20,
        }
        if !volume.is_on_export() {
            // Beside the pool "default", a local pool gets only the volumes that name it.
            let is_mixed = pools::has_local() && pools::all().any(|pool| pool == pools::DEFAULT);
            volume.pool = sometimes(if is_mixed { 90 } else { 15 }, pool_name());
        }
        if self.0.feature_level() >= TEAM_STORAGE {
            volume.kept_for = sometimes(30, team_label());
        }
        Some(Volume { name, ..volume })
    }

    /// The name of a network.
    pub fn network(&self) -> Option<String> {
        one(self.0.networks(), |_| true).map(|network| network.name.clone())
    }

    /// The name of a host.
    pub fn host(&self, fits: impl Fn(&Host) -> bool) -> Option<String> {
        Some(
            one(self.0.hosts(), |host| fits(host))?
                .spec
                .as_ref()?
                .name
                .clone(),
        )
    }

    /// A snapshot.
    pub fn snapshot(&self, fits: impl Fn(&Snapshot) -> bool) -> Option<&Snapshot> {
        one(self.0.snapshots(), |snapshot| fits(snapshot))
    }

    /// The id of a migration that has not ended.
    pub fn migration(&self, fits: impl Fn(&Migration) -> bool) -> Option<String> {
        one(self.0.active_migrations(), |migration| fits(migration)).map(|migration| migration.id.clone())
    }
}
