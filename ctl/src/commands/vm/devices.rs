//! `ctl vm attach-disk|detach-disk|attach-nic|detach-nic`.
//!
//! As with every action, it is done when the cluster has accepted it, and the wait after it only watches.

use std::net::IpAddr;
use std::time::Duration;

use drover_proto::v1::VmDeviceState;
use drover_proto::{rpc, v1};
use drover_views::VmView;
use drover_views::requests::{NewDisk, NewNic};

use super::upgrade::host_of;
use crate::commands::Session;
use crate::commands::operation::follow::{until_succeeded, with_wait_hint};
use crate::failure::{CliError, Exit, Result};
use crate::wait::{Deadline, Wait, WaitArgs, WaitStatus};

/// `VOLUME[:ro]`.
pub fn parse_disk(text: &str) -> std::result::Result<NewDisk, String> {
    let (volume, read_only) = match text.split_once(':') {
        None => (text, false),
        Some((volume, "ro")) => (volume, true),
        Some((_, mode)) => {
            return Err(format!(
                "invalid disk mode \"{mode}\", expected VOLUME or VOLUME:ro"
            ));
        }
    };
    if volume.is_empty() {
        return Err("missing volume, expected VOLUME or VOLUME:ro".to_owned());
    }
    Ok(NewDisk {
        volume: volume.to_owned(),
        read_only,
        serial: None,
    })
}

/// `NETWORK[:mac=MAC,ip=IP]`.
pub fn parse_nic(text: &str) -> std::result::Result<NewNic, String> {
    let expected = "expected NETWORK[:mac=MAC,ip=IP]";
    let (network, more) = text
        .split_once(':')
        .map_or((text, None), |(net, more)| (net, Some(more)));
    if network.is_empty() {
        return Err(format!("missing network, {expected}"));
    }
    let mut nic = NewNic {
        network: network.to_owned(),
        ip: None,
        mac: None,
    };
    for part in more.into_iter().flat_map(|more| more.split(',')) {
        let (slot, value) = match part.split_once('=') {
            Some(("mac", value)) => (&mut nic.mac, value),
            Some(("ip", value)) => (&mut nic.ip, value),
            _ => return Err(format!("invalid NIC option \"{part}\", {expected}")),
        };
        if value.is_empty() || slot.is_some() {
            return Err(format!(
                "NIC option \"{part}\" is empty or given twice, {expected}"
            ));
        }
        if part.starts_with("ip=") && value.parse::<IpAddr>().is_err() {
            return Err(format!(
                "invalid IP address \"{value}\", expected one without a prefix length, e.g. 10.0.0.5"
            ));
        }
        *slot = Some(value.to_owned());
    }
    Ok(nic)
}

/// Gives the VM a disk.
pub async fn attach_disk(session: &Session, name: &str, disk: NewDisk, args: &WaitArgs) -> Result<()> {
    let what = DeviceRef::Disk(disk.volume.clone());
    let request = v1::AttachDiskToVmRequest {
        request_id: String::new(),
        vm: name.to_owned(),
        disk: Some(disk.into()),
    };
    let vm = session.client.ask::<rpc::AttachDisk>(request).await?;
    if !vm.operation.is_empty() && !vm.spec.as_ref().is_some_and(|spec| what.is_in(spec)) {
        let id = vm.operation.clone();
        let sentence = with_wait_hint(&format!("moving {what} to the host of {name}"), Some(id.as_str()));
        if args.no_wait {
            return session.out.done(&VmView::from(vm), &sentence);
        }
        let goal = format!("{what} to reach the host of {name}");
        let sequel = format!("the operation continues and attaches it, see `ctl operation wait {id}`");
        let wait = Wait::new(session.out, goal, Deadline::after(args.timeout)).with_sequel(sequel);
        until_succeeded(&session.client, &id, wait).await?;
    }
    crate::commands::volume_move::warn_if_no_failover(session, &vm).await;
    attached(session, vm, name, &what, args).await
}

/// Wants the VM without a disk.
pub async fn detach_disk(session: &Session, name: &str, volume: String, args: &WaitArgs) -> Result<()> {
    let what = DeviceRef::Disk(volume.clone());
    let request = v1::DetachDiskFromVmRequest {
        request_id: String::new(),
        vm: name.to_owned(),
        volume,
    };
    let vm = session.client.ask::<rpc::DetachDisk>(request).await?;
    detached(session, vm, name, &what, args).await
}

