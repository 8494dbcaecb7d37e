//! `ctl maintenance run`: host after host is emptied, looked after and given back.
//!
//! ```text
//!   for each host:   drain ──► command ──► up again ──► its VMs back ──► done
//! ```
//!
//! With `--parallel` several hosts go this way at once, and the next ones when all of these are done.
//! A VM that moves gets the VMM that is installed then; those that are out of date at the end are upgraded in place.
//!
//! What is done is noted on this machine after each step, beside the development cluster's folder. So a run that stopped, or was killed, goes on when the same
//! command is typed again; the drains themselves are the cluster's, and go on in any case.

mod args;
mod progress;
mod start;

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use drover_proto::{ApiError, Code, rpc, v1};
use drover_views::requests::Drain;
use drover_views::{DrainPlanView, MemberRole};
use futures_util::future::join_all;
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use self::args::MaintenanceArgs;
pub use self::args::MaintenanceCommand;
use self::progress::{Noted, Run, unix_ms};
use self::start::{REASON, Start, down_remedy, foreign_cordon};
use super::Session;
use super::host::drain::{emptied, returned};
use super::vm::upgrade;
use crate::client::RetryPolicy;
use crate::dev::process;
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::side_effects;
use crate::units::instant;
use crate::wait::{Deadline, POLL_INTERVAL, Wait, WaitStatus};

/// An answer that takes longer came after an outage of the controllers.
const OUTAGE_MIN: Duration = Duration::from_secs(3);

/// Between SIGTERM and SIGKILL for a command that timed out; ssh restores the terminal in it.
const KILL_GRACE: Duration = Duration::from_secs(2);

/// `ctl maintenance run`
pub async fn run(mut session: Session, command: &MaintenanceCommand) -> Result<()> {
    let MaintenanceCommand::Run(args) = command;
    let cluster = session.client.cluster(true, RetryPolicy::default()).await?.id;
    let known = session.client.hosts(RetryPolicy::default()).await?;
    // The cluster is there. What is looked after may take its controllers down for a while.
    session.client.wait_out_outages(args.timeout, session.out);
    let session = &session;
    let noted = Noted::new(&cluster)?;
    let recorded = match noted.unfinished() {
        Err(_) if args.anew => None,
        recorded => recorded?,
    };
    let Start { run, left, continues } = start::plan(args, &known, recorded, session.out)?;
    let (hosts, skips) = (run.hosts.clone(), skips(&run));
    *noted.run() = run;
    if args.dry_run {
        return show_plans(session, args, left).await;
    }
    noted.prepare()?;
    if !continues {
        noted.discard()?;
    }
    let all = async {
        for together in in_turns(session, args, left).await? {
            let outcomes = join_all(together.iter().map(|host| whole(session, args, host, &noted))).await;
            outcomes.into_iter().collect::<Result<()>>()?;
        }
        upgrade::outdated_on(session, &hosts).await
    };
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => {
            let message = format!("stopped; a drain that has begun continues. {}", how_to_continue(args));
            return Err(CliError::interrupted(message));
        }
        ended = all => ended?,
    }
    noted.discard()?;
    let sentence = match &hosts[..] {
        [host] => format!("{host} is done"),
        all => format!("all {} hosts are done", all.len()),
    };
    session.out.done(&hosts, &(sentence + &skips))
}

/// The result's lines about what a continued run does not repeat.
fn skips(run: &Run) -> String {
    let done = run.done_ms.iter().map(|(host, done_ms)| {
        format!(
            "\n{host} was skipped, because it was done at {}",
            instant(*done_ms)
        )
    });
    let ran = run.ran.keys();
    let ran = ran.map(|host| format!("\nthe command was not repeated for {host}, because it had succeeded"));
    done.chain(ran).collect()
}

fn how_to_continue(args: &MaintenanceArgs) -> &'static str {
    match args.anew {
        true => "Run the same command without --anew to continue",
        false => "Run the same command again to continue",
    }
}

