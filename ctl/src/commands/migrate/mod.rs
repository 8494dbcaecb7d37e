//! `ctl migrate` and `ctl migration …`.
//!
//! The migration belongs to the cluster: this process only watches it. Ctrl-C asks for its cancellation and goes on
//! watching, since the hand-over may already be in the log; a second Ctrl-C stops watching.

pub mod dry_run;
pub mod follow;
pub mod policy;
mod progress;
mod stopped_vm;

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use drover_proto::{Code, rpc, v1};
use drover_views::requests::MigrationRequest;
use drover_views::{Compression, MigrationPhase, MigrationView, ReasonView};
use tokio::signal::unix::{SignalKind, signal};

use self::follow::{MigrationWatcher, aborted, stopped, timed_out, watch_lost};
use self::progress::Progress;
use super::Session;
use crate::failure::{CliError, Exit, Result};
use crate::units::{
    parse_bandwidth_limit, parse_duration, parse_streams, parse_throttle, parse_up_to_days, to_ms,
};
use crate::wait::{Deadline, TimeoutArg, Wait, WaitArgs, WaitStatus};

/// `ctl migrate …`
#[derive(Debug, Args)]
pub struct MigrateArgs {
    /// Name of the VM
    pub vm: String,
    /// Target host [default: chosen by placement]
    pub host: Option<String>,
    /// Move the volumes into this pool [default: move only those that the target cannot reach]
    #[arg(long, value_parser = super::parse_name)]
    pub pool: Option<String>,
    /// Maximum blackout, e.g. 100ms [default: migration policy]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub max_downtime: Option<Duration>,
    /// Abort the migration after this time; if post-copy is allowed, switch to it
    #[arg(long, value_parser = parse_up_to_days::<7>, value_name = "DURATION")]
    pub deadline: Option<Duration>,
    /// Bandwidth limit in MiB per second or with a unit, e.g. 1.5G (1G = 1GB = 1024 MiB), or unlimited
    /// [default: migration policy]
    #[arg(long, value_parser = parse_bandwidth_limit, value_name = "SIZE")]
    pub bandwidth: Option<u64>,
    /// Throttle the vCPUs by at most this percentage (1 to 99) if the migration does not converge, or off
    /// [default: migration policy]
    #[arg(long, value_parser = parse_throttle, value_name = "PERCENT")]
    pub throttle: Option<u32>,
    /// Switch to post-copy if the migration does not converge. If the source fails then, the VM is lost
    #[arg(long)]
    pub allow_postcopy: bool,
    /// Forbid post-copy, even if the migration policy allows it
    #[arg(long, conflicts_with = "allow_postcopy")]
    pub no_postcopy: bool,
    /// Number of TCP streams for pages, 1 to 16 [default: automatic]
    #[arg(long, value_parser = parse_streams, value_name = "N")]
    pub streams: Option<u32>,
    /// Compress the data: auto, off, lz4 or zstd
    #[arg(
        long,
        value_enum,
        hide_possible_values = true,
        default_value_t,
        value_name = "METHOD"
    )]
    pub compression: Compression,
    /// Send pages unencrypted, if the cluster allows it
    #[arg(long)]
    pub plaintext: bool,
    /// Check whether the VM can migrate and estimate duration and blackout; do not migrate
    #[arg(long, conflicts_with = "detach")]
    pub dry_run: bool,
    /// Do not wait until the migration has ended
    #[arg(long)]
    pub detach: bool,
    /// How long to wait
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

/// `ctl migration …`
#[derive(Debug, Subcommand)]
pub enum MigrationCommand {
    /// List migrations, newest first
    #[command(alias = "ls")]
    List {
        /// Only migrations of this VM
        #[arg(long)]
        vm: Option<String>,
        /// Only migrations from or to this host
        #[arg(long)]
        host: Option<String>,
        /// Only migrations in this state: active, ended, done or aborted
        #[arg(long, value_enum, hide_possible_values = true)]
        state: Option<MigrationState>,
    },
    /// Show a migration and its receipt
    Show {
        /// ID of the migration, e.g. m1
        id: String,
        /// Show the progress until the migration ends, and exit with its exit code; Ctrl-C only stops watching
        #[arg(short, long)]
        follow: bool,
        /// How long to wait
        #[command(flatten)]
        timeout: TimeoutArg,
    },
    /// Switch a migration that allows post-copy to post-copy now
    Postcopy {
        /// ID of the migration, e.g. m1
        id: String,
    },
    /// Cancel a migration and wait until it has ended; the VM stays on its host
    Cancel {
        /// ID of the migration, e.g. m1
        id: String,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
    },
}

