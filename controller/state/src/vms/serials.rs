//! Serial numbers by which a guest tells its disks apart (`/dev/disk/by-id`).
//!
//! By default a disk's serial number is its volume's name, truncated to fit. If it collides with another disk of the
//! VM, the disk gets a different serial number, stored in its specification so that hosts of any version use it.

use std::iter;

use drover_proto::v1::{VmDisk, VmSpec};

use crate::fields::non_empty_or;
use crate::limits::SERIAL_BYTES_MAX;

/// The feature level from which colliding default serial numbers are made unique.
const DISTINCT_SERIALS: u32 = 1;

/// The name truncated to at most `bytes` bytes. Volume names are ASCII.
fn start(name: &str, bytes: usize) -> &str {
    name.get(..bytes).unwrap_or(name)
}

/// The serial number that the guest sees.
pub(crate) fn serial_of(disk: &VmDisk) -> &str {
    non_empty_or(&disk.serial, start(&disk.volume, SERIAL_BYTES_MAX))
}

/// Makes the serial number of each disk from index `first` on differ from all earlier ones, unless the user chose it.
pub(crate) fn make_distinct(feature_level: u32, spec: &mut VmSpec, first: usize) {
    if feature_level < DISTINCT_SERIALS {
        return;
    }
    for index in first..spec.disks.len() {
        let (before, disk) = spec.disks.split_at_mut(index);
        let disk = &mut disk[0];
        let is_free = |serial: &str| before.iter().all(|other| serial_of(other) != serial);
        if !disk.serial.is_empty() || is_free(serial_of(disk)) {
            continue;
        }
        let end = &disk.volume[disk.volume.len().saturating_sub(SERIAL_BYTES_MAX)..];
        let numbered = (2..).map(|number: u32| {
            let number = format!("-{number}");
            format!("{}{number}", start(&disk.volume, SERIAL_BYTES_MAX - number.len()))
        });
        let free = iter::once(end.to_owned())
            .chain(numbered)
            .find(|serial| is_free(serial));
        disk.serial = free.unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(disks: &[(&str, &str)]) -> VmSpec {
        let disk = |&(volume, serial): &(&str, &str)| VmDisk {
            volume: volume.to_owned(),
            serial: serial.to_owned(),
            ..VmDisk::default()
        };
        VmSpec {
            disks: disks.iter().map(disk).collect(),
            ..VmSpec::default()
        }
    }

    fn serials(feature_level: u32, disks: &[(&str, &str)]) -> Vec<String> {
        let mut spec = spec(disks);
        make_distinct(feature_level, &mut spec, 0);
        spec.disks.iter().map(|disk| serial_of(disk).to_owned()).collect()
    }

    #[test]
    fn volumes_with_common_name_prefix_get_distinct_serials() {
        let disks = [
            ("customer-database-1-data", ""),
            ("customer-database-1-logs", ""),
            ("short", ""),
        ];
        let expected = ["customer-database-1-", "omer-database-1-logs", "short"];
        assert_eq!(serials(1, &disks), expected);
        assert_eq!(
            serials(0, &disks),
            ["customer-database-1-", "customer-database-1-", "short"]
        );
    }

    #[test]
    fn explicit_serial_is_kept_and_default_serials_avoid_it() {
        let long = "a-volume-with-a-long-name";
        let disks = [(long, "short"), ("short", ""), ("other", "short")];
        assert_eq!(serials(1, &disks), ["short", "short-2", "short"]);
    }
}
