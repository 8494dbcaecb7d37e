//! `ctl backup prune`

use clap::Args;
use drover_proto::backups::problem;
use drover_proto::{rpc, v1};
use drover_views::BackupStatusView;

use super::work::{Work, WorkArgs};
use super::{status, store};
use crate::commands::Session;
use crate::confirm::{Consent, confirm};
use crate::failure::{Exit, Result};
use crate::output::Output;

/// `ctl backup prune …`
#[derive(Debug, Args)]
pub struct PruneArgs {
    /// Name or UUID of the VM [default: each VM that has backups]
    vm: Option<String>,
    /// Also delete damaged backups that are not protected, and forget missing ones
    #[arg(long)]
    damaged: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    work: WorkArgs,
}

impl PruneArgs {
    async fn start<'a>(&'a self, session: &'a Session, vm: &str, store: &str) -> Result<Work<'a>> {
        let request = v1::PruneVmBackupsRequest {
            request_id: String::new(),
            vm: vm.to_owned(),
            store: store.to_owned(),
            damaged: self.damaged,
        };
        Work::start::<rpc::PruneVmBackups>(session, request, &self.work).await
    }
}

/// `ctl backup prune`
pub async fn run(session: &Session, args: &PruneArgs) -> Result<()> {
    let vms = args.vm.as_deref().unwrap_or("all VMs");
    if !args.damaged {
        (args.consent).ask_final(&format!(
            "Delete the backups of {vms} that the policies no longer keep"
        ))?;
    } else if !args.consent.yes {
        let loss = format!("the damaged backups of {vms}, which --allow-damage may still restore in part");
        confirm(
            &format!("This deletes {loss}.\nType \"delete\" to continue: "),
            "delete",
            &format!("this would delete {loss}; confirm it with --yes"),
        )?;
    }
    let Some(vm) = &args.vm else {
        return prune_all(session, args).await;
    };
    let started = args.start(session, vm, &args.work.store()).await?;
    started.report(&format!("the backups of {vm} are pruned")).await
}

/// Prunes one VM after another. A failure does not stop the others, which may free the space that it lacked.
async fn prune_all(session: &Session, args: &PruneArgs) -> Result<()> {
    let deadline = args.work.deadline();
    let targets = targets(session, &args.work.store()).await?;
    let (mut operations, mut first_failure) = (Vec::new(), None);
    for status in &targets {
        let store = status.store.as_deref().unwrap_or_default();
        let vm = if status.vm_deleted {
            &status.uuid
        } else {
            &status.vm
        };
        let pruned = async { args.start(session, vm, store).await?.wait(deadline).await };
        match pruned.await {
            Ok(operation) => {
                session.out.note(&operation.sentence());
                operations.push(operation);
            }
            Err(failure) if matches!(failure.exit, Exit::Failed | Exit::Refused | Exit::NotFound) => {
                Output::warn(&format!("{} in store {store}: {failure}", status.vm));
                first_failure.get_or_insert(failure);
            }
            Err(failure) => return Err(failure.followed_by("the remaining VMs are not pruned")),
        }
    }
    let verb = if args.work.no_wait { "started" } else { "done" };
    let sentence = format!("prunings {verb}: {} of {}", operations.len(), targets.len());
    session.out.done(&operations, &sentence)?;
    first_failure.map_or(Ok(()), Err)
}

/// The VMs with backups in the store `name`, or if that is empty, in all stores that the cluster may prune.
async fn targets(session: &Session, name: &str) -> Result<Vec<BackupStatusView>> {
    let stores = store::stores(session).await?;
    let names: Vec<&str> = if name.is_empty() {
        let prunable = stores
            .iter()
            .filter(|store| !store.append_only && !store.read_only());
        prunable.map(|store| store.name.as_str()).collect()
    } else {
        vec![&store::find(&stores, name)?.name]
    };
    let mut statuses = status::read(session, String::new()).await?;
    statuses.retain(|status| {
        let has_backups = status.last_good.is_some()
            || status.usage.is_some()
            || status::has_problem(status, problem::DAMAGED)
            || status::has_problem(status, problem::MISSING);
        has_backups
            && status
                .store
                .as_deref()
                .is_some_and(|store| names.contains(&store))
    });
    Ok(statuses)
}
