//! Requests that create a VM or its devices. The keys are those of `spec` in answers.

use drover_proto::{ApiError, v1};
use serde::{Deserialize, Deserializer};
use utoipa::ToSchema;

use super::rules::placement_rules;
use super::{MigrationPolicyChange, NewPlacementRule, invalid};
use crate::{BootDevice, BootMode, Priority, RestartPolicy};

/// A new VM.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "web", "vcpus": 2, "memory_mib": 1024, "disks": [{"volume": "web"}], "nics": [{"network": "lan"}], "start": true}))]
pub struct NewVm {
    /// Name of the VM: 1 to 63 lower-case letters, digits and inner hyphens.
    pub name: String,
    /// Number of vCPUs, 1 to 128. Default: 1.
    #[serde(default = "NewVm::default_vcpus")]
    pub vcpus: u32,
    /// Number of vCPUs up to which `vcpus` can be raised while the VM runs, from `vcpus` to 128. Default: it cannot be
    /// raised.
    pub max_vcpus: Option<u32>,
    /// Memory size, in MiB; 16 to 1048576. Default: 256.
    #[serde(default = "NewVm::default_memory_mib")]
    pub memory_mib: u64,
    /// Boot mode. Default: `auto`, which is `direct` with a kernel, and until all controllers support firmware.
    pub boot: Option<BootMode>,
    /// Devices that the firmware tries, in this order. Default: `disk`, then `cdrom`. If `disk` is omitted, it is tried
    /// last.
    #[serde(default)]
    pub boot_order: Vec<BootDevice>,
    /// Device that the firmware tries first at the first boot only.
    pub boot_once: Option<BootDevice>,
    /// Name of the ISO image to put into the CD-ROM drive.
    pub cdrom: Option<String>,
    /// Name of the kernel image. If absent, the VM boots from its disk or CD.
    pub kernel: Option<String>,
    /// Name of the initrd image. Requires `kernel`.
    pub initrd: Option<String>,
    /// Kernel command line, at most 2048 bytes. If the VM boots from its disk, this is appended to the command line
    /// configured there.
    pub cmdline: Option<String>,
    /// CPU profile: `cluster` (the features that all hosts have), `baseline`, `x86-64-v2`, `x86-64-v3` or `host`.
    /// Default: `cluster`, or `baseline` until all controllers support `cluster`.
    pub cpu_profile: Option<String>,
    /// Restart policy. Default: `auto`, or `never` until all controllers support `auto`.
    pub restart: Option<RestartPolicy>,
    /// Priority for placement when capacity is short. Default: `normal`.
    pub priority: Option<Priority>,
    /// Start the VM again if it was running when its host lost power or rebooted, whatever `restart` is.
    #[serde(default)]
    #[schema(required = false)]
    pub autostart: bool,
    /// Migration policy of the VM. Default: all fields are inherited from the cluster.
    pub migration_policy: Option<MigrationPolicyChange>,
    /// Name of the only host on which the VM starts. Default: chosen by placement.
    pub host: Option<String>,
    /// Placement rules as text, such as `together web`, `apart db (preferred)` or `on rack=a`. Cannot be combined with
    /// `placement_rules`.
    pub rules: Option<Vec<String>>,
    /// Placement rules, at most 16. Cannot be combined with `rules`.
    pub placement_rules: Option<Vec<NewPlacementRule>>,
    /// Labels such as `team=web`, at most 16. Roles can be limited to the VMs with a label.
    #[serde(default)]
    pub labels: Vec<String>,
    /// Free text for people, at most 2048 bytes. It may have several lines.
    pub note: Option<String>,
    /// Disks of the VM, at most 24.
    #[serde(default)]
    pub disks: Vec<NewDisk>,
    /// NICs of the VM, at most 4.
    #[serde(default)]
    pub nics: Vec<NewNic>,
    /// Add a memory balloon, through which the guest can be asked to release memory. Default: true.
    pub balloon: Option<bool>,
    /// Add a virtio console in addition to the serial port.
    #[serde(default)]
    pub virtio_console: bool,
    /// Add a vsock device, through which users can connect to ports of the guest.
    #[serde(default)]
    pub vsock: bool,
    /// Add a port for qemu-guest-agent. Default: true. Below feature level 3 the VM gets none.
    pub guest_agent: Option<bool>,
    /// Configuration for cloud-init. If absent, a VM without a kernel and without a CD gets a seed disk with its name
    /// and addresses, unless a VM has already run with its boot disk.
    pub cloud_init: Option<NewCloudInit>,
    /// Create no seed disk for cloud-init, for a guest that is already configured. Cannot be combined with
    /// `cloud_init`.
    #[serde(default)]
    pub no_cloud_init: bool,
    /// Start the VM after creating it.
    #[serde(default)]
    pub start: bool,
}

