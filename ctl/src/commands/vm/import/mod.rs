//! `ctl vm import`: creates a VM and its volumes from an OVA or an OVF descriptor, with the calls that a user could make.
//!
//! ```text
//! package ─► plan ─► obstacles in the cluster? ─► digests ─► for each disk: image ─► volume ─► VM ─► start
//!            └────────────── a dry run ends here ──────┘     └── one operation of the cluster ────┘
//! ```

mod create;
mod obstacles;
mod plan;
mod pool;
mod unpack;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use drover_ovf::Choice;
use drover_proto::{Code, rpc, v1};
use drover_views::requests::NewNic;
use drover_views::{BootMode, RestartPolicy, VmView};
use serde::Serialize;
use tokio::io::AsyncReadExt;

use self::plan::{Loss, Plan, Source};
use super::devices::parse_nic;
use super::{Goal, await_goal};
use crate::bar::Bar;
use crate::commands::volume_move::warn_of_failover_obstacle;
use crate::commands::{Session, parse_name};
use crate::failure::{CliError, Exit, Result};
use crate::interrupt::Interrupts;
use crate::output::Output;
use crate::units::parse_mib;

/// How long `--start` waits until the VM runs.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Bytes that are hashed at a time.
const BLOCK_BYTES: usize = 1 << 20;

/// `ctl vm import …`
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// OVA archive, which may be gzipped, or OVF descriptor with its files beside it
    #[arg(value_name = "FILE.ova|FILE.ovf")]
    pub file: PathBuf,
    /// Name of the VM; its volumes are NAME-disk1 and so on [default: from the descriptor]
    #[arg(long, value_parser = parse_vm_name)]
    pub name: Option<String>,
    /// Network for the next NIC, which keeps its MAC; can be repeated. NICs without a network are left out, and further
    /// networks get new NICs; `:mac=MAC,ip=IP` sets the addresses
    #[arg(long = "nic", value_name = "NETWORK[:…]", value_parser = parse_nic)]
    pub nics: Vec<NewNic>,
    /// Give the NICs new MACs, e.g. while the original VM still runs
    #[arg(long)]
    pub new_macs: bool,
    /// Pool for the volumes [default: the pool "default", or else a local pool of one host]
    #[arg(long, value_parser = parse_name)]
    pub pool: Option<String>,
    /// Id or name of the VM to import, if the descriptor has several
    #[arg(long, value_name = "ID")]
    pub vm: Option<String>,
    /// Deployment configuration, such as small or large [default: the descriptor's default]
    #[arg(long, value_name = "ID")]
    pub configuration: Option<String>,
    /// Number of vCPUs, 1 to 128 [default: from the descriptor]
    #[arg(long, value_name = "N")]
    pub vcpus: Option<u32>,
    /// Memory in MiB or with a unit, e.g. 1.5G [default: from the descriptor]
    #[arg(long, value_parser = parse_mib, value_name = "SIZE")]
    pub memory: Option<u64>,
    /// Boot mode: uefi, bios, direct (Linux without firmware), or auto (the first disk decides at the first start) [default:
    /// the descriptor's firmware, or else auto]
    #[arg(long, value_enum, hide_possible_values = true, value_name = "MODE")]
    pub boot: Option<BootMode>,
    /// Import the VM although it loses these: secure-boot, tpm, detached-disks
    #[arg(
        long,
        value_enum,
        hide_possible_values = true,
        value_delimiter = ',',
        value_name = "PARTS"
    )]
    pub without: Vec<Loss>,
    /// Restart policy: auto, on-failure or never; see `ctl vm create --help` [default: auto]
    #[arg(long, value_enum, hide_possible_values = true, value_name = "POLICY")]
    pub restart: Option<RestartPolicy>,
    /// Start the VM again if it was running when its host lost power or rebooted
    #[arg(long)]
    pub autostart: bool,
    /// Show what would be created and what is ignored, check the digests, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Start the VM and wait until it runs
    #[arg(long)]
    pub start: bool,
}

