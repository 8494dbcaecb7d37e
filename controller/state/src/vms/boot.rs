//! Validates a VM's boot options, and the host requirements of its firmware and CD. `apply::vms::boot` changes the state.

use drover_proto::boot::{DEFAULT_ORDER, ISO_KIND, check_supported, check_uefi_addresses, check_uefi_memory};
use drover_proto::text::with_space_figures;
use drover_proto::v1::{BootDevice, BootMode, Host, HostSpec, Image, Obstacle, UpdateVmRequest, VmSpec};
use drover_proto::{ApiError, Code};

use crate::fields::{image_name, invalid, quoted};
use crate::hosts::host_name;
use crate::levels::{BOOT_CHOICES, FIRMWARE, LARGE_VMS};
use crate::limits::{MODEL_FIRMWARE, MODEL_GUESTS, URL_BYTES_MAX};
use crate::reasons::unsuitable;
use crate::state::State;
use crate::storage::images::{image_of, image_problem};
use crate::vms::purpose::Purpose;

/// The specification of a new VM with its boot mode and its CD-ROM drive.
pub(crate) fn new_spec(level: u32, asked: &VmSpec) -> Result<VmSpec, ApiError> {
    let mut spec = asked.clone();
    spec.clear_boot_devices();
    if spec.uses_boot_options() {
        check_supported(level)?;
    }
    if level >= FIRMWARE && spec.boot == 0 && spec.kernel.is_empty() {
        spec.set_boot(BootMode::Auto);
    }
    settle(level, &VmSpec::default(), &mut spec)?;
    Ok(spec)
}

/// Applies the boot options of a request to `spec`, which has the request's kernel already. Errors name fields of `spec`.
pub(crate) fn change(
    level: u32,
    now: &VmSpec,
    spec: &mut VmSpec,
    asked: &UpdateVmRequest,
) -> Result<(), ApiError> {
    if asked.uses_boot_options() {
        check_supported(level)?;
    }
    if asked.boot != 0 {
        spec.boot = asked.boot;
    }
    if !asked.boot_order.is_empty() {
        spec.boot_order.clone_from(&asked.boot_order);
    }
    spec.boot_once = asked.boot_once.unwrap_or(now.boot_once);
    if let Some(cdrom) = asked.cdrom.as_ref().filter(|cdrom| **cdrom != now.cdrom) {
        spec.cdrom.clone_from(cdrom);
        spec.cdrom_revision += 1;
        spec.cdrom_url = cdrom_url(asked)?;
    }
    settle(level, now, spec)?;
    if now.boots_directly() && spec.boots_directly() {
        // An unspecified boot mode also means direct boot, so keep the stored value.
        spec.boot = now.boot;
    }
    Ok(())
}

/// The URL of the CD that the request inserts.
fn cdrom_url(asked: &UpdateVmRequest) -> Result<String, ApiError> {
    let url = &asked.cdrom_url;
    if url.len() > URL_BYTES_MAX || !url.bytes().all(|byte| byte.is_ascii_graphic()) {
        let message = format!(
            "cdrom_url is {}, expected at most {URL_BYTES_MAX} printable ASCII characters",
            quoted(url)
        );
        return Err(invalid("cdrom_url", message));
    }
    Ok(if asked.cdrom().is_empty() {
        String::new()
    } else {
        url.clone()
    })
}

