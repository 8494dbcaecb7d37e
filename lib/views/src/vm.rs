//! The JSON of a VM. `vm_text` has the lines that `ctl` prints.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::boot::{BootDevice, BootMode};
use crate::crash::CrashView;
use crate::enums::view_enum;
use crate::failover::FailoverObstacleView;
use crate::guest::GuestView;
use crate::io_limits::IoLimitsView;
use crate::migration_policy::MigrationPolicyView;
use crate::placement::PlacementRuleView;
use crate::port_forward::VmForwardView;
use crate::reason::ReasonView;
use crate::status::{StatusTone, StatusView};
use crate::upgrade::VmmView;
use crate::wire::some;

/// A virtual machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct VmView {
    /// Name of the VM.
    pub name: String,
    /// UUID of the VM, which unlike its name is never reused; null until all controllers support UUIDs.
    pub uuid: Option<String>,
    /// Current state of the VM.
    pub state: VmState,
    /// What the VM is doing, and what it waits for.
    pub status: StatusView,
    /// Host and run epoch of the current or last run.
    pub placement: PlacementView,
    /// Name of the host to which the stopped VM was moved, and which its next start prefers; null if there is none.
    pub next_host: Option<String>,
    /// Whether the VM should run: true after a start, false after a stop.
    pub wanted_running: bool,
    /// Reason for the current state, such as why the VM is pending or failed; null if there is none.
    pub reason: Option<ReasonView>,
    /// VMM that runs the VM; null if the VM is neither running nor paused, or the VMM is not reported.
    pub vmm: Option<VmmView>,
    /// Whether the VMM installed on the host differs from the running one; null if either is unknown. Computed only
    /// when a single VM is shown.
    pub upgrade_due: Option<bool>,
    /// Status of the memory balloon; null if the VM is neither running nor paused, or has no balloon.
    pub memory: Option<MemoryView>,
    /// Reason why the drive of a running VM has not taken the CD in `spec.cdrom`; null if there is no problem.
    pub cdrom_problem: Option<ReasonView>,
    /// Whether the VM has I/O limits that its VMM, or the agent of its host, is too old to enforce.
    pub io_limits_ignored: bool,
    /// ID of the migration in progress; null if there is none.
    pub migration: Option<String>,
    /// ID of the snapshot that is being taken; null if there is none.
    pub snapshot: Option<String>,
    /// ID of the snapshot from which the next run starts; null if no restore is pending.
    pub restoring: Option<String>,
    /// ID of the backup that is replacing the disks of the VM; null if there is none.
    pub restoring_backup: Option<String>,
    /// ID of the operation that the request has started, or else of the restore in progress; null if there is none.
    pub operation: Option<String>,
    /// ID of the latest migration, in progress or ended; null if there was none.
    pub last_migration: Option<String>,
    /// Configuration of the VM.
    pub spec: SpecView,
    /// Number of automatic restarts in a row. A start by a user resets it, as does a failure after ten minutes of
    /// running.
    pub restarts: u32,
    /// Whether the VM runs without a lease. It then keeps running when its host loses the controllers, and cannot start
    /// elsewhere until the host has answered or is confirmed to be off.
    pub without_lease: bool,
    /// Reason why the VM restarts only on its own host, and needs no lease; null if it is highly available, or is never
    /// restarted.
    pub own_host_only: Option<FailoverObstacleView>,
    /// Descriptions of the placement rules that the VM's host violates. Computed only when a single VM is shown.
    pub broken_rules: Vec<String>,
    /// Port forwards to the VM, sorted by network and port. Computed only when a single VM is shown.
    pub forwards: Vec<VmForwardView>,
    /// Reason why no other host could start this VM; null if one could, or if the VM has the restart policy
    /// `never`. Computed only when a single VM is shown.
    pub no_failover: Option<ReasonView>,
    /// Latest panic or hang of the guest; null if none is known.
    pub last_crash: Option<CrashView>,
    /// Report of the guest agent; null if the VM does not run, `spec.guest_agent` is false, or the host does not answer.
    /// Fetched only when a single VM is shown.
    pub guest: Option<GuestView>,
    /// Whether the VM is being deleted.
    pub deleting: bool,
    /// Objects that remain after the deletion of the VM; null except in the answer to a deletion, and until all
    /// controllers support UUIDs.
    pub left_behind: Option<LeftBehindView>,
    /// ID of the VM's entry in the trash; null except in the answer to a deletion that has created one.
    pub trash_entry: Option<String>,
    /// Whether a restart that a user requested waits for the current run to end.
    pub restarting: bool,
    /// Time of creation, in Unix milliseconds.
    pub created_ms: u64,
    /// Time of the last start, in Unix milliseconds; null if the VM was never started.
    pub started_ms: Option<u64>,
    /// Reason why a failover started the VM on its current host; null after other starts, and after a migration.
    pub started_because: Option<String>,
    /// Time of the next automatic restart of a failed VM, in Unix milliseconds; null if none is scheduled.
    pub next_start_ms: Option<u64>,
    /// Time of the last change of the VM's state or configuration, in Unix milliseconds.
    pub changed_ms: u64,
    /// CPU features that the guest sees in addition to its CPU profile, because all hosts had them when it booted.
    pub optional_cpu_features: Vec<String>,
}

