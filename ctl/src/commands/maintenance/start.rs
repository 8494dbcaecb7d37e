//! `ctl maintenance run`: the request that starts a run, and its dry run.

use drover_proto::maintenance::CORDON_REASON;
use drover_proto::{rpc, v1};
use drover_views::DrainPlanView;
use drover_views::requests::{Drain, MaintenanceOptions};

use super::args::RunArgs;
use super::{exec, follow, notes};
use crate::client::request_id;
use crate::commands::Session;
use crate::failure::Result;
use crate::side_effects;
use crate::units::to_ms;

/// `ctl maintenance run`
pub async fn run(mut session: Session, args: &RunArgs) -> Result<()> {
    let request = request(args)?;
    if args.dry_run {
        return show_plans(&session, args, request).await;
    }
    // The run may reboot the controllers' machines.
    session.client.wait_out_outages(args.options.timeout, session.out);
    if let Some(command) = &args.exec {
        return exec::run(&session, request, command, args.options.timeout).await;
    }
    let run = session.client.ask::<rpc::StartMaintenance>(request).await?;
    match args.no_wait {
        true => follow::detach(&session, run),
        false => follow::to_end(&session, run).await,
    }
}

fn request(args: &RunArgs) -> Result<v1::StartMaintenanceRequest> {
    let client = match &args.exec {
        Some(command) => Some(v1::MaintenanceClient {
            id: request_id()?,
            command_digest: blake3::hash(command.as_bytes()).to_hex().to_string(),
        }),
        None => None,
    };
    let options = v1::MaintenanceOptions {
        settle_ms: client.is_some().then_some(to_ms(args.settle)),
        ..MaintenanceOptions::from(&args.options).into()
    };
    Ok(v1::StartMaintenanceRequest {
        request_id: String::new(),
        options: Some(options),
        client,
        anew: args.anew,
    })
}

/// Plans each drain as if it were the first one.
async fn show_plans(session: &Session, args: &RunArgs, request: v1::StartMaintenanceRequest) -> Result<()> {
    let run = session.client.ask::<rpc::PlanMaintenance>(request).await?;
    notes::name_unpatched(session.out, &run);
    let mut plans = Vec::new();
    for entry in run.hosts.iter().filter(|entry| !entry.step().is_final()) {
        let drain = Drain {
            reason: Some(CORDON_REASON.to_owned()),
            on_stuck: args.options.on_stuck,
            ignore_ceph: Some(args.options.ignore_ceph),
            ..Drain::default()
        };
        let request = drain.request(entry.host.clone());
        let plan = DrainPlanView::from(session.client.ask::<rpc::PlanDrain>(request).await?);
        let movable = plan.moves.iter().filter(|planned| planned.obstacle.is_none());
        let (name, movable, count) = (&entry.host, movable.count(), plan.moves.len());
        session
            .out
            .note(&format!("{name}: {movable} of {count} VMs can be migrated"));
        for planned in &plan.moves {
            if let Some(why) = &planned.obstacle {
                session.out.note(&format!(
                    "{name}: {} cannot be migrated: {}",
                    planned.vm,
                    why.line()
                ));
            }
        }
        if entry.waits_for.is_some() || entry.failure.is_some() {
            session.out.note(&entry.summary());
        }
        side_effects::report_expected(&plan.side_effects);
        plans.push(plan);
    }
    session.out.done(&plans, "nothing was changed")
}
