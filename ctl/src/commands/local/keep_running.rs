//! `ctl host keep-running`: resumes frozen guests on the last machine of a cluster.
//!
//! This revives expired leases, so only the person's confirmation keeps a VM from running twice. The command refuses if it
//! sees that the confirmation would be false.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use clap::Args;
use drover_proto::v1::{KeeperStatus, KeptRun, VmmState};
use drover_proto::{ApiError, Code};
use futures_util::future::join_all;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::host::{Host, HostArgs, Keeper};
use super::vmm::{Vmm, state_name};
use crate::confirm::confirm;
use crate::failure::{CliError, Result};
use crate::output::Output;

/// How long another machine may take to accept a connection; a lost SYN is repeated after one second.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// `ctl host keep-running`
#[derive(Debug, Args)]
pub struct KeepRunningArgs {
    /// VMs to resume; leave out those that may have failed over [default: all frozen VMs]
    #[arg(value_name = "VM")]
    vms: Vec<String>,
    /// Stop keeping VMs running; they freeze again when their leases expire
    #[arg(long, conflicts_with_all = ["vms", "yes"])]
    cancel: bool,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
    /// The host.
    #[command(flatten)]
    pub host: HostArgs,
}

pub async fn run(args: &KeepRunningArgs, out: Output) -> Result<()> {
    let host = Host::read(&args.host)?;
    let name = &host.name;
    let keeper = host.keeper().await?.ok_or_else(|| {
        let message =
            format!("the keeper of {name} does not run; `systemctl restart drover-agent` starts it");
        CliError::from(ApiError::new(Code::HostUnreachable, message))
    })?;
    if !args.cancel && host.has_ceph_on_hosts().await {
        Output::warn(
            "keep-running cannot help while Ceph has lost its majority: disks on Ceph hang until enough storage hosts are back",
        );
    }
    let runs = match args.cancel {
        true => Vec::new(),
        false => confirmed_runs(&host, &keeper, args).await?,
    };
    let status = keeper.keep_running(runs).await?;
    let kept: Vec<String> = status.kept_running.into_iter().map(|run| run.vm).collect();
    let sentence = match kept.is_empty() {
        true => format!("{name} keeps no VM running without a majority"),
        false => format!(
            "{name} keeps {} running until it has a leader or witnesses again",
            kept.join(", ")
        ),
    };
    out.done(&json!({"host": name, "kept_running": kept}), &sentence)
}

/// The runs that are kept running already, and those that the person confirms.
async fn confirmed_runs(host: &Host, keeper: &Keeper, args: &KeepRunningArgs) -> Result<Vec<KeptRun>> {
    let mut kept = check_alone(host, keeper).await?;
    let vmms = host.vmms(&args.vms).await?;
    let frozen: Vec<KeptRun> = vmms
        .iter()
        .filter_map(|vmm| run_in(vmm, VmmState::Frozen))
        .collect();
    let is_chosen = |vm: &String| frozen.iter().chain(&kept).any(|run| run.vm == *vm);
    if let Some(vmm) = vmms
        .iter()
        .find(|vmm| !args.vms.is_empty() && !is_chosen(&vmm.vm))
    {
        let message = format!("{} is {}, expected a frozen VM", vmm.vm, state_name(vmm.state()));
        return Err(ApiError::new(Code::VmState, message).into());
    }
    if frozen.is_empty() && kept.is_empty() {
        let message = format!("no VM is frozen on {}; see `ctl local list`", host.name);
        return Err(ApiError::new(Code::VmState, message).into());
    }
    if !args.yes && !frozen.is_empty() {
        ask(&host.name, &frozen)?;
        // A machine may have come back while the person was thinking.
        kept = check_alone(host, keeper).await?;
    }
    kept.extend(frozen);
    Ok(kept)
}