/// Plans each drain as if it were the first one.
async fn show_plans(session: &Session, args: &MaintenanceArgs, hosts: Vec<String>) -> Result<()> {
    let mut plans = Vec::new();
    for name in hosts {
        let request = drain_request(args, &name);
        let plan = DrainPlanView::from(session.client.ask::<rpc::PlanDrain>(request).await?);
        let movable = plan
            .moves
            .iter()
            .filter(|planned| planned.obstacle.is_none())
            .count();
        let count = plan.moves.len();
        session
            .out
            .note(&format!("{name}: {movable} of {count} VMs can be migrated"));
        side_effects::report_expected(&plan.side_effects);
        plans.push(plan);
    }
    session.out.done(&plans, "nothing was changed")
}

fn drain_request(args: &MaintenanceArgs, name: &str) -> v1::DrainHostRequest {
    let drain = Drain {
        reason: Some(REASON.to_owned()),
        deadline_ms: None,
        on_stuck: args.on_stuck,
        with_data: None,
        ignore_ceph: Some(args.ignore_ceph),
    };
    drain.request(name.to_owned())
}

/// Which hosts are taken at once. One that has a controller, too, goes alone: the cluster would lose its majority with two.
/// So does one that runs Ceph.
async fn in_turns(session: &Session, args: &MaintenanceArgs, left: Vec<String>) -> Result<Vec<Vec<String>>> {
    if args.parallel == 1 {
        return Ok(left.into_iter().map(|host| vec![host]).collect());
    }
    let members = session
        .client
        .cluster(false, RetryPolicy::default())
        .await?
        .members;
    let ip = |addr: &str| addr.parse::<SocketAddr>().ok().map(|addr| addr.ip());
    let controllers: Vec<_> = members
        .iter()
        .filter_map(|member| ip(&member.addr))
        .filter(|ip| !ip.is_loopback())
        .collect();
    let (mut storage, mut alone, mut others) = (Vec::new(), Vec::new(), Vec::new());
    for name in left {
        let host = session.client.host(&name).await?;
        let spec = host.spec.unwrap_or_default();
        match ip(&spec.agent_addr).filter(|ip| controllers.contains(ip)) {
            _ if host.ceph.is_some() => storage.push(vec![name]),
            Some(_) => alone.push(vec![name]),
            None => others.push(name),
        }
    }
    let at_once = usize::try_from(args.parallel).unwrap_or(1);
    let turns = others.chunks(at_once).map(<[String]>::to_vec);
    Ok(storage.into_iter().chain(turns).chain(alone).collect())
}

async fn whole(session: &Session, args: &MaintenanceArgs, name: &str, noted: &Noted) -> Result<()> {
    one(session, args, name, noted)
        .await
        .map_err(|failure| CliError {
            message: format!("{name}: {}. {}", failure.message, how_to_continue(args)),
            ..failure
        })?;
    noted.change(|run| {
        run.done.push(name.to_owned());
        run.done_ms.insert(name.to_owned(), unix_ms(SystemTime::now()));
        run.ran.remove(name);
    })?;
    // For a single host, the run's result says the same.
    if noted.run().hosts.len() > 1 {
        session.out.note(&format!("{name} is done"));
    }
    Ok(())
}

async fn one(session: &Session, args: &MaintenanceArgs, name: &str, noted: &Noted) -> Result<()> {
    let has_run = noted.run().ran.get(name).cloned();
    let boot_id = match has_run {
        Some(boot_id) => boot_id,
        None => {
            await_controllers(session, args).await?;
            let host = session.client.host(name).await?;
            if let Some(obstacle) = foreign_cordon(name, &host) {
                return Err(CliError::new(Exit::Refused, "cordoned", obstacle));
            }
            if let Some(obstacle) = down_remedy(name, &host) {
                return Err(ApiError::new(Code::HostDown, obstacle).field("name").into());
            }
            session.out.note(&format!("draining {name}"));
            let request = drain_request(args, name);
            session.client.ask::<rpc::DrainHost>(request).await?;
            noted.begin()?;
            let host = emptied(session, name, Deadline::never()).await?;
            let data = host.drain.unwrap_or_default().remaining_data;
            if !data.is_empty() {
                Output::warn(&format!(
                    "data stays on {name}, and is unavailable while that host is off: {data}"
                ));
            }
            let spec = host.spec.unwrap_or_default();
            session
                .out
                .note(&format!("{name} is drained; running the command"));
            execute(args, &spec).await?;
            noted.change(|run| {
                run.ran.insert(name.to_owned(), spec.boot_id.clone());
            })?;
            spec.boot_id
        }
    };
    await_back(session, args, name, &boot_id).await?;
    let request = v1::RestoreHostRequest {
        name: name.to_owned(),
        ..Default::default()
    };
    session.client.ask::<rpc::RestoreHost>(request).await?;
    returned(session, name, Deadline::never()).await.map(drop)
}

