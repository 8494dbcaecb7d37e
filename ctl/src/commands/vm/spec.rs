//! `ctl vm create` and `ctl vm set`: the options for a VM's configuration.

use std::time::Duration;

use clap::{Args, ValueEnum};
use drover_proto::{rpc, v1};
use drover_views::PlacementRuleKind::{self, Affinity, AntiAffinity, HostLabel};
use drover_views::requests::{LabelChange, NewDisk, NewNic, NewPlacementRule, NewVm, VmChange};
use drover_views::{Priority, RestartPolicy, VmView};

use super::boot::{self, BOOT, BootArgs};
use super::cloud::{self, ClearCloudArgs, CloudArgs};
use super::devices::{parse_disk, parse_nic, runs, until};
use super::{Goal, await_goal};
use crate::commands::Session;
use crate::commands::migrate::policy::{POLICY_OPTIONS, PolicyArgs, PolicyChangeArgs};
use crate::failure::{Exit, Result};
use crate::text::one_line;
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
    /// Kernel image (see `ctl image list`) [default: boot from disk or CD]
    #[arg(long, required_unless_present_any = ["disks", "cdrom", "boot", "boot_order", "boot_once"])]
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
    /// Number of vCPUs, 1 to 128
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), default_value_t = NewVm::default_vcpus(), value_name = "N")]
    pub vcpus: u32,
    /// Number of vCPUs up to which `ctl vm set --vcpus` can add vCPUs while the VM runs, at most 128 [default: none can be
    /// added]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), value_name = "N")]
    pub max_vcpus: Option<u32>,
    /// CPU features for the guest: cluster (common to all hosts; the default), baseline (x86-64-v2, limited to the features
    /// of the VM's first host), x86-64-v2, x86-64-v3 or host (all). The VM runs only on hosts with these features
    #[arg(long, value_parser = CPU_PROFILES, hide_possible_values = true, value_name = "PROFILE")]
    pub cpu_profile: Option<String>,
    /// Free text that `ctl vm show` and the web console show, at most 2048 bytes
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub note: Option<String>,
    /// Start the VM
    #[arg(long)]
    pub start: bool,
    /// Wait until the VM runs; requires --start
    #[arg(long, requires = "start")]
    pub wait: bool,
    /// Stop waiting after this time
    #[arg(long, value_parser = parse_duration, default_value = WAIT_DEFAULT, value_name = "DURATION")]
    pub timeout: Duration,
    /// Firmware and CD
    #[command(flatten)]
    pub booting: BootArgs,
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
    /// Leave out the port for qemu-guest-agent
    #[arg(long, help_heading = DEVICES)]
    pub no_guest_agent: bool,
    /// Restart policy: on-failure (highly available: also if its host is lost), auto (the same, but only on its own host
    /// with an NBD export or fewer than three controller machines), or never. A VM with a local volume or a pin
    /// restarts only on its own host [default: auto]
    #[arg(long, value_enum, hide_possible_values = true, value_name = "POLICY", help_heading = PLACEMENT)]
    pub restart: Option<RestartPolicy>,
    /// Start the VM again if it was running when its host lost power or rebooted, even with --restart never
    #[arg(long, help_heading = PLACEMENT)]
    pub autostart: bool,
    /// Restart priority if capacity is short: low, normal or high [default: normal]
    #[arg(long, value_enum, hide_possible_values = true, value_name = "PRIORITY", help_heading = PLACEMENT)]
    pub priority: Option<Priority>,
    /// Start the VM only on this host [default: chosen by placement]
    #[arg(long, value_name = "HOST", help_heading = PLACEMENT)]
    pub host: Option<String>,
    /// Placement rules
    #[command(flatten)]
    pub rules: RuleArgs,
    /// Migration policy
    #[command(flatten)]
    pub migration: PolicyArgs,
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

/// What `ctl vm set --help` ends with.
const SET_HELP: &str = "\
All options are applied, or none. Settings without an option stay unchanged. The boot mode and the
options for kernel and cloud-init require a stopped VM.";