view_enum! {
    /// State of a VM.
    VmState from VmState {
        /// The VM does not run.
        Stopped = "stopped",
        /// The VM should run and waits for a suitable host.
        Pending = "pending",
        /// The VM is placed, and its host has not reported it running yet.
        Starting = "starting",
        /// The guest runs.
        Running = "running",
        /// The vCPUs are stopped, for example because the lease of the host has expired.
        Paused = "paused",
        /// The VM should stop, and its host has not reported it stopped yet.
        Stopping = "stopping",
        /// The VM could not start, or ended unexpectedly.
        Failed = "failed",
        /// The host of the VM is down.
        Unknown = "unknown",
        /// A value that this version does not know.
        Unspecified = "unspecified",
    }
}

impl VmState {
    /// Seriousness of the state alone.
    pub fn tone(self) -> StatusTone {
        match self {
            Self::Running => StatusTone::Good,
            Self::Stopped => StatusTone::Off,
            Self::Starting | Self::Stopping => StatusTone::Busy,
            Self::Pending | Self::Paused | Self::Unspecified => StatusTone::Warn,
            Self::Failed | Self::Unknown => StatusTone::Bad,
        }
    }
}

/// The host and run epoch of a VM's current or last run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PlacementView {
    /// Name of the host; null if the VM was never placed.
    pub host: Option<String>,
    /// Run epoch, which increases with each start and hand-over; 0 if no VM of this name was ever started.
    pub epoch: u64,
}

/// The objects that remain after a VM is deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct LeftBehindView {
    /// Names of the VM's volumes, sorted.
    pub volumes: Vec<String>,
    /// IDs of the VM's snapshots, oldest first.
    pub snapshots: Vec<String>,
}

impl From<v1::LeftBehind> for LeftBehindView {
    fn from(v1::LeftBehind { volumes, snapshots }: v1::LeftBehind) -> Self {
        Self { volumes, snapshots }
    }
}