/// Validates and normalizes the boot options that differ from `now`, and decides whether the VM has a CD-ROM drive.
fn settle(level: u32, now: &VmSpec, spec: &mut VmSpec) -> Result<(), ApiError> {
    check_values(level, spec)?;
    // Ignore `boot_once` when choosing the boot mode: it needs a lower role, and a lasting change would break the next boot.
    let may_choose = now.boot != spec.boot || now.boot_order != spec.boot_order;
    if may_choose && spec.boot() == BootMode::Auto && spec.kernel.is_empty() && spec.has_network_entry() {
        spec.set_boot(BootMode::Uefi);
    }
    check_memory(spec)?;
    check_addresses(level, now, spec)?;
    if spec.boot() == BootMode::Auto && !spec.kernel.is_empty() {
        spec.set_boot(BootMode::Direct);
    }
    if spec.boot_devices() == DEFAULT_ORDER {
        spec.boot_order.clear();
    }
    check_network_entry(now, spec)?;
    if spec.boots_directly() {
        let has_new_order = !spec.boot_order.is_empty() && spec.boot_order != now.boot_order;
        let has_new_once = ![0, now.boot_once].contains(&spec.boot_once);
        if has_new_order || has_new_once {
            let field = if has_new_order {
                "spec.boot_order"
            } else {
                "spec.boot_once"
            };
            let message = format!(
                "{field} needs firmware, but {} boots its kernel directly: choose the boot mode uefi or bios (`--boot uefi`)",
                quoted(&spec.name)
            );
            return Err(invalid(field, message));
        }
        if !now.boots_directly() {
            spec.boot_once = 0;
        }
    }
    // A guest keeps its drive when the CD is ejected.
    let keeps_drive = now.cd_drive && now.firmware().is_none();
    spec.cd_drive = spec.firmware().is_some() || !spec.cdrom.is_empty() || keeps_drive;
    Ok(())
}

/// Rejects a network boot entry that cannot work, if the entry or the boot mode is new. An existing entry does not
/// block other changes: a restore can change the mode, and the last NIC can be detached.
fn check_network_entry(now: &VmSpec, spec: &VmSpec) -> Result<(), ApiError> {
    let network = i32::from(BootDevice::Network);
    // A switch to direct boot needs no check, because the boot order is then kept but unused.
    let has_new_firmware = now.boot != spec.boot && !spec.boots_directly();
    let is_new = |before: bool, after: bool| after && (!before || has_new_firmware);
    let field = if is_new(
        now.boot_order.contains(&network),
        spec.boot_order.contains(&network),
    ) {
        "spec.boot_order"
    } else if is_new(now.boot_once == network, spec.boot_once == network) {
        "spec.boot_once"
    } else {
        return Ok(());
    };
    let name = quoted(&spec.name);
    let message = if spec.boot() != BootMode::Uefi {
        format!(
            "{field} has the network, but only UEFI boots from it: choose the boot mode uefi for {name} (`--boot uefi`), or omit the network"
        )
    } else if spec.nics.is_empty() {
        format!("{field} has the network, but {name} has no NIC: give it one first")
    } else {
        return Ok(());
    };
    Err(invalid(field, message))
}

fn check_values(level: u32, spec: &VmSpec) -> Result<(), ApiError> {
    let wrong = |field: &str, expected: &str, got: i32| {
        Err(invalid(field, format!("{field} must be {expected}, got {got}")))
    };
    if BootMode::try_from(spec.boot).is_err() {
        return wrong(
            "spec.boot",
            "1 (direct), 2 (uefi), 3 (bios) or 4 (auto)",
            spec.boot,
        );
    }
    let (devices, last) = match level >= BOOT_CHOICES {
        true => ("1 (disk), 2 (cdrom) or 3 (network)", BootDevice::Network),
        false => ("1 (disk) or 2 (cdrom)", BootDevice::Cdrom),
    };
    let known = 1..=i32::from(last);
    if spec.boot_once != 0 && !known.contains(&spec.boot_once) {
        return wrong("spec.boot_once", devices, spec.boot_once);
    }
    for (at, device) in spec.boot_order.iter().enumerate() {
        if !known.contains(device) {
            return wrong("spec.boot_order", devices, *device);
        }
        if spec.boot_order[..at].contains(device) {
            let twice = match BootDevice::try_from(*device) {
                Ok(BootDevice::Disk) => "disk",
                Ok(BootDevice::Cdrom) => "cdrom",
                _ => "network",
            };
            let message = format!("spec.boot_order contains {twice} twice; name each device at most once");
            return Err(invalid("spec.boot_order", message));
        }
    }
    match spec.cdrom.as_str() {
        "" => Ok(()),
        name => image_name("spec.cdrom", name),
    }
}

