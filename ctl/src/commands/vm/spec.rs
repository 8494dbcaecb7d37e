//! `ctl vm create` and `ctl vm set`: the options for a VM's configuration.

use std::time::Duration;

use clap::{Args, ValueEnum};
use drover_proto::{rpc, v1};
use drover_views::PlacementRuleKind::{self, Affinity, AntiAffinity, HostLabel};
use drover_views::requests::{LabelChange, NewDisk, NewNic, NewPlacementRule, NewVm, VmChange};
use drover_views::{Priority, RestartPolicy, VmView};

use super::cloud::{self, CloudArgs};
use super::devices::{parse_disk, parse_nic, runs, until};
use super::{Goal, await_goal};
use crate::commands::Session;
use crate::failure::{Exit, Result};
use crate::units::{parse_duration, parse_mib};
use crate::wait::{WAIT_DEFAULT, WaitArgs, WaitStatus};

const CPU_PROFILES: [&str; 5] = ["cluster", "baseline", "x86-64-v2", "x86-64-v3", "host"];

/// Heading of the options for devices.
const DEVICES: &str = "Devices";
/// Heading of the labels, for which users can have roles.
const ACCESS: &str = "Access";
/// Heading of the options for placement and restart.
const PLACEMENT: &str = "Placement and restart";

/// `ctl vm create …`
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Name: lower-case letters, digits and '-'
    pub name: String,
    /// Kernel image (see `ctl image list`) [default: boot from disk]
    #[arg(long, required_unless_present = "disks")]
    pub image: Option<String>,
    /// Initrd image
    #[arg(long, requires = "image", value_name = "IMAGE")]
    pub initrd: Option<String>,
    /// Kernel command line; when booting from disk, added to the disk's command line
    #[arg(long, value_name = "TEXT")]
    pub cmdline: Option<String>,
    /// Memory in MiB or with a unit, e.g. 1.5G (1G = 1GB = 1024 MiB), rounded up to whole MiB
    #[arg(long, value_parser = parse_mib, default_value_t = NewVm::default_memory_mib(), value_name = "SIZE")]
    pub memory: u64,
    /// Number of vCPUs, 1 to 32
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), default_value_t = NewVm::default_vcpus(), value_name = "N")]
    pub vcpus: u32,
    /// CPU features for the guest: cluster (common to all hosts; the default), baseline (x86-64-v2, limited to the features
    /// of the VM's first host), x86-64-v2, x86-64-v3 or host (all). The VM runs only on hosts with these features
    #[arg(long, value_parser = CPU_PROFILES, hide_possible_values = true, value_name = "PROFILE")]
    pub cpu_profile: Option<String>,
    /// Start the VM
    #[arg(long)]
    pub start: bool,
    /// Wait until the VM runs; requires --start
    #[arg(long, requires = "start")]
    pub wait: bool,
    /// Stop waiting after this time
    #[arg(long, value_parser = parse_duration, default_value = WAIT_DEFAULT, value_name = "DURATION")]
    pub timeout: Duration,
    /// Attach a volume as a disk; can be repeated, the guest sees the disks in this order
    #[arg(long = "disk", value_name = "VOLUME[:ro]", value_parser = parse_disk, help_heading = DEVICES)]
    pub disks: Vec<NewDisk>,
    /// Attach a NIC; `:mac=MAC,ip=IP` sets its addresses; can be repeated, the guest sees the NICs in this order
    #[arg(long = "nic", value_name = "NETWORK[:…]", value_parser = parse_nic, help_heading = DEVICES)]
    pub nics: Vec<NewNic>,
    /// Add a balloon, to change the guest's memory while it runs: on, off, or auto (same as on)
    #[arg(long, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, require_equals = true, default_missing_value = "on", value_name = "MODE", help_heading = DEVICES)]
    pub balloon: BalloonMode,
    /// Add a virtio console (Linux: hvc0) in addition to the serial port
    #[arg(long, help_heading = DEVICES)]
    pub virtio_console: bool,
    /// Add a vsock device for `ctl vm connect`
    #[arg(long, help_heading = DEVICES)]
    pub vsock: bool,
    /// Restart policy: never, or on-failure (highly available: also if its host is lost) [default: never]
    #[arg(long, value_enum, hide_possible_values = true, value_name = "POLICY", help_heading = PLACEMENT)]
    pub restart: Option<RestartPolicy>,
    /// Restart priority if capacity is short: low, normal or high [default: normal]
    #[arg(long, value_enum, hide_possible_values = true, value_name = "PRIORITY", help_heading = PLACEMENT)]
    pub priority: Option<Priority>,
    /// Start the VM only on this host [default: chosen by placement]
    #[arg(long, value_name = "HOST", help_heading = PLACEMENT)]
    pub host: Option<String>,
    /// Placement rules
    #[command(flatten)]
    pub rules: RuleArgs,
    /// Label, e.g. team=web; roles can be limited to a label (see `ctl user create`); can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", help_heading = ACCESS)]
    pub labels: Vec<String>,
    /// cloud-init
    #[command(flatten)]
    pub cloud: CloudArgs,
}

