//! `ctl ceph …`

use std::time::Duration;

use clap::{Args, Subcommand};
use drover_proto::{rpc, v1};
use drover_views::{CephDaemonView, CephPhase, CephView, prefixed};

use super::{Global, Session};
use crate::client::{CHECK_TIMEOUT, RetryPolicy};
use crate::confirm::Consent;
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::wait::{Deadline, TimeoutArg, Wait, WaitStatus};
use crate::{setup, view};

/// Between two reads of a removal, which copies a disk's data.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// `ctl ceph …`
#[derive(Debug, Subcommand)]
pub enum CephCommand {
    /// Set Ceph up on this host, and add a disk to the replicated pool
    Join(setup::ceph::JoinArgs),
    /// Show Ceph's health, space and disks, with a fix for each problem
    Status,
    /// Copy a disk's data to the other disks, and remove it from Ceph; the disk is not erased
    RemoveDisk(RemoveDiskArgs),
}

/// `ctl ceph remove-disk …`
#[derive(Debug, Args)]
pub struct RemoveDiskArgs {
    /// Host and OSD from `ctl ceph status`, e.g. node2:osd.3, or :osd.3 if no host is shown; once the pool is removed, also
    /// a monitor, e.g. node2:mon.node2
    #[arg(value_parser = parse_disk, value_name = "HOST:OSD")]
    disk: Disk,
    /// The disk is dead: do not wait for new copies, if other disks have all of its data
    #[arg(long)]
    lost: bool,
    /// With --lost: remove the disk even if it has the last copy of some data, which damages volumes
    #[arg(long, requires = "lost")]
    abandon_data: bool,
    /// Cancel the removal of the disk
    #[arg(long, conflicts_with_all = ["lost", "abandon_data"])]
    cancel: bool,
    #[command(flatten)]
    consent: Consent,
    /// Do not wait until the disk is removed
    #[arg(long)]
    no_wait: bool,
    /// How long to wait
    #[command(flatten)]
    timeout: TimeoutArg,
}

#[derive(Clone, Debug)]
struct Disk {
    host: String,
    osd: String,
}

fn parse_disk(text: &str) -> std::result::Result<Disk, &'static str> {
    let (host, osd) = text
        .split_once(':')
        .filter(|(_, osd)| !osd.is_empty())
        .ok_or("expected HOST:OSD, such as node2:osd.3; `ctl ceph status` lists the disks")?;
    Ok(Disk {
        host: host.to_owned(),
        osd: osd.to_owned(),
    })
}

/// `ctl ceph …`
pub async fn run(global: &Global, command: CephCommand) -> Result<()> {
    match command {
        CephCommand::Join(args) => Box::pin(setup::ceph::join(global, args)).await,
        CephCommand::Status => {
            let session = Session::open(global).await?;
            let ceph = session.client.ceph().await?;
            session.out.done(&ceph, &view::ceph::text(&ceph))
        }
        CephCommand::RemoveDisk(args) => remove_disk(&Session::open(global).await?, args).await,
    }
}

async fn remove_disk(session: &Session, args: RemoveDiskArgs) -> Result<()> {
    if args.lost {
        let loss = if args.abandon_data {
            ", with any data that only it has"
        } else {
            ""
        };
        (args.consent).ask_final(&format!("Remove {} from Ceph as lost{loss}", args.disk.osd))?;
    }
    let request = v1::RemoveCephDiskRequest {
        request_id: String::new(),
        host: args.disk.host,
        disk: args.disk.osd,
        lost: args.lost,
        abandon_data: args.abandon_data,
        cancel: args.cancel,
    };
    let client = &session.client;
    let answer = client.ask_with::<rpc::RemoveCephDisk>(request, RetryPolicy::default(), CHECK_TIMEOUT);
    let disk = CephDaemonView::from(answer.await?);
    let name = &disk.name;
    if args.abandon_data {
        Output::warn(&format!("any data that only {name} has will be lost"));
    }
    let sentence = if args.cancel && disk.phase == CephPhase::Returning {
        format!("cancelled the removal of {name}")
    } else if args.cancel {
        format!("{name} is not being removed")
    } else if args.no_wait {
        format!("removing {name}; `ctl ceph status` shows the progress")
    } else {
        await_removal(session, &disk, args.timeout.deadline()).await?;
        if name.starts_with("mon.") {
            format!("{name} is removed")
        } else {
            format!(
                "{name} is removed; its disk{}{} was not erased",
                prefixed(" ", disk.device.as_ref()),
                prefixed(" with serial number ", disk.serial.as_ref())
            )
        }
    };
    session.out.done(&disk, &sentence)
}

/// Follows the disk by its UUID, because a new disk can get its number at once.
async fn await_removal(session: &Session, disk: &CephDaemonView, deadline: Deadline) -> Result<()> {
    let (host, name) = (disk.host.as_deref().unwrap_or_default(), &disk.name);
    let wait = Wait {
        sequel: format!("the removal continues, `ctl ceph remove-disk {host}:{name} --cancel` cancels it"),
        interval: POLL_INTERVAL,
        ..Wait::new(session.out, format!("the removal of {name}"), deadline)
    };
    let status = |ceph: &CephView| {
        let clusters = ceph.clusters.iter();
        let mut daemons = clusters.flat_map(|cluster| cluster.disks.iter().chain(&cluster.monitors));
        match daemons.find(|found| found.id == disk.id) {
            None => WaitStatus::Done,
            Some(found) if matches!(found.phase, CephPhase::Leaving | CephPhase::Purging) => {
                let why = found.problem.as_ref().map(view::ceph::problem_line);
                WaitStatus::Pending(why.unwrap_or_default())
            }
            Some(_) => {
                let message = format!("the removal of {name} was cancelled by another command");
                WaitStatus::Failed(CliError::new(Exit::Aborted, "cancelled", message))
            }
        }
    };
    wait.until(async || session.client.ceph().await, status)
        .await
        .map(drop)
}