impl NewVm {
    /// Number of vCPUs if the request has none.
    pub fn default_vcpus() -> u32 {
        1
    }

    /// Memory size if the request has none, in MiB.
    pub fn default_memory_mib() -> u64 {
        256
    }
}

impl TryFrom<NewVm> for v1::CreateVmRequest {
    type Error = ApiError;

    fn try_from(new: NewVm) -> Result<Self, ApiError> {
        let NewVm {
            name,
            vcpus,
            max_vcpus,
            memory_mib,
            boot,
            boot_order,
            boot_once,
            cdrom,
            kernel,
            initrd,
            cmdline,
            cpu_profile,
            restart,
            priority,
            autostart,
            migration_policy,
            host,
            rules,
            placement_rules: rule_objects,
            labels,
            note,
            disks,
            nics,
            balloon,
            virtio_console,
            vsock,
            guest_agent,
            cloud_init,
            no_cloud_init,
            start,
        } = new;
        if no_cloud_init && cloud_init.is_some() {
            let message = "no_cloud_init is true, but cloud_init is given; leave one of them out";
            return Err(invalid("no_cloud_init", message));
        }
        let (kernel, cdrom) = (kernel.unwrap_or_default(), cdrom.unwrap_or_default());
        let boot = match boot.unwrap_or(BootMode::Auto) {
            // Unspecified means the same here, and older controllers accept it.
            BootMode::Auto if cdrom.is_empty() => v1::BootMode::Unspecified,
            BootMode::Direct if !kernel.is_empty() => v1::BootMode::Unspecified,
            mode => mode.into(),
        };
        // Without a seed disk a cloud image has no network. An installer would offer to install onto it.
        let network = BootDevice::Network;
        let may_install = !cdrom.is_empty() || boot_order.contains(&network) || boot_once == Some(network);
        let default_seed = (kernel.is_empty() && !may_install && !no_cloud_init).then(NewCloudInit::default);
        let balloon = match balloon {
            None | Some(true) => v1::Balloon::On,
            Some(false) => v1::Balloon::Off,
        };
        let spec = v1::VmSpec {
            name,
            vcpus,
            max_vcpus: max_vcpus.unwrap_or_default(),
            memory_mib,
            boot: boot.into(),
            boot_order: BootDevice::numbers(boot_order),
            boot_once: BootDevice::number(boot_once),
            cdrom,
            kernel,
            initrd: initrd.unwrap_or_default(),
            cmdline: cmdline.unwrap_or_default(),
            cpu_profile: cpu_profile.unwrap_or_default(),
            restart: restart.map(v1::RestartPolicy::from).unwrap_or_default().into(),
            autostart,
            migration_policy: migration_policy
                .and_then(|new| v1::MigrationPolicyChange::from(new).applied_to(None)),
            priority: priority.map(v1::VmPriority::from).unwrap_or_default().into(),
            host: host.unwrap_or_default(),
            rules: placement_rules(rules, rule_objects)?.unwrap_or_default(),
            labels,
            note: note.unwrap_or_default(),
            protected: false,
            disks: disks.into_iter().map(v1::VmDisk::from).collect(),
            nics: nics.into_iter().map(v1::VmNic::from).collect(),
            disk_limits: None,
            nic_limits: None,
            balloon: balloon.into(),
            virtio_console,
            vsock,
            guest_agent: guest_agent.unwrap_or(true),
            seed_only_if_new: cloud_init.is_none() && default_seed.is_some(),
            cloud_init: cloud_init.or(default_seed).map(v1::CloudInit::from),
            // Set by the cluster.
            devices_revision: 0,
            cloud_init_revision: 0,
            cloud_init_instance: 0,
            memory_target_mib: 0,
            memory_revision: 0,
            rng: false,
            cd_drive: false,
            cdrom_revision: 0,
            cdrom_url: String::new(),
            uuid: String::new(),
        };
        Ok(Self {
            request_id: String::new(),
            spec: Some(spec),
            start,
        })
    }
}

/// A disk to attach to a VM.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"volume": "data"}))]
pub struct NewDisk {
    /// Name of the volume.
    pub volume: String,
    /// Make the disk read-only for the guest.
    #[serde(default)]
    pub read_only: bool,
    /// Serial number that the guest sees, at most 20 printable ASCII characters without spaces. Default: the beginning
    /// of the volume's name.
    pub serial: Option<String>,
}