/// The configuration of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct SpecView {
    /// Number of vCPUs.
    pub vcpus: u32,
    /// Number of vCPUs up to which `vcpus` can be raised while the VM runs; null if it cannot be raised.
    pub max_vcpus: Option<u32>,
    /// Memory size, in MiB.
    pub memory_mib: u64,
    /// Boot mode.
    pub boot: BootMode,
    /// Devices that the firmware tries, in this order. A direct boot ignores it.
    pub boot_order: Vec<BootDevice>,
    /// Device that the firmware tries first at the next boot only; null if there is none.
    pub boot_once: Option<BootDevice>,
    /// Volume of the disk that the next boot tries first; null if the VM has a kernel image or no disk.
    pub boot_disk: Option<String>,
    /// Whether the VM has a CD-ROM drive: it has firmware, or was given a CD while it was stopped.
    pub cd_drive: bool,
    /// Name of the ISO image in the CD-ROM drive; null if there is none.
    pub cdrom: Option<String>,
    /// Name of the volume that stores the UEFI variables, which is deleted with the VM; null if there is none.
    pub uefi_variables: Option<String>,
    /// Name of the kernel image; null if the VM boots from its first disk.
    pub kernel: Option<String>,
    /// Name of the initrd image; null if there is none, or the VM boots from its disk.
    pub initrd: Option<String>,
    /// Kernel command line. If the VM boots from its disk, this is appended to the command line configured there.
    pub cmdline: String,
    /// CPU profile, which selects the CPU features that the guest sees: `cluster`, `baseline`, `x86-64-v2`, `x86-64-v3`
    /// or `host`.
    pub cpu_profile: String,
    /// Restart policy.
    pub restart: RestartPolicy,
    /// Priority for placement when capacity is short.
    pub priority: Priority,
    /// Whether the VM starts again if it was running when its host lost power or rebooted, whatever `restart` is.
    pub autostart: bool,
    /// Migration policy of the VM, without the fields that it inherits from the cluster.
    pub migration_policy: MigrationPolicyView,
    /// Name of the only host on which the VM starts; null if placement chooses the host.
    pub host: Option<String>,
    /// The rules of `placement_rules` as text, such as `together web`, `apart db (preferred)` or `on rack=a`.
    pub rules: Vec<String>,
    /// Placement rules of the VM.
    pub placement_rules: Vec<PlacementRuleView>,
    /// Labels of the VM, such as `team=web`, sorted by key. Roles can be limited to the VMs with a label.
    pub labels: Vec<String>,
    /// Free text for people, which may have several lines; null if there is none.
    pub note: Option<String>,
    /// Whether the cluster refuses to delete the VM, and to replace or abandon the data of its writable disks.
    pub protected: bool,
    /// Disks of the VM, in boot order.
    pub disks: Vec<DiskView>,
    /// NICs of the VM, in the order of their slots.
    pub nics: Vec<NicView>,
    /// Limits that apply to each disk; null if there are none.
    pub disk_limits: Option<IoLimitsView>,
    /// Limits that apply to each NIC; null if there are none.
    pub nic_limits: Option<IoLimitsView>,
    /// Whether the VM has a memory balloon, through which the guest can be asked to release memory.
    pub balloon: bool,
    /// Memory that the guest should keep, in MiB. It equals `memory_mib` unless a lower balloon target is set.
    pub memory_target_mib: u64,
    /// Whether the VM has a virtio console in addition to the serial port.
    pub virtio_console: bool,
    /// Whether the VM has a vsock device, through which users can connect to ports of the guest.
    pub vsock: bool,
    /// Whether the VM has a port for qemu-guest-agent.
    pub guest_agent: bool,
    /// Whether the VM has a random number device.
    pub rng: bool,
    /// Configuration for cloud-init; null if the VM has no seed disk.
    pub cloud_init: Option<CloudView>,
}

impl From<v1::VmSpec> for SpecView {
    fn from(spec: v1::VmSpec) -> Self {
        let (restart, priority, balloon) = (spec.restart(), spec.priority(), spec.balloon());
        let (boot, boot_once, boot_order) = (spec.boot(), spec.boot_once(), spec.boot_devices());
        let uefi_variables = spec.variables_volume().map(str::to_owned);
        let boot_disk = spec.boot_disk().map(|disk| disk.volume.clone());
        let disks = spec.guest_disks().cloned().map(DiskView::from).collect();
        let v1::VmSpec {
            name: _,
            uuid: _,
            vcpus,
            max_vcpus,
            memory_mib,
            kernel,
            initrd,
            cmdline,
            cpu_profile,
            restart: _,
            priority: _,
            autostart,
            migration_policy,
            host,
            rules,
            labels,
            note,
            protected,
            disks: _,
            nics,
            disk_limits,
            nic_limits,
            devices_revision: _,
            balloon: _,
            memory_target_mib,
            memory_revision: _,
            virtio_console,
            vsock,
            guest_agent,
            rng,
            cloud_init,
            cloud_init_revision: _,
            cloud_init_instance: _,
            seed_only_if_new: _,
            boot: _,
            boot_order: _,
            boot_once: _,
            cd_drive,
            cdrom,
            cdrom_revision: _,
            cdrom_url: _,
        } = spec;
        let rules: Vec<_> = rules.into_iter().map(PlacementRuleView::from).collect();
        Self {
            vcpus,
            max_vcpus: some(max_vcpus),
            memory_mib,
            boot: boot.into(),
            boot_order: boot_order
                .into_iter()
                .filter_map(BootDevice::from_proto)
                .collect(),
            boot_once: BootDevice::from_proto(boot_once),
            boot_disk,
            cd_drive,
            cdrom: some(cdrom),
            uefi_variables,
            kernel: some(kernel),
            initrd: some(initrd),
            cmdline,
            cpu_profile: some(cpu_profile).unwrap_or_else(|| "baseline".to_owned()),
            restart: restart.into(),
            priority: priority.into(),
            autostart,
            migration_policy: migration_policy.unwrap_or_default().into(),
            host: some(host),
            rules: rules.iter().map(ToString::to_string).collect(),
            placement_rules: rules,
            labels,
            note: some(note),
            protected,
            disks,
            nics: nics.into_iter().map(NicView::from).collect(),
            disk_limits: IoLimitsView::from_proto(disk_limits),
            nic_limits: IoLimitsView::from_proto(nic_limits),
            balloon: balloon == v1::Balloon::On,
            memory_target_mib: some(memory_target_mib).unwrap_or(memory_mib),
            virtio_console,
            vsock,
            guest_agent,
            rng,
            cloud_init: cloud_init.map(CloudView::from),
        }
    }
}