/// A wait within a run. Ctrl-C is left to the caller.
fn wait_for(session: &Session, args: &MaintenanceArgs, what: &str, sequel: &str) -> Wait {
    Wait {
        sequel: sequel.to_owned(),
        interval: POLL_INTERVAL * 5,
        notice_delay: Duration::ZERO,
        handles_interrupt: false,
        ..Wait::new(session.out, what, Deadline::after(args.timeout))
    }
}

/// A host may have a controller on it, too: the next one goes down only when all have come back.
async fn await_controllers(session: &Session, args: &MaintenanceArgs) -> Result<()> {
    let status = |cluster: &v1::Cluster| {
        let mut members = cluster.members.iter();
        match members.find(|member| member.role == MemberRole::Unreachable.as_str()) {
            Some(lost) => WaitStatus::Pending(format!("{} does not answer", lost.name)),
            None => WaitStatus::Done,
        }
    };
    let ask = async || session.client.cluster(false, RetryPolicy::default()).await;
    let wait = wait_for(session, args, "all controllers", "the host was not drained");
    wait.until(ask, status).await.map(drop)
}

async fn execute(args: &MaintenanceArgs, host: &v1::HostSpec) -> Result<()> {
    let address = host
        .agent_addr
        .rsplit_once(':')
        .map_or("", |(address, _)| address);
    let mut command = Command::new("sh");
    command
        .args(["-c", &args.exec])
        .env("DROVER_HOST", &host.name)
        .env("DROVER_ADDRESS", address.trim_matches(['[', ']']))
        .kill_on_drop(true);
    let mut shell = command
        .spawn()
        .map_err(|error| CliError::io("cannot start sh", &error))?;
    let Ok(ended) = timeout(args.timeout, shell.wait()).await else {
        return Err(kill(&shell).await);
    };
    let status = ended.map_err(|error| CliError::io("cannot wait for sh", &error))?;
    if status.success() {
        return Ok(());
    }
    let message = format!("the command failed ({status}); the host stays drained");
    Err(CliError::new(Exit::Failed, "exec", message))
}

/// Ends a command that timed out, with its descendants. They are found by their parents: in a process group of their own
/// they could neither prompt on the terminal nor get Ctrl-C.
async fn kill(shell: &Child) -> CliError {
    let root = shell.id().and_then(|pid| i32::try_from(pid).ok());
    let end = move || root.map_or_else(Vec::new, |root| process::end_tree(root, KILL_GRACE));
    let left = spawn_blocking(end).await;
    let outcome = match left.unwrap_or_default().first() {
        None => "and was killed".to_owned(),
        Some(left) => format!("and its process {} cannot be killed", left.pid),
    };
    CliError::timed_out(format!(
        "the command exceeded --timeout {outcome}; the host stays drained"
    ))
}

/// Waits until the host is up, on a new boot or after it had the time to go down.
async fn await_back(session: &Session, args: &MaintenanceArgs, name: &str, boot_id: &str) -> Result<()> {
    let ask = async || {
        let asked = Instant::now();
        let host = session.client.host(name).await?;
        Ok::<_, CliError>((host, asked.elapsed()))
    };
    let mut up_since = None;
    let status = |(host, answered_in): &(v1::Host, Duration)| {
        if *answered_in > OUTAGE_MIN {
            // A new leader takes a host for up until its lease has expired.
            up_since = None;
        }
        let is_up = host.is_reachable();
        let since = *up_since.get_or_insert_with(Instant::now);
        if !is_up {
            up_since = None;
        }
        let is_anew = host.spec.as_ref().is_some_and(|spec| spec.boot_id != boot_id);
        if is_up && (is_anew || since.elapsed() >= args.settle) {
            return WaitStatus::Done;
        }
        WaitStatus::Pending(match host.check_not_unreachable() {
            Ok(()) if is_up => String::new(),
            Ok(()) => "it is down".to_owned(),
            Err(fault) => fault.message,
        })
    };
    let wait = wait_for(session, args, &format!("{name} to be up"), "it stays drained");
    wait.until(ask, status).await.map(drop)
}