/// Gives the VM a NIC.
pub async fn attach_nic(session: &Session, name: &str, nic: NewNic, args: &WaitArgs) -> Result<()> {
    let request = v1::AttachNicToVmRequest {
        request_id: String::new(),
        vm: name.to_owned(),
        nic: Some(nic.into()),
    };
    let vm = session.client.ask::<rpc::AttachNic>(request).await?;
    crate::commands::volume_move::warn_if_no_failover(session, &vm).await;
    // What was added last, with the addresses that were chosen.
    let added = vm.spec.as_ref().and_then(|spec| spec.nics.last()).cloned();
    let what = DeviceRef::Nic(added.unwrap_or_default());
    attached(session, vm, name, &what, args).await
}

/// Wants the VM without a NIC.
pub async fn detach_nic(session: &Session, name: &str, asked: &str, args: &WaitArgs) -> Result<()> {
    let request = v1::DetachNicFromVmRequest {
        request_id: String::new(),
        vm: name.to_owned(),
        nic: asked.to_owned(),
    };
    let vm = session.client.ask::<rpc::DetachNic>(request).await?;
    // What is asked for last is the one that was meant; where nothing runs it has gone already.
    let spec = vm.spec.as_ref();
    let nics = spec.iter().flat_map(|spec| &spec.nics);
    let meant = nics
        .filter(|nic| nic.detach_revision > 0)
        .max_by_key(|nic| nic.detach_revision)
        .filter(|nic| nic.mac == asked.to_ascii_lowercase() || nic.network == asked);
    let meant = meant.cloned().unwrap_or_else(|| v1::VmNic {
        network: asked.to_owned(),
        ..v1::VmNic::default()
    });
    detached(session, vm, name, &DeviceRef::Nic(meant), args).await
}

/// The device that is attached or detached.
enum DeviceRef {
    /// By its volume.
    Disk(String),
    Nic(v1::VmNic),
}

impl std::fmt::Display for DeviceRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Disk(volume) => write!(f, "disk {volume}"),
            Self::Nic(nic) => {
                let parts = [&nic.network, &nic.mac, &nic.ip].map(String::as_str);
                let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
                write!(f, "NIC {}", parts.join(" "))
            }
        }
    }
}

impl DeviceRef {
    fn is(&self, device: &v1::VmDevice) -> bool {
        match self {
            Self::Disk(volume) => device.volume == *volume,
            Self::Nic(nic) => !nic.mac.is_empty() && device.mac == nic.mac,
        }
    }

    fn is_in(&self, spec: &v1::VmSpec) -> bool {
        match self {
            Self::Disk(volume) => spec.disks.iter().any(|disk| disk.volume == *volume),
            Self::Nic(meant) => spec
                .nics
                .iter()
                .any(|nic| nic.mac == meant.mac && nic.attach_revision == meant.attach_revision),
        }
    }
}

async fn attached(
    session: &Session,
    mut vm: v1::Vm,
    name: &str,
    what: &DeviceRef,
    args: &WaitArgs,
) -> Result<()> {
    if !args.no_wait {
        let goal = format!("{what} to be attached to {name}");
        vm = until(session, name, goal, args.timeout, |vm| has(vm, name, what)).await?;
    }
    let sentence = match has(&vm, name, what) {
        WaitStatus::Done => format!("attached {what} to {name}"),
        _ => format!("attaching {what} to {name}"),
    };
    if let (DeviceRef::Disk(volume), Some(spec)) = (what, &vm.spec)
        && spec.guest_disks().count() > 1
        && spec.boot_disk().is_some_and(|disk| disk.volume == *volume)
    {
        session.out.note(&format!(
            "{volume} is the boot disk of {name} now; `ctl vm set {name} --boot-disk VOLUME` chooses another one"
        ));
    }
    session.out.done(&VmView::from(vm), &sentence)
}

async fn detached(
    session: &Session,
    mut vm: v1::Vm,
    name: &str,
    what: &DeviceRef,
    args: &WaitArgs,
) -> Result<()> {
    if !args.no_wait {
        let goal = format!("{what} to be detached from {name}");
        vm = until(session, name, goal, args.timeout, |vm| lacks(vm, what)).await?;
    }
    let sentence = match lacks(&vm, what) {
        WaitStatus::Done => format!("detached {what} from {name}"),
        _ => format!("asked the guest of {name} to release {what}"),
    };
    session.out.done(&VmView::from(vm), &sentence)
}

/// Whether there is a VMM that runs the VM, or is about to.
pub(super) fn runs(vm: &v1::Vm) -> bool {
    !matches!(
        vm.state(),
        v1::VmState::Stopped | v1::VmState::Failed | v1::VmState::Pending
    )
}