/// The options of `ctl vm set`. At least one of these or of [`POLICY_OPTIONS`] is required.
#[rustfmt::skip]
const SETTINGS: [&str; 42] = [
    "memory", "memory_size", "vcpus", "cpu_profile", "image", "no_image", "initrd", "no_initrd", "cmdline",
    "boot", "cdrom", "boot_order", "boot_once", "no_boot_once", "boot_disk", "autostart", "no_autostart",
    "restart", "priority", "host", "any_host", "together", "apart", "on", "no_rules", "labels", "remove_labels",
    "user_data", "hostname", "ssh_keys", "network_config", "no_cloud_init",
    "no_user_data", "no_hostname", "no_ssh_keys", "no_network_config", "max_vcpus", "no_max_vcpus",
    "guest_agent", "note", "protect", "no_protect",
];

/// `ctl vm set …`
#[derive(Debug, Args)]
#[command(override_usage = "ctl vm set <VM> <OPTIONS>", after_help = SET_HELP)]
#[command(group(clap::ArgGroup::new("what").required(true).multiple(true).args(SETTINGS).args(POLICY_OPTIONS)))]
pub struct SetArgs {
    /// Name of the VM
    pub vm: String,
    /// Memory in MiB or with a unit, e.g. 1.5G (1G = 1GB = 1024 MiB), rounded up to whole MiB. Sets the memory that the
    /// guest may use, by its balloon; resizes a stopped VM that has no balloon or less memory
    #[arg(long, value_parser = parse_mib, value_name = "SIZE")]
    pub memory: Option<u64>,
    /// Memory size of the VM, which its host reserves; the VM must be stopped
    #[arg(long, value_parser = parse_mib, value_name = "SIZE")]
    pub memory_size: Option<u64>,
    /// Number of vCPUs, 1 to 128. A running VM can get more, up to its --max-vcpus; otherwise it must be stopped
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), value_name = "N")]
    pub vcpus: Option<u32>,
    /// Number of vCPUs up to which --vcpus can add vCPUs while the VM runs, at most 128; the VM must be stopped
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), value_name = "N")]
    pub max_vcpus: Option<u32>,
    /// Remove --max-vcpus; the VM must be stopped
    #[arg(long, conflicts_with = "max_vcpus")]
    pub no_max_vcpus: bool,
    /// CPU features for the guest, as in `ctl vm create`; the VM must be stopped
    #[arg(long, value_parser = CPU_PROFILES, hide_possible_values = true, value_name = "PROFILE")]
    pub cpu_profile: Option<String>,
    /// Port for qemu-guest-agent; the VM must be stopped
    #[arg(long, value_parser = ["on", "off"], hide_possible_values = true, value_name = "on|off")]
    pub guest_agent: Option<String>,
    /// Free text that `ctl vm show` and the web console show, at most 2048 bytes; "" removes it
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub note: Option<String>,
    /// Refuse to delete the VM, to restore it in place, and to replace or abandon the data of its disks
    #[arg(long)]
    pub protect: bool,
    /// Turn --protect off
    #[arg(long, conflicts_with = "protect")]
    pub no_protect: bool,
    /// How to wait
    #[command(flatten)]
    pub wait: WaitArgs,
    /// Firmware and CD
    #[command(flatten)]
    pub booting: BootArgs,
    /// Withdraw --boot-once
    #[arg(long, conflicts_with = "boot_once", help_heading = BOOT)]
    pub no_boot_once: bool,
    /// Disk to boot from, from the next boot on; it becomes the VM's first disk
    #[arg(long, value_name = "VOLUME", value_parser = clap::builder::NonEmptyStringValueParser::new(), help_heading = BOOT)]
    pub boot_disk: Option<String>,
    /// Kernel image (see `ctl image list`)
    #[arg(long, help_heading = BOOT)]
    pub image: Option<String>,
    /// Boot from the first disk, without kernel image and initrd
    #[arg(long, conflicts_with_all = ["image", "initrd"], help_heading = BOOT)]
    pub no_image: bool,
    /// Initrd image
    #[arg(long, value_name = "IMAGE", help_heading = BOOT)]
    pub initrd: Option<String>,
    /// Remove the initrd
    #[arg(long, conflicts_with = "initrd", help_heading = BOOT)]
    pub no_initrd: bool,
    /// Kernel command line; "" removes it
    #[arg(long, value_name = "TEXT", help_heading = BOOT)]
    pub cmdline: Option<String>,
    /// Restart policy: auto, on-failure or never; see `ctl vm create --help`
    #[arg(long, value_enum, hide_possible_values = true, value_name = "POLICY", help_heading = PLACEMENT)]
    pub restart: Option<RestartPolicy>,
    /// Start the VM again if it was running when its host lost power or rebooted, even with --restart never
    #[arg(long, help_heading = PLACEMENT)]
    pub autostart: bool,
    /// Turn --autostart off
    #[arg(long, conflicts_with = "autostart", help_heading = PLACEMENT)]
    pub no_autostart: bool,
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
    /// Migration policy
    #[command(flatten)]
    pub migration: PolicyChangeArgs,
    /// Set a label, e.g. team=web; roles can be limited to a label; can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", help_heading = ACCESS)]
    pub labels: Vec<String>,
    /// Remove the label with this key; can be repeated
    #[arg(long = "no-label", value_name = "KEY", help_heading = ACCESS)]
    pub remove_labels: Vec<String>,
    /// cloud-init options to set
    #[command(flatten)]
    pub cloud: CloudArgs,
    /// cloud-init options to remove
    #[command(flatten)]
    pub clear_cloud: ClearCloudArgs,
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
        max_vcpus,
        cpu_profile,
        note,
        start,
        wait,
        timeout,
        booting,
        disks,
        nics,
        balloon,
        virtio_console,
        vsock,
        no_guest_agent,
        restart,
        autostart,
        priority,
        host,
        rules,
        migration,
        labels,
        cloud,
    } = args;
    let request = v1::CreateVmRequest::try_from(NewVm {
        name: name.clone(),
        vcpus,
        max_vcpus,
        memory_mib: memory,
        boot: booting.boot,
        boot_order: booting.boot_order,
        boot_once: booting.boot_once,
        cdrom: booting.cdrom,
        kernel: image,
        initrd,
        cmdline,
        cpu_profile,
        restart,
        autostart,
        migration_policy: migration.policy()?,
        priority,
        host,
        rules: None,
        placement_rules: Some(rules.into_rules()),
        labels,
        note,
        disks,
        nics,
        balloon: (balloon != BalloonMode::Auto).then_some(balloon == BalloonMode::On),
        virtio_console,
        vsock,
        guest_agent: Some(!no_guest_agent),
        cloud_init: cloud::read(&cloud)?,
        no_cloud_init: cloud.no_cloud_init,
        start,
    })?;
    boot::check_known(session, request.spec.as_ref()).await?;
    let seed = request.spec.as_ref().and_then(|spec| spec.cloud_init.as_ref());
    let asks_for_seed = seed.is_some();
    let lacks_login = seed.is_some_and(|seed| seed.ssh_keys.is_empty() && seed.user_data.is_empty());
    let created = session.client.ask::<rpc::CreateVm>(request).await?;
    crate::commands::volume_move::warn_if_no_failover(session, &created).await;
    let is_configured = asks_for_seed && created.spec.iter().all(|spec| spec.cloud_init.is_none());
    let mut view = VmView::from(created);
    if is_configured {
        session.out.note(&format!(
            "The boot disk has been used, so {name} has no seed disk; to let cloud-init set the guest up again, run `ctl vm set {name} --hostname {name}` while the VM is stopped"
        ));
    } else if lacks_login {
        session.out.note(&format!(
            "Nobody can log in to a cloud image without --ssh-key or --user-data; add one with `ctl vm set {name}` while the VM is stopped"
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
        memory_size,
        vcpus,
        max_vcpus,
        no_max_vcpus,
        cpu_profile,
        guest_agent,
        note,
        protect,
        no_protect,
        wait,
        booting,
        no_boot_once,
        boot_disk,
        image,
        no_image,
        initrd,
        no_initrd,
        cmdline,
        restart,
        autostart,
        no_autostart,
        priority,
        host,
        any_host,
        rules,
        no_rules,
        migration,
        labels,
        remove_labels,
        cloud,
        clear_cloud,
    } = args;
    let vm = session.client.vm(&name).await?;
    let memory_target_mib = memory.filter(|mib| memory_size.is_some() || uses_balloon(&vm, *mib));
    let before = vm.spec.unwrap_or_default();
    let change = VmChange {
        vcpus,
        max_vcpus: max_vcpus.or(no_max_vcpus.then_some(0)),
        memory_mib: memory_size.or(memory.filter(|_| memory_target_mib.is_none())),
        cpu_profile,
        boot: booting.boot,
        boot_order: Some(booting.boot_order).filter(|order| !order.is_empty()),
        boot_once: (no_boot_once || booting.boot_once.is_some()).then_some(booting.boot_once),
        boot_disk,
        cdrom: booting.cdrom,
        kernel: image.or(no_image.then(String::new)),
        initrd: initrd.or((no_image || no_initrd).then(String::new)),
        cmdline,
        cloud_init: cloud::change(&cloud, clear_cloud, before.cloud_init.is_some())?,
        memory_target_mib,
        restart,
        autostart: (autostart || no_autostart).then_some(autostart),
        guest_agent: guest_agent.map(|word| word == "on"),
        io_limits: Vec::new(),
        migration_policy: migration.change()?,
        priority,
        host: host.or(any_host.then(String::new)),
        rules: None,
        placement_rules: Some(rules.into_rules()),
        keep_rules: !no_rules,
        labels: LabelChange::new(&labels, remove_labels)?,
        note,
        protected: (protect || no_protect).then_some(protect),
    };
    let changes_cd = change.cdrom.is_some();
    // The rows of `ctl vm show` that the answer repeats.
    let shown = [
        (
            "boot",
            change.boot.is_some() || change.boot_order.is_some() || change.boot_once.is_some(),
        ),
        ("disks", change.boot_disk.is_some()),
        ("cdrom", changes_cd),
        ("cpu profile", change.cpu_profile.is_some()),
        ("kernel", change.kernel.is_some()),
        ("initrd", change.initrd.is_some()),
        ("cmdline", change.cmdline.is_some()),
        ("guest agent", change.guest_agent.is_some()),
        ("cloud-init", change.cloud_init.is_some()),
        ("migration policy", change.migration_policy.is_some()),
        ("note", change.note.is_some()),
    ];
    let request = change.request(name.clone())?;
    let answer = session.client.ask::<rpc::UpdateVm>(request).await;
    let mut vm = answer.map_err(|mut error| {
        let grows = memory_size.is_none() && memory_target_mib.is_some_and(|mib| mib > before.memory_mib);
        if grows && matches!(error.exit, Exit::Usage | Exit::Refused) {
            error.message += "; to give the VM more memory, stop it first";
        }
        error
    })?;
    if vm.spec.as_ref().is_some_and(|spec| {
        (spec.restart, &spec.host, &spec.rules) != (before.restart, &before.host, &before.rules)
    }) {
        crate::commands::volume_move::warn_if_no_failover(session, &vm).await;
    }
    if vm.spec.as_ref().is_some_and(|spec| spec.labels != before.labels) {
        crate::commands::backup::status::warn_if_unscheduled(session, &name).await;
    }
    if memory_target_mib.is_some() && !wait.no_wait {
        let what = format!("the balloon target of {name}");
        vm = until(session, &name, what, wait.timeout, memory_status).await?;
    }
    if vcpus.is_some() && before.max_vcpus != 0 && !wait.no_wait {
        let what = format!("the vCPUs of {name}");
        vm = until(session, &name, what, wait.timeout, vcpus_status).await?;
    }
    if changes_cd {
        vm = boot::await_cd(session, &name, vm, &wait).await?;
    }
    let view = VmView::from(vm);
    let mut text = match memory_target_mib {
        Some(_) => format!("{name}: memory {}", view.memory_line()),
        None => view.shape(),
    };
    for (label, value) in view.spec_rows() {
        if shown.contains(&(label, true)) {
            text += &format!("\n{label}: {}", one_line(&value));
        }
    }
    session.out.done(&view, &text)
}

/// Whether `--memory` sets the balloon target rather than the size of the VM.
fn uses_balloon(vm: &v1::Vm, memory_mib: u64) -> bool {
    let fits = |spec: &v1::VmSpec| spec.balloon() == v1::Balloon::On && memory_mib <= spec.memory_mib;
    runs(vm) || vm.spec.as_ref().is_some_and(fits)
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

/// Whether the VMM of a running VM has all its vCPUs. The guest decides when it brings them online.
fn vcpus_status(vm: &v1::Vm) -> WaitStatus {
    let wanted = vm.spec.as_ref().map_or(0, |spec| spec.vcpus);
    let has_them = vm.devices.as_ref().is_some_and(|devices| devices.vcpus >= wanted);
    if has_them || !runs(vm) {
        return WaitStatus::Done;
    }
    WaitStatus::Pending("the VMM has not added them".to_owned())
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
