//! `ctl host drain` and `restore`: a host before and after its maintenance.

use std::time::Duration;

use clap::Args;
use drover_proto::v1::{self, DrainPhase};
use drover_proto::{Code, rpc};
use drover_views::requests::Drain;
use drover_views::units::millis;
use drover_views::{BytesView, DrainPlanView, HostView, OnStuck, SideEffectKind};

use super::drain_progress::{self, DrainProgress};
use super::unused_data::UnusedData;
use super::{ceph_daemons, drain_restarts, failover_risk};
use crate::commands::Session;
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::side_effects;
use crate::units::{parse_up_to_days, to_ms};
use crate::wait::{Deadline, TimeoutArg, Wait, WaitStatus};

/// Between two reads of a host whose VMs migrate, which takes minutes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// `ctl host drain …`
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// Name of the host
    pub host: String,
    /// Show what the drain or its abort would do; change nothing
    #[arg(long, conflicts_with_all = ["deadline", "no_wait"])]
    pub dry_run: bool,
    /// Abort the drain; the host stays cordoned
    #[arg(long, conflicts_with_all = ["deadline", "on_stuck", "no_wait"])]
    pub abort: bool,
    /// Fail the drain after this time [default: 30m, plus the time for local disks and for a bandwidth limit]
    #[arg(long, value_parser = parse_up_to_days::<7>, value_name = "DURATION")]
    pub deadline: Option<Duration>,
    /// If a VM cannot be migrated: migrate the others and `fail` (default), retry (`wait`) until the deadline, or shut the guest down
    /// (`stop`) and start the VM elsewhere
    #[arg(long, value_enum, hide_possible_values = true, value_name = "ACTION")]
    pub on_stuck: Option<OnStuck>,
    /// Also move the volumes and snapshots in the host's local pools, so that it can be removed or reinstalled
    #[arg(long, conflicts_with = "abort")]
    pub with_data: bool,
    /// Do not wait until Ceph can do without the host; a reboot may then stop all writes to Ceph
    #[arg(long, conflicts_with_all = ["abort", "dry_run"])]
    pub ignore_ceph: bool,
    /// Reason, shown with the host
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
    /// Do not wait until the host is drained
    #[arg(long)]
    pub no_wait: bool,
    /// How long to wait
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

/// `ctl host restore …`
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Name of the host
    pub host: String,
    /// Migrate only these VMs back
    #[arg(long, value_name = "VM", num_args = 1.., conflicts_with = "none")]
    pub only: Vec<String>,
    /// Migrate no VMs back
    #[arg(long)]
    pub none: bool,
    /// Do not wait until the VMs and the host's Ceph daemons are back
    #[arg(long)]
    pub no_wait: bool,
    /// How long to wait
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

/// `ctl host drain`
pub async fn drain(session: &Session, args: DrainArgs) -> Result<()> {
    let DrainArgs {
        host: name,
        dry_run,
        abort,
        deadline,
        on_stuck,
        with_data,
        ignore_ceph,
        reason,
        no_wait,
        timeout,
    } = args;
    if abort {
        if dry_run {
            crate::dry_run::begin(session.out);
        }
        let sentence = format!(
            "aborted the drain of {name}, which stays cordoned; `ctl host restore {name}` migrates its VMs back, `ctl host uncordon {name}` does not"
        );
        let request_id = String::new();
        let request = v1::AbortDrainRequest { request_id, name };
        let host = session.client.ask::<rpc::AbortDrain>(request).await?;
        return session.out.done(&HostView::from(host), &sentence);
    }
    if dry_run {
        return show_plan(session, &name, with_data, on_stuck).await;
    }
    let drain = Drain {
        reason,
        deadline_ms: deadline.map(to_ms),
        on_stuck,
        with_data: Some(with_data),
        ignore_ceph: Some(ignore_ceph),
    };
    let request = drain.request(name.clone());
    let host = match session.client.ask::<rpc::DrainHost>(request).await {
        Err(failure) if with_data && failure.code == Code::ProtocolVersion.as_str() => {
            return Err(CliError {
                exit: Exit::Refused,
                ..failure
            });
        }
        answer => answer?,
    };
    if no_wait {
        failover_risk::warn_before_reboot(session, &name).await;
        let sentence = format!("draining {name}; `ctl host drain {name}` shows the progress");
        return session.out.done(&HostView::from(host), &sentence);
    }
    let host = emptied(session, &name, timeout.deadline()).await?;
    report_empty(session, &name, host, with_data).await
}