/// Whether a VM gets a balloon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum BalloonMode {
    /// Same as on
    #[default]
    Auto,
    /// Always
    On,
    /// Never
    Off,
}

/// `ctl vm set …`
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("what").required(true).multiple(true).args(["memory", "vcpus", "cpu_profile", "restart", "priority", "host", "any_host", "together", "apart", "on", "no_rules", "labels", "remove_labels"])))]
pub struct SetArgs {
    /// Name of the VM
    pub vm: String,
    /// Memory in MiB or with a unit, e.g. 1.5G (1G = 1GB = 1024 MiB), rounded up to whole MiB. For a running VM, sets
    /// the memory that the guest may use (requires a balloon)
    #[arg(long, value_parser = parse_mib, value_name = "SIZE")]
    pub memory: Option<u64>,
    /// Number of vCPUs, 1 to 32; the VM must be stopped
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), value_name = "N")]
    pub vcpus: Option<u32>,
    /// CPU features for the guest, as in `ctl vm create`; the VM must be stopped
    #[arg(long, value_parser = CPU_PROFILES, hide_possible_values = true, value_name = "PROFILE")]
    pub cpu_profile: Option<String>,
    /// How to wait
    #[command(flatten)]
    pub wait: WaitArgs,
    /// Restart policy: never, or on-failure (highly available: also if its host is lost)
    #[arg(long, value_enum, hide_possible_values = true, value_name = "POLICY", help_heading = PLACEMENT)]
    pub restart: Option<RestartPolicy>,
    /// Restart priority if capacity is short: low, normal or high
    #[arg(long, value_enum, hide_possible_values = true, value_name = "PRIORITY", help_heading = PLACEMENT)]
    pub priority: Option<Priority>,
    /// Start the VM only on this host; takes effect at the next start
    #[arg(long, value_name = "HOST", conflicts_with = "any_host", help_heading = PLACEMENT)]
    pub host: Option<String>,
    /// Start the VM on any suitable host
    #[arg(long, help_heading = PLACEMENT)]
    pub any_host: bool,
    /// Placement rules to add
    #[command(flatten)]
    pub rules: RuleArgs,
    /// Remove the VM's current rules (--together, --apart, --on)
    #[arg(long, help_heading = PLACEMENT)]
    pub no_rules: bool,
    /// Set a label, e.g. team=web; roles can be limited to a label; can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", help_heading = ACCESS)]
    pub labels: Vec<String>,
    /// Remove the label with this key; can be repeated
    #[arg(long = "no-label", alias = "remove-label", value_name = "KEY", help_heading = ACCESS)]
    pub remove_labels: Vec<String>,
}

/// The placement rules of a VM.
#[derive(Debug, Args)]
pub struct RuleArgs {
    /// Affinity: same host as the group's other VMs; `GROUP:should` is a preference; can be repeated
    #[arg(long, value_name = "GROUP", value_parser = |text: &str| parse_rule(Affinity, text), help_heading = PLACEMENT)]
    pub together: Vec<NewPlacementRule>,
    /// Anti-affinity: different host than the group's other VMs; accepts `:should`; can be repeated
    #[arg(long, value_name = "GROUP", value_parser = |text: &str| parse_rule(AntiAffinity, text), help_heading = PLACEMENT)]
    pub apart: Vec<NewPlacementRule>,
    /// Only hosts with this label, e.g. rack=a (see `ctl host set`); accepts `:should`; can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = |text: &str| parse_rule(HostLabel, text), help_heading = PLACEMENT)]
    pub on: Vec<NewPlacementRule>,
}

impl RuleArgs {
    fn into_rules(self) -> Vec<NewPlacementRule> {
        let Self { together, apart, on } = self;
        [together, apart, on].concat()
    }
}

fn parse_rule(kind: PlacementRuleKind, text: &str) -> std::result::Result<NewPlacementRule, String> {
    let (name, preferred) = match text.split_once(':') {
        None => (text, false),
        Some((name, "should")) => (name, true),
        Some((_, other)) => return Err(format!("invalid suffix \"{other}\", expected \"should\"")),
    };
    if name.is_empty() {
        return Err("missing name, expected NAME or NAME:should".to_owned());
    }
    Ok(NewPlacementRule {
        kind,
        name: name.to_owned(),
        preferred,
    })
}

