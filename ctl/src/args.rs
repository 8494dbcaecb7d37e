//! The grammar of the command line and its help texts.

mod access;
mod ca;
mod cluster;
mod controller;
mod dev;
mod help;
mod host;
mod image;
mod migrate;
mod network;
mod parse;
mod placement;
mod pool;
mod setup;
mod snapshot;
mod vm;
mod volume;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

pub use self::access::{AuditArgs, CreateTokenArgs, SetUserArgs, TokenCommand, UserCommand};
pub use self::ca::{CaCommand, CaRole};
pub use self::cluster::ClusterCommand;
pub use self::controller::ControllerCommand;
pub use self::dev::{DevCommand, HostsCommand, NamedImage, StateDir};
use self::help::{Group, grouped};
pub use self::host::{DrainArgs, HostCommand, MaintenanceArgs, MaintenanceCommand, SetHostArgs};
pub use self::image::{ImageCommand, ImportArgs};
pub use self::migrate::{MigrateArgs, MigrationCommand, MigrationState};
pub use self::network::{NetworkArgs, NetworkCommand, SetNetworkArgs};
pub use self::parse::parse_name;
pub use self::placement::{PlacementCommand, PolicyCommand, RuleArgs, Switch};
pub use self::pool::PoolCommand;
pub use self::setup::{InitArgs, JoinArgs, JoinTokenArgs, MachineArgs};
pub use self::snapshot::SnapshotCommand;
use self::vm::VM_GROUPS;
pub use self::vm::{
    BalloonMode, CloudArgs, ConsoleArgs, CreateArgs, Priority, Restart, SetArgs, ShutdownArgs, UpgradeArgs,
    VmActionArgs, VmCommand,
};
pub use self::volume::VolumeCommand;
use crate::failure::AFTER_HELP;
use crate::units::parse_duration;

/// How long a command waits for a VM's state by default.
const WAIT_DEFAULT: &str = "60s";

/// Heading of the options that every command takes.
const GLOBAL: &str = "Global options";

/// How `ctl --help` groups the commands.
const COMMAND_GROUPS: &[Group] = &[
    (
        "Virtual machines",
        &["vm", "migrate", "migration", "volume", "network", "image"],
    ),
    ("Hosts", &["host", "maintenance", "placement", "balance"]),
    ("Cluster", &["cluster", "controller", "events", "ca"]),
    ("Users", &["user", "token", "whoami", "audit"]),
    (
        "This machine",
        &["join", "pool", "support-bundle", "dev", "completion"],
    ),
];

/// Drover's command line.
#[derive(Debug, Parser)]
#[command(
    name = "ctl",
    version,
    about = "Manage a Drover cluster: VMs and their live migration, storage, networks and hosts",
    help_template = grouped::<Command>(COMMAND_GROUPS),
    after_help = AFTER_HELP,
    max_term_width = 110
)]
pub struct Cli {
    /// Options that every command takes.
    #[command(flatten)]
    pub global: Global,
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// Options that every command takes.
#[derive(Clone, Debug, Args)]
pub struct Global {
    /// Output format: table or json
    #[arg(short, long, value_enum, hide_possible_values = true, default_value_t, global = true, value_name = "FORMAT", help_heading = GLOBAL)]
    pub output: Format,
    /// Print only names in lists, and nothing for actions
    #[arg(short, long, global = true, help_heading = GLOBAL)]
    pub quiet: bool,
    /// Context file [default: this machine's cluster]
    #[arg(long, global = true, env = "DROVER_CONTEXT", hide_env_values = true, value_name = "FILE", help_heading = GLOBAL)]
    pub context: Option<PathBuf>,
}

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Tables and sentences, for people
    #[default]
    Table,
    /// JSON, for scripts
    Json,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a cluster for development on this machine: 3 controllers and 3 hosts
    #[command(subcommand)]
    Dev(DevCommand),
    /// Create a cluster, show its status, change its policy, back it up
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Add, replace and remove controllers, or change the leader
    #[command(subcommand)]
    Controller(ControllerCommand),
    /// List, drain, restore, label and remove hosts
    #[command(subcommand)]
    Host(HostCommand),
    /// Run rolling maintenance: drain, service and restore each host
    #[command(subcommand)]
    Maintenance(MaintenanceCommand),
    /// Explain the placement of a VM
    #[command(subcommand)]
    Placement(PlacementCommand),
    /// Show which migrations would balance the load of the hosts
    Balance {
        /// Migrate the VMs
        #[arg(long)]
        apply: bool,
    },
    /// List, import and delete the kernel and disk images of the hosts
    #[command(subcommand)]
    Image(ImageCommand),
    /// Create, run, change and use VMs
    #[command(subcommand, help_template = grouped::<VmCommand>(VM_GROUPS))]
    Vm(VmCommand),
    /// List VMs: `ctl vm list`
    #[command(hide = true)]
    Ps,
    /// Create, resize and delete volumes, which hold the data of VM disks
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Prepare a folder of this host as storage for volumes
    #[command(subcommand)]
    Pool(PoolCommand),
    /// Create, change and delete networks for VMs
    #[command(subcommand)]
    Network(NetworkCommand),
    /// Migrate a running VM to another host
    Migrate(MigrateArgs),
    /// List, follow and cancel migrations
    #[command(subcommand)]
    Migration(MigrationCommand),
    /// Show the cluster's events
    Events(EventsArgs),
    /// Create the cluster's CA and issue identities for controllers, hosts and users
    #[command(subcommand)]
    Ca(CaCommand),
    /// Create users and change their roles and passwords
    #[command(subcommand)]
    User(UserCommand),
    /// Create, list and revoke API tokens
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show your identity and roles
    Whoami,
    /// Show the audit log
    Audit(AuditArgs),
    /// Set this machine up as a member of an existing cluster
    Join(JoinArgs),
    /// Collect the cluster's state and this machine's logs, without secrets
    SupportBundle {
        /// File to create
        #[arg(default_value = "drover-support.tar.gz")]
        file: PathBuf,
    },
    /// Write the manual pages of all commands
    #[command(hide = true)]
    Man {
        /// Output folder
        dir: PathBuf,
    },
    /// Print a shell completion script
    Completion {
        /// bash, zsh or fish
        #[arg(value_enum, hide_possible_values = true)]
        shell: Shell,
    },
}