view_enum! {
    /// Action of the cluster when a VM fails or its host is lost.
    RestartPolicy from RestartPolicy {
        /// Do not restart the VM.
        Never | Unspecified = "never",
        /// Restart the VM on any suitable host.
        OnFailure = "on-failure",
        /// Like `on-failure`, but restart the VM only on its own host while it writes to an NBD export, or while the loss of
        /// one controller's machine would pause it.
        Auto = "auto",
    }
}

view_enum! {
    /// Order in which VMs that wait for capacity are placed.
    Priority from VmPriority {
        /// After all other VMs.
        Low = "low",
        /// The default.
        Normal | Unspecified = "normal",
        /// Before all other VMs.
        High = "high",
    }
}

/// The balloon status of a running VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct MemoryView {
    /// Memory that the guest was asked to keep, in MiB.
    pub target_mib: u64,
    /// Memory reported by the guest, in MiB. Meaningful only if `driver` is true.
    pub actual_mib: u64,
    /// Whether the guest has a balloon driver.
    pub driver: bool,
}

impl From<v1::VmMemory> for MemoryView {
    fn from(memory: v1::VmMemory) -> Self {
        Self {
            target_mib: memory.target_mib,
            actual_mib: memory.actual_mib,
            driver: memory.driver,
        }
    }
}

/// The cloud-init configuration of a VM, without the user data, which may contain secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct CloudView {
    /// Size of the user data, in bytes.
    pub user_data_bytes: u32,
    /// Host name of the guest; null if it is the name of the VM.
    pub hostname: Option<String>,
    /// Public SSH keys that may log in to the guest.
    pub ssh_keys: Vec<String>,
    /// Whether a custom network configuration replaces the generated one.
    pub own_network_config: bool,
}

impl From<v1::CloudInit> for CloudView {
    fn from(cloud: v1::CloudInit) -> Self {
        Self {
            user_data_bytes: cloud.user_data_bytes,
            hostname: some(cloud.hostname),
            ssh_keys: cloud.ssh_keys,
            own_network_config: !cloud.network_config.is_empty(),
        }
    }
}

/// A NIC of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct NicView {
    /// Name of the network.
    pub network: String,
    /// MAC address; null only if none has been assigned.
    pub mac: Option<String>,
    /// IPv4 address assigned to the NIC; null if the network has no subnet.
    pub ip: Option<String>,
    /// IP addresses that the guest was observed to use; empty if the VM is neither running nor paused.
    pub seen: Vec<String>,
    /// Reason why the running guest may be offline on this NIC, with a remedy; null if there is no known problem.
    pub problem: Option<String>,
    /// Whether the NIC is disconnected. A clone keeps the NICs of its original in this state until the guest releases
    /// them.
    pub unplugged: bool,
    /// Whether the guest was asked to release the NIC, and still has it.
    pub detaching: bool,
    /// Whether the link was set down, as if the cable were pulled.
    pub link_down: bool,
    /// Further IP addresses and CIDRs that the guest may send from.
    pub addresses: Vec<String>,
    /// Further MAC addresses that the guest may send from.
    pub macs: Vec<String>,
    /// VLANs that the guest may use, such as `10` or `20-29`; empty if the network decides.
    pub vlans: Vec<String>,
    /// Limits of this NIC, which apply in addition to the VM's `nic_limits`; null if there are none.
    pub limits: Option<IoLimitsView>,
}

