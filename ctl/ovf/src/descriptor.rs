//! The descriptor: chooses a VM and a deployment configuration, and reads that VM.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use roxmltree::Node;

use crate::error::{Result, listed, quoted, refuse};
use crate::files::{Files, disk_id};
use crate::hardware;
use crate::machine::{Definition, Firmware, Machine};
use crate::xml::{self, all, attribute, children, is, is_setting, is_true, text_at};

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

/// The sections of a VM that are read, or that only describe it.
const KNOWN_SECTIONS: [&str; 5] = [
    "AnnotationSection",
    "BootOrderSection",
    "EulaSection",
    "OperatingSystemSection",
    "ProductSection",
];

/// The user's choice among the alternatives of a descriptor.
#[derive(Clone, Copy, Debug, Default)]
pub struct Choice<'a> {
    /// The id or name of the VM. Needed if there are several.
    pub vm: Option<&'a str>,
    /// The id of the deployment configuration; `None` for the default one.
    pub configuration: Option<&'a str>,
}

/// Like [`read_definition`], for only the hardware.
///
/// # Errors
/// [`crate::Error::Invalid`].
pub fn read_machine(descriptor: &[u8], choice: Choice<'_>) -> Result<Machine> {
    read_definition(descriptor, choice).map(|vm| vm.machine)
}

/// Reads one VM from the bytes of a descriptor.
///
/// # Errors
/// [`crate::Error::Invalid`].
pub fn read_definition(descriptor: &[u8], choice: Choice<'_>) -> Result<Definition> {
    let text = match drover_text::decode(descriptor) {
        Ok(text) => text,
        Err(error) => refuse!("the descriptor cannot be read: {error}, or name an OVA or OVF file"),
    };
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
    let mut files = Files::new(envelope, system, configuration)?;
    let machine = Machine {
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
    let mut vm = Definition {
        machine,
        is_firmware_marked: false,
        boot_order: Vec::new(),
        has_secure_boot: false,
        has_tpm: false,
        detached_disks: Vec::new(),
        hrefs: files.hrefs(),
    };
    hardware::read(system, &mut files, &mut vm)?;
    note_other_disks(envelope, &files, &mut vm);
    note_other_sections(system, &mut vm.machine);
    note_ignored(system, &files, &mut vm.machine);
    let mut seen = BTreeSet::new();
    vm.machine.ignored.retain(|line| seen.insert(line.clone()));
    Ok(vm)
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

/// Names each disk that the VM did not get. It counts as detached unless another `--vm` or `--configuration` imports it.
fn note_other_disks(envelope: Node<'_, '_>, files: &Files<'_, '_>, vm: &mut Definition) {
    let named = |name: &'static str| envelope.descendants().filter(move |node| is(*node, name));
    let has_alternatives = vm.machine.configuration.is_some() || named("VirtualSystem").count() > 1;
    let resources: Vec<String> = named("HostResource").map(xml::text).collect();
    let attached: BTreeSet<&str> = resources
        .iter()
        .filter_map(|resource| disk_id(resource))
        .collect();
    for (id, href) in files.other_disks() {
        let why = if has_alternatives && attached.contains(id) {
            "it belongs to another VM or configuration"
        } else {
            vm.detached_disks.extend(href.map(quoted));
            "it is not attached"
        };
        let name = quoted(href.unwrap_or(id));
        vm.machine.ignored.push(format!("disk {name}: {why}"));
    }
}

fn note_other_sections(system: Node<'_, '_>, machine: &mut Machine) {
    let hardware = children(system, "VirtualHardwareSection").next();
    for section in system.children().filter(|section| Some(*section) != hardware) {
        let name = section.tag_name().name();
        let is_known = KNOWN_SECTIONS.iter().any(|known| is(section, known));
        // Nutanix has sections that only group its keys.
        let has_only_keys = !is(section, "VirtualHardwareSection") && section.children().any(is_setting);
        if name.ends_with("Section") && !is_known && !has_only_keys {
            let name = attribute(section, "type").unwrap_or(name);
            machine.ignored.push(format!("section {}", quoted(name)));
        }
    }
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
