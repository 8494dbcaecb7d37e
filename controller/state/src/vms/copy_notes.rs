//! The notes that tell users what a restore or a clone changes, keeps or leaves out.
//!
//! Team users can read the notes, so the notes name only the VM's own devices, and no value that may be secret.

use drover_proto::v1::{BackedUpForward, Reason, VmSpec, Volume};
use drover_proto::{ApiError, Code};

use super::copies::Copied;
use super::slots::assign_slots;
use crate::fields::listed;
use crate::networks::addresses::place_of;
use crate::networks::forwards::port_text;

/// One note for all `items`; `None` if there are none.
pub(crate) fn note(code: Code, title: &str, items: &[String]) -> Option<Reason> {
    (!items.is_empty()).then(|| ApiError::new(code, format!("{title}: {}", listed(items))).to_reason())
}

/// The names of the settings that differ, including those of devices in the same slot.
fn differences(one: &VmSpec, other: &VmSpec) -> Vec<&'static str> {
    // A copy has explicit slots, also if those of its original are implicit.
    let [one, other] = &[one, other].map(|spec| {
        let mut spec = spec.clone();
        assign_slots(&mut spec);
        spec
    });
    let mut names = Vec::new();
    one.differences(other, &mut names);
    for disk in &one.disks {
        let same = other.disks.iter().find(|other| other.slot == disk.slot);
        disk.differences(same.unwrap_or(disk), &mut names);
    }
    for nic in &one.nics {
        let same = other.nics.iter().find(|other| other.slot == nic.slot);
        nic.differences(same.unwrap_or(nic), &mut names);
    }
    let cloud = |spec: &VmSpec| spec.cloud_init.clone().unwrap_or_default();
    cloud(one).differences(&cloud(other), &mut names);
    names
}

/// Describes how `result` differs from its copy `saved`. `now` is the original, if it still exists.
/// `last_labels` are the labels at its deletion, if the cluster keeps them apart from the copy.
pub(crate) fn against_copy(
    saved: &VmSpec,
    now: Option<&VmSpec>,
    last_labels: Option<&[String]>,
    result: &VmSpec,
) -> Vec<Reason> {
    let deleted = VmSpec {
        labels: last_labels.unwrap_or(&saved.labels).to_vec(),
        ..saved.clone()
    };
    let not_current = differences(now.unwrap_or(&deleted), result);
    let with_pin = VmSpec {
        host: now.unwrap_or(saved).host.clone(),
        ..saved.clone()
    };
    let (mut kept, mut omitted) = (differences(saved, result), differences(&with_pin, result));
    kept.retain(|name| !not_current.contains(name));
    // A link differs from both the copy and the original only if the user has asked for it to be down.
    omitted.retain(|name| not_current.contains(name) && *name != "link state");
    let keys = |spec: &VmSpec| spec.cloud_init.clone().unwrap_or_default().ssh_keys;
    let has_withdrawn_key = keys(saved).iter().any(|key| !keys(result).contains(key));
    let notes = [
        (
            !kept.is_empty(),
            Code::SettingKept,
            format!("changed since the copy was taken, and kept: {}", kept.join(", ")),
        ),
        (
            !omitted.is_empty(),
            Code::SettingOmitted,
            format!("left out, wholly or in part: {}", omitted.join(", ")),
        ),
        (
            has_withdrawn_key,
            Code::SettingChanged,
            "the restored disks may still contain a withdrawn SSH key; remove it in the guest".to_owned(),
        ),
        (
            now.is_none() && !keys(result).is_empty(),
            Code::SettingChanged,
            "the VM has the saved SSH keys; remove any that were withdrawn since, in the guest too"
                .to_owned(),
        ),
        (
            result.cloud_init_instance > saved.cloud_init_instance,
            Code::SettingChanged,
            "cloud-init runs again at the next boot, to install the current SSH keys".to_owned(),
        ),
    ];
    let due = notes.into_iter().filter(|(is_due, ..)| *is_due);
    due.map(|(_, code, message)| ApiError::new(code, message).to_reason())
        .collect()
}

/// Describes the changes of a restore in place. `forwards` are the port forwards to the VM.
pub(crate) fn changes(before: &VmSpec, result: &VmSpec, mut forwards: Vec<BackedUpForward>) -> Vec<Reason> {
    let sizes = [
        ("vCPUs", before.vcpus.into(), result.vcpus.into(), ""),
        ("memory", before.memory_mib, result.memory_mib, " MiB"),
    ];
    let sizes = sizes.into_iter().filter(|(_, from, to, _)| from != to);
    let settings: Vec<String> = sizes
        .map(|(name, from, to, unit)| format!("{name} from {from} to {to}{unit}"))
        .chain(differences(before, result).into_iter().map(str::to_owned))
        .collect();
    let mut notes = Vec::from_iter(note(Code::SettingChanged, "the restore changes", &settings));
    notes.extend(device_changes(before, result));
    forwards.retain(|forward| result.nics.iter().all(|nic| nic.network != forward.network));
    notes.extend(note(
        Code::SettingChanged,
        "port forwards lose their NIC",
        &described(&forwards),
    ));
    notes
}