/// Says what may be done with a drained host.
async fn report_empty(session: &Session, name: &str, host: v1::Host, with_data: bool) -> Result<()> {
    let data = host
        .drain
        .as_ref()
        .map_or("", |drain| drain.remaining_data.as_str());
    let restore = format!("`ctl host restore {name}` migrates its VMs back");
    let unused = UnusedData::scan(session, name).await;
    unused.warn(moves_data(&host));
    failover_risk::warn_before_reboot(session, name).await;
    let stay_off = drain_restarts::check(session, name, &host).await?;
    let [reboot, remove] = match ceph_daemons::are_ignored(&host) {
        true => [" (Ceph was not asked)"; 2],
        false => [", safe to reboot", ", safe to remove"],
    };
    let mut sentence = match data {
        "" if !unused.found.is_empty() => format!(
            "{name} runs no VMs{reboot}, but it still has data without a volume; to keep that when the host is removed, adopt it and run `ctl host drain {name} --with-data`; {restore}"
        ),
        "" if moves_data(&host) && !unused.unknown.is_empty() => {
            format!(
                "{name} has no VMs, volumes or snapshots, but its pools may contain other data; {restore}"
            )
        }
        "" if moves_data(&host) && host.ceph.is_some_and(|ceph| ceph.osds > 0) => format!(
            "{name} is empty{reboot}, but it still has Ceph disks, which `ctl ceph status` lists; remove them before the host; {restore}"
        ),
        "" if moves_data(&host) && !unused.trashed.is_empty() => {
            format!("{name} is empty and has data only in the trash{remove}; {restore}")
        }
        "" if moves_data(&host) => format!("{name} is empty and has no data{remove}; {restore}"),
        "" => format!("{name} is empty{reboot}; {restore}"),
        _ if with_data => {
            let message = format!(
                "{name} began to shut down, and still has {data}; repeat the command when it is up again"
            );
            return Err(CliError::new(Exit::Aborted, "cancelled", message));
        }
        _ => format!(
            "{name} runs no VMs{reboot}, but it still has {data}; `ctl host drain {name} --with-data` moves that; {restore}"
        ),
    };
    for line in stay_off {
        match session.out.is_verbose() {
            true => sentence += &format!("\n{line}"),
            false => Output::warn(&line),
        }
    }
    if host
        .drain
        .as_ref()
        .is_some_and(|drain| !drain.side_effects.is_empty())
    {
        sentence += &format!("\nThe drain has side effects: see above, or `ctl host show {name}`");
    }
    session.out.done(&HostView::from(host), &sentence)
}

fn moves_data(host: &v1::Host) -> bool {
    host.drain.as_ref().is_some_and(|drain| drain.with_data)
}

/// The host once the drain that is under way has emptied it, and the VMs that it has shut down had the time to start.
async fn emptied(session: &Session, name: &str, deadline: Deadline) -> Result<v1::Host> {
    let mut progress = DrainProgress::default();
    let host = followed(session, name, DrainPhase::Moving, &mut progress, deadline).await?;
    let host = drain_restarts::settled(session, name, host, &mut progress, deadline).await?;
    let drain = host.drain.clone().unwrap_or_default();
    side_effects::report(&drain.side_effects);
    match drain.phase() {
        DrainPhase::Empty => {
            drain_progress::warn_when_empty(name, &host);
            Ok(host)
        }
        DrainPhase::Failed => {
            let why = drain.reason.clone().unwrap_or_default();
            let message = format!(
                "cannot drain {name}: {}. It stays cordoned until `ctl host restore {name}`; {}",
                why.message,
                advice(name, &why.code, &drain)
            );
            Err(CliError::new(Exit::Refused, &why.code, message))
        }
        _ => Err(CliError::new(
            Exit::Aborted,
            "cancelled",
            format!("the drain of {name} was aborted by another command"),
        )),
    }
}