impl From<v1::VmNic> for NicView {
    fn from(nic: v1::VmNic) -> Self {
        Self {
            network: nic.network,
            mac: some(nic.mac),
            ip: some(nic.ip),
            seen: Vec::new(),
            problem: None,
            unplugged: nic.unplugged,
            detaching: nic.detach_revision > 0,
            link_down: nic.link_down,
            addresses: nic.addresses,
            macs: nic.macs,
            vlans: nic.vlans,
            limits: IoLimitsView::from_proto(nic.limits),
        }
    }
}

/// A disk of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DiskView {
    /// Name of the volume.
    pub volume: String,
    /// Whether the disk is read-only for the guest.
    pub read_only: bool,
    /// Serial number that the guest sees; null if it is the beginning of the volume's name.
    pub serial: Option<String>,
    /// Reason why the disk could not be attached or resized, or why the guest waits for it; null if there is no
    /// problem.
    pub error: Option<String>,
    /// Old name of `error`, with the same value.
    pub trouble: Option<String>,
    /// Limits of this disk, which apply in addition to the VM's `disk_limits`; null if there are none.
    pub limits: Option<IoLimitsView>,
    /// How requests reach the storage: `io_uring`, `nbd`, or `threads` with the reason; null if no VMM reports it.
    pub io_path: Option<String>,
    /// Whether the guest was asked to release the disk, and still has it. Attaching the disk again withdraws the request.
    pub detaching: bool,
}

impl From<v1::VmDisk> for DiskView {
    fn from(disk: v1::VmDisk) -> Self {
        Self {
            volume: disk.volume,
            read_only: disk.read_only,
            serial: some(disk.serial),
            error: None,
            trouble: None,
            limits: IoLimitsView::from_proto(disk.limits),
            io_path: None,
            detaching: disk.detach_revision > 0,
        }
    }
}

/// The word for a VM's state.
pub fn vm_state_word(state: v1::VmState) -> &'static str {
    VmState::from(state).as_str()
}

impl From<v1::Vm> for VmView {
    fn from(vm: v1::Vm) -> Self {
        let state = VmState::from(vm.state());
        let runs = matches!(state, VmState::Running | VmState::Paused);
        let mut awaited = vm.pending_addresses.clone();
        awaited.retain(|ip| vm.awaits_address(ip));
        let status = match vm.status {
            Some(status) => StatusView::from(status),
            None => StatusView::plain(state.as_str(), state.tone(), &[&vm.reason]),
        };
        let (spec, devices) = (vm.spec.unwrap_or_default(), vm.devices.filter(|_| runs));
        let io_limits_ignored = devices
            .as_ref()
            .is_some_and(|devices| !devices.enforces_io_limits)
            && spec.io_limits().any(|limits| limits.is_limited());
        let devices = devices.unwrap_or_default();
        let (name, uuid) = (spec.name.clone(), some(spec.uuid.clone()));
        let mut spec = SpecView::from(spec);
        for device in devices.devices {
            if let Some(disk) = spec.disks.iter_mut().find(|disk| disk.volume == device.volume) {
                disk.error = device.reason.map(|reason| reason.message);
                disk.trouble.clone_from(&disk.error);
                disk.io_path = some(device.io_path);
            }
            let mac = Some(device.mac);
            if let Some(nic) = spec.nics.iter_mut().find(|nic| nic.mac == mac) {
                nic.seen = device.addresses;
            }
        }
        for nic in &mut spec.nics {
            nic.problem = nic.ip.as_ref().filter(|ip| awaited.contains(ip)).map(|ip| {
                format!("the guest has not used its new address {ip} yet, and may be offline; renew its DHCP lease, or change its static address")
            });
        }
        let placement = vm.placement.unwrap_or_default();
        Self {
            name,
            uuid,
            state,
            status,
            placement: PlacementView {
                host: some(placement.host),
                epoch: placement.epoch,
            },
            next_host: some(vm.next_host).filter(|host| spec.host.as_ref().is_none_or(|pin| pin == host)),
            wanted_running: vm.desired_running,
            reason: ReasonView::from_proto(vm.reason),
            vmm: vm.vmm.filter(|_| runs).map(VmmView::from),
            upgrade_due: None,
            memory: devices.memory.map(MemoryView::from),
            cdrom_problem: ReasonView::from_proto(devices.cdrom_problem),
            io_limits_ignored,
            migration: some(vm.migration),
            snapshot: some(vm.snapshot),
            restoring: vm.restore.and_then(|restore| some(restore.snapshot)),
            restoring_backup: some(vm.restoring_backup),
            operation: some(vm.operation),
            last_migration: some(vm.last_migration),
            spec,
            restarts: vm.restarts,
            without_lease: vm.without_lease,
            own_host_only: some(vm.own_host_only).map(FailoverObstacleView::from_number),
            broken_rules: vm.broken_rules,
            forwards: vm.forwards.into_iter().map(VmForwardView::from).collect(),
            no_failover: ReasonView::from_proto(vm.no_failover),
            last_crash: vm.last_crash.as_ref().map(CrashView::from),
            guest: None,
            deleting: vm.deleting,
            left_behind: vm.left_behind.map(LeftBehindView::from),
            trash_entry: some(vm.trash_entry),
            restarting: vm.restarting,
            created_ms: vm.created_ms,
            started_ms: some(vm.started_ms),
            started_because: some(vm.started_because),
            next_start_ms: some(vm.next_start_ms),
            changed_ms: vm.changed_ms,
            optional_cpu_features: vm.optional_cpu_features,
        }
    }
}