/// How to wait for the change of a VM.
#[derive(Debug, Args)]
pub struct WaitArgs {
    /// Do not wait for the result
    #[arg(long)]
    pub no_wait: bool,
    /// Stop waiting after this time
    #[arg(long, value_parser = parse_duration, default_value = WAIT_DEFAULT, value_name = "DURATION")]
    pub timeout: Duration,
}

/// `ctl events …`
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Wait for new events until Ctrl-C
    #[arg(short, long)]
    pub follow: bool,
    /// Only events after this sequence number
    #[arg(long, default_value_t = 0, value_name = "SEQ")]
    pub after: u64,
}

/// The shells that have a completion script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Shell {
    /// GNU bash
    Bash,
    /// zsh
    Zsh,
    /// fish
    Fish,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::parse::parse_image;
    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split_whitespace())
    }

    #[test]
    fn the_grammar_has_no_contradiction() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_migration_takes_its_intents() {
        let cli =
            parse("ctl migrate vm1 host2 --max-downtime 100ms --deadline 60s --bandwidth 500MiB -o json")
                .unwrap();
        assert_eq!(cli.global.output, Format::Json);
        let Command::Migrate(args) = cli.command else {
            panic!("{:?}", cli.command)
        };
        assert_eq!((args.vm.as_str(), args.host.as_deref()), ("vm1", Some("host2")));
        assert_eq!(args.max_downtime, Some(Duration::from_millis(100)));
        assert_eq!(args.deadline, Some(Duration::from_secs(60)));
        assert_eq!(args.bandwidth, Some(500));
        assert!(!args.detach && !args.plaintext);
        assert_eq!((args.throttle, args.streams), (None, None));
    }

    #[test]
    fn a_throttle_is_a_percentage_with_or_without_its_sign() {
        for text in ["--throttle 90", "--throttle 90%"] {
            let cli = parse(&format!("ctl migrate vm1 {text} --streams 4 --plaintext")).unwrap();
            let Command::Migrate(args) = cli.command else {
                panic!("{:?}", cli.command)
            };
            assert_eq!(
                (args.throttle, args.streams, args.plaintext),
                (Some(90), Some(4), true)
            );
            assert_eq!(args.compression, migrate::Compression::Auto);
        }
    }

    #[test]
    fn a_vm_takes_sizes_with_units_and_has_defaults() {
        let cli = parse("ctl vm create vm1 --image probe --memory 1GiB --restart on-failure --start --wait")
            .unwrap();
        let Command::Vm(VmCommand::Create(args)) = cli.command else {
            panic!("{:?}", cli.command)
        };
        assert_eq!(
            (args.memory, args.vcpus, args.restart),
            (1024, 1, Restart::OnFailure)
        );
        assert_eq!(args.cpu_profile, None);
        assert_eq!(args.timeout, Duration::from_secs(60));
        assert!(args.start && args.wait);
    }

    #[test]
    fn values_that_are_none_are_refused_at_once() {
        for line in [
            "ctl vm create vm1",
            "ctl vm create vm1 --image probe --memory lots",
            "ctl vm create vm1 --image probe --vcpus 0",
            "ctl vm create vm1 --image probe --wait",
            "ctl vm create vm1 --image probe --disk data:rw",
            "ctl vm create vm1 --image probe --disk :ro",
            "ctl vm create vm1 --image probe --nic :mac=52:54:00:00:00:01",
            "ctl vm create vm1 --image probe --nic lan:52:54:00:00:00:01",
            "ctl vm create vm1 --image probe --nic lan:ip=",
            "ctl vm create vm1 --image probe --nic lan:ip=10.0.0.1,ip=10.0.0.2",
            "ctl network create lan --port 4789",
            "ctl network create lan --gateway 10.0.0.1",
            "ctl network create lan --vxlan many",
            "ctl volume create data",
            "ctl volume create data --size some",
            "ctl vm create vm1 --image probe --cpu-profile pentium",
            "ctl migrate vm1 host2 --max-downtime 100",
            "ctl migrate vm1 host2 --throttle 0",
            "ctl migrate vm1 host2 --throttle 100",
            "ctl migrate vm1 host2 --throttle most",
            "ctl migrate vm1 host2 --streams 0",
            "ctl migrate vm1 host2 --streams 17",
            "ctl migrate vm1 host2 --plaintext yes please",
            "ctl dev up --image probe",
            "ctl dev up --image ../x=/tmp/x",
            "ctl image import",
            "ctl image import a --sha256 12",
            "ctl completion powershell",
            "ctl vm",
            "ctl vm connect vm1",
            "ctl vm connect vm1 ssh",
            "ctl vm connect vm1 -1",
            "ctl vm connect vm1 4294967296",
            "ctl user create ada",
            "ctl user create ada --role root",
            "ctl user set ada",
            "ctl user set ada --password --no-password",
            "ctl user set ada --disable --enable",
            "ctl token create ci --valid 90",
            "ctl vm snapshot create",
            "ctl vm snapshot create vm1 --wait --no-wait",
            "ctl vm snapshot restore vm1 s1 --as",
        ] {
            let error = parse(line).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn what_people_type_first_is_the_same_command() {
        for (typed, meant) in [
            ("ctl vm ps", "ctl vm list"),
            ("ctl vm ls", "ctl vm list"),
            ("ctl vm rm vm1 --no-wait", "ctl vm delete vm1 --no-wait"),
            ("ctl vm snapshot ls vm1", "ctl vm snapshot list vm1"),
            ("ctl vm snapshot rm vm1 s1", "ctl vm snapshot delete vm1 s1"),
            ("ctl host ls", "ctl host list"),
            ("ctl image ls", "ctl image list"),
            ("ctl image rm a", "ctl image delete a"),
            ("ctl migration ls --vm vm1", "ctl migration list --vm vm1"),
            ("ctl network ls", "ctl network list"),
            ("ctl network rm lan", "ctl network delete lan"),
            ("ctl token rm 1a2b", "ctl token revoke 1a2b"),
            ("ctl user ls", "ctl user list"),
            (
                "ctl vm set vm1 --remove-label team",
                "ctl vm set vm1 --no-label team",
            ),
            ("ctl volume ls", "ctl volume list"),
            (
                "ctl volume rm data --keep-content",
                "ctl volume delete data --keep-data",
            ),
        ] {
            let command = |line| format!("{:?}", parse(line).unwrap().command);
            assert_eq!(command(typed), command(meant), "{typed}");
        }
    }

    #[test]
    fn an_image_is_a_name_and_a_path() {
        let image = parse_image("linux-6.1=/boot/vmlinuz=x").unwrap();
        assert_eq!(
            image,
            NamedImage {
                name: "linux-6.1".to_owned(),
                path: PathBuf::from("/boot/vmlinuz=x")
            }
        );
        assert!(parse_image("a b=/x").unwrap_err().contains("a b"));
        assert!(parse_image(".hidden=/x").is_err());
        assert!(parse_image("x=").is_err());
    }
}
