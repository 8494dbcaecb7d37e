//! `ctl placement` and `ctl balance`: where VMs are to be, and why.

use clap::Subcommand;
use drover_proto::{rpc, v1};
use drover_views::requests::MigrationRequest;
use drover_views::{BalanceMoveView, ExplanationView, MigrationPhase};

use super::{Session, migrate};
use crate::failure::{CliError, Exit, Result};
use crate::wait::TimeoutArg;

/// `ctl placement …`
#[derive(Debug, Subcommand)]
pub enum PlacementCommand {
    /// Show which hosts are suitable for a VM, and why others are not
    Explain {
        /// Name of the VM
        vm: String,
    },
}

/// `ctl placement explain`
pub async fn run(session: &Session, command: PlacementCommand) -> Result<()> {
    let PlacementCommand::Explain { vm } = command;
    let request = v1::ExplainPlacementRequest { vm: vm.clone() };
    let view = ExplanationView::from(session.client.ask::<rpc::ExplainPlacement>(request).await?);
    if session.out.json() {
        return session.out.stream(&view, "");
    }
    session.out.list(&view.hosts)?;
    if let Some(host) = &view.host {
        session.out.note(&format!("\n{vm} is on {host}"));
    }
    for broken in &view.broken_rules {
        session.out.note(&format!("Placement rule violated: {broken}"));
    }
    Ok(())
}

/// `ctl balance`
pub async fn balance(session: &Session, apply: bool, timeout: TimeoutArg) -> Result<()> {
    let deadline = timeout.deadline();
    let plan = session.client.ask::<rpc::PlanBalance>(Default::default()).await?;
    let moves: Vec<BalanceMoveView> = plan.moves.into_iter().map(BalanceMoveView::from).collect();
    if moves.is_empty() {
        return session.out.done(&moves, "no migration would improve the balance");
    }
    session.out.list(&moves)?;
    if !apply {
        session.out.note("\n`ctl balance --apply` migrates them");
        return Ok(());
    }
    for planned in moves {
        let new = MigrationRequest {
            vm: planned.vm,
            to: Some(planned.to),
            balancing: true,
            ..MigrationRequest::default()
        };
        let started = migrate::start(session, new).await?;
        let (ended, _) = migrate::watch(session, started, deadline).await?;
        if ended.phase != MigrationPhase::Done {
            let message = format!(
                "{}; the other VMs were not migrated. `ctl migration show {}` shows why",
                ended.sentence(),
                ended.id
            );
            return Err(CliError::new(Exit::Aborted, "cancelled", message));
        }
    }
    Ok(())
}
