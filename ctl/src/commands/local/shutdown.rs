//! `ctl local shutdown`
//!
//! The cluster learns of the result from the agent. A guest that obeys the power button has shut itself down, which its VMM
//! tells the agent. A VMM that is forced off cannot tell anything, so a marker in its folder keeps the end from counting as a
//! failure.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use drover_proto::data_folder::FORCED_OFF;
use drover_proto::v1::{DestroyRequest, PowerButtonRequest, VmmState};
use drover_proto::{ApiError, Code};
use futures_util::future::join_all;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use super::host::Host;
use super::socket::on_disk;
use super::vmm::{Vmm, has_ended, state_name};
use crate::failure::{CliError, Result};
use crate::output::Output;
use crate::units::parse_duration;
use crate::wait::{POLL_INTERVAL, WAIT_DEFAULT};

/// `ctl local shutdown`
#[derive(Debug, Args)]
pub struct ShutdownArgs {
    /// Names of the VMs
    #[arg(value_name = "VM", required_unless_present = "all")]
    vms: Vec<String>,
    /// Shut down all VMs of this host
    #[arg(long, conflicts_with = "vms")]
    all: bool,
    /// Power the VMs off at once; their guests lose unsaved data
    #[arg(long)]
    force: bool,
    /// Stop waiting after this time
    #[arg(long, value_parser = parse_duration, default_value = WAIT_DEFAULT, value_name = "DURATION")]
    timeout: Duration,
}

#[derive(Serialize)]
struct Outcome<'a> {
    name: &'a str,
    /// Why the VM is not off; null if it is.
    error: Option<&'a str>,
}

pub async fn run(host: &Host, args: &ShutdownArgs, out: Output) -> Result<()> {
    let (others, vmms): (Vec<Vmm>, Vec<Vmm>) = host
        .vmms(&args.vms)
        .await?
        .into_iter()
        .partition(Vmm::serves_other_vmm);
    if let Some(name) = args
        .vms
        .iter()
        .find(|name| vmms.iter().all(|vmm| vmm.vm != **name))
    {
        let message = format!("{name} is migrating, and its guest is on the other host; shut it down there");
        return Err(ApiError::new(Code::MigrationActive, message).into());
    }
    for vmm in &others {
        Output::warn(&format!(
            "a VMM of {} stays, because it serves a migration",
            vmm.vm
        ));
    }
    let results = join_all(vmms.iter().map(|vmm| end(vmm, args, out))).await;
    let outcomes: Vec<Outcome<'_>> = (vmms.iter().zip(&results))
        .map(|(vmm, result)| Outcome {
            name: &vmm.vm,
            error: result.as_ref().err().map(|failure| failure.message.as_str()),
        })
        .collect();
    let off: Vec<&str> = outcomes
        .iter()
        .filter(|vm| vm.error.is_none())
        .map(|vm| vm.name)
        .collect();
    let sentence = match off.is_empty() {
        true => "no VM was shut down".to_owned(),
        false => format!("off: {}", off.join(", ")),
    };
    out.done(&outcomes, &sentence)?;
    let failures = results.into_iter().filter_map(Result::err);
    failures
        .reduce(|first, next| first.followed_by(&next.message))
        .map_or(Ok(()), Err)
}

async fn end(vmm: &Vmm, args: &ShutdownArgs, out: Output) -> Result<()> {
    let vm = &vmm.vm;
    if args.force {
        force_off(vmm).await?;
        let gone = async {
            while !vmm.is_gone().await {
                sleep(POLL_INTERVAL).await;
            }
        };
        let message = format!("the VMM of {vm} has not exited; it may be waiting for its storage");
        return timeout(args.timeout, gone)
            .await
            .map_err(|_| CliError::timed_out(message));
    }
    let info = vmm
        .read_info()
        .await
        .map_err(|failure| failure.followed_by("--force kills it"))?;
    if is_off(vm, info.state())? {
        return Ok(());
    }
    let request = PowerButtonRequest {
        // A press without a number leaves the cluster's numbers unused.
        request: 0,
    };
    vmm.ask(Duration::ZERO, vmm.client().power_button(request))
        .await?;
    out.note(&format!("pressed the power button of {vm}"));
    let message = format!("{vm} has not shut down in time; wait longer, or power it off with --force");
    timeout(args.timeout, await_off(vmm))
        .await
        .map_err(|_| CliError::timed_out(message))?
}

async fn await_off(vmm: &Vmm) -> Result<()> {
    loop {
        let is_over = match vmm.read_info().await {
            Ok(info) => is_off(&vmm.vm, info.state())?,
            Err(_) => vmm.is_gone().await,
        };
        if is_over {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether the guest is off. Fails if it does not run, and so cannot shut down.
fn is_off(vm: &str, state: VmmState) -> Result<bool> {
    let message = match state {
        VmmState::Running => return Ok(false),
        state if has_ended(state) => return Ok(true),
        VmmState::Frozen => format!(
            "{vm} is frozen and cannot react to the power button: bring the controllers back, resume it with `ctl host keep-running` if all other machines are off, or power it off with --force"
        ),
        state => format!(
            "{vm} is {} and cannot react to the power button: bring the controllers back, or power it off with --force",
            state_name(Some(state))
        ),
    };
    Err(ApiError::new(Code::VmState, message).into())
}

async fn force_off(vmm: &Vmm) -> Result<()> {
    let (vm, folder) = (&vmm.vm, vmm.folder.clone());
    if let Err(error) = on_disk(move || mark_forced_off(&folder)).await {
        let folder = vmm.folder.display();
        Output::warn(&format!(
            "{folder}: {error}; the cluster will take {vm} as failed, and may restart it"
        ));
    }
    let reason = Some(ApiError::new(Code::VmStopped, "forced off on its host").into());
    let destroyed = vmm
        .ask(Duration::ZERO, vmm.client().destroy(DestroyRequest { reason }))
        .await;
    let Err(failure) = destroyed else {
        return Ok(());
    };
    // As long as the socket has a listener, the process id is the VMM's.
    if vmm.is_gone().await {
        return Ok(());
    }
    let pid = vmm
        .socket
        .pid
        .ok_or_else(|| failure.followed_by("find it with `pgrep -a drover-vmm`, and kill it"))?;
    kill(Pid::from_raw(pid), Signal::SIGKILL)
        .map_err(|error| CliError::io(format!("cannot kill the VMM of {vm}"), &error.into()))
}

/// Creates the marker, durably and for the folder's owner. It must be a new file, so that root follows no link of that user.
fn mark_forced_off(folder: &Path) -> io::Result<()> {
    let created = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(folder.join(FORCED_OFF));
    let marker = match created {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(()),
        created => created?,
    };
    let folder = File::open(folder)?;
    fchown(&marker, Some(folder.metadata()?.uid()), None)?;
    folder.sync_all()
}