/// How far a migration is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum MigrationState {
    /// In progress
    Active,
    /// Done or aborted
    Ended,
    /// Done: the VM runs on the target
    Done,
    /// Aborted: the VM stayed on the source
    Aborted,
}

impl MigrationState {
    fn holds(self, view: &MigrationView) -> bool {
        match self {
            Self::Active => !view.ended(),
            Self::Ended => view.ended(),
            Self::Done => view.phase == MigrationPhase::Done,
            Self::Aborted => view.phase == MigrationPhase::Aborted,
        }
    }
}

/// `ctl migration …`
pub async fn run(session: &Session, command: MigrationCommand) -> Result<()> {
    match command {
        MigrationCommand::List { vm, host, state } => {
            let migrations = session.client.migrations(&vm.unwrap_or_default()).await?;
            let touches = |view: &MigrationView| {
                host.as_ref()
                    .is_none_or(|host| [&view.from, &view.to].contains(&host))
            };
            let wanted = |view: &MigrationView| state.is_none_or(|state| state.holds(view));
            let views = migrations.into_iter().map(MigrationView::from);
            let views: Vec<_> = views.filter(|view| touches(view) && wanted(view)).collect();
            session.out.list(&views)
        }
        MigrationCommand::Show { id, follow, timeout } => match follow {
            true => follow::follow(session, &id, timeout.deadline()).await,
            false => session.out.show(&get(session, &id).await?),
        },
        MigrationCommand::Postcopy { id } => {
            let sentence =
                format!("{id} switches to post-copy; follow it with `ctl migration show {id} --follow`");
            let request_id = String::new();
            let request = v1::PostcopyMigrationRequest { request_id, id };
            let migration = session.client.ask::<rpc::PostcopyMigration>(request).await?;
            session.out.done(&MigrationView::from(migration), &sentence)
        }
        MigrationCommand::Cancel { id, wait } => cancel(session, &id, &wait).await,
    }
}

/// `ctl migrate`
pub async fn migrate(session: &Session, args: MigrateArgs) -> Result<()> {
    let MigrateArgs {
        vm,
        host,
        pool,
        max_downtime,
        deadline,
        bandwidth,
        throttle,
        allow_postcopy,
        no_postcopy,
        streams,
        compression,
        plaintext,
        dry_run,
        detach,
        timeout,
    } = args;
    let new = MigrationRequest {
        vm,
        to: host,
        pool,
        upgrade: false,
        max_downtime_ms: max_downtime_ms(max_downtime)?,
        deadline_ms: deadline.map(to_ms),
        bandwidth_mib_s: bandwidth,
        streams,
        plaintext,
        compression,
        max_throttle_percent: throttle,
        allow_postcopy: (allow_postcopy || no_postcopy).then_some(allow_postcopy),
        balancing: false,
    };
    if dry_run {
        return dry_run::run(session, new).await;
    }
    let as_stopped = v1::MoveVmRequest {
        request_id: String::new(),
        vm: new.vm.clone(),
        to: new.to.clone().unwrap_or_default(),
        pool: new.pool.clone().unwrap_or_default(),
    };
    let live_only = [
        ("--bandwidth", bandwidth.is_some()),
        ("--compression", compression != Compression::default()),
        ("--deadline", deadline.is_some()),
    ];
    let ignored: Vec<&str> = live_only
        .into_iter()
        .filter_map(|(name, is_given)| is_given.then_some(name))
        .collect();
    let planned = match start(session, new).await {
        Err(refusal) if refusal.code == Code::VmState.as_str() => {
            let deadline = (!detach).then(|| timeout.deadline());
            return stopped_vm::run(session, as_stopped, refusal, deadline, &ignored).await;
        }
        planned => planned?,
    };
    if let Some(disk) = planned.disks.first() {
        super::volume_move::warn_if_local(session, &disk.to_pool).await;
    }
    if detach {
        let sentence = format!(
            "{}; follow it with `ctl migration show {} --follow`",
            planned.sentence(),
            planned.id
        );
        return session.out.done(&planned, &sentence);
    }
    let (ended, cancelled) = watch(session, planned, timeout.deadline()).await?;
    if session.out.json() || !session.out.quiet {
        session.out.show(&ended)?;
    }
    match &ended.reason {
        Some(reason) if ended.phase == MigrationPhase::Done => Err(lost(&ended, reason)),
        None if ended.phase == MigrationPhase::Done => Ok(()),
        _ => Err(policy::with_advice(aborted(&ended, cancelled), &ended.vm, false)),
    }
}

