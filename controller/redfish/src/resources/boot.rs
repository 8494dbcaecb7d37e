//! The boot override of a VM. `Once` is its one-time boot device; `Continuous` is a boot order other than the default.

use drover_proto::boot::DEFAULT_ORDER;
use drover_proto::v1::{BootDevice, BootMode, UpdateVmRequest, VmSpec};
use serde_json::{Value, json};

use crate::protocol::fault::Fault;
use crate::protocol::input::{Fields, no_operation, word_of, words};

const TARGET: &str = "BootSourceOverrideTarget";
const ENABLED: &str = "BootSourceOverrideEnabled";
const MODE: &str = "BootSourceOverrideMode";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Enabled {
    Disabled,
    Once,
    Continuous,
}

const TARGETS: [(&str, BootDevice); 4] = [
    ("None", BootDevice::Unspecified),
    ("Hdd", BootDevice::Disk),
    ("Cd", BootDevice::Cdrom),
    ("Pxe", BootDevice::Network),
];
const DURATIONS: [(&str, Enabled); 3] = [
    ("Disabled", Enabled::Disabled),
    ("Once", Enabled::Once),
    ("Continuous", Enabled::Continuous),
];
const MODES: [(&str, BootMode); 2] = [("UEFI", BootMode::Uefi), ("Legacy", BootMode::Bios)];

fn current(spec: &VmSpec) -> (Enabled, BootDevice) {
    match (spec.boot_once(), spec.boot_order().next()) {
        (BootDevice::Unspecified, Some(first)) if !spec.boots_directly() => (Enabled::Continuous, first),
        (BootDevice::Unspecified, _) => (Enabled::Disabled, BootDevice::Unspecified),
        (device, _) => (Enabled::Once, device),
    }
}

pub(super) fn properties(spec: &VmSpec) -> Value {
    let (enabled, target) = current(spec);
    // A CD needs firmware, and the network needs UEFI.
    let targets = match spec.boot() {
        BootMode::Unspecified | BootMode::Direct => &TARGETS[..2],
        BootMode::Bios => &TARGETS[..3],
        BootMode::Uefi | BootMode::Auto => &TARGETS[..],
    };
    json!({
        TARGET: word_of(&TARGETS, &target),
        "BootSourceOverrideTarget@Redfish.AllowableValues": words(targets),
        ENABLED: word_of(&DURATIONS, &enabled),
        "BootSourceOverrideEnabled@Redfish.AllowableValues": words(&DURATIONS),
        MODE: word_of(&MODES, &spec.boot()),
        "BootSourceOverrideMode@Redfish.AllowableValues": words(&MODES),
    })
}

