//! `ctl vm upgrade`: VMs go on in the VMM that is installed on their host, one after another.
//!
//! Each is a migration from a host to itself, watched and cancelled like any other. The first that does not succeed ends the
//! command: what is wrong with the installed VMM is wrong for the next VM too, and those that are left run on as they are.

use std::time::Duration;

use clap::Args;
use drover_proto::v1;
use drover_views::requests::MigrationRequest;
use drover_views::{MigrationPhase, ReasonView, UpgradeOutcome, UpgradeView, VmmView};

use crate::client::RetryPolicy;
use crate::commands::Session;
use crate::commands::migrate::follow::aborted;
use crate::commands::migrate::policy::with_advice;
use crate::commands::migrate::{self, dry_run, max_downtime_ms};
use crate::failure::{CliError, Result};
use crate::units::{parse_duration, parse_up_to_days, to_ms};
use crate::wait::{Deadline, TimeoutArg};

/// `ctl vm upgrade …`
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("which").required(true).args(["vms", "host", "all"])))]
pub struct UpgradeArgs {
    /// Names of the VMs
    #[arg(value_name = "VM")]
    pub vms: Vec<String>,
    /// Upgrade all running VMs of this host
    #[arg(long)]
    pub host: Option<String>,
    /// Upgrade all running VMs
    #[arg(long)]
    pub all: bool,
    /// Maximum blackout, e.g. 100ms [default: migration policy]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub max_downtime: Option<Duration>,
    /// Abort the upgrade of a VM after this time
    #[arg(long, value_parser = parse_up_to_days::<7>, value_name = "DURATION")]
    pub deadline: Option<Duration>,
    /// Also replace VMMs that are up to date
    #[arg(long)]
    pub force: bool,
    /// Check whether the VMs can be upgraded; do not upgrade
    #[arg(long)]
    pub dry_run: bool,
    /// How long to wait
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

/// `ctl vm upgrade …`
pub async fn run(session: &Session, args: &UpgradeArgs) -> Result<()> {
    let (max_downtime_ms, deadline) = (max_downtime_ms(args.max_downtime)?, args.timeout.deadline());
    let hosts = session.client.hosts(RetryPolicy::default()).await?;
    let mut rows = Vec::new();
    let mut ended = Ok(());
    for vm in chosen(session, args).await? {
        let installed = installed_on(&hosts, &vm);
        let mut row = UpgradeView::new(&vm, installed.as_ref());
        let new = MigrationRequest {
            max_downtime_ms,
            deadline_ms: args.deadline.map(to_ms),
            vm: row.vm.clone(),
            upgrade: true,
            ..MigrationRequest::default()
        };
        if ended.is_err() {
            row.outcome = UpgradeOutcome::NotTried;
        } else if row.is_up_to_date() && !args.force {
            row.outcome = UpgradeOutcome::UpToDate;
        } else if args.dry_run {
            ended = check(session, &mut row, new).await;
        } else {
            ended = upgrade(session, &mut row, new, deadline).await;
        }
        session.out.note(&row.sentence());
        rows.push(row);
    }
    session.out.list(&rows)?;
    ended
}

/// The VMs that were named, each once and whatever their state; or those that run, of a host or of all.
async fn chosen(session: &Session, args: &UpgradeArgs) -> Result<Vec<v1::Vm>> {
    if args.vms.is_empty() {
        if let Some(host) = &args.host {
            session.client.host(host).await?;
        }
        let vms = session.client.vms(RetryPolicy::default()).await?;
        let runs_there = |vm: &v1::Vm| {
            vm.state() == v1::VmState::Running && (args.host.is_none() || host_of(vm) == args.host.as_deref())
        };
        return Ok(vms.into_iter().filter(runs_there).collect());
    }
    let mut vms = Vec::new();
    for (at, name) in args.vms.iter().enumerate() {
        if !args.vms[..at].contains(name) {
            vms.push(session.client.vm(name).await?);
        }
    }
    Ok(vms)
}

pub(super) fn host_of(vm: &v1::Vm) -> Option<&str> {
    vm.placement.as_ref().map(|placement| placement.host.as_str())
}

fn installed_on(hosts: &[v1::Host], vm: &v1::Vm) -> Option<v1::VmmBuild> {
    let mut specs = hosts.iter().filter_map(|host| host.spec.as_ref());
    specs
        .find(|spec| Some(spec.name.as_str()) == host_of(vm))?
        .vmm
        .clone()
}

async fn check(session: &Session, row: &mut UpgradeView, new: MigrationRequest) -> Result<()> {
    let view = dry_run::forecast(session, new).await?;
    row.outcome = if view.feasible {
        UpgradeOutcome::WouldUpgrade
    } else {
        UpgradeOutcome::Refused
    };
    row.reason.clone_from(&view.refusal);
    let verdict = dry_run::verdict(&view);
    row.findings = view.findings;
    verdict
}

async fn upgrade(
    session: &Session,
    row: &mut UpgradeView,
    new: MigrationRequest,
    deadline: Deadline,
) -> Result<()> {
    let planned = match migrate::start(session, new).await {
        Ok(planned) => planned,
        Err(failure) => {
            row.outcome = UpgradeOutcome::Refused;
            row.reason = Some(reason_of(&failure));
            return Err(failure);
        }
    };
    row.migration = Some(planned.id.clone());
    let (ended, cancelled) = migrate::watch(session, planned, deadline).await?;
    row.blackout_us = ended.receipt.as_ref().map(|receipt| receipt.blackout_us.total);
    row.reason.clone_from(&ended.reason);
    if ended.phase != MigrationPhase::Done {
        row.outcome = UpgradeOutcome::Aborted;
        return Err(with_advice(aborted(&ended, cancelled), &ended.vm, true));
    }
    row.outcome = UpgradeOutcome::Upgraded;
    // What it runs in now is a matter of record; that it runs is known already.
    if let Ok(vm) = session.client.vm(&row.vm).await {
        row.now = vm.vmm.map(VmmView::from);
    }
    Ok(())
}

fn reason_of(failure: &CliError) -> ReasonView {
    ReasonView {
        code: failure.code.clone(),
        message: failure.message.clone(),
    }
}