/// It was committed, and the run at the target ended before it had all pages.
fn lost(ended: &MigrationView, reason: &ReasonView) -> CliError {
    let MigrationView { id, vm, to, .. } = ended;
    let message = format!(
        "{id} failed during post-copy, {vm} ended on {to} before all its pages had arrived: {}",
        reason.message
    );
    CliError::new(Exit::Aborted, &reason.code, message)
}

/// `--max-downtime` in milliseconds.
pub fn max_downtime_ms(length: Option<Duration>) -> Result<Option<u32>> {
    let ms = length.map(|length| u32::try_from(length.as_millis())).transpose();
    ms.map_err(|_| CliError::usage("--max-downtime is too long"))
}

/// Starts a migration or a VMM upgrade.
pub async fn start(session: &Session, new: MigrationRequest) -> Result<MigrationView> {
    Ok(session.client.ask::<rpc::MigrateVm>(new.into()).await?.into())
}

/// Follows a migration to its end; also tells whether Ctrl-C asked for its cancellation.
pub async fn watch(
    session: &Session,
    planned: MigrationView,
    deadline: Deadline,
) -> Result<(MigrationView, bool)> {
    // One listener for all the time, so that no Ctrl-C falls between two waits.
    let mut interrupts =
        signal(SignalKind::interrupt()).map_err(|error| CliError::io("cannot handle Ctrl-C", &error))?;
    let mut progress = Progress::new(session.out);
    let mut watcher = MigrationWatcher::new(&planned.id);
    let mut seen = planned;
    let mut cancelled = false;
    let outcome = loop {
        if seen.ended() {
            break Ok(());
        }
        progress.show(&seen);
        let step = async {
            if cancelled {
                ask_cancel(session, &seen.id).await?;
            }
            let next = watcher.next(session).await;
            next.map_err(|failure| watch_lost(&seen.id, failure))
        };
        tokio::select! {
            polled = step => match polled {
                Ok(polled) => seen = polled,
                Err(failure) => break Err(failure),
            },
            () = deadline.passed() => break Err(timed_out(deadline, &seen.id, Some(&seen))),
            _ = interrupts.recv() => {
                if cancelled {
                    break Err(stopped(&seen.id, Some(&seen)));
                }
                cancelled = true;
                progress.note(&format!("cancelling {} (Ctrl-C again: stop watching)", seen.id));
            }
        }
    };
    progress.finish();
    outcome.map(|()| (seen, cancelled))
}

/// Asks for the cancellation; asking again changes nothing.
async fn ask_cancel(session: &Session, id: &str) -> Result<()> {
    match request_cancel(session, id).await {
        Ok(_) => Ok(()),
        // It was over before: the outcome is about to be read.
        Err(failure) if failure.code == Code::MigrationEnded.as_str() => Ok(()),
        Err(failure) => Err(failure),
    }
}

async fn request_cancel(session: &Session, id: &str) -> Result<MigrationView> {
    let (request_id, id) = (String::new(), id.to_owned());
    let request = v1::CancelMigrationRequest { request_id, id };
    Ok(session.client.ask::<rpc::CancelMigration>(request).await?.into())
}

async fn get(session: &Session, id: &str) -> Result<MigrationView> {
    let request = v1::GetMigrationRequest {
        id: id.to_owned(),
        allow_stale: false,
    };
    Ok(session.client.ask::<rpc::GetMigration>(request).await?.into())
}

async fn cancel(session: &Session, id: &str, args: &WaitArgs) -> Result<()> {
    let mut seen = request_cancel(session, id).await?;
    if !args.no_wait && !seen.ended() {
        let wait = Wait::new(session.out, format!("{id} to end"), Deadline::after(args.timeout));
        let status = |view: &MigrationView| match view.ended() {
            true => WaitStatus::Done,
            false => WaitStatus::Pending(format!("it is in phase {}", view.phase)),
        };
        let ask = async || get(session, id).await.map_err(|failure| watch_lost(id, failure));
        seen = wait.until(ask, status).await?;
    }
    session.out.done(&seen, &seen.sentence())?;
    if seen.phase == MigrationPhase::Done {
        let message = format!(
            "cannot cancel {id}, it was already committed: {} was handed over to {}",
            seen.vm, seen.to
        );
        return Err(CliError::with_code(Exit::Refused, Code::MigrationEnded, message));
    }
    Ok(())
}
