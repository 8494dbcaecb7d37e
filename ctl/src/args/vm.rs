//! `ctl vm …`, except for its snapshots

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use drover_proto::v1;

use super::help::Group;
use super::parse::{parse_disk, parse_nic};
use super::placement::PLACEMENT;
use super::{MigrateArgs, RuleArgs, SnapshotCommand, WAIT_DEFAULT, WaitArgs};
use crate::units::{parse_duration, parse_mib};

const CPU_PROFILES: [&str; 5] = ["cluster", "baseline", "x86-64-v2", "x86-64-v3", "host"];

/// What `ctl vm connect --help` ends with.
const CONNECT_HELP: &str = "\
To log in to a guest whose sshd listens on vsock port 22 (by default with systemd 256 and later):
  ssh -o ProxyCommand='ctl vm connect %h 22' root@vm1";

/// Heading of the options for devices.
const DEVICES: &str = "Devices";
/// Heading of the labels, for which users can have roles.
const ACCESS: &str = "Access";

/// How `ctl vm --help` groups the commands.
pub const VM_GROUPS: &[Group] = &[
    ("Create and show", &["create", "list", "show", "delete"]),
    ("Run", &["start", "stop", "shutdown", "migrate", "upgrade"]),
    (
        "Change",
        &["set", "attach-disk", "detach-disk", "attach-nic", "detach-nic"],
    ),
    ("Copy", &["snapshot", "clone"]),
    ("Access the guest", &["console", "connect"]),
];

/// `ctl vm …`
#[derive(Debug, Subcommand)]
pub enum VmCommand {
    /// Create a VM
    Create(CreateArgs),
    /// List VMs
    #[command(aliases = ["ls", "ps"])]
    List,
    /// Show a VM
    Show {
        /// Name of the VM
        vm: String,
        /// Print only the cloud-init user data, which may contain secrets
        #[arg(long)]
        user_data: bool,
    },
    /// Start a VM and wait until it runs
    Start(VmActionArgs),
    /// Stop a VM immediately, without shutting its guest down
    Stop(VmActionArgs),
    /// Shut the guest down (power button) and wait until the VM has stopped
    Shutdown(ShutdownArgs),
    /// Migrate a running VM to another host (same as `ctl migrate`)
    Migrate(MigrateArgs),
    /// Attach a volume as a disk and wait until the VM has it
    AttachDisk {
        /// Name of the VM
        vm: String,
        /// Name of the volume; `:ro` attaches it read-only
        #[arg(value_name = "VOLUME[:ro]", value_parser = parse_disk)]
        disk: v1::VmDisk,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Detach a disk and wait until the guest has released it
    DetachDisk {
        /// Name of the VM
        vm: String,
        /// Name of the volume
        volume: String,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Change memory, vCPUs, CPU profile, restart policy or placement of a VM
    Set(SetArgs),
    /// Attach a NIC and wait until the VM has it
    AttachNic {
        /// Name of the VM
        vm: String,
        /// Name of the network; MAC and IP are assigned if not given
        #[arg(value_name = "NETWORK[:mac=…,ip=…]", value_parser = parse_nic)]
        nic: v1::VmNic,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Detach a NIC and wait until the guest has released it
    DetachNic {
        /// Name of the VM
        vm: String,
        /// Name of the network, or the MAC if the VM has several NICs in it
        #[arg(value_name = "NETWORK|MAC")]
        nic: String,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Take, list, restore and delete snapshots of memory and disks
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Clone a running VM; the clone gets its own volumes, NICs and addresses
    Clone {
        /// Name of the running VM
        vm: String,
        /// Name of the new VM
        name: String,
    },
    /// Stop and delete a VM
    #[command(alias = "rm")]
    Delete(VmActionArgs),
    /// Open the serial console of a VM; Ctrl-] closes it
    Console(ConsoleArgs),
    /// Connect standard input and output to a vsock port of the guest, e.g. for SSH
    #[command(after_help = CONNECT_HELP)]
    Connect {
        /// Name of the VM
        vm: String,
        /// vsock port in the guest, e.g. 22
        port: u32,
        /// Retry for this time until the port is open, e.g. while the guest boots
        #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
        wait: Option<Duration>,
    },
    /// Upgrade running VMs to the installed VMM (each guest pauses for some milliseconds)
    Upgrade(UpgradeArgs),
}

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
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    pub cmdline: String,
    /// Memory in MiB or with a unit, e.g. 1.5G (1G = 1GB = 1024 MiB), rounded up to whole MiB
    #[arg(long, value_parser = parse_mib, default_value = "256", value_name = "SIZE")]
    pub memory: u64,
    /// Number of vCPUs, 1 to 32
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), default_value_t = 1, value_name = "N")]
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
    pub disks: Vec<v1::VmDisk>,
    /// Attach a NIC; `:mac=MAC,ip=IP` sets its addresses; can be repeated, the guest sees the NICs in this order
    #[arg(long = "nic", value_name = "NETWORK[:…]", value_parser = parse_nic, help_heading = DEVICES)]
    pub nics: Vec<v1::VmNic>,
    /// Add a balloon, to change the guest's memory while it runs: on, off, or auto (if all hosts support it)
    #[arg(long, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, require_equals = true, default_missing_value = "on", value_name = "MODE", help_heading = DEVICES)]
    pub balloon: BalloonMode,
    /// Add a virtio console (Linux: hvc0) in addition to the serial port
    #[arg(long, help_heading = DEVICES)]
    pub virtio_console: bool,
    /// Add a vsock device for `ctl vm connect`
    #[arg(long, help_heading = DEVICES)]
    pub vsock: bool,
    /// Restart policy: never, or on-failure (highly available: also if its host is lost)
    #[arg(long, value_enum, hide_possible_values = true, default_value_t, value_name = "POLICY", help_heading = PLACEMENT)]
    pub restart: Restart,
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

/// The seed disk for the guest's cloud-init; without any of these the VM has none.
#[derive(Debug, Default, Args)]
pub struct CloudArgs {
    /// User data: #cloud-config, a script or another format of cloud-init; at most 16 KiB
    #[arg(long, value_name = "FILE", help_heading = "cloud-init")]
    pub user_data: Option<PathBuf>,
    /// Host name of the guest [default: name of the VM]
    #[arg(long, value_name = "NAME", help_heading = "cloud-init")]
    pub hostname: Option<String>,
    /// File with public SSH keys that may log in, e.g. ~/.ssh/id_ed25519.pub; can be repeated
    #[arg(long = "ssh-key", value_name = "FILE", help_heading = "cloud-init")]
    pub ssh_keys: Vec<PathBuf>,
    /// Network configuration [default: the NICs with their assigned addresses]
    #[arg(long, value_name = "FILE", help_heading = "cloud-init")]
    pub network_config: Option<PathBuf>,
    /// Do not add a seed disk, e.g. if the guest is already configured
    #[arg(long, conflicts_with_all = ["user_data", "hostname", "ssh_keys", "network_config"], help_heading = "cloud-init")]
    pub no_cloud_init: bool,
}

/// Whether a VM restarts after a failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Restart {
    /// The VM stays failed
    #[default]
    Never,
    /// Highly available: restart on any suitable host, also if the VM's host is lost
    OnFailure,
}