/// `ctl vm create`
pub async fn create(session: &Session, args: CreateArgs) -> Result<()> {
    let CreateArgs {
        name,
        image,
        initrd,
        cmdline,
        memory,
        vcpus,
        cpu_profile,
        start,
        wait,
        timeout,
        disks,
        nics,
        balloon,
        virtio_console,
        vsock,
        restart,
        priority,
        host,
        rules,
        labels,
        cloud,
    } = args;
    let request = v1::CreateVmRequest::try_from(NewVm {
        name: name.clone(),
        vcpus,
        memory_mib: memory,
        kernel: image,
        initrd,
        cmdline,
        cpu_profile,
        restart,
        priority,
        host,
        rules: None,
        placement_rules: Some(rules.into_rules()),
        labels,
        disks,
        nics,
        balloon: (balloon != BalloonMode::Auto).then_some(balloon == BalloonMode::On),
        virtio_console,
        vsock,
        cloud_init: cloud::read(&cloud)?,
        no_cloud_init: cloud.no_cloud_init,
        start,
    })?;
    let seed = request.spec.as_ref().and_then(|spec| spec.cloud_init.as_ref());
    let lacks_login = seed.is_some_and(|seed| seed.ssh_keys.is_empty() && seed.user_data.is_empty());
    let mut view = VmView::from(session.client.ask::<rpc::CreateVm>(request).await?);
    if lacks_login {
        session.out.note(&format!(
            "Nobody can log in to a cloud image without --ssh-key or --user-data; to add one, delete {name} and create it again"
        ));
    }
    if wait && let Some(running) = await_goal(session, &name, timeout, Goal::Running).await? {
        view = running;
    }
    session.out.done(&view, &view.sentence())
}

/// `ctl vm set`
pub async fn set(session: &Session, args: SetArgs) -> Result<()> {
    let SetArgs {
        vm: name,
        memory,
        vcpus,
        cpu_profile,
        wait,
        restart,
        priority,
        host,
        any_host,
        rules,
        no_rules,
        labels,
        remove_labels,
    } = args;
    let client = &session.client;
    let mut vm = client.vm(&name).await?;
    let memory_target_mib = memory.filter(|mib| uses_balloon(&vm, *mib));
    let sets_profile = cpu_profile.is_some();
    let change = VmChange {
        vcpus,
        memory_mib: memory.filter(|_| memory_target_mib.is_none()),
        cpu_profile,
        memory_target_mib,
        restart,
        priority,
        host: if any_host { Some(None) } else { host.map(Some) },
        rules: None,
        placement_rules: Some(rules.into_rules()),
        keep_rules: !no_rules,
        labels: LabelChange::new(&labels, remove_labels)?,
    };
    let steps = change.steps(&name)?;
    if let Some(request) = steps.cpu_profile {
        vm = client.ask::<rpc::UpdateVm>(request).await?;
    }
    if let Some(request) = steps.spec {
        vm = client.ask::<rpc::ChangeVm>(request).await?;
    }
    if let Some(request) = steps.availability {
        vm = client.ask::<rpc::SetVmAvailability>(request).await?;
    }
    if let Some(request) = steps.memory {
        return set_balloon(session, &vm, request, &wait).await;
    }
    let view = VmView::from(vm);
    let mut text = view.shape();
    if sets_profile {
        text += &format!(", CPU profile {}", view.spec.cpu_profile);
    }
    session.out.done(&view, &text)
}

/// Whether `--memory` sets the balloon target rather than the size of the VM.
fn uses_balloon(vm: &v1::Vm, memory_mib: u64) -> bool {
    let fits = |spec: &v1::VmSpec| spec.balloon() == v1::Balloon::On && memory_mib <= spec.memory_mib;
    runs(vm) || vm.spec.as_ref().is_some_and(fits)
}

async fn set_balloon(
    session: &Session,
    vm: &v1::Vm,
    request: v1::SetVmMemoryRequest,
    wait: &WaitArgs,
) -> Result<()> {
    let name = request.vm.clone();
    let grows = (vm.spec.as_ref()).is_some_and(|spec| request.memory_mib > spec.memory_mib);
    let answer = session.client.ask::<rpc::SetVmMemory>(request).await;
    let mut vm = answer.map_err(|mut error| {
        if grows && matches!(error.exit, Exit::Usage | Exit::Refused) {
            error.message += "; to give the VM more memory, stop it first";
        }
        error
    })?;
    if !wait.no_wait {
        let what = format!("the balloon target of {name}");
        vm = until(session, &name, what, wait.timeout, memory_status).await?;
    }
    let view = VmView::from(vm);
    let sentence = format!("{name}: memory {}", view.memory_line());
    session.out.done(&view, &sentence)
}

/// Whether the VMM of a VM that runs knows what is wanted. When the guest does it is the guest's affair.
fn memory_status(vm: &v1::Vm) -> WaitStatus {
    if !runs(vm) {
        return WaitStatus::Done;
    }
    let Some(devices) = &vm.devices else {
        return WaitStatus::Pending("the VMM has not reported its memory".to_owned());
    };
    let wanted = vm.spec.as_ref().map_or(0, |spec| spec.memory_revision);
    match &devices.memory {
        Some(memory) if memory.revision < wanted => {
            WaitStatus::Pending("the VMM has not received the change".to_owned())
        }
        // Without one it was started by an older version: its next start has it.
        _ => WaitStatus::Done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_a_name_and_perhaps_a_preference() {
        let parse = |text| parse_rule(Affinity, text).map(|rule| (rule.name, rule.preferred));
        assert_eq!(parse("web"), Ok(("web".to_owned(), false)));
        assert_eq!(parse("rack=a:should"), Ok(("rack=a".to_owned(), true)));
        assert!(parse("web:must").unwrap_err().contains("\"must\""));
        assert!(parse(":should").is_err());
    }
}