/// Sets only the changed fields, because persistent changes need a higher role than a one-time boot.
pub(super) fn update(spec: &VmSpec, mut boot: Fields) -> Result<UpdateVmRequest, Fault> {
    let target = boot.choice(TARGET, &TARGETS)?;
    let enabled = boot.choice(ENABLED, &DURATIONS)?;
    let mode = boot.choice(MODE, &MODES)?;
    boot.finish(&Value::Null)?;
    let mut request = UpdateVmRequest {
        vm: spec.name.clone(),
        boot: mode.filter(|mode| *mode != spec.boot()).map_or(0, Into::into),
        ..UpdateVmRequest::default()
    };
    let now = current(spec);
    let (enabled, target) = match (enabled, target) {
        (None, None) => return mode.map(|_| request).ok_or_else(no_operation),
        (Some(Enabled::Disabled), _) | (_, Some(BootDevice::Unspecified)) => (Enabled::Disabled, now.1),
        // A disabled override cannot store a target, so enable it for one boot.
        (None, Some(target)) if now.0 == Enabled::Disabled => (Enabled::Once, target),
        (Some(_), None) if now.0 == Enabled::Disabled => return Err(boot.missing(TARGET)),
        (enabled, target) => (enabled.unwrap_or(now.0), target.unwrap_or(now.1)),
    };
    // A directly booted VM already uses its disk, so a disk or disabled override needs no change.
    if spec.boots_directly() && mode.is_none() && (enabled == Enabled::Disabled || target == BootDevice::Disk)
    {
        return Ok(request);
    }
    request.boot_once = Some(if enabled == Enabled::Once {
        target.into()
    } else {
        0
    });
    let order: &[BootDevice] = match (enabled, target) {
        (Enabled::Continuous, BootDevice::Cdrom) => &[BootDevice::Cdrom, BootDevice::Disk],
        (Enabled::Continuous, BootDevice::Network) => &[BootDevice::Network, BootDevice::Disk],
        (Enabled::Continuous, _) => &[BootDevice::Disk],
        (Enabled::Disabled, _) => &DEFAULT_ORDER,
        (Enabled::Once, _) => return Ok(request),
    };
    if spec.boot_devices() != order {
        request.boot_order = order.iter().copied().map(Into::into).collect();
    }
    Ok(request)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderMap;
    use axum::http::header::CONTENT_TYPE;

    use super::*;

    /// The override after these PATCH requests of `Enabled` and `Target`; an empty string omits the field.
    fn after(changes: &[(&str, &str)]) -> Result<String, &'static str> {
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, "application/json".parse().unwrap())]);
        let mut spec = VmSpec {
            boot: BootMode::Uefi.into(),
            ..VmSpec::default()
        };
        for (enabled, target) in changes {
            let given = |word: &str| Some(word.to_owned()).filter(|word| !word.is_empty());
            let body = json!({ENABLED: given(enabled), TARGET: given(target)}).to_string();
            let fields = Fields::parse(&headers, body.as_bytes(), None).unwrap();
            let request = update(&spec, fields).map_err(|fault| fault.id)?;
            spec.boot_once = request.boot_once.unwrap();
            if !request.boot_order.is_empty() {
                spec.boot_order = request.boot_order;
            }
            if spec.boot_devices() == DEFAULT_ORDER {
                spec.boot_order.clear();
            }
        }
        let (enabled, target) = current(&spec);
        Ok(format!(
            "{enabled:?} {target:?}, then {:?}",
            spec.boot_devices()[0]
        ))
    }

    #[test]
    fn partial_boot_override_keeps_the_omitted_field() {
        let (once, always) = (("Once", "Cd"), ("Continuous", "Cd"));
        for (changes, expected) in [
            (&[once][..], "Once Cdrom, then Disk"),
            (&[("", "Cd")], "Once Cdrom, then Disk"),
            (&[once, ("", "Hdd")], "Once Disk, then Disk"),
            (&[once, ("Continuous", "")], "Continuous Cdrom, then Cdrom"),
            (&[always, ("Once", "Hdd")], "Once Disk, then Cdrom"),
            (&[always, ("", "Hdd")], "Continuous Disk, then Disk"),
            (&[always, ("Disabled", "Cd")], "Disabled Unspecified, then Disk"),
            (&[once, ("", "None")], "Disabled Unspecified, then Disk"),
            (&[("Once", "Pxe")], "Once Network, then Disk"),
            (&[always, ("", "Pxe")], "Continuous Network, then Network"),
            (
                &[("Continuous", "Pxe"), ("", "Hdd")],
                "Continuous Disk, then Disk",
            ),
        ] {
            assert_eq!(after(changes).as_deref(), Ok(expected), "{changes:?}");
        }
        assert_eq!(after(&[("Once", "")]), Err("PropertyMissing"));
        assert_eq!(after(&[("Once", "Usb")]), Err("PropertyValueNotInList"));
        assert_eq!(after(&[("", "")]), Err("NoOperation"));
    }

    #[test]
    fn the_allowable_targets_depend_on_the_boot_mode() {
        for (mode, expected) in [
            (BootMode::Direct, json!(["None", "Hdd"])),
            (BootMode::Bios, json!(["None", "Hdd", "Cd"])),
            (BootMode::Uefi, json!(["None", "Hdd", "Cd", "Pxe"])),
        ] {
            let spec = VmSpec {
                boot: mode.into(),
                ..VmSpec::default()
            };
            assert_eq!(
                properties(&spec)["BootSourceOverrideTarget@Redfish.AllowableValues"],
                expected
            );
        }
    }
}
