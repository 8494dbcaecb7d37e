//! What a request says a VM is to be. The keys are those of `spec` in answers.

use drover_proto::v1::{self, Balloon, CloudInit, VmDisk, VmNic, VmPriority, VmSpec};
use drover_proto::{ApiError, Code};
use drover_views::{Priority, RestartPolicy};
use serde::Deserialize;
use utoipa::ToSchema;

use super::error::RestError;
use super::rules::{NewPlacementRule, placement_rules};

/// A new VM.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "web", "vcpus": 2, "memory_mib": 1024, "disks": [{"volume": "web"}], "nics": [{"network": "lan"}], "restart": "on-failure", "start": true}))]
pub(super) struct NewVm {
    /// Name of the VM: 1 to 63 lower-case letters, digits and inner hyphens.
    name: String,
    /// Number of vCPUs, 1 to 32. Default: 1.
    #[serde(default = "one_vcpu")]
    vcpus: u32,
    /// Memory size, in MiB; 16 to 1048576. Default: 256.
    #[serde(default = "some_memory")]
    memory_mib: u64,
    /// Name of the kernel image. If absent, the VM boots from its first disk.
    kernel: Option<String>,
    /// Name of the initrd image. Requires `kernel`.
    initrd: Option<String>,
    /// Kernel command line, at most 2048 bytes. If the VM boots from its disk, this is appended to the command line
    /// configured there.
    cmdline: Option<String>,
    /// CPU profile: `cluster` (the features that all hosts have), `baseline`, `x86-64-v2`, `x86-64-v3` or `host`.
    /// Default: `cluster`, or `baseline` until all controllers support `cluster`.
    cpu_profile: Option<String>,
    /// Restart policy. Default: `never`.
    restart: Option<RestartPolicy>,
    /// Priority for placement when capacity is short. Default: `normal`.
    priority: Option<Priority>,
    /// Name of the only host on which the VM starts. Default: chosen by placement.
    host: Option<String>,
    /// Placement rules as text, such as `together web`, `apart db (preferred)` or `on rack=a`. Cannot be combined with
    /// `placement_rules`.
    rules: Option<Vec<String>>,
    /// Placement rules, at most 16. Cannot be combined with `rules`.
    pub(super) placement_rules: Option<Vec<NewPlacementRule>>,
    /// Labels such as `team=web`, at most 16. Roles can be limited to the VMs with a label.
    #[serde(default)]
    labels: Vec<String>,
    /// Disks of the VM, at most 24.
    #[serde(default)]
    disks: Vec<NewDisk>,
    /// NICs of the VM, at most 4.
    #[serde(default)]
    nics: Vec<NewNic>,
    /// Add a memory balloon, through which the guest can be asked to release memory. Default: true if all hosts support
    /// it.
    balloon: Option<bool>,
    /// Add a virtio console in addition to the serial port.
    #[serde(default)]
    virtio_console: bool,
    /// Add a vsock device, through which users can connect to ports of the guest.
    #[serde(default)]
    vsock: bool,
    /// Configuration for cloud-init. If absent, a VM that boots from its disk gets a seed disk with its name and
    /// addresses.
    cloud_init: Option<NewCloudInit>,
    /// Create no seed disk for cloud-init, for a guest that is already configured. Cannot be combined with
    /// `cloud_init`.
    #[serde(default)]
    no_cloud_init: bool,
    /// Start the VM after creating it.
    #[serde(default)]
    pub(super) start: bool,
}

fn one_vcpu() -> u32 {
    1
}

fn some_memory() -> u64 {
    256
}

/// A disk to attach to a VM.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"volume": "data"}))]
pub(super) struct NewDisk {
    /// Name of the volume.
    volume: String,
    /// Make the disk read-only for the guest.
    #[serde(default)]
    read_only: bool,
    /// Serial number that the guest sees, at most 20 printable ASCII characters without spaces. Default: the beginning
    /// of the volume's name.
    serial: Option<String>,
}

