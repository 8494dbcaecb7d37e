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

mod progress;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use clap::{Args, Subcommand};
use drover_proto::rpc;
use drover_proto::v1;
use drover_views::requests::Drain;
use drover_views::{DrainPlanView, MemberRole, OnStuck};
use futures_util::future::join_all;
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use self::progress::{Noted, Run, each_once, unix_ms};
use super::Session;
use super::host::drain::{emptied, returned};
use super::vm::upgrade;
use crate::client::RetryPolicy;
use crate::dev::process;
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::side_effects;
use crate::text::quoted;
use crate::units::{instant, parse_duration};
use crate::wait::{Deadline, POLL_INTERVAL, Wait, WaitStatus};

/// Of a run's cordons.
const REASON: &str = "maintenance run";

/// After a longer pause, the same command may be meant as a new run, which must skip no host.
const IDLE_MAX_MS: u64 = 24 * 60 * 60 * 1000;

/// An answer that takes longer came after an outage of the controllers.
const OUTAGE_MIN: Duration = Duration::from_secs(3);

/// Between SIGTERM and SIGKILL for a command that timed out; ssh restores the terminal in it.
const KILL_GRACE: Duration = Duration::from_secs(2);

/// What `ctl maintenance run --help` ends with.
const MAINTENANCE_HELP: &str = "\
The first failure stops the run; the same command continues it.

Example:
  ctl maintenance run --exec 'ssh root@$DROVER_ADDRESS \\
    \"apt-get update && apt-get -y --with-new-pkgs upgrade &&
     systemd-run --on-active=2 --timer-property=AccuracySec=1s systemctl reboot\"'";

/// `ctl maintenance …`
#[derive(Debug, Subcommand)]
pub enum MaintenanceCommand {
    /// Drain each host, run a command for it, wait until it is up, and migrate its VMs back
    #[command(after_help = MAINTENANCE_HELP)]
    Run(MaintenanceArgs),
}

/// `ctl maintenance run …`
#[derive(Debug, Args)]
pub struct MaintenanceArgs {
    /// Command for each drained host, run by `sh -c` on this machine with $DROVER_HOST (name) and $DROVER_ADDRESS
    #[arg(long, value_name = "COMMAND")]
    pub exec: String,
    /// Hosts, in this order [default: all, those with a Ceph monitor first]
    #[arg(long, value_delimiter = ',', value_name = "HOST,…")]
    pub hosts: Vec<String>,
    /// Only hosts with this label (see `ctl host set`)
    #[arg(long, value_name = "KEY=VALUE", conflicts_with = "hosts")]
    pub label: Option<String>,
    /// Number of hosts at a time, 1 to 64; a host that also runs a controller or Ceph is maintained alone
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=64), default_value_t = 1, value_name = "N")]
    pub parallel: u32,
    /// If a VM cannot be migrated: fail, wait or stop, as in `ctl host drain`
    #[arg(long, value_enum, hide_possible_values = true, value_name = "ACTION")]
    pub on_stuck: Option<OnStuck>,
    /// Do not wait until Ceph can do without each host; the run may then stop all writes to Ceph
    #[arg(long)]
    pub ignore_ceph: bool,
    /// Time to wait for a reboot to begin; a host that stays up longer counts as not rebooted
    #[arg(long, value_parser = parse_duration, default_value = "20s", value_name = "DURATION")]
    pub settle: Duration,
    /// Timeout for the command, and for the host to be up again
    #[arg(long, value_parser = parse_duration, default_value = "60m", value_name = "DURATION")]
    pub timeout: Duration,
    /// Discard an unfinished run and start this one
    #[arg(long)]
    pub anew: bool,
    /// Show what the drain of each host would do now, with its side effects; change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// `ctl maintenance run`
