//! The descriptor: chooses a VM and a deployment configuration, and reads that VM.

use std::ops::RangeInclusive;

use roxmltree::Node;

use crate::error::{Result, listed, quoted, refuse};
use crate::files::Files;
use crate::hardware;
use crate::machine::{Firmware, Machine};
use crate::xml::{self, all, attribute, children, is, is_true, text_at};

/// The versions of Windows among the values of `CIM_OperatingSystem.OSType`.
const WINDOWS_IDS: [RangeInclusive<u32>; 8] = [
    15..=19,
    58..=58,
    63..=63,
    67..=67,
    69..=77,
    103..=103,
    105..=105,
    112..=122,
];

/// The user's choice among the alternatives of a descriptor.
#[derive(Clone, Copy, Debug, Default)]
pub struct Choice<'a> {
    /// The id or name of the VM. Needed if there are several.
    pub vm: Option<&'a str>,
    /// The id of the deployment configuration; `None` for the default one.
    pub configuration: Option<&'a str>,
}

/// Reads one VM from the bytes of a descriptor.
///
/// # Errors
/// [`crate::Error::Invalid`].
pub fn read_machine(descriptor: &[u8], choice: Choice<'_>) -> Result<Machine> {
    let text = xml::decode(descriptor);
    let document = xml::parse(&text)?;
    let envelope = document.root_element();
    if !is(envelope, "Envelope") {
        let root = quoted(envelope.tag_name().name());
        refuse!(
            "the root element is {root}, expected the Envelope of an OVF descriptor; export the VM as OVF or OVA"
        );
    }
    let system = choose_system(envelope, choice.vm)?;
    check_not_windows(system)?;
    let configuration = choose_configuration(envelope, choice.configuration)?;
    let files = Files::new(envelope, system, configuration)?;
    let mut machine = Machine {
        name: name_of(system),
        configuration: configuration.map(str::to_owned),
        vcpus: None,
        memory_mib: None,
        firmware: Firmware::Bios,
        disks: Vec::new(),
        cd: None,
        nics: Vec::new(),
        ignored: Vec::new(),
    };
    hardware::read(system, &files, &mut machine)?;
    note_ignored(system, &files, &mut machine);
    Ok(machine)
}

fn id_of<'a>(node: Node<'a, '_>) -> &'a str {
    attribute(node, "id").unwrap_or_default()
}

fn name_of(system: Node<'_, '_>) -> String {
    text_at(system, &["Name"])
        .or_else(|| {
            text_at(
                system,
                &["VirtualHardwareSection", "System", "VirtualSystemIdentifier"],
            )
        })
        .unwrap_or_else(|| id_of(system).to_owned())
}

fn choose_system<'a, 'i>(envelope: Node<'a, 'i>, wanted: Option<&str>) -> Result<Node<'a, 'i>> {
    let systems: Vec<_> = envelope
        .descendants()
        .filter(|node| is(*node, "VirtualSystem"))
        .collect();
    let ids = listed(systems.iter().copied().map(id_of));
    let Some(wanted) = wanted else {
        match systems[..] {
            [] => refuse!("the descriptor has no VirtualSystem; export the VM again"),
            [only] => return Ok(only),
            _ => refuse!(
                "the descriptor has {} VMs; import each with --vm and its id: {ids}",
                systems.len()
            ),
        }
    };
    let by_id = systems.iter().find(|system| id_of(**system) == wanted);
    let by_name: Vec<_> = systems
        .iter()
        .filter(|system| name_of(**system) == wanted)
        .collect();
    match (by_id, &by_name[..]) {
        (Some(system), _) | (None, &[system]) => Ok(*system),
        _ => refuse!("--vm is {}, expected one of: {ids}", quoted(wanted)),
    }
}

/// Without a marked default, the first configuration is the default (DSP0243, 9.8).
fn choose_configuration<'a>(envelope: Node<'a, '_>, wanted: Option<&str>) -> Result<Option<&'a str>> {
    let offered = all(envelope, &["DeploymentOptionSection", "Configuration"]);
    let Some(wanted) = wanted else {
        let default = offered.iter().find(|node| is_true(attribute(**node, "default")));
        return Ok(default.or(offered.first()).copied().map(id_of));
    };
    let ids = offered.into_iter().map(id_of);
    match ids.clone().find(|id| *id == wanted) {
        Some(id) => Ok(Some(id)),
        None => refuse!(
            "--configuration is {}, but the descriptor has: {}",
            quoted(wanted),
            listed(ids)
        ),
    }
}

/// The producer's own name for the guest decides, because CIM's list lacks newer systems.
fn check_not_windows(system: Node<'_, '_>) -> Result<()> {
    let Some(section) = children(system, "OperatingSystemSection").next() else {
        return Ok(());
    };
    let own = attribute(section, "osType").filter(|name| !name.is_empty());
    let own = own.map(str::to_owned).or_else(|| text_at(section, &["OSType"]));
    let description = text_at(section, &["Description"]).unwrap_or_default();
    let is_windows = |name: &str| {
        name.to_lowercase()
            .trim_start_matches("microsoft ")
            .starts_with("win")
    };
    let has_windows_id = id_of(section)
        .parse()
        .is_ok_and(|id| WINDOWS_IDS.iter().any(|ids| ids.contains(&id)));
    if !own
        .as_deref()
        .map_or_else(|| has_windows_id || is_windows(&description), is_windows)
    {
        return Ok(());
    }
    refuse!(
        "VM {} has a Windows guest, and only Linux guests are supported; if it does run Linux, correct its OperatingSystemSection",
        quoted(&name_of(system))
    )
}

fn note_ignored(system: Node<'_, '_>, files: &Files<'_, '_>, machine: &mut Machine) {
    let used = machine
        .disks
        .iter()
        .flat_map(|disk| &disk.file)
        .chain(&machine.cd);
    let used: Vec<&str> = used.map(|file| file.href.as_str()).collect();
    for href in files.other_files() {
        if !used.contains(&href) {
            machine.ignored.push(format!("file {}", quoted(href)));
        }
    }
    let properties = all(system, &["ProductSection", "Property"]);
    if !properties.is_empty() {
        let keys = listed(
            properties
                .into_iter()
                .filter_map(|property| attribute(property, "key")),
        );
        machine.ignored.push(format!("properties for the guest: {keys}"));
    }
    if system
        .ancestors()
        .any(|owner| children(owner, "EulaSection").next().is_some())
    {
        machine
            .ignored
            .push("licence agreement; read it in the descriptor".to_owned());
    }
}