fn parse_vm_name(text: &str) -> std::result::Result<String, String> {
    if text.starts_with('-') || text.ends_with('-') {
        return Err(format!(
            "invalid name {text:?}, expected a letter or digit at both ends"
        ));
    }
    parse_name(text)
}

/// The result in JSON.
#[derive(Serialize)]
struct Imported {
    #[serde(flatten)]
    plan: Plan,
    vm: VmView,
}

impl From<drover_ovf::Error> for CliError {
    fn from(error: drover_ovf::Error) -> Self {
        match error {
            drover_ovf::Error::Invalid(message) => {
                Self::new(Exit::Usage, Code::InvalidArgument.as_str(), message)
            }
            drover_ovf::Error::Digest(message) => {
                Self::new(Exit::Failed, Code::DigestMismatch.as_str(), message)
            }
            drover_ovf::Error::Io(path, error) => Self::io(path.display(), &error),
        }
    }
}

/// `ctl vm import`
pub async fn run(session: &Session, args: &ImportArgs) -> Result<()> {
    let (package, _unpacked) = unpack::open(session.out, &args.file)?;
    let definition = package.definition(Choice {
        vm: args.vm.as_deref(),
        configuration: args.configuration.as_deref(),
    })?;
    let mut plan = Plan::new(args, &package, definition)?;
    if args.pool.is_none()
        && let Some(pool) = pool::instead_of_default(session, &plan).await?
    {
        plan.pool = pool;
    }
    if args.dry_run {
        session.out.show(&plan)?;
    }
    obstacles::check(session, &plan).await?;
    let mut interrupts = Interrupts::catch("import")?;
    for source in plan.sources() {
        interrupts.during(verify(session, source)).await?;
    }
    if args.dry_run {
        return Ok(());
    }
    for line in &plan.ignored {
        Output::warn(&format!("not imported: {line}"));
    }
    for line in &plan.warnings {
        session.out.note(&format!("warning: {line}"));
    }
    let mut vm = create::create(session, &mut plan, &mut interrupts).await?;
    if vm.spec.restart != RestartPolicy::Never
        && let Ok(created) = session.client.vm(&plan.name).await
    {
        warn_of_failover_obstacle(session, &created);
    }
    if args.start {
        let started = interrupts.during(start(session, &plan.name)).await;
        let started = started.map_err(|mut failure| {
            let why = match failure.exit {
                Exit::Interrupted => "stopped waiting for its start",
                _ => &failure.message,
            };
            failure.message = format!("{} was imported; {why}", plan.name);
            failure
        });
        vm = started?.unwrap_or(vm);
    }
    let sentence = format!("imported {}; {}", args.file.display(), vm.sentence());
    session.out.done(&Imported { plan, vm }, &sentence)
}

/// Compares a file with the manifest, if that has a digest for it.
async fn verify(session: &Session, source: &mut Source) -> Result<()> {
    let Some(mut verifier) = source.verifier.take() else {
        return Ok(());
    };
    let (mut content, member) = (source.open()?, &source.member);
    // The name may be any text.
    let what = format!("checking {}", member.name.escape_debug());
    let mut bar = Bar::new(session.out, &what);
    let mut block = vec![0; BLOCK_BYTES];
    loop {
        let read = content.read(&mut block).await;
        let count = read.map_err(|error| CliError::io(member.path.display(), &error))?;
        if count == 0 {
            bar.finish();
            return Ok(verifier.finish()?);
        }
        verifier.update(&block[..count]);
        bar.show_bytes(&what, member.extent.bytes - content.limit(), member.extent.bytes);
    }
}

async fn start(session: &Session, name: &str) -> Result<Option<VmView>> {
    let request = v1::StartVmRequest {
        request_id: String::new(),
        name: name.to_owned(),
    };
    session.client.ask::<rpc::StartVm>(request).await?;
    await_goal(session, name, START_TIMEOUT, Goal::Running).await
}