impl From<NewDisk> for v1::VmDisk {
    fn from(disk: NewDisk) -> Self {
        let NewDisk {
            volume,
            read_only,
            serial,
        } = disk;
        Self {
            volume,
            read_only,
            serial: serial.unwrap_or_default(),
            limits: None,
            slot: 0,
            attach_revision: 0,
            detach_revision: 0,
            uefi_variables: false,
        }
    }
}

/// A NIC to attach to a VM.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"network": "lan"}))]
pub struct NewNic {
    /// Name of the network.
    pub network: String,
    /// IPv4 address within the network's subnet. Default: assigned by the cluster, if the network has a subnet.
    pub ip: Option<String>,
    /// MAC address. Default: assigned by the cluster.
    pub mac: Option<String>,
}

impl From<NewNic> for v1::VmNic {
    fn from(NewNic { network, ip, mac }: NewNic) -> Self {
        Self {
            network,
            ip: ip.unwrap_or_default(),
            mac: mac.unwrap_or_default(),
            limits: None,
            slot: 0,
            attach_revision: 0,
            detach_revision: 0,
            unplugged: false,
            link_down: false,
            addresses: Vec::new(),
            macs: Vec::new(),
            vlans: Vec::new(),
        }
    }
}

/// The cloud-init configuration of a new VM.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct NewCloudInit {
    /// User data for cloud-init, at most 16 KiB. It may contain secrets, so REST answers never include it.
    #[serde(deserialize_with = "text_as_bytes")]
    #[schema(value_type = String, default = "", write_only)]
    pub user_data: Vec<u8>,
    /// Host name of the guest. Default: the name of the VM.
    pub hostname: String,
    /// Public SSH keys that may log in to the guest, as lines of `authorized_keys`.
    pub ssh_keys: Vec<String>,
    /// Network configuration for cloud-init, at most 8 KiB. Default: generated from the NICs and their addresses.
    pub network_config: String,
}

/// JSON has the user data as text; a file for `ctl` may also be compressed.
fn text_as_bytes<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<u8>, D::Error> {
    String::deserialize(input).map(String::into_bytes)
}

/// Its user data may hold secrets.
impl std::fmt::Debug for NewCloudInit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewCloudInit").finish_non_exhaustive()
    }
}

impl From<NewCloudInit> for v1::CloudInit {
    fn from(new: NewCloudInit) -> Self {
        let NewCloudInit {
            user_data,
            hostname,
            ssh_keys,
            network_config,
        } = new;
        Self {
            user_data,
            hostname,
            ssh_keys,
            network_config,
            user_data_bytes: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_vm_has_defaults_and_a_seed_disk_only_if_it_boots_from_a_disk() {
        for (body, has_seed) in [
            (json!({"name": "web"}), true),
            (json!({"name": "web", "kernel": "linux"}), false),
            (json!({"name": "web", "no_cloud_init": true}), false),
            (json!({"name": "web", "cdrom": "setup.iso"}), false),
        ] {
            let request = v1::CreateVmRequest::try_from(from_value::<NewVm>(body).unwrap());
            let spec = request.unwrap().spec.unwrap();
            assert_eq!((spec.vcpus, spec.memory_mib), (1, 256));
            assert_eq!(spec.balloon(), v1::Balloon::On);
            assert!(spec.guest_agent);
            assert_eq!(spec.cloud_init.is_some(), has_seed);
            assert_eq!(spec.seed_only_if_new, has_seed);
        }
    }

    #[test]
    fn only_a_request_that_older_controllers_would_misread_has_boot_options() {
        for (body, has_options) in [
            (json!({"name": "web", "boot": "auto"}), false),
            (json!({"name": "web", "boot": "direct", "kernel": "linux"}), false),
            (json!({"name": "web", "boot": "direct"}), true),
            (json!({"name": "web", "boot": "bios"}), true),
            (json!({"name": "web", "cdrom": "setup.iso"}), true),
            (json!({"name": "web", "boot_once": "cdrom"}), true),
        ] {
            let request = v1::CreateVmRequest::try_from(from_value::<NewVm>(body.clone()).unwrap());
            assert_eq!(
                request.unwrap().spec.unwrap().uses_boot_options(),
                has_options,
                "{body}"
            );
        }
    }

    #[test]
    fn no_log_has_user_data() {
        let new: NewCloudInit = from_value(json!({"user_data": "password: x"})).unwrap();
        assert_eq!(new.user_data, b"password: x");
        assert_eq!(format!("{new:?}"), "NewCloudInit { .. }");
    }
}