pub async fn run(mut session: Session, command: &MaintenanceCommand) -> Result<()> {
    let MaintenanceCommand::Run(args) = command;
    let cluster = session.client.cluster(true, RetryPolicy::default()).await?.id;
    let known = session.client.hosts(RetryPolicy::default()).await?;
    // The cluster is there. What is looked after may take its controllers down for a while.
    session.client.wait_out_outages(args.timeout, session.out);
    let session = &session;
    let hosts = chosen(args, &known)?;
    let new = Run {
        exec: args.exec.clone(),
        hosts: hosts.clone(),
        monitors_first: args.hosts.is_empty(),
        ..Run::default()
    };
    let noted = Noted::new(&cluster, new)?;
    let unfinished = noted.unfinished(|name| find(&known, name).is_some());
    let is_noted = unfinished.is_some();
    if let Some((mut begun, changed_ms)) = unfinished.filter(|_| !args.anew) {
        refuse_if_idle(&begun, changed_ms, &known)?;
        refuse_if_other(&begun, &args.exec, &hosts)?;
        begun.monitors_first |= args.hosts.is_empty();
        *noted.run() = begun;
    }
    let left = remaining(&noted.run(), &known);
    refuse_cordoned(&noted.run(), &left, &known, is_noted)?;
    warn_of_abandoned(&left, &known);
    let skipped = noted.run().done_ms.clone();
    for host in skipped.keys() {
        session.out.note(&format!("{host} is already done"));
    }
    if args.dry_run {
        return show_plans(session, args, left).await;
    }
    noted.prepare()?;
    if args.anew || !is_noted {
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
    let mut sentence = match &hosts[..] {
        [host] => format!("{host} is done"),
        all => format!("all {} hosts are done", all.len()),
    };
    for (host, done_ms) in skipped {
        sentence += &format!(
            "\n{host} was skipped, because it was done at {}",
            instant(done_ms)
        );
    }
    session.out.done(&hosts, &sentence)
}

/// The hosts that the options select.
fn chosen(args: &MaintenanceArgs, known: &[v1::Host]) -> Result<Vec<String>> {
    let is_chosen = |host: &&v1::Host| {
        args.label
            .as_ref()
            .is_none_or(|label| host.labels.contains(label))
    };
    let known: Vec<String> = known
        .iter()
        .filter(is_chosen)
        .filter_map(|host| host.spec.as_ref().map(|spec| spec.name.clone()))
        .collect();
    if let Some(label) = args.label.as_ref().filter(|_| known.is_empty()) {
        let message =
            format!("no host has the label {label}; set it with `ctl host set HOST --label {label}`");
        return Err(CliError::new(Exit::NotFound, "host_not_found", message));
    }
    if let Some(unknown) = args.hosts.iter().find(|host| !known.contains(host)) {
        let message = format!("host {unknown:?} not found; the hosts are {}", known.join(", "));
        return Err(CliError::new(Exit::NotFound, "host_not_found", message));
    }
    Ok(if args.hosts.is_empty() {
        known
    } else {
        each_once(&args.hosts)
    })
}

fn find<'a>(known: &'a [v1::Host], name: &str) -> Option<&'a v1::Host> {
    let is_named = |host: &&v1::Host| host.spec.as_ref().is_some_and(|spec| spec.name == name);
    known.iter().find(is_named)
}

/// The hosts that the run has yet to do, in their order.
fn remaining(run: &Run, known: &[v1::Host]) -> Vec<String> {
    let ranks = ceph_ranks(known, run.monitors_first);
    let mut left = run.hosts.clone();
    left.retain(|host| !run.done.contains(host));
    left.sort_by_key(|host| ranks.get(host).copied());
    left
}

fn refuse_if_idle(run: &Run, changed_ms: u64, known: &[v1::Host]) -> Result<()> {
    let skips_nothing = run.done.is_empty() && run.ran.is_empty();
    if skips_nothing || unix_ms(SystemTime::now()).saturating_sub(changed_ms) <= IDLE_MAX_MS {
        return Ok(());
    }
    let mut message = format!(
        "an unfinished run has been idle since {}, {} of {} hosts are done; start again with --anew",
        instant(changed_ms),
        run.done.len(),
        run.hosts.len()
    );
    let left = remaining(run, known).join(",");
    if !left.is_empty() {
        message += &format!(
            ", or do only its remaining hosts with --exec {} --hosts {left} --anew",
            quoted(&run.exec)
        );
    }
    Err(CliError::new(Exit::Refused, "maintenance", message))
}