/// What helps after a drain has failed with this code.
fn advice(name: &str, code: &str, drain: &v1::Drain) -> String {
    if code == Code::HostDown.as_str() {
        return format!("if it does not come back, switch it off and run `ctl host confirm-off {name}`");
    }
    if code == Code::ClusterShutdown.as_str() {
        return "drain it again after `ctl cluster start`".to_owned();
    }
    if code == Code::CephUnsafe.as_str() {
        return "keep it on, fix what `ctl ceph status` shows and drain it again, or add --ignore-ceph if writes to Ceph may stop".to_owned();
    }
    if drain.with_data && drain.vms.iter().all(|vm| vm.reason.is_none()) {
        let more = match code == Code::DeadlineExceeded.as_str() {
            true => " --deadline DURATION",
            false => "",
        };
        return format!("to continue, run `ctl host drain {name} --with-data{more}`");
    }
    if drain.on_stuck() == v1::OnStuck::Stop {
        return format!("`ctl host show {name}` and `ctl events` show what has not ended");
    }
    let obstacles: Vec<&v1::Reason> = drain.vms.iter().flat_map(|vm| &vm.reason).collect();
    let diverges = |why: &&v1::Reason| why.code == Code::NoConvergence.as_str();
    let lacks_host = |why: &&v1::Reason| why.code == Code::NoHostFits.as_str();
    let first = if code == Code::DeadlineExceeded.as_str() {
        format!("allow more time with `ctl host drain {name} --deadline DURATION`")
    } else if !obstacles.is_empty() && obstacles.iter().all(diverges) {
        format!("repeat `ctl host drain {name}` with other limits")
    } else if !obstacles.is_empty() && !obstacles.iter().any(lacks_host) {
        format!("remove the cause and repeat `ctl host drain {name}`")
    } else {
        "add a host or free capacity (`ctl placement explain VM` shows what is missing)".to_owned()
    };
    format!("{first}, or shut down VMs that cannot be migrated with `--on-stuck stop`")
}

/// `ctl host restore`
pub async fn restore(session: &Session, args: RestoreArgs) -> Result<()> {
    let name = args.host;
    let request = v1::RestoreHostRequest {
        request_id: String::new(),
        name: name.clone(),
        only: args.only,
        none: args.none,
    };
    let mut host = session.client.ask::<rpc::RestoreHost>(request).await?;
    let away = host.drain.iter().flat_map(|drain| &drain.vms);
    let coming: Vec<String> = away.map(|left| left.vm.clone()).collect();
    let (heading, vms) = if args.no_wait {
        ("VMs that are returning", coming)
    } else {
        host = returned(session, &name, args.timeout.deadline()).await?;
        ("VMs that have returned", arrived(session, &name, coming).await)
    };
    let mut sentence = format!("{name} takes VMs again");
    if !vms.is_empty() {
        sentence += &format!("; {heading}: {}", vms.join(", "));
    }
    session.out.done(&HostView::from(host), &sentence)
}

/// Those of `vms` that are on the host `name`. Prints a note for each that is elsewhere.
async fn arrived(session: &Session, name: &str, vms: Vec<String>) -> Vec<String> {
    let mut here = Vec::new();
    for vm in vms {
        let placed = session.client.vm(&vm).await.ok().and_then(|vm| vm.placement);
        match placed.map(|placement| placement.host) {
            Some(host) if host == name => here.push(vm),
            Some(host) => session
                .out
                .note(&format!("{vm} stays on {host}; `ctl events` shows why")),
            None => {}
        }
    }
    here
}

/// The host once it has its VMs and its Ceph daemons back.
async fn returned(session: &Session, name: &str, deadline: Deadline) -> Result<v1::Host> {
    let mut progress = DrainProgress::default();
    let host = followed(session, name, DrainPhase::Returning, &mut progress, deadline).await?;
    match host.ceph {
        Some(_) => ceph_daemons::await_return(session, name, deadline).await,
        None => Ok(host),
    }
}

