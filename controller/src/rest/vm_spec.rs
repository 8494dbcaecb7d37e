//! What a request says a VM is to be. The keys are those of `spec` in answers.

use drover_proto::v1::{
    Balloon, CloudInit, PlacementRule, PlacementRuleKind, RestartPolicy, VmDisk, VmNic, VmPriority, VmSpec,
};
use drover_proto::{ApiError, Code};
use serde::Deserialize;
use utoipa::ToSchema;

use super::error::RestError;

/// What follows a rule that only decides between hosts that fit.
const PREFERRED: &str = " (preferred)";

/// A new VM.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "web", "vcpus": 2, "memory_mib": 1024, "disks": [{"volume": "web"}], "nics": [{"network": "lan"}], "restart": "on-failure", "start": true}))]
pub(super) struct NewVm {
    /// Lower-case letters, digits and `-`.
    name: String,
    /// 1 to 32.
    #[serde(default = "one_vcpu")]
    vcpus: u32,
    /// At least 16.
    #[serde(default = "some_memory")]
    memory_mib: u64,
    /// An image; absent: the VM boots from the first of its disks.
    kernel: Option<String>,
    /// An image.
    initrd: Option<String>,
    /// The kernel's command line, or an addition to that of the disk.
    cmdline: Option<String>,
    /// `cluster` (the default: what all hosts have), `baseline`, `x86-64-v2`, `x86-64-v3` or `host`.
    cpu_profile: Option<String>,
    restart: Option<Restart>,
    priority: Option<Priority>,
    /// The only host it starts on.
    host: Option<String>,
    /// Where it may be: `together web`, `apart db (preferred)`, `on rack=a`.
    #[serde(default)]
    rules: Vec<String>,
    /// `team=web`; roles can be limited to VMs with a label.
    #[serde(default)]
    labels: Vec<String>,
    #[serde(default)]
    disks: Vec<NewDisk>,
    #[serde(default)]
    nics: Vec<NewNic>,
    /// Its guest can be asked to give memory up; absent: if all hosts support it.
    balloon: Option<bool>,
    /// Its console has a virtio device beside the serial port.
    #[serde(default)]
    virtio_console: bool,
    /// Its guest's vsock ports can be connected to.
    #[serde(default)]
    vsock: bool,
    /// Absent: a VM that boots from its disk gets its name and addresses.
    cloud_init: Option<NewCloudInit>,
    /// No seed disk for cloud-init, for a disk whose system is configured already.
    #[serde(default)]
    no_cloud_init: bool,
    /// Start it.
    #[serde(default)]
    pub(super) start: bool,
}

fn one_vcpu() -> u32 {
    1
}

fn some_memory() -> u64 {
    256
}

/// What the cluster does after a failure of the VM or its host.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Restart {
    Never,
    OnFailure,
}

impl From<Restart> for RestartPolicy {
    fn from(restart: Restart) -> Self {
        match restart {
            Restart::Never => Self::Never,
            Restart::OnFailure => Self::OnFailure,
        }
    }
}

/// Which of several VMs that wait for capacity is placed first.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Priority {
    Low,
    Normal,
    High,
}

impl From<Priority> for VmPriority {
    fn from(priority: Priority) -> Self {
        match priority {
            Priority::Low => Self::Low,
            Priority::Normal => Self::Normal,
            Priority::High => Self::High,
        }
    }
}

/// A disk for a VM.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"volume": "data"}))]
pub(super) struct NewDisk {
    /// The volume's name.
    volume: String,
    /// The guest cannot write to it.
    #[serde(default)]
    read_only: bool,
    /// What the guest is told as its serial number; absent: the beginning of the volume's name.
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

/// A NIC for a VM.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"network": "lan"}))]
pub(super) struct NewNic {
    /// The network's name.
    network: String,
    /// Absent: chosen.
    ip: Option<String>,
    /// Absent: chosen.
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

/// What the guest's cloud-init is told.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[derive(Default)]
struct NewCloudInit {
    /// As cloud-init reads it, at most 16 KiB. It may hold secrets, and no answer has it.
    #[schema(write_only)]
    user_data: String,
    /// Absent: the VM's name.
    hostname: String,
    /// Public keys that may log in, as lines of `authorized_keys`.
    ssh_keys: Vec<String>,
    /// Absent: the NICs with their addresses.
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
            restart: new.restart.map(RestartPolicy::from).unwrap_or_default().into(),
            priority: new.priority.map(VmPriority::from).unwrap_or_default().into(),
            host: new.host.unwrap_or_default(),
            rules: rules(&new.rules)?,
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

/// Placement rules as answers have them.
pub(super) fn rules(texts: &[String]) -> Result<Vec<PlacementRule>, RestError> {
    texts.iter().map(|text| rule(text)).collect()
}

fn rule(text: &str) -> Result<PlacementRule, RestError> {
    let (rest, preferred) = match text.strip_suffix(PREFERRED) {
        Some(rest) => (rest, true),
        None => (text, false),
    };
    let kind = match rest.split_once(' ') {
        Some(("together", _)) => PlacementRuleKind::Affinity,
        Some(("apart", _)) => PlacementRuleKind::AntiAffinity,
        Some(("on", _)) => PlacementRuleKind::HostLabel,
        _ => {
            let message = format!(
                "invalid rule {text:?}, expected \"together GROUP\", \"apart GROUP\" or \"on KEY=VALUE\", perhaps with \"{PREFERRED}\" at the end"
            );
            return Err(RestError::invalid("rules", message));
        }
    };
    Ok(PlacementRule {
        kind: kind.into(),
        name: rest.split_once(' ').map_or("", |(_, name)| name).to_owned(),
        preferred,
    })
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::Vm;
    use drover_views::VmView;

    use super::*;

    #[test]
    fn rules_are_taken_as_they_are_shown() {
        let shown = ["together web", "apart db (preferred)", "on rack=a"].map(str::to_owned);
        let spec = VmSpec {
            rules: rules(&shown).unwrap(),
            ..VmSpec::default()
        };
        let vm = Vm {
            spec: Some(spec),
            ..Vm::default()
        };
        assert_eq!(VmView::from(vm).spec.rules, shown);
        assert!(rule("near web").is_err());
    }

    #[test]
    fn no_log_has_user_data() {
        let new: NewCloudInit = serde_json::from_str(r#"{"user_data": "password: x"}"#).unwrap();
        assert!(!format!("{new:?}").contains('x'));
    }
}
