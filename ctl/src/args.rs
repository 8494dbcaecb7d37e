//! The top level of the command line. Each subject declares its subcommands and their arguments where it runs them.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};

use crate::commands::{
    Global, Session, alert, audit, backup, ca, ceph, cluster, controller, events, firewall, host, image,
    local, maintenance, migrate, network, notify, operation, placement, pool, publication, quota, token, top,
    trash, user, vm, volume,
};
use crate::failure::{AFTER_HELP, CliError, Result};
use crate::help::{Group, grouped};
use crate::wait::TimeoutArg;
use crate::{dev, dry_run, setup, support};

/// How `ctl --help` groups the commands.
pub const COMMAND_GROUPS: &[Group] = &[
    (
        "Virtual machines",
        &[
            "vm",
            "migrate",
            "migration",
            "volume",
            "pool",
            "ceph",
            "network",
            "firewall",
            "image",
            "backup",
            "trash",
        ],
    ),
    (
        "Hosts and this machine",
        &[
            "host",
            "maintenance",
            "placement",
            "top",
            "balance",
            "join",
            "local",
            "support-bundle",
            "dev",
            "completion",
        ],
    ),
    (
        "Cluster and users",
        &[
            "cluster",
            "controller",
            "alert",
            "operation",
            "events",
            "notify",
            "ca",
            "user",
            "token",
            "quota",
            "publication",
            "whoami",
            "audit",
        ],
    ),
];

/// Drover's command line.
#[derive(Debug, Parser)]
#[command(
    name = "ctl",
    version = drover_proto::program_version!(),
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
    /// Whether the command has the `--dry-run` that [`Cli::grammar`] adds.
    #[arg(skip)]
    pub is_dry_run: bool,
}

impl Cli {
    /// All commands and options.
    pub fn grammar() -> clap::Command {
        dry_run::with_option(Self::command(), "")
    }

