//! `ctl host confirm-off`

use std::collections::BTreeSet;

use clap::Args;
use drover_proto::rpc;
use drover_proto::v1::{self, HostState, Vm, VmState};
use drover_views::{HostView, ReasonView};
use serde::Serialize;

use crate::client::RetryPolicy;
use crate::commands::Session;
use crate::confirm::confirm;
use crate::failure::{CliError, Result};
use crate::output::Tabular;

const DANGER: &str = "If a host is only disconnected, its VMs run twice and damage their disks.";
const DANGER_OF_COPIES: &str =
    "The same happens if a host that seems to have rebooted is a copy, and its original still runs.";

/// `ctl host confirm-off`
#[derive(Debug, Args)]
pub struct ConfirmOffArgs {
    /// Names of the hosts
    #[arg(value_name = "HOST", required_unless_present = "rebooted")]
    hosts: Vec<String>,
    /// Also confirm all hosts that `ctl cluster status` lists as rebooted. None may be a copy of a machine that still runs
    #[arg(long)]
    rebooted: bool,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
}

/// The result for one of several hosts.
#[derive(Serialize)]
struct HostOutcome {
    host: String,
    /// `confirmed`, `refused`, `unanswered` or `not-tried`.
    outcome: &'static str,
    reason: Option<ReasonView>,
}

impl Tabular for HostOutcome {
    const HEAD: &'static [&'static str] = &["HOST", "OUTCOME", "REASON"];

    fn id(&self) -> &str {
        &self.host
    }

    fn row(&self) -> Vec<String> {
        let reason = self.reason.as_ref().map_or("-", |reason| reason.message.as_str());
        vec![self.host.clone(), self.outcome.to_owned(), reason.to_owned()]
    }
}

pub(super) async fn run(session: &Session, args: ConfirmOffArgs) -> Result<()> {
    let rebooted = match (args.hosts.as_slice(), args.rebooted) {
        ([name], false) => return confirm_one(session, name, args.yes).await,
        (_, false) => Vec::new(),
        (_, true) => rebooted_hosts(session).await?,
    };
    let names: BTreeSet<&str> = args.hosts.iter().chain(&rebooted).map(String::as_str).collect();
    if names.is_empty() {
        return session
            .out
            .done(&names, "no rebooted host waits for a confirmation");
    }
    if names.len() > 1 {
        crate::dry_run::refuse("several hosts; try each of them alone")?;
    }
    if !args.yes {
        let vms = session.client.vms(RetryPolicy::default()).await?;
        ask_about_all(&names, &rebooted, &vms)?;
    }
    confirm_all(session, &names).await
}

async fn confirm_one(session: &Session, name: &str, yes: bool) -> Result<()> {
    let host = session.client.host(name).await?;
    // The cluster refuses a host that is up.
    if !yes && (host.state() == HostState::Down || host.unreachable.is_some()) {
        if host.is_heard_by_witnesses() {
            // Not left to the cluster: it would accept the request without a prompt if the witnesses were lost meanwhile.
            host.check_not_unreachable()?;
        }
        let vms = session.client.vms(RetryPolicy::default()).await?;
        ask_about_one(name, host.absence(), &vms)?;
    }
    session.out.show(&HostView::from(send(session, name).await?))
}

/// Continues after a refusal, but not after an unanswered request. Fails with the last error.
async fn confirm_all(session: &Session, names: &BTreeSet<&str>) -> Result<()> {
    let (mut outcomes, mut confirmed) = (Vec::new(), 0);
    let mut last_failure: Option<CliError> = None;
    for name in names {
        let (outcome, reason) = if last_failure.as_ref().is_some_and(CliError::is_unanswered) {
            ("not-tried", None)
        } else if let Err(failure) = send(session, name).await {
            let outcome = if failure.is_unanswered() {
                "unanswered"
            } else {
                "refused"
            };
            let (code, message) = (failure.code.clone(), failure.message.clone());
            last_failure = Some(failure);
            (outcome, Some(ReasonView { code, message }))
        } else {
            confirmed += 1;
            ("confirmed", None)
        };
        outcomes.push(HostOutcome {
            host: (*name).to_owned(),
            outcome,
            reason,
        });
    }
    let printed = session.out.list(&outcomes);
    match last_failure {
        Some(failure) => Err(failure.followed_by(&format!("confirmed {confirmed} of {} hosts", names.len()))),
        None => printed,
    }
}

async fn send(session: &Session, name: &str) -> Result<v1::Host> {
    let request = v1::ConfirmHostOffRequest {
        request_id: String::new(),
        name: name.to_owned(),
    };
    session.client.ask::<rpc::ConfirmHostOff>(request).await
}

async fn rebooted_hosts(session: &Session) -> Result<Vec<String>> {
    let cluster = session.client.cluster(false, RetryPolicy::default()).await?;
    let found = cluster.availability.unwrap_or_default();
    let rebooted = found.undecided_hosts.into_iter().filter(|host| host.rebooted);
    Ok(rebooted.map(|host| host.name).collect())
}

fn ask_about_one(host: &str, absence: &str, vms: &[Vm]) -> Result<()> {
    let question = format!(
        "{host} is {absence}. {}\n{DANGER}\nType {host} to confirm that it is powered off: ",
        waiting_vms(host, vms)
    );
    let without_terminal = format!(
        "cannot ask whether {host} is powered off, standard input is not a terminal; add --yes if it is"
    );
    confirm(&question, host, &without_terminal)
}

fn ask_about_all(names: &BTreeSet<&str>, rebooted: &[String], vms: &[Vm]) -> Result<()> {
    let line = |name: &&str| {
        let note = if rebooted.iter().any(|host| host == name) {
            " (rebooted)"
        } else {
            ""
        };
        format!("{name}{note}: {}", waiting_vms(name, vms))
    };
    let lines: Vec<String> = names.iter().map(line).collect();
    let question = format!(
        "{}\n{DANGER}\n{DANGER_OF_COPIES}\nType all to confirm that each of these machines is powered off or has rebooted: ",
        lines.join("\n")
    );
    let without_terminal = "cannot ask whether the hosts are powered off or have rebooted, standard input is not a terminal; add --yes to confirm it";
    confirm(&question, "all", without_terminal)
}

/// A sentence that names the VMs that may still run on the host.
fn waiting_vms(host: &str, vms: &[Vm]) -> String {
    let may_run = |vm: &&Vm| {
        let is_there = vm
            .placement
            .as_ref()
            .is_some_and(|placement| placement.host == host);
        is_there && !matches!(vm.state(), VmState::Stopped | VmState::Pending | VmState::Failed)
    };
    let names = vms.iter().filter(may_run).filter_map(|vm| vm.spec.as_ref());
    let names: Vec<&str> = names.map(|spec| spec.name.as_str()).collect();
    if names.is_empty() {
        "No VM is waiting for this.".to_owned()
    } else {
        format!(
            "These VMs may still run there, and will start on other hosts: {}.",
            names.join(", ")
        )
    }
}
