//! `ctl migrate` and `ctl migration …`.
//!
//! The migration belongs to the cluster: this process only watches it. Ctrl-C asks for its cancellation and goes on
//! watching, since the hand-over may already be in the log; a second Ctrl-C stops watching.

use std::time::Duration;

use drover_proto::{Code, v1};
use drover_views::{MigrationPhase, MigrationView, ReasonView};
use tokio::signal::unix::{SignalKind, signal};

use super::follow::{self, MigrationWatcher, aborted, watch_lost};
use super::progress::Progress;
use super::{POLL_INTERVAL, Session};
use crate::args::{MigrateArgs, MigrationCommand, MigrationState};
use crate::failure::{CliError, Exit, Result};
use crate::wait::{Wait, WaitStatus};

/// `ctl migrate`
pub async fn migrate(session: &Session, args: &MigrateArgs) -> Result<()> {
    let options = options(args)?;
    if args.dry_run {
        return super::dry_run::run(session, args, options).await;
    }
    let planned = session
        .client
        .migrate(&args.vm, args.host.as_deref().unwrap_or_default(), options)
        .await?;
    let planned = MigrationView::from(planned);
    if args.detach {
        let sentence = format!(
            "{}; follow it with `ctl migration show {} --follow`",
            planned.sentence(),
            planned.id
        );
        return session.out.done(&planned, &sentence);
    }
    let (ended, cancelled) = watch(session, planned).await?;
    receipt(session, &ended)?;
    match &ended.reason {
        Some(reason) if ended.phase == MigrationPhase::Done => Err(lost(&ended, reason)),
        None if ended.phase == MigrationPhase::Done => Ok(()),
        _ => Err(aborted(&ended, cancelled)),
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

/// An option's length in milliseconds; 0 where it was not given.
pub fn length_ms<T: TryFrom<u128> + Default>(option: &str, length: Option<Duration>) -> Result<T> {
    length.map_or(Ok(T::default()), |length| {
        T::try_from(length.as_millis()).map_err(|_| CliError::usage(format!("--{option} is too long")))
    })
}

fn options(args: &MigrateArgs) -> Result<v1::MigrationOptions> {
    Ok(v1::MigrationOptions {
        max_downtime_ms: length_ms("max-downtime", args.max_downtime)?,
        deadline_ms: length_ms("deadline", args.deadline)?,
        bandwidth_mib_s: args.bandwidth.unwrap_or(0),
        streams: args.streams.unwrap_or(0),
        plaintext: args.plaintext,
        compression: v1::Compression::from(args.compression).into(),
        max_throttle_percent: args.throttle.unwrap_or(0),
        allow_postcopy: args.allow_postcopy,
        ..Default::default()
    })
}

/// Follows a migration to its end; also tells whether Ctrl-C asked for its cancellation.
pub async fn watch(session: &Session, planned: MigrationView) -> Result<(MigrationView, bool)> {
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
            _ = interrupts.recv() => {
                if cancelled {
                    break Err(CliError::interrupted(format!("stopped watching {} ({}), the migration continues", seen.id, seen.phase)));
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
    match session.client.cancel_migration(id).await {
        Ok(_) => Ok(()),
        // It was over before: the outcome is about to be read.
        Err(failure) if failure.code == Code::MigrationEnded.as_str() => Ok(()),
        Err(failure) => Err(failure),
    }
}

async fn refresh(session: &Session, id: &str) -> Result<MigrationView> {
    session
        .client
        .migration(id)
        .await
        .map(MigrationView::from)
        .map_err(|failure| watch_lost(id, failure))
}

fn receipt(session: &Session, ended: &MigrationView) -> Result<()> {
    if session.out.quiet && !session.out.json() {
        return Ok(());
    }
    session.out.show(ended)
}

/// `ctl migration …`
pub async fn run(session: &Session, command: &MigrationCommand) -> Result<()> {
    match command {
        MigrationCommand::List { vm, host, state } => {
            let migrations = session
                .client
                .migrations(vm.as_deref().unwrap_or_default())
                .await?;
            let touches = |view: &MigrationView| {
                host.as_ref()
                    .is_none_or(|host| [&view.from, &view.to].contains(&host))
            };
            let wanted = |view: &MigrationView| state.is_none_or(|state| state.holds(view));
            let views = migrations.into_iter().map(MigrationView::from);
            let views: Vec<_> = views.filter(|view| touches(view) && wanted(view)).collect();
            session.out.list(&views)
        }
        MigrationCommand::Show { id, follow: true } => follow::follow(session, id).await,
        MigrationCommand::Show { id, .. } => session
            .out
            .show(&MigrationView::from(session.client.migration(id).await?)),
        MigrationCommand::Postcopy { id } => {
            let seen = MigrationView::from(session.client.postcopy_migration(id).await?);
            let sentence =
                format!("{id} switches to post-copy; follow it with `ctl migration show {id} --follow`");
            session.out.done(&seen, &sentence)
        }
        MigrationCommand::Cancel { id, no_wait, timeout } => cancel(session, id, *no_wait, *timeout).await,
    }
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

async fn cancel(session: &Session, id: &str, no_wait: bool, timeout: Duration) -> Result<()> {
    let mut seen = MigrationView::from(session.client.cancel_migration(id).await?);
    if !no_wait && !seen.ended() {
        let wait = Wait {
            timeout: Some(timeout),
            interval: POLL_INTERVAL,
            on_interrupt: None,
        };
        let seconds = timeout.as_secs_f32();
        let status = |view: &MigrationView| match view.ended() {
            true => WaitStatus::Done,
            false => WaitStatus::Pending(format!("{id} is still in phase {} after {seconds} s", view.phase)),
        };
        seen = wait.until(async || refresh(session, id).await, status).await?;
    }
    session.out.done(&seen, &seen.sentence())?;
    if seen.phase == MigrationPhase::Done {
        let message = format!(
            "cannot cancel {id}, it was already committed: {} runs on {}",
            seen.vm, seen.to
        );
        return Err(CliError::new(
            Exit::Refused,
            Code::MigrationEnded.as_str(),
            message,
        ));
    }
    Ok(())
}
