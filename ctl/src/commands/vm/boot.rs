//! `ctl vm insert|eject`, and the options of `ctl vm create` and `ctl vm set` for firmware and the CD.

use clap::Args;
use drover_proto::levels::{of_vcpus, required_by};
use drover_proto::{rpc, v1};
use drover_views::{BootDevice, BootMode, VmView};

use super::devices::until;
use crate::commands::Session;
use crate::failure::{CliError, Exit, Result};
use crate::wait::{WaitArgs, WaitStatus};

/// Heading of the options for firmware, CD, kernel, initrd and command line.
pub(super) const BOOT: &str = "Boot";

/// How a VM boots.
#[derive(Debug, Args)]
pub struct BootArgs {
    /// Boot mode: direct (Linux without firmware), uefi, bios, or auto (direct if possible, else the firmware that the disk
    /// or CD needs; the default of a new VM). Only firmware gives the VM a screen
    #[arg(long, value_enum, hide_possible_values = true, value_name = "MODE", help_heading = BOOT)]
    pub boot: Option<BootMode>,
    /// ISO image for the CD-ROM drive (see `ctl image list`)
    #[arg(long, value_name = "IMAGE", value_parser = clap::builder::NonEmptyStringValueParser::new(), help_heading = BOOT)]
    pub cdrom: Option<String>,
    /// Devices that the firmware tries, in this order: disk, cdrom and network (PXE; needs UEFI); disk,cdrom for a
    /// new VM. If disk is omitted, it comes last
    #[arg(long, value_enum, hide_possible_values = true, value_delimiter = ',', value_name = "DEVICES", help_heading = BOOT)]
    pub boot_order: Vec<BootDevice>,
    /// Device that the firmware tries first at the next boot only: disk, cdrom or network
    #[arg(long, value_enum, hide_possible_values = true, value_name = "DEVICE", help_heading = BOOT)]
    pub boot_once: Option<BootDevice>,
}

/// Refuses a new VM that an older controller would change or refuse.
pub(super) async fn check_known(session: &Session, spec: Option<&v1::VmSpec>) -> Result<()> {
    let Some(spec) = spec else { return Ok(()) };
    session.client.check_level(of_vcpus(spec.vcpus)).await?;
    session.client.check_level(required_by(spec)).await
}

/// `ctl vm insert`, or `ctl vm eject` without an image.
pub async fn change_cd(session: &Session, name: &str, image: Option<String>, wait: &WaitArgs) -> Result<()> {
    let request = v1::UpdateVmRequest {
        vm: name.to_owned(),
        cdrom: Some(image.clone().unwrap_or_default()),
        ..v1::UpdateVmRequest::default()
    };
    let vm = session.client.ask::<rpc::UpdateVm>(request).await?;
    let vm = await_cd(session, name, vm, wait).await?;
    let sentence = match (image, matches!(cd_status(&vm), WaitStatus::Done)) {
        (Some(image), true) => format!("inserted {image} into {name}"),
        (Some(image), false) => format!("inserting {image} into {name}"),
        (None, _) if vm.spec.as_ref().is_some_and(|spec| !spec.cd_drive) => {
            format!("{name} has no CD-ROM drive")
        }
        (None, true) => format!("ejected the CD of {name}"),
        (None, false) => format!("ejecting the CD of {name}"),
    };
    session.out.done(&VmView::from(vm), &sentence)
}

/// Waits until the drive of a running VM has taken the change that was accepted.
pub(super) async fn await_cd(
    session: &Session,
    name: &str,
    accepted: v1::Vm,
    wait: &WaitArgs,
) -> Result<v1::Vm> {
    if wait.no_wait {
        return Ok(accepted);
    }
    until(
        session,
        name,
        format!("the CD-ROM drive of {name}"),
        wait.timeout,
        cd_status,
    )
    .await
}

fn cd_status(vm: &v1::Vm) -> WaitStatus {
    use v1::VmState::{Paused, Running, Starting};
    let with_drive = vm.spec.as_ref().filter(|spec| spec.cd_drive);
    let wanted = with_drive.map_or(0, |spec| spec.cdrom_revision);
    let devices = vm.devices.clone().unwrap_or_default();
    // In any other state, the next run gets the CD.
    if !matches!(vm.state(), Starting | Running | Paused) || devices.cdrom_revision >= wanted {
        return WaitStatus::Done;
    }
    match devices.cdrom_problem {
        Some(problem) => WaitStatus::Failed(
            CliError::new(Exit::Failed, &problem.code, problem.message)
                .followed_by("the change stays in the VM's settings"),
        ),
        None => WaitStatus::Pending("the VMM has not received the change".to_owned()),
    }
}