fn refuse_if_other(run: &Run, exec: &str, hosts: &[String]) -> Result<()> {
    if run.exec == exec && run.hosts == hosts {
        return Ok(());
    }
    let message = format!(
        "another run is unfinished, {} of {} hosts are done; continue it with --exec {} --hosts {}, or discard it with --anew",
        run.done.len(),
        run.hosts.len(),
        quoted(&run.exec),
        run.hosts.join(",")
    );
    Err(CliError::new(Exit::Refused, "maintenance", message))
}

/// Refuses a run that would stop at a cordoned host later.
fn refuse_cordoned(run: &Run, left: &[String], known: &[v1::Host], is_noted: bool) -> Result<()> {
    let (mut obstacles, mut others) = (Vec::new(), Vec::new());
    for name in left {
        match find(known, name).and_then(|host| foreign_cordon(name, host)) {
            Some(obstacle) if !run.ran.contains_key(name) => obstacles.push(format!("{name}: {obstacle}")),
            _ => others.push(name.as_str()),
        }
    }
    if obstacles.is_empty() {
        return Ok(());
    }
    let mut message = obstacles.join(". ");
    if !others.is_empty() {
        let anew = if is_noted { " --anew" } else { "" };
        message += &format!(
            ", or do only the other hosts with --hosts {}{anew}",
            others.join(",")
        );
    }
    Err(CliError::new(Exit::Refused, "cordoned", message))
}

/// Names the hosts that another run has cordoned, and this one will not restore.
fn warn_of_abandoned(left: &[String], known: &[v1::Host]) {
    let begun = known.iter().filter(|host| is_begun(host));
    for v1::HostSpec { name, .. } in begun.filter_map(|host| host.spec.as_ref()) {
        if !left.contains(name) {
            Output::warn(&format!(
                "another run has drained {name}, which stays cordoned; `ctl host restore {name}` migrates its VMs back"
            ));
        }
    }
}

/// Whether a run has cordoned the host.
fn is_begun(host: &v1::Host) -> bool {
    host.cordon.as_ref().is_some_and(|cordon| cordon.reason == REASON)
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

/// The sort key of each host. A storage host that a stopped run has left drained goes first, because the other drains would
/// wait for it. Monitors follow, because Ceph is upgraded in that order.
fn ceph_ranks(hosts: &[v1::Host], monitors_first: bool) -> BTreeMap<String, u8> {
    let ranked = |host: &v1::Host| {
        let is_empty = host.drain.as_ref().map(v1::Drain::phase) == Some(v1::DrainPhase::Empty);
        let rank = match host.ceph {
            Some(ceph) if is_begun(host) && (is_empty || ceph.has_permit) => 0,
            Some(ceph) if monitors_first && ceph.monitors > 0 => 1,
            _ => 2,
        };
        Some((host.spec.as_ref()?.name.clone(), rank))
    };
    hosts.iter().filter_map(ranked).collect()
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
            if let Some(obstacle) = foreign_cordon(name, &session.client.host(name).await?) {
                return Err(CliError::new(Exit::Refused, "cordoned", obstacle));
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

/// Describes a person's cordon, with the remedy. A run does not give such a host back.
fn foreign_cordon(name: &str, host: &v1::Host) -> Option<String> {
    let cordon = host.cordon.as_ref().filter(|cordon| cordon.reason != REASON)?;
    Some(format!(
        "already cordoned by {} ({}); run `ctl host uncordon {name}`",
        cordon.requested_by,
        if cordon.reason.is_empty() {
            "no reason"
        } else {
            &cordon.reason
        }
    ))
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