/// Refuses a VM with too little memory for its firmware.
pub(crate) fn check_memory(spec: &VmSpec) -> Result<(), ApiError> {
    match spec.boot() {
        BootMode::Uefi => check_uefi_memory("spec.memory_mib", spec.memory_mib),
        _ => Ok(()),
    }
}

/// Refuses a new combination of UEFI, memory and CPU profile in which the firmware cannot address the memory. With the other
/// profiles that depends on the hosts, and the VMM checks it.
pub(crate) fn check_addresses(level: u32, now: &VmSpec, spec: &VmSpec) -> Result<(), ApiError> {
    let is_new =
        (now.boot, now.memory_mib, &now.cpu_profile) != (spec.boot, spec.memory_mib, &spec.cpu_profile);
    let hides_large_pages = ["baseline", "x86-64-v2", "x86-64-v3"].contains(&spec.cpu_profile.as_str());
    if level >= LARGE_VMS && is_new && hides_large_pages && spec.boot() == BootMode::Uefi {
        check_uefi_addresses("spec.memory_mib", spec.memory_mib)?;
    }
    Ok(())
}

/// Refuses the options of a direct boot in a VM with firmware, which would ignore them.
pub(crate) fn check_kernel_options(spec: &VmSpec) -> Result<(), ApiError> {
    let options = [
        ("spec.kernel", &spec.kernel, "--no-image"),
        ("spec.initrd", &spec.initrd, "--no-initrd"),
        ("spec.cmdline", &spec.cmdline, "--cmdline ''"),
    ];
    let given = options.into_iter().find(|(_, value, _)| !value.is_empty());
    let (Some(firmware), Some((field, value, option))) = (spec.firmware(), given) else {
        return Ok(());
    };
    let message = format!(
        "{field} is {}, but with {firmware} firmware the guest's own boot loader decides that: omit it (`ctl vm set` removes it with `{option}`), or choose the boot mode direct",
        quoted(value)
    );
    Err(invalid(field, message))
}

/// Checks that the host's VMM and agent support firmware and CD-ROM drives. Error messages omit the host's name.
fn check_version(host: &HostSpec) -> Result<(), ApiError> {
    let what = ("firmware and CD-ROM drives", "need");
    check_support(host, what, MODEL_FIRMWARE, host.supports_firmware)
}

/// Checks that the host's VMM supports `device_model` and its agent supports the feature `what`. `needs` is the verb
/// for the error message, "need" or "needs". Error messages omit the host's name.
pub(crate) fn check_support(
    host: &HostSpec,
    (what, needs): (&str, &str),
    device_model: u32,
    agent_knows_it: bool,
) -> Result<(), ApiError> {
    let message = if host.device_model < device_model {
        let has = host.device_model;
        format!("supports device model {has}, but {what} {needs} {device_model}; upgrade it first")
    } else if !agent_knows_it {
        format!("its agent is too old for {what}; upgrade the agent first")
    } else {
        return Ok(());
    };
    Err(unsuitable(Obstacle::OldHost, message))
}

/// Whether the VM's boot mode is `Auto` and the host is too old to detect the required firmware. Such a host can still
/// boot the VM directly.
pub(crate) fn prefers_newer_host(spec: &VmSpec, host: &Host) -> bool {
    spec.boot() == BootMode::Auto
        && host
            .spec
            .as_ref()
            .is_some_and(|host| check_version(host).is_err())
}

/// Whether the host supports the VM's devices, and has the firmware if the VM boots. A guest that is migrated or
/// restored brings its firmware along. Error messages omit the host's name.
pub(crate) fn check_firmware(spec: &VmSpec, purpose: Purpose<'_>, host: &Host) -> Result<(), ApiError> {
    let Some(host) = &host.spec else { return Ok(()) };
    if spec.cd_drive || spec.variables_volume().is_some() {
        check_version(host)?;
    }
    if purpose == Purpose::Start && spec.boots_from_network() {
        check_support(
            host,
            ("network boot", "needs"),
            MODEL_GUESTS,
            host.supports_network_boot,
        )?;
    }
    match spec.firmware() {
        Some(firmware) if purpose == Purpose::Start && !firmware.is_in(&host.firmware) => {
            let message = format!(
                "no {firmware} firmware; install the package {} there",
                firmware.package()
            );
            Err(ApiError::new(Code::FirmwareUnusable, message))
        }
        _ => Ok(()),
    }
}