impl VmView {
    /// Sets [`Self::upgrade_due`] from the VMM that is installed on the host.
    pub fn compare(&mut self, installed: Option<v1::VmmBuild>) {
        let installed = installed.map(VmmView::from);
        self.upgrade_due = self
            .vmm
            .as_ref()
            .zip(installed)
            .map(|(runs, installed)| *runs != installed);
    }

    /// Whether it is worth asking its host for [`Self::guest`].
    pub fn may_have_guest_report(&self) -> bool {
        self.spec.guest_agent && self.state == VmState::Running
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn running() -> v1::Vm {
        v1::Vm {
            spec: Some(v1::VmSpec {
                name: "vm1".to_owned(),
                vcpus: 2,
                memory_mib: 256,
                kernel: "probe".to_owned(),
                ..Default::default()
            }),
            state: v1::VmState::Running.into(),
            placement: Some(v1::Placement {
                host: "host1".to_owned(),
                epoch: 3,
                ..Default::default()
            }),
            desired_running: true,
            ..Default::default()
        }
    }

    #[test]
    fn a_vms_json_has_the_promised_fields() {
        let json = serde_json::to_value(VmView::from(running())).unwrap();
        assert_eq!(json["name"], "vm1");
        assert_eq!(json["state"], "running");
        assert_eq!(json["placement"], json!({"host": "host1", "epoch": 3}));
        assert_eq!(json["reason"], json!(null));
        assert_eq!(json["migration"], json!(null));
        assert_eq!(json["uuid"], json!(null));
        assert_eq!(json["left_behind"], json!(null));
        assert_eq!(json["spec"]["cpu_profile"], "baseline");
        assert_eq!(json["spec"]["restart"], "never");
    }

    #[test]
    fn what_the_guest_is_to_have_of_its_memory_and_has_is_told() {
        let shown = |balloon: v1::Balloon, target_mib: u64, memory: Option<v1::VmMemory>| {
            let mut vm = running();
            let spec = vm.spec.as_mut().unwrap();
            spec.set_balloon(balloon);
            spec.memory_target_mib = target_mib;
            vm.devices = Some(v1::VmDevices {
                memory,
                ..Default::default()
            });
            VmView::from(vm)
        };
        let memory = v1::VmMemory {
            target_mib: 128,
            actual_mib: 200,
            driver: true,
            ..Default::default()
        };
        let deaf = v1::VmMemory {
            driver: false,
            ..memory
        };
        use v1::Balloon::{Off, On};
        for (view, line) in [
            (shown(Off, 0, None), "256 MiB"),
            (shown(On, 0, None), "256 MiB"),
            (shown(On, 128, None), "256 MiB, balloon target 128 MiB"),
            (
                shown(On, 128, Some(memory)),
                "256 MiB, balloon target 128 MiB, guest has 200 MiB",
            ),
            (
                shown(On, 128, Some(deaf)),
                "256 MiB, balloon target 128 MiB; the guest has no balloon driver",
            ),
        ] {
            assert_eq!(view.memory_line(), line);
        }
        let json = serde_json::to_value(shown(On, 128, Some(memory))).unwrap();
        assert_eq!(
            json["memory"],
            json!({"target_mib": 128, "actual_mib": 200, "driver": true})
        );
        assert_eq!(json["spec"]["memory_target_mib"], 128);
    }

    #[test]
    fn an_older_vm_boots_directly_and_uefi_variables_are_no_disk() {
        let row = |view: &VmView, label| view.spec_rows().into_iter().find(|row| row.0 == label).unwrap().1;
        let older = VmView::from(running());
        assert_eq!(
            [row(&older, "boot"), row(&older, "cdrom")],
            ["direct", "no drive"]
        );

        let disk = |volume: &str, uefi_variables| v1::VmDisk {
            volume: volume.to_owned(),
            uefi_variables,
            ..Default::default()
        };
        let spec = v1::VmSpec {
            boot: v1::BootMode::Uefi.into(),
            boot_once: v1::BootDevice::Cdrom.into(),
            cd_drive: true,
            cdrom: "setup.iso".to_owned(),
            disks: vec![
                disk("root", false),
                disk("data", false),
                disk("vm1-efivars", true),
            ],
            ..Default::default()
        };
        let view = VmView::from(v1::Vm {
            spec: Some(spec),
            ..running()
        });
        assert_eq!(
            row(&view, "boot"),
            "uefi, order disk,cdrom, next boot from cdrom, variables in volume vm1-efivars"
        );
        assert_eq!(
            [row(&view, "disks"), row(&view, "cdrom")],
            ["root (boot), data", "setup.iso"]
        );
    }

    #[test]
    fn a_vm_shows_its_forwards_and_an_address_that_its_guest_has_not_used() {
        let mut vm = running();
        vm.spec.as_mut().unwrap().nics = vec![v1::VmNic {
            ip: "10.9.0.7".into(),
            ..Default::default()
        }];
        vm.pending_addresses = vec!["10.9.0.7".into()];
        vm.forwards = vec![v1::PublishedPort {
            network: "nat0".into(),
            forward: Some(v1::PortForward {
                port: 8443,
                vm_port: 443,
                vm_address: "10.9.0.7".into(),
                ..Default::default()
            }),
            at: "host1".into(),
            address: "192.0.2.1".into(),
        }];
        let view = VmView::from(vm.clone());
        assert_eq!(
            serde_json::to_value(&view.forwards).unwrap(),
            json!([{"network": "nat0", "protocol": "tcp", "port": 8443, "vm_port": 443, "address": "192.0.2.1", "closed": false}])
        );
        let row = |label: &str| view.spec_rows().into_iter().find(|row| row.0 == label).unwrap().1;
        assert_eq!(row("forwards"), "tcp/8443 of 192.0.2.1 to port 443 (nat0)");
        assert!(row("nic problem").contains("has not used its new address 10.9.0.7"));
        vm.set_state(v1::VmState::Stopped);
        vm.forwards[0].forward.as_mut().unwrap().vm_address.clear();
        let view = VmView::from(vm);
        assert_eq!(view.spec.nics[0].problem, None);
        assert!(view.forwards[0].line().ends_with("(nat0) (closed)"));
    }

    #[test]
    fn a_vm_never_placed_has_no_host() {
        let vm = v1::Vm {
            state: v1::VmState::Stopped.into(),
            placement: None,
            ..running()
        };
        let json = serde_json::to_value(VmView::from(vm)).unwrap();
        assert_eq!(json["placement"], json!({"host": null, "epoch": 0}));
    }

    #[test]
    fn a_sentence_tells_where_and_why() {
        assert_eq!(
            VmView::from(running()).sentence(),
            "vm1 is running on host1 (epoch 3)"
        );
        let failed = v1::Vm {
            state: v1::VmState::Failed.into(),
            reason: Some(v1::Reason {
                code: "vmm_died".to_owned(),
                message: "the VMM ended".to_owned(),
                details: Vec::new(),
            }),
            ..running()
        };
        assert_eq!(
            VmView::from(failed).sentence(),
            "vm1 is failed: the VMM ended [vmm_died]"
        );
    }
}