impl From<NewDisk> for VmDisk {
    fn from(disk: NewDisk) -> Self {
        Self {
            volume: disk.volume,
            read_only: disk.read_only,
            serial: disk.serial.unwrap_or_default(),
            ..Self::default()
        }
    }
}

/// A NIC to attach to a VM.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"network": "lan"}))]
pub(super) struct NewNic {
    /// Name of the network.
    network: String,
    /// IPv4 address within the network's subnet. Default: assigned by the cluster, if the network has a subnet.
    ip: Option<String>,
    /// MAC address. Default: assigned by the cluster.
    mac: Option<String>,
}

impl From<NewNic> for VmNic {
    fn from(nic: NewNic) -> Self {
        Self {
            network: nic.network,
            ip: nic.ip.unwrap_or_default(),
            mac: nic.mac.unwrap_or_default(),
            ..Self::default()
        }
    }
}

/// The cloud-init configuration of a new VM.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[derive(Default)]
struct NewCloudInit {
    /// User data for cloud-init, at most 16 KiB. It may contain secrets, so REST answers never include it.
    #[schema(write_only)]
    user_data: String,
    /// Host name of the guest. Default: the name of the VM.
    hostname: String,
    /// Public SSH keys that may log in to the guest, as lines of `authorized_keys`.
    ssh_keys: Vec<String>,
    /// Network configuration for cloud-init, at most 8 KiB. Default: generated from the NICs and their addresses.
    network_config: String,
}

/// Its user data may hold secrets.
impl std::fmt::Debug for NewCloudInit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewCloudInit").finish_non_exhaustive()
    }
}

impl From<NewCloudInit> for CloudInit {
    fn from(new: NewCloudInit) -> Self {
        Self {
            user_data: new.user_data.into_bytes(),
            hostname: new.hostname,
            ssh_keys: new.ssh_keys,
            network_config: new.network_config,
            ..Self::default()
        }
    }
}

impl TryFrom<NewVm> for VmSpec {
    type Error = RestError;

    fn try_from(new: NewVm) -> Result<Self, RestError> {
        let balloon = match new.balloon {
            None => Balloon::Unspecified,
            Some(true) => Balloon::On,
            Some(false) => Balloon::Off,
        };
        if new.no_cloud_init && new.cloud_init.is_some() {
            let message = "no_cloud_init is true, but cloud_init is given; leave one of them out";
            return Err(ApiError::new(Code::InvalidArgument, message)
                .field("no_cloud_init")
                .into());
        }
        let boots_disk = new.kernel.as_ref().is_none_or(String::is_empty);
        let default_seed = (boots_disk && !new.no_cloud_init).then(CloudInit::default);
        Ok(Self {
            name: new.name,
            vcpus: new.vcpus,
            memory_mib: new.memory_mib,
            kernel: new.kernel.unwrap_or_default(),
            initrd: new.initrd.unwrap_or_default(),
            cmdline: new.cmdline.unwrap_or_default(),
            cpu_profile: new.cpu_profile.unwrap_or_default(),
            restart: new
                .restart
                .map(v1::RestartPolicy::from)
                .unwrap_or_default()
                .into(),
            priority: new.priority.map(VmPriority::from).unwrap_or_default().into(),
            host: new.host.unwrap_or_default(),
            rules: placement_rules(new.rules, new.placement_rules)?.unwrap_or_default(),
            labels: new.labels,
            disks: new.disks.into_iter().map(VmDisk::from).collect(),
            nics: new.nics.into_iter().map(VmNic::from).collect(),
            balloon: balloon.into(),
            virtio_console: new.virtio_console,
            vsock: new.vsock,
            cloud_init: new.cloud_init.map(CloudInit::from).or(default_seed),
            ..Self::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_log_has_user_data() {
        let new: NewCloudInit = serde_json::from_str(r#"{"user_data": "password: x"}"#).unwrap();
        assert!(!format!("{new:?}").contains('x'));
    }
}
