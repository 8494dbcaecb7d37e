//! `ctl host fence`

use std::time::Duration;

use clap::Args;
use drover_proto::v1::{self, HostState};
use drover_proto::{ApiError, Code, rpc};
use drover_views::HostView;

use crate::commands::Session;
use crate::confirm::confirm;
use crate::failure::Result;
use crate::units::parse_duration;
use crate::wait::{Deadline, WAIT_DEFAULT, Wait, WaitStatus};

/// `ctl host fence`
#[derive(Debug, Args)]
pub struct FenceArgs {
    /// Name of the host
    pub host: String,
    /// Do not prompt for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Stop waiting after this time
    #[arg(long, value_parser = parse_duration, default_value = WAIT_DEFAULT, value_name = "DURATION")]
    pub timeout: Duration,
}

/// Fences the host, and waits until it is down.
pub(super) async fn run(session: &Session, args: FenceArgs) -> Result<()> {
    let name = args.host.as_str();
    // The cluster refuses a host that is up, and does nothing about one that is down.
    if !args.yes && session.client.host(name).await?.unreachable.is_some() {
        ask(name)?;
    }
    let request = v1::FenceHostRequest {
        request_id: String::new(),
        name: name.to_owned(),
    };
    session.client.ask::<rpc::FenceHost>(request).await?;
    let wait = Wait {
        sequel: "the host stays fenced until it is down or reachable".to_owned(),
        ..Wait::new(
            session.out,
            format!("{name} to be down"),
            Deadline::after(args.timeout),
        )
    };
    let read = async || session.client.host(name).await;
    let host = wait.until(read, |host: &v1::Host| status(name, host)).await?;
    let sentence = format!(
        "{name} is down, and its highly available VMs start on other hosts; its other guests may still run there"
    );
    session.out.done(&HostView::from(host), &sentence)
}

fn status(name: &str, host: &v1::Host) -> WaitStatus {
    if host.state() == HostState::Down {
        return WaitStatus::Done;
    }
    if host.fenced_ms == 0 {
        let message =
            format!("{name} was not fenced, because the leader has heard it again; its VMs stay there");
        return WaitStatus::Failed(ApiError::new(Code::HostUp, message).into());
    }
    match host.check_not_unreachable() {
        Err(fault) if host.lacks_witnesses() => WaitStatus::Failed(fault.into()),
        _ => WaitStatus::Pending("its leases have not expired yet".to_owned()),
    }
}

fn ask(name: &str) -> Result<()> {
    let question = format!(
        "{name} is unreachable, but its guests may be healthy.\nGuests with a lease will pause and restart on other hosts, and lose the contents of their memory. Guests without a lease keep running.\nType {name} to fence it: "
    );
    let without_terminal = format!(
        "cannot ask whether to fence {name}, standard input is not a terminal; add --yes to fence it"
    );
    confirm(&question, name, &without_terminal)
}