/// The host's copy of a CD. Error messages omit the host's name.
fn usable_cd<'a>(host: &'a Host, name: &str) -> Result<&'a Image, ApiError> {
    let Some(image) = image_of(host, name) else {
        let message = format!("image {} missing", quoted(name));
        return Err(ApiError::new(Code::ImageNotFound, message));
    };
    if image.kind != ISO_KIND {
        let problem = match host.spec.as_ref().is_some_and(|host| host.supports_firmware) {
            true => format!("is of kind {}, not an ISO 9660 image", image.kind),
            false => "cannot be a CD, because the agent is too old; upgrade the agent first".to_owned(),
        };
        let message = format!("image {} {problem}", quoted(name));
        return Err(ApiError::new(Code::ImageInvalid, message));
    }
    match image.problem.is_empty() {
        true => Ok(image),
        false => Err(ApiError::typed(
            Code::ImageInvalid,
            with_space_figures(image_problem(image)),
        )),
    }
}

/// Whether the host has the VM's CD; for a migration, with the content that the guest is reading. Error messages omit
/// the host's name.
pub(crate) fn check_cd(
    state: &State,
    spec: &VmSpec,
    purpose: Purpose<'_>,
    host: &Host,
) -> Result<(), ApiError> {
    if spec.cdrom.is_empty() {
        return Ok(());
    }
    let same_as_on = |from: &str, image: &Image| {
        let source = state.host(from).and_then(|source| image_of(source, &spec.cdrom));
        let how = match source {
            None => "cannot be compared with the removed one",
            Some(source) if source.blake3.is_empty() || image.blake3.is_empty() => {
                "has not been compared yet with that"
            }
            Some(source) if source.blake3 != image.blake3 => "differs from that",
            Some(_) => return Ok(()),
        };
        let message = format!("image {} {how} on {from}", quoted(&spec.cdrom));
        Err(ApiError::new(Code::ImageUnusable, message))
    };
    let has = usable_cd(host, &spec.cdrom).and_then(|image| match purpose {
        Purpose::Migrate { from } => same_as_on(from, image),
        _ => Ok(()),
    });
    has.map_err(|fault| {
        let otherwise = match purpose {
            Purpose::Restore { .. } => String::new(),
            _ => format!(", or remove the CD with `ctl vm eject {}`", spec.name),
        };
        let message = format!(
            "{}; it is in the CD-ROM drive: copy it to all hosts with `ctl image import`{otherwise}",
            fault.message
        );
        ApiError::new(fault.code, message)
    })
}

/// Checks that the CD image is usable on the running VM's host, or on any host if the VM is not running.
pub(crate) fn check_insertable(
    state: &State,
    field: &str,
    name: &str,
    runs_on: Option<&Host>,
) -> Result<(), ApiError> {
    let hosts = state
        .hosts()
        .filter(|host| runs_on.is_none_or(|only| host_name(only) == host_name(host)));
    let mut unusable = None;
    for host in hosts {
        match usable_cd(host, name) {
            Ok(_) => return Ok(()),
            Err(fault) if fault.code == Code::ImageInvalid => {
                unusable = Some(format!("{field}: {}: {}", host_name(host), fault.message));
            }
            Err(_) => {}
        }
    }
    if let Some(message) = unusable {
        return Err(ApiError::new(Code::ImageInvalid, message).field(field));
    }
    let lacks = runs_on.map_or_else(
        || "no host has an".to_owned(),
        |host| format!("{}, where the VM runs, has no", host_name(host)),
    );
    let message = format!(
        "{field}: {lacks} image {}; add it with `ctl image import`",
        quoted(name)
    );
    Err(ApiError::new(Code::ImageNotFound, message).field(field))
}
