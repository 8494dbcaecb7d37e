//! The files and disks of a descriptor, and the rule that keeps their paths inside the package.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;
use roxmltree::Node;

use crate::error::{Result, quoted, refuse};
use crate::machine::{Disk, FileRef};
use crate::units;
use crate::xml::{all, applies, attribute, children};

/// The path without `.` and empty components; `None` if it is empty or could lead out of the package.
pub(crate) fn inner_path(path: &str) -> Option<String> {
    let parts: Vec<&str> = path.split('/').filter(|part| !["", "."].contains(part)).collect();
    let leaves = path.starts_with('/') || path.contains(['\\', '\0']) || parts.contains(&"..");
    (!leaves && !parts.is_empty()).then(|| parts.join("/"))
}

/// The paths that a reference can mean: VirtualBox writes names as they are, VMware encodes them as in a URL.
pub(crate) fn paths_of(href: &str) -> Result<[String; 2]> {
    let decoded = percent_decode_str(href).decode_utf8_lossy();
    let has_scheme = href.contains(":/") || href.starts_with("file:");
    match (inner_path(href), inner_path(&decoded)) {
        (Some(literal), Some(decoded)) if !has_scheme => Ok([literal, decoded]),
        _ => refuse!(
            "the descriptor refers to {}, which is not in its package; put the file beside the descriptor and set ovf:href to its name",
            quoted(href)
        ),
    }
}

/// What a `HostResource` can refer to.
pub(crate) struct Files<'a, 'i> {
    files: BTreeMap<&'a str, Node<'a, 'i>>,
    disks: BTreeMap<&'a str, Node<'a, 'i>>,
    /// The values of the VM's properties, by key.
    properties: BTreeMap<String, &'a str>,
}

impl<'a, 'i> Files<'a, 'i> {
    /// Refuses a descriptor with any reference that leaves the package.
    pub(crate) fn new(
        envelope: Node<'a, 'i>,
        system: Node<'a, 'i>,
        configuration: Option<&str>,
    ) -> Result<Self> {
        let by_id = |nodes: Vec<Node<'a, 'i>>, id| {
            let with_id = |node| (attribute(node, id).unwrap_or_default(), node);
            nodes.into_iter().map(with_id).collect()
        };
        let files = all(envelope, &["References", "File"]);
        for file in &files {
            paths_of(href(*file))?;
        }
        Ok(Self {
            files: by_id(files, "id"),
            disks: by_id(all(envelope, &["DiskSection", "Disk"]), "diskId"),
            properties: properties(system, configuration),
        })
    }

    /// The disk or file that a text such as `ovf:/disk/ID` refers to; `None` for anything else, such as a host's device.
    pub(crate) fn resolve(&self, resource: &str) -> Result<Option<Disk>> {
        let path = resource.trim_start_matches("ovf:").trim_start_matches('/');
        match path.split_once('/') {
            Some(("disk", id)) => self.disk(id).map(Some),
            Some(("file", id)) => Ok(Some(Disk {
                capacity_bytes: 0,
                file: Some(self.file(id)?),
            })),
            _ => Ok(None),
        }
    }

    /// The paths of the files that are no disk of any VM or configuration.
    pub(crate) fn other_files(&self) -> Vec<&'a str> {
        let mut files = self.files.clone();
        for disk in self.disks.values() {
            files.remove(attribute(*disk, "fileRef").unwrap_or_default());
        }
        files.into_values().map(href).collect()
    }

    fn disk(&self, id: &str) -> Result<Disk> {
        let shown = quoted(id);
        let Some(&disk) = self.disks.get(id) else {
            refuse!("the descriptor uses the disk {shown}, but does not define it; export the VM again");
        };
        let value = |name| attribute(disk, name).filter(|value| !value.is_empty());
        if value("parentRef").is_some() {
            refuse!("disk {shown} has only the changes to another disk; export the VM again as a full copy");
        }
        let what = format!("the capacity of disk {shown}");
        let capacity = value("capacity").unwrap_or("0");
        let key = capacity
            .strip_prefix("${")
            .and_then(|rest| rest.strip_suffix('}'));
        let capacity = key.and_then(|key| self.properties.get(key)).unwrap_or(&capacity);
        let capacity_bytes = units::bytes(
            &what,
            capacity,
            value("capacityAllocationUnits").unwrap_or("byte"),
        )?;
        let file = value("fileRef").map(|id| self.file(id)).transpose()?;
        if capacity_bytes == 0 && file.is_none() {
            refuse!("disk {shown} has neither a file nor a capacity; set ovf:capacity");
        }
        Ok(Disk { capacity_bytes, file })
    }

    fn file(&self, id: &str) -> Result<FileRef> {
        let Some(&file) = self.files.get(id) else {
            let id = quoted(id);
            refuse!("the descriptor uses the file {id}, but does not define it; export the VM again");
        };
        let shown = quoted(href(file));
        if attribute(file, "chunkSize").is_some() {
            refuse!("file {shown} is split into chunks; convert the package by ovftool without --chunkSize");
        }
        let is_gzip = match attribute(file, "compression").unwrap_or_default() {
            "" | "identity" => false,
            "gzip" => true,
            other => refuse!(
                "the compression of file {shown} is {}, expected gzip",
                quoted(other)
            ),
        };
        Ok(FileRef {
            href: href(file).to_owned(),
            // Some producers write -1 if they do not know it.
            size_bytes: attribute(file, "size").and_then(|size| size.parse().ok()),
            is_gzip,
        })
    }
}

fn href<'a>(file: Node<'a, '_>) -> &'a str {
    attribute(file, "href").unwrap_or_default()
}

/// The default values of the properties of a VM and of the collections around it (DSP0243, 9.5).
fn properties<'a>(system: Node<'a, '_>, configuration: Option<&str>) -> BTreeMap<String, &'a str> {
    /// Longest prefix or suffix of a key, which all properties of a section repeat.
    const AFFIX_BYTES_MAX: usize = 256;
    let mut values = BTreeMap::new();
    for section in system
        .ancestors()
        .flat_map(|owner| children(owner, "ProductSection"))
    {
        let affix =
            |name| attribute(section, name).filter(|text| (1..=AFFIX_BYTES_MAX).contains(&text.len()));
        let (class, instance) = (affix("class"), affix("instance"));
        for property in children(section, "Property").filter(|property| applies(*property, configuration)) {
            let parts = [class, attribute(property, "key"), instance];
            let key = parts.into_iter().flatten().collect::<Vec<_>>().join(".");
            let specific = children(property, "Value").find(|value| applies(*value, configuration));
            let value = attribute(specific.unwrap_or(property), "value");
            values.entry(key).or_insert(value.unwrap_or_default());
        }
    }
    values
}
