//! `ctl host cordon`, `uncordon`, `drain` and `restore`: a host before and after it is looked after.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use drover_proto::Code;
use drover_proto::v1::{self, DrainPhase};
use drover_views::units::millis;
use drover_views::{DrainPlanView, DrainView, HostView};

use super::{Session, not_too_soon};
use crate::args::DrainArgs;
use crate::failure::{CliError, Exit, Result};

/// One long poll.
const WAIT: Duration = Duration::from_secs(10);

/// `ctl host cordon`
pub async fn cordon(session: &Session, name: &str, reason: Option<&str>) -> Result<()> {
    let host = session
        .client
        .cordon_host(name, reason.unwrap_or_default())
        .await?;
    let sentence = format!("{name} is cordoned; `ctl host uncordon {name}` allows new VMs again");
    session.out.done(&HostView::from(host), &sentence)
}

/// `ctl host uncordon`
pub async fn uncordon(session: &Session, name: &str) -> Result<()> {
    let host = session.client.uncordon_host(name).await?;
    session
        .out
        .done(&HostView::from(host), &format!("{name} is uncordoned"))
}

/// `ctl host drain`
pub async fn drain(session: &Session, args: &DrainArgs) -> Result<()> {
    let name = args.host.as_str();
    if args.dry_run {
        return show_plan(session, name).await;
    }
    if args.abort {
        let host = session.client.abort_drain(name).await?;
        let sentence = format!(
            "aborted the drain of {name}, which stays cordoned; `ctl host restore {name}` migrates its VMs back, `ctl host uncordon {name}` does not"
        );
        return session.out.done(&HostView::from(host), &sentence);
    }
    let ms = |length: Duration| u64::try_from(length.as_millis()).unwrap_or(u64::MAX).max(1);
    let mut request = v1::DrainHostRequest {
        name: name.to_owned(),
        reason: args.reason.clone().unwrap_or_default(),
        within_ms: args.deadline.map_or(0, ms),
        ..v1::DrainHostRequest::default()
    };
    request.set_on_stuck(args.on_stuck.map(v1::OnStuck::from).unwrap_or_default());
    let host = session.client.drain_host(request).await?;
    if args.no_wait {
        let sentence = format!("draining {name}; `ctl host drain {name}` shows the progress");
        return session.out.done(&HostView::from(host), &sentence);
    }
    let host = emptied(session, name).await?;
    let sentence =
        format!("{name} is empty, safe to reboot; `ctl host restore {name}` migrates its VMs back");
    session.out.done(&HostView::from(host), &sentence)
}

/// The host once the drain that is under way has emptied it.
pub(super) async fn emptied(session: &Session, name: &str) -> Result<v1::Host> {
    let host = followed(session, name, DrainPhase::Moving).await?;
    let drain = host.drain.clone().unwrap_or_default();
    match drain.phase() {
        DrainPhase::Empty => Ok(host),
        DrainPhase::Failed => {
            let on_stuck = drain.on_stuck();
            let why = drain.reason.unwrap_or_default();
            let message = format!(
                "cannot drain {name}: {}. It stays cordoned until `ctl host restore {name}`; {}",
                why.message,
                advice(name, &why.code, on_stuck)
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
fn advice(name: &str, code: &str, on_stuck: v1::OnStuck) -> String {
    if code == Code::HostDown.as_str() {
        return format!("if it does not come back, switch it off and run `ctl host confirm-off {name}`");
    }
    if on_stuck == v1::OnStuck::Stop {
        return format!("`ctl host show {name}` and `ctl events` show what has not ended");
    }
    let first = if code == Code::DeadlineExceeded.as_str() {
        format!("allow more time with `ctl host drain {name} --deadline DURATION`")
    } else {
        "add a host or free capacity (`ctl placement explain VM` shows what is missing)".to_owned()
    };
    format!("{first}, or shut down VMs that cannot be migrated with `--on-stuck stop`")
}

/// `ctl host restore`
pub async fn restore(
    session: &Session,
    name: &str,
    only: &[String],
    none: bool,
    no_wait: bool,
) -> Result<()> {
    let mut host = session.client.restore_host(name, only, none).await?;
    let coming: Vec<String> = host
        .drain
        .iter()
        .flat_map(|drain| &drain.vms)
        .map(|vm| vm.vm.clone())
        .collect();
    if !no_wait {
        host = returned(session, name).await?;
        for vm in coming {
            let placed = session.client.vm(&vm).await.ok().and_then(|vm| vm.placement);
            if let Some(placement) = placed.filter(|placement| placement.host != name) {
                let line = format!("{vm} stays on {}; `ctl events` shows why", placement.host);
                session.out.note(&line);
            }
        }
    }
    session
        .out
        .done(&HostView::from(host), &format!("{name} takes VMs again"))
}

/// The host once it has its VMs back.
pub(super) async fn returned(session: &Session, name: &str) -> Result<v1::Host> {
    followed(session, name, DrainPhase::Returning).await
}

/// The host once its drain is in another phase. What becomes of its VMs is told meanwhile.
async fn followed(session: &Session, name: &str, phase: DrainPhase) -> Result<v1::Host> {
    tokio::select! {
        host = watched(session, name, phase) => host,
        _ = tokio::signal::ctrl_c() => Err(CliError::interrupted(format!(
            "stopped watching {name}, the migrations continue; `ctl host show {name}` shows the progress"
        ))),
    }
}

async fn watched(session: &Session, name: &str, phase: DrainPhase) -> Result<v1::Host> {
    let mut reported = BTreeSet::new();
    let mut after = session.client.events(u64::MAX, Duration::ZERO).await?.last_seq;
    loop {
        let host = session.client.host(name).await?;
        let drain = host.drain.clone().unwrap_or_default();
        for vm in DrainView::from(drain.clone()).vms {
            let line = vm.line();
            if phase == DrainPhase::Moving && reported.insert(line.clone()) {
                session.out.note(&line);
            }
        }
        if drain.phase() != phase {
            return Ok(host);
        }
        let asked = Instant::now();
        after = session.client.events(after, WAIT).await?.last_seq;
        not_too_soon(asked).await;
    }
}

async fn show_plan(session: &Session, name: &str) -> Result<()> {
    let plan = DrainPlanView::from(session.client.plan_drain(name).await?);
    if session.out.json() {
        return session.out.stream(&plan, "");
    }
    if plan.moves.is_empty() {
        return session.out.done(&plan, &format!("{name} has no VMs"));
    }
    session.out.list(&plan.moves)?;
    let count = plan.moves.len();
    let stuck = plan
        .moves
        .iter()
        .filter(|planned| planned.obstacle.is_some())
        .count();
    let takes = plan
        .expected_ms
        .map_or_else(String::new, |ms| format!(", in about {}", millis(ms)));
    session.out.note(&format!(
        "\n{} of {count} VMs can be migrated{takes}",
        count - stuck
    ));
    if plan.times_assumed {
        session
            .out
            .note("The times are assumed: no migration has been measured yet");
    }
    if let Some(why) = &plan.no_spare {
        session.out.note(&format!("After the drain: {}", why.message));
    }
    Ok(())
}