/// The host once its drain is in another phase. What becomes of its VMs is reported meanwhile.
async fn followed(
    session: &Session,
    name: &str,
    phase: DrainPhase,
    progress: &mut DrainProgress,
    deadline: Deadline,
) -> Result<v1::Host> {
    let wait = Wait {
        sequel: format!("the operation continues, `ctl host show {name}` shows the progress"),
        interval: POLL_INTERVAL,
        ..Wait::new(session.out, drain_progress::goal(name, phase), deadline)
    };
    let ask = async || -> Result<(v1::Host, Option<BytesView>)> {
        let host = session.client.host(name).await?;
        let moved = data_progress(session, name, &host).await;
        Ok((host, moved))
    };
    let status = |(host, moved): &(v1::Host, Option<BytesView>)| {
        let obstacles = progress.report(session.out, host, phase);
        match *moved {
            _ if host.drain.as_ref().map(v1::Drain::phase) != Some(phase) => WaitStatus::Done,
            Some(moved) if obstacles.is_empty() => WaitStatus::Progress(moved),
            _ => WaitStatus::Pending(obstacles.join("; ")),
        }
    };
    Ok(wait.until(ask, status).await?.0)
}

/// How much of the host's data has left, if its drain moves data and the figure can be read.
async fn data_progress(session: &Session, name: &str, host: &v1::Host) -> Option<BytesView> {
    if !moves_data(host) {
        return None;
    }
    let request = v1::WatchOperationRequest {
        id: format!("drain-{name}"),
        ..Default::default()
    };
    let answer = session.client.ask::<rpc::WatchOperation>(request).await.ok()?;
    let progress = answer.operation?.steps.last()?.progress?;
    (progress.bytes_total > 0).then(|| progress.into())
}

async fn show_plan(session: &Session, name: &str, with_data: bool, on_stuck: Option<OnStuck>) -> Result<()> {
    let drain = Drain {
        with_data: Some(with_data),
        on_stuck,
        ..Drain::default()
    };
    let request = drain.request(name.to_owned());
    let plan = DrainPlanView::from(session.client.ask::<rpc::PlanDrain>(request).await?);
    UnusedData::scan(session, name).await.warn(with_data);
    failover_risk::warn_before_reboot(session, name).await;
    let mut effects = plan.side_effects.clone();
    if session.out.is_verbose() && !with_data {
        // The table below lists the data that stays.
        effects.retain(|effect| effect.kind != SideEffectKind::DataKept);
    }
    side_effects::report_expected(&effects);
    if session.out.json() {
        return session.out.stream(&plan, "");
    }
    if plan.moves.is_empty() {
        session.out.done(&plan, &format!("{name} has no VMs"))?;
    } else {
        show_moves(session, &plan, with_data)?;
    }
    if !plan.data.is_empty() {
        session.out.note(&match with_data {
            true => format!(
                "\nThis data moves too, and the drain takes about {}:",
                millis(plan.expected_ms.unwrap_or(0))
            ),
            false => format!("\nThis data stays on {name}, unless you add --with-data:"),
        });
        session.out.list(&plan.data)?;
    }
    if let Some(why) = &plan.ceph_obstacle {
        session
            .out
            .note(&format!("\nThe drain would not end yet: {}", why.message));
    }
    Ok(())
}

fn show_moves(session: &Session, plan: &DrainPlanView, with_data: bool) -> Result<()> {
    session.out.list(&plan.moves)?;
    let count = plan.moves.len();
    let stuck = plan
        .moves
        .iter()
        .filter(|planned| planned.obstacle.is_some())
        .count();
    // The time includes that of the data, and is then shown with it.
    let takes = plan
        .expected_ms
        .filter(|_| !with_data || plan.data.is_empty())
        .map_or_else(String::new, |ms| format!(", in about {}", millis(ms)));
    session.out.note(&format!(
        "\n{} of {count} VMs can be migrated{takes}",
        count - stuck
    ));
    if plan.times_assumed {
        session.out.note(
            "The times are assumed: no migration has been measured yet, or the data on disks is estimated",
        );
    }
    if let Some(why) = &plan.no_spare {
        session.out.note(&format!("After the drain: {}", why.message));
    }
    Ok(())
}
