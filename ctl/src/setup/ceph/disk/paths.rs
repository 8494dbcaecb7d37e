//! Recognizes disks that this host reaches by several paths, such as a SAS disk with two cables.
//!
//! An OSD uses one path, which `activate.sh` chooses at each start. It does not run on a device of dm-multipath.

#[cfg(test)]
mod tests;

use std::fs;
use std::path::{Path, PathBuf};

use crate::failure::Result;
use crate::setup::ceph::holders::{attribute, entries, node};
use crate::setup::ceph::verdict::in_use;

/// Where NVMe namespaces, SCSI disks and loop devices name their storage. `activate.sh` has the same list.
/// Serial numbers do not serve, because all namespaces of an NVMe controller share one.
const ID_FILES: [&str; 3] = ["wwid", "device/wwid", "loop/backing_file"];

/// The other disks in the sysfs folder `block` that report the ID and size of `sys`. Cheap adapters give all disks one ID.
pub fn with_same_id(sys: &Path, block: &Path) -> Vec<PathBuf> {
    let Some(own) = identity(sys) else {
        return Vec::new();
    };
    entries(block)
        .into_iter()
        .filter_map(|entry| fs::canonicalize(entry).ok())
        // NVMe's own multipathing hides the paths behind one device.
        .filter(|other| other != sys && attribute(other, "hidden") != "1")
        .filter(|other| identity(other).as_ref() == Some(&own))
        .collect()
}

fn identity(sys: &Path) -> Option<(String, String)> {
    let id = ID_FILES
        .into_iter()
        .map(|name| attribute(sys, name))
        .find(|id| !id.is_empty())?;
    Some((id, attribute(sys, "size")))
}

/// The device of dm-multipath that has taken the disk `sys` as one of its paths.
pub fn multipath_above(sys: &Path) -> Option<PathBuf> {
    entries(&sys.join("holders"))
        .into_iter()
        .find(|holder| multipath_wwid(holder).is_some())
}

fn multipath_wwid(sys: &Path) -> Option<String> {
    attribute(sys, "dm/uuid")
        .strip_prefix("mpath-")
        .map(str::to_owned)
}

/// Refuses a device of dm-multipath, and each of its paths. `path` is the name for the message.
pub fn check_no_multipath(path: &str, sys: &Path) -> Result<()> {
    let map = multipath_above(sys).unwrap_or_else(|| sys.to_owned());
    let Some(wwid) = multipath_wwid(&map) else {
        return Ok(());
    };
    let name = attribute(&map, "dm/name");
    let single = entries(&map.join("slaves"))
        .into_iter()
        .min()
        .map_or_else(|| "DISK".to_owned(), |slave| node(&slave));
    Err(in_use(format!(
        "{path} belongs to the multipath device {name}, but an OSD uses a single path; if nothing else needs {name}, add the WWID {wwid} to the blacklist in /etc/multipath.conf, and run `multipath -f {name}`, `multipathd reconfigure`, `update-initramfs -u` and `ctl ceph join {single}`"
    )))
}