/// Which of several VMs that wait for capacity is placed first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Priority {
    /// After all others
    Low,
    /// The default
    Normal,
    /// Before all others
    High,
}

/// Whether a VM gets a balloon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum BalloonMode {
    /// If all hosts support it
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
    pub restart: Option<Restart>,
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

/// `ctl vm start|stop|delete …`
#[derive(Debug, Args)]
pub struct VmActionArgs {
    /// Name of the VM
    pub vm: String,
    /// Do not wait for the result
    #[arg(long)]
    pub no_wait: bool,
    /// Wait for the result (default)
    #[arg(long, hide = true, conflicts_with = "no_wait")]
    pub wait: bool,
    /// Stop waiting after this time
    #[arg(long, value_parser = parse_duration, default_value = WAIT_DEFAULT, value_name = "DURATION")]
    pub timeout: Duration,
}

/// `ctl vm shutdown …`
#[derive(Debug, Args)]
pub struct ShutdownArgs {
    /// The VM, and how to wait
    #[command(flatten)]
    pub act: VmActionArgs,
    /// Stop the VM if its guest has not shut down after this time
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub force_after: Option<Duration>,
}

/// `ctl vm upgrade …`
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("which").required(true).args(["vms", "host", "all"])))]
pub struct UpgradeArgs {
    /// Names of the VMs
    #[arg(value_name = "VM")]
    pub vms: Vec<String>,
    /// Upgrade all running VMs of this host
    #[arg(long)]
    pub host: Option<String>,
    /// Upgrade all running VMs
    #[arg(long)]
    pub all: bool,
    /// Maximum blackout, e.g. 100ms [default: cluster setting]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub max_downtime: Option<Duration>,
    /// Abort the upgrade of a VM after this time
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub deadline: Option<Duration>,
    /// Also replace VMMs that are up to date
    #[arg(long)]
    pub force: bool,
    /// Check whether the VMs can be upgraded; do not upgrade
    #[arg(long)]
    pub dry_run: bool,
}

/// `ctl vm console …`
#[derive(Debug, Args)]
pub struct ConsoleArgs {
    /// Name of the VM
    pub vm: String,
    /// Print the buffered output and exit
    #[arg(long)]
    pub no_follow: bool,
    /// Start at this offset, counted from the start of the VM; older output may be dropped
    #[arg(long, default_value_t = 0, value_name = "BYTES")]
    pub offset: u64,
}
