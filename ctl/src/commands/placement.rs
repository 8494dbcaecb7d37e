//! `ctl placement`, `ctl balance` and `ctl cluster set`: where VMs are to be, and why.

use drover_proto::v1;
use drover_views::{BalanceMoveView, ClusterView, ExplanationView, MigrationPhase, MigrationView};

use super::{Session, migrate};
use crate::args::{PlacementCommand, PolicyCommand, Switch};
use crate::client::RetryPolicy;
use crate::failure::{CliError, Exit, Result};

/// `ctl placement explain`
pub async fn run(session: &Session, command: &PlacementCommand) -> Result<()> {
    let PlacementCommand::Explain { vm } = command;
    let view = ExplanationView::from(session.client.explain_placement(vm).await?);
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
pub async fn balance(session: &Session, apply: bool) -> Result<()> {
    let plan = session.client.plan_balance().await?;
    let moves: Vec<BalanceMoveView> = plan.moves.into_iter().map(BalanceMoveView::from).collect();
    if moves.is_empty() {
        return session
            .out
            .done(&moves, "the hosts are balanced, no migration is needed");
    }
    session.out.list(&moves)?;
    if !apply {
        session.out.note("\n`ctl balance --apply` migrates them");
        return Ok(());
    }
    for planned in &moves {
        let options = v1::MigrationOptions::default();
        let migration = session.client.migrate(&planned.vm, &planned.to, options).await?;
        let (ended, _) = migrate::watch(session, MigrationView::from(migration)).await?;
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

/// `ctl cluster set`
pub async fn set_policy(session: &Session, command: &PolicyCommand) -> Result<()> {
    let cluster = session.client.cluster(false, RetryPolicy::default()).await?;
    let mut policy = cluster.policy.unwrap_or_default();
    match command {
        PolicyCommand::FailuresToTolerate { hosts, enforce } => {
            (policy.failures_to_tolerate, policy.enforce) = (*hosts, *enforce);
        }
        PolicyCommand::Balance { balance } => policy.balance = *balance == Switch::On,
    }
    let view = ClusterView::from(session.client.set_policy(policy).await?);
    let sentence = view.policy_line();
    session.out.done(&view, &sentence)
}