    /// Parses the command line of this process.
    pub fn from_process() -> std::result::Result<Self, clap::Error> {
        let matches = Self::grammar().try_get_matches()?;
        let cli = Self::from_arg_matches(&matches).map_err(|error| error.format(&mut Self::grammar()))?;
        Ok(Self {
            is_dry_run: dry_run::is_given(&matches),
            ..cli
        })
    }
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a cluster for development on this machine: 3 controllers and 3 hosts
    #[command(subcommand)]
    Dev(dev::DevCommand),
    /// Create a cluster, show its status, change its policy, back it up
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Add, replace and remove controllers, or change the leader
    #[command(subcommand)]
    Controller(controller::ControllerCommand),
    /// List, drain, restore, label and remove hosts
    #[command(subcommand)]
    Host(host::HostCommand),
    /// Update and reboot the hosts one after another, while their VMs keep running
    #[command(subcommand)]
    Maintenance(maintenance::MaintenanceCommand),
    /// Explain the placement of a VM
    #[command(subcommand)]
    Placement(placement::PlacementCommand),
    /// Show the CPU, memory, disk and network use of VMs or hosts
    Top(top::TopArgs),
    /// Show which migrations would balance the load of the hosts
    Balance {
        /// Migrate the VMs
        #[arg(long)]
        apply: bool,
        /// How long to wait
        #[command(flatten)]
        timeout: TimeoutArg,
    },
    /// List, import and delete the kernel and disk images of the hosts
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// Create, run, change and use VMs
    #[command(subcommand, help_template = grouped::<vm::VmCommand>(vm::VM_GROUPS))]
    Vm(vm::VmCommand),
    /// List VMs: `ctl vm list`
    #[command(hide = true)]
    Ps,
    /// Create, resize and delete volumes, which hold the data of VM disks
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// List the storage for volumes, or prepare a folder of this host
    #[command(subcommand)]
    Pool(pool::PoolCommand),
    /// Set up replicated storage on the hosts, show its health, remove disks
    #[command(subcommand)]
    Ceph(ceph::CephCommand),
    /// Create, change and delete networks for VMs, and forward ports
    #[command(subcommand)]
    Network(network::NetworkCommand),
    /// Restrict the connections of VMs by policies
    #[command(subcommand)]
    Firewall(firewall::FirewallCommand),
    /// Back up VMs to stores outside the pools, and restore them
    Backup(backup::BackupArgs),
    /// Bring back deleted VMs and volumes, and the disks that restores have replaced
    #[command(subcommand)]
    Trash(trash::TrashCommand),
    /// Migrate a VM to another host, running or stopped
    Migrate(migrate::MigrateArgs),
    /// List, follow and cancel migrations
    #[command(subcommand)]
    Migration(migrate::MigrationCommand),
    /// List, wait for and cancel long operations, such as clones and snapshots
    #[command(subcommand)]
    Operation(operation::OperationCommand),
    /// List the cluster's problems, and silence their notifications
    #[command(subcommand)]
    Alert(alert::AlertCommand),
    /// Show the cluster's events
    Events(events::EventsArgs),
    /// Create the cluster's CA and issue identities for controllers, hosts and users
    #[command(subcommand)]
    Ca(ca::CaCommand),
    /// Create users and change their roles and passwords
    #[command(subcommand)]
    User(user::UserCommand),
    /// Create, list and revoke API tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Limit the vCPUs, memory and storage of teams
    #[command(subcommand)]
    Quota(quota::QuotaCommand),
    /// Publish templates, images and networks to teams
    #[command(subcommand)]
    Publication(publication::PublicationCommand),
    /// Send problems by mail or to webhooks
    #[command(subcommand)]
    Notify(notify::NotifyCommand),
    /// Show your identity and roles
    Whoami,
    /// Show the audit log
    Audit(audit::AuditArgs),
    /// Set this machine up as a member of an existing cluster
    Join(setup::JoinArgs),
    /// List, use and shut down the VMs of this host without the controllers
    Local(local::LocalArgs),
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

impl Command {
    /// Whether it has the option `--json`, which stands for `--output json`.
    pub fn asks_for_json(&self) -> bool {
        match self {
            Self::Top(args) => args.json,
            Self::Backup(args) => args.json,
            Self::Local(args) => args.host.json,
            Self::Host(host::HostCommand::KeepRunning(args)) => args.host.json,
            _ => false,
        }
    }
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

/// Runs a command. Only those that use a cluster read the context.
pub async fn run(cli: Cli) -> Result<()> {
    let (global, command, out) = (&cli.global, cli.command, cli.global.out());
    if cli.is_dry_run {
        dry_run::begin(out);
    }
    let open = || Session::open(global);
    match command {
        Command::Dev(command) => dev::run(&command, out).await,
        Command::Cluster(command) => cluster::run(global, command).await,
        Command::Controller(command) => controller::run(&open().await?, command).await,
        Command::Host(command) => host::run(global, command).await,
        Command::Maintenance(command) => maintenance::run(open().await?, command).await,
        Command::Placement(command) => placement::run(&open().await?, command).await,
        Command::Top(args) => top::run(&open().await?, &args).await,
        Command::Balance { apply, timeout } => placement::balance(&open().await?, apply, timeout).await,
        Command::Image(command) => image::run(&open().await?, command).await,
        Command::Vm(command) => {
            let session = open().await?;
            dev::warn_if_unbootable(&command, global.context.as_deref(), out);
            vm::run(&session, command).await
        }
        Command::Ps => vm::list(&open().await?).await,
        Command::Volume(command) => volume::run(&open().await?, command).await,
        Command::Pool(command) => pool::run(global, &command).await,
        Command::Ceph(command) => ceph::run(global, command).await,
        Command::Network(command) => network::run(&open().await?, command).await,
        Command::Firewall(command) => firewall::run(&open().await?, command).await,
        Command::Backup(args) => {
            let session = open().await?;
            dev::note_missing_store(global.context.as_deref(), out);
            Box::pin(backup::run(&session, args)).await
        }
        Command::Trash(command) => trash::run(&open().await?, command).await,
        Command::Migrate(args) => migrate::migrate(&open().await?, args).await,
        Command::Migration(command) => migrate::run(&open().await?, command).await,
        Command::Operation(command) => operation::run(&open().await?, command).await,
        Command::Alert(command) => alert::run(&open().await?, command).await,
        Command::Events(args) => events::run(&open().await?, &args).await,
        Command::Ca(command) => ca::run(global, &command).await,
        Command::User(command) => user::run(&open().await?, command).await,
        Command::Token(command) => token::run(&open().await?, command).await,
        Command::Quota(command) => quota::run(&open().await?, command).await,
        Command::Publication(command) => publication::run(&open().await?, command).await,
        Command::Notify(command) => notify::run(&open().await?, command).await,
        Command::Whoami => user::who_am_i(&open().await?).await,
        Command::Audit(args) => audit::run(&open().await?, &args).await,
        Command::Join(args) => setup::join(&args, out).await,
        Command::Local(args) => local::run(&args, out).await,
        Command::SupportBundle { file } => support::bundle(global, &file, out).await,
        Command::Man { dir } => manual(&dir),
        Command::Completion { shell } => completion(shell),
    }
}

fn completion(shell: Shell) -> Result<()> {
    let shell = match shell {
        Shell::Bash => clap_complete::Shell::Bash,
        Shell::Zsh => clap_complete::Shell::Zsh,
        Shell::Fish => clap_complete::Shell::Fish,
    };
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::grammar(), "ctl", &mut script);
    io::stdout()
        .write_all(&script)
        .map_err(|error| CliError::output(&error))
}

fn manual(dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(Cli::grammar(), dir))
        .map_err(|error| CliError::io(dir.display(), &error))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use drover_views::{Compression, RestartPolicy};