fn has(vm: &v1::Vm, name: &str, what: &DeviceRef) -> WaitStatus {
    if !runs(vm) {
        return WaitStatus::Done;
    }
    let devices = vm.devices.as_ref().map_or(&[][..], |devices| &devices.devices);
    let Some(device) = devices.iter().find(|device| what.is(device)) else {
        return WaitStatus::Pending("the VMM has not attached it".to_owned());
    };
    match (device.state(), &device.reason) {
        (VmDeviceState::Attached, _) => WaitStatus::Done,
        (VmDeviceState::Failed, Some(reason)) => {
            let detach = match what {
                DeviceRef::Disk(volume) => format!("detach-disk {name} {volume}"),
                DeviceRef::Nic(nic) => format!("detach-nic {name} {}", nic.mac),
            };
            let sequel =
                format!("{what} stays in the VM and its host keeps trying; `ctl vm {detach}` removes it");
            WaitStatus::Failed(
                CliError::new(Exit::Failed, &reason.code, &reason.message).followed_by(&sequel),
            )
        }
        (_, Some(reason)) => WaitStatus::Pending(reason.message.clone()),
        _ => WaitStatus::Pending("the guest is still asked to release it".to_owned()),
    }
}

fn lacks(vm: &v1::Vm, what: &DeviceRef) -> WaitStatus {
    if !vm.spec.as_ref().is_some_and(|spec| what.is_in(spec)) {
        return WaitStatus::Done;
    }
    let is_ready = vm.devices.as_ref().is_none_or(|devices| devices.hotplug_ready);
    let cause = match is_ready {
        true => "the guest has not released it",
        false => "the guest has no driver for hot-unplug; it is detached when the VM stops",
    };
    WaitStatus::Pending(match what {
        DeviceRef::Disk(_) => format!("{cause}; `ctl vm attach-disk` withdraws the request"),
        DeviceRef::Nic(_) => cause.to_owned(),
    })
}

/// Waits until `status` says that the VM is as it was asked for. Errors name the VM.
pub(super) async fn until(
    session: &Session,
    name: &str,
    what: String,
    timeout: Duration,
    status: impl Fn(&v1::Vm) -> WaitStatus,
) -> Result<v1::Vm> {
    let wait = Wait::new(session.out, what, Deadline::after(timeout));
    let explained = |vm: &v1::Vm| explain(name, vm, status(vm));
    wait.until(async || session.client.vm(name).await, explained)
        .await
}

/// Names the VM in a failure, and its host if that is why nothing happens.
fn explain(name: &str, vm: &v1::Vm, status: WaitStatus) -> WaitStatus {
    match status {
        WaitStatus::Failed(mut failure) => {
            failure.message = format!("{name}: {}", failure.message);
            WaitStatus::Failed(failure)
        }
        WaitStatus::Pending(_) if vm.state() == v1::VmState::Unknown => WaitStatus::Pending(format!(
            "the VM's host is down; wait for it, or run `ctl host confirm-off {}` after it is off",
            host_of(vm).unwrap_or("HOST")
        )),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_for_a_device_blames_a_dead_host_and_not_the_guest() {
        let waits_for = |state: v1::VmState| {
            let vm = v1::Vm {
                state: state.into(),
                ..Default::default()
            };
            match explain("web", &vm, WaitStatus::Pending("the guest".into())) {
                WaitStatus::Pending(cause) => cause,
                _ => panic!("the wait has ended"),
            }
        };
        assert_eq!(waits_for(v1::VmState::Running), "the guest");
        assert!(waits_for(v1::VmState::Unknown).starts_with("the VM's host is down"));
    }

    #[test]
    fn a_failed_attach_says_that_the_disk_stays() {
        let device = v1::VmDevice {
            volume: "data".into(),
            state: VmDeviceState::Failed.into(),
            reason: Some(v1::Reason {
                message: "the pool is full".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let vm = v1::Vm {
            state: v1::VmState::Running.into(),
            devices: Some(v1::VmDevices {
                devices: vec![device],
                ..Default::default()
            }),
            ..Default::default()
        };
        let WaitStatus::Failed(failure) = has(&vm, "web", &DeviceRef::Disk("data".into())) else {
            panic!("the wait has not failed");
        };
        assert!(failure.message.starts_with("the pool is full; disk data stays"));
        assert!(failure.message.contains("`ctl vm detach-disk web data`"));
    }

    #[test]
    fn an_address_of_a_nic_has_no_prefix_length() {
        let nic = parse_nic("lan:ip=10.0.0.5,mac=52:54:00:12:34:56").unwrap();
        assert_eq!(
            (nic.network.as_str(), nic.ip.as_deref()),
            ("lan", Some("10.0.0.5"))
        );
        let error = parse_nic("lan:ip=10.0.0.5/24").unwrap_err();
        assert!(
            error.contains("\"10.0.0.5/24\"") && error.contains("10.0.0.5"),
            "{error}"
        );
    }
}