/// The VMM's run, if it is in `state` and needs a lease.
fn run_in(vmm: &Vmm, state: VmmState) -> Option<KeptRun> {
    let info = vmm
        .info
        .as_ref()
        .filter(|info| info.state() == state && !info.without_lease)?;
    Some(KeptRun {
        vm: vmm.vm.clone(),
        epoch: info.epoch,
    })
}

/// Fails if a leader or another machine shows signs of life. Returns the runs that are kept running already.
async fn check_alone(host: &Host, keeper: &Keeper) -> Result<Vec<KeptRun>> {
    let refusal = |why: String| {
        let message =
            format!("{why}; keep-running is only for a host whose other machines are all powered off");
        CliError::from(ApiError::new(Code::HostUp, message))
    };
    let status = keeper.status().await?;
    let vmms = host.vmms(&[]).await?;
    let leased: Vec<KeptRun> = vmms
        .iter()
        .filter_map(|vmm| run_in(vmm, VmmState::Running))
        .collect();
    if let Some(run) = leased.iter().find(|run| !status.kept_running.contains(run)) {
        return Err(refusal(format!(
            "{} has a valid lease, so {} has a leader or its witnesses, unless keep-running was just cancelled",
            run.vm, host.name
        )));
    }
    let others = other_machines(&host.name, &host.controllers, &status);
    let answers = join_all(others.into_iter().map(|addr| async move {
        matches!(
            timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await,
            Ok(Ok(_))
        )
        .then_some(addr)
    }));
    match answers.await.into_iter().flatten().next() {
        Some(addr) => Err(refusal(format!("a controller or witness answers at {addr}"))),
        None => Ok(leased),
    }
}

/// The addresses of the witnesses other than `host`, and of the controllers that are not this machine's.
///
/// Another host counts even at an address of this machine, as in a development cluster: VMs can have failed over to it.
fn other_machines(host: &str, controllers: &[SocketAddr], status: &KeeperStatus) -> Vec<SocketAddr> {
    let is_remote = |addr: &SocketAddr| UdpSocket::bind((addr.ip(), 0)).is_err();
    let mut others: Vec<SocketAddr> = controllers.iter().copied().filter(is_remote).collect();
    for witness in status.terms.iter().flat_map(|terms| &terms.witnesses) {
        let is_other_host = !witness.is_controller && witness.name != host;
        let addrs = witness
            .addrs
            .iter()
            .filter_map(|addr| addr.parse::<SocketAddr>().ok());
        others.extend(addrs.filter(|addr| is_other_host || is_remote(addr)));
    }
    others
}

fn ask(host: &str, runs: &[KeptRun]) -> Result<()> {
    let names: Vec<&str> = runs.iter().map(|run| run.vm.as_str()).collect();
    let question = format!(
        "These frozen VMs will resume on {host}: {}.\n\
         If another machine is only disconnected, or starts without reaching {host}, they run twice and damage their disks.\n\
         A VM that failed over before the other machines died must not resume either. To leave it out, name the other VMs.\n\
         Type {host} to confirm that all other machines are powered off, and stay off until they can reach {host}: ",
        names.join(", ")
    );
    let without_terminal = "cannot ask whether all other machines are powered off, standard input is not a terminal; add --yes if they are";
    confirm(&question, host, without_terminal)
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{KeeperTerms, WitnessRef};

    use super::*;

    #[test]
    fn another_host_at_a_local_address_is_another_machine_but_a_local_controller_is_not() {
        let addr = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        let witness = |name: &str, is_controller, port| WitnessRef {
            name: name.to_owned(),
            is_controller,
            addrs: vec![addr(port).to_string()],
        };
        let status = KeeperStatus {
            terms: Some(KeeperTerms {
                witnesses: vec![
                    witness("host1", false, 1),
                    witness("host2", false, 2),
                    witness("c1", true, 3),
                ],
                ..KeeperTerms::default()
            }),
            ..KeeperStatus::default()
        };
        assert_eq!(other_machines("host1", &[addr(3)], &status), [addr(2)]);
    }
}