    use super::*;
    use crate::output::Format;

    fn parse(line: &str) -> std::result::Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split_whitespace())
    }

    #[test]
    fn the_grammar_has_no_contradiction() {
        Cli::grammar().debug_assert();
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
            assert_eq!(args.compression, Compression::Auto);
        }
    }

    #[test]
    fn a_vm_takes_sizes_with_units_and_has_defaults() {
        let cli = parse("ctl vm create vm1 --image probe --memory 1GiB --restart on-failure --start --wait")
            .unwrap();
        let Command::Vm(vm::VmCommand::Create(args)) = cli.command else {
            panic!("{:?}", cli.command)
        };
        assert_eq!(
            (args.memory, args.vcpus, args.restart),
            (1024, 1, Some(RestartPolicy::OnFailure))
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
            "ctl vm create vm1 --image probe --restart always",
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
            "ctl ceph remove-disk osd.3",
            "ctl ceph remove-disk host1:",
            "ctl ceph remove-disk host1:3 --abandon-data",
            "ctl ceph remove-disk host1:3 --cancel --lost",
            "ctl ceph remove-disk host1:3 --cancel --abandon-data",
            "ctl image import",
            "ctl image import a --sha256 12",
            "ctl completion powershell",
            "ctl vm",
            "ctl vm restart vm1 --force --force-after 1s",
            "ctl vm set vm1 --no-image --initrd initrd",
            "ctl vm set vm1 --hostname web --no-hostname",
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
            "ctl backup store add far /mnt/far",
            "ctl backup store add far /mnt/far --key a --new-key b",
            "ctl backup policy create p --store far --at 02:00",
            "ctl backup policy create p --store far --at 24:00 --keep daily=7",
            "ctl backup policy create p --store far --at 02:00 --keep daily=7,daily=1",
            "ctl backup policy create p --store far --at 02:00 --keep days=7",
            "ctl backup restore web",
            "ctl backup restore web@latest --volume data --as copy",
            "ctl backup restore web@latest --keep-identity",
            "ctl backup restore web@latest --network lan",
            "ctl backup attach web@latest",
            "ctl volume delete data --purge --keep-data",
            "ctl cluster set --trash-retention 366d",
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
            ("ctl volume ls", "ctl volume list"),
            (
                "ctl volume rm data --keep-data",
                "ctl volume delete data --keep-data",
            ),
        ] {
            let command = |line| format!("{:?}", parse(line).unwrap().command);
            assert_eq!(command(typed), command(meant), "{typed}");
        }
    }
}