/// Names the volumes that a restore in place makes smaller. Each pair is a current volume and its saved counterpart.
pub(crate) fn shrunk_volumes<'a>(pairs: impl Iterator<Item = (&'a Volume, &'a Volume)>) -> Option<Reason> {
    let shrunk = pairs.filter(|(now, saved)| saved.size_bytes < now.size_bytes);
    let described = shrunk.map(|(now, saved)| {
        let (from, to) = (now.size_bytes >> 20, saved.size_bytes >> 20);
        format!("{} from {from} to {to} MiB", now.name)
    });
    note(
        Code::SettingChanged,
        "volumes shrink to their saved size",
        &Vec::from_iter(described),
    )
}

/// Describes the disks and NICs that only one of the specifications has.
pub(crate) fn device_changes(before: &VmSpec, result: &VmSpec) -> Vec<Reason> {
    let devices = |spec: &VmSpec| -> Vec<String> {
        let disks = spec.guest_disks().map(|disk| format!("volume {}", disk.volume));
        let nics = (spec.nics.iter()).map(|nic| format!("NIC {} ({})", nic.mac, place_of(nic)));
        let seed = spec.cloud_init.iter().map(|_| "cloud-init seed disk".to_owned());
        disks.chain(nics).chain(seed).collect()
    };
    let only_in = |(title, one, other): (&str, &VmSpec, &VmSpec)| {
        let (mut own, others) = (devices(one), devices(other));
        own.retain(|device| !others.contains(device));
        note(Code::SettingChanged, title, &own)
    };
    let sides = [
        ("the VM no longer has", before, result),
        ("the VM gets", result, before),
    ];
    sides.into_iter().filter_map(only_in).collect()
}

/// Names the original's port forwards. A new VM never gets them, because opening a port is an administrator's decision.
pub(crate) fn omitted_forwards(forwards: &[BackedUpForward]) -> Option<Reason> {
    let title = "port forwards are left out, see `ctl network forward add`";
    note(Code::SettingOmitted, title, &described(forwards))
}

fn described(forwards: &[BackedUpForward]) -> Vec<String> {
    let describe = |saved: &BackedUpForward| {
        let forward = saved.forward.as_ref()?;
        let port = port_text(forward.udp, forward.port);
        Some(format!("{port} of {} to port {}", saved.network, forward.vm_port))
    };
    forwards.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{PortForward, VmNic};

    use super::*;

    #[test]
    fn notes_compare_the_nics_of_an_original_with_implicit_slots() {
        let with_nic = |slot: u32, addresses: &[&str], link_down: bool| VmSpec {
            nics: vec![VmNic {
                slot,
                link_down,
                addresses: addresses.iter().map(|address| (*address).to_owned()).collect(),
                ..VmNic::default()
            }],
            ..VmSpec::default()
        };
        let declared = ["10.0.0.9"];
        let (saved, now) = (with_nic(1, &declared, false), with_nic(0, &declared, false));
        let notes = against_copy(&saved, Some(&now), None, &with_nic(1, &[], true));
        assert_eq!(
            Vec::from_iter(notes.into_iter().map(|Reason { message, .. }| message)),
            ["left out, wholly or in part: allowed addresses"]
        );
    }

    #[test]
    fn notes_name_a_returning_seed_disk_and_forwards_without_a_nic() {
        let nics = vec![VmNic {
            network: "kept".into(),
            ..VmNic::default()
        }];
        let before = VmSpec {
            nics,
            ..VmSpec::default()
        };
        let result = VmSpec {
            cloud_init: Some(Default::default()),
            ..before.clone()
        };
        let forwards = ["kept", "lost"].map(|network| BackedUpForward {
            network: network.into(),
            forward: Some(PortForward {
                port: 8443,
                vm_port: 443,
                ..PortForward::default()
            }),
        });
        let notes = changes(&before, &result, forwards.into());
        assert_eq!(
            Vec::from_iter(notes.into_iter().map(|Reason { message, .. }| message)),
            [
                "the VM gets: cloud-init seed disk",
                "port forwards lose their NIC: tcp/8443 of lost to port 443"
            ]
        );
    }
}
