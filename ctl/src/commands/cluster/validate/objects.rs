//! The temporary objects: their names, their specifications, and how to tell them from a user's objects.
//!
//! The names of VMs and the volume are the same in each run. Hosts keep a VM's last logs and a volume's fencing token
//! by name, so these do not pile up.

use drover_proto::v1;

use super::Run;
use crate::client::request_id;
use crate::failure::Result;

/// The VM that runs the probe guest.
pub const VM: &str = "drover-validate";
/// A VM that tries to get the probe's volume, and never runs.
pub const SECOND_VM: &str = "drover-validate-second";
/// A VM for questions to placement and for log entries that change nothing. It never runs.
pub const IDLE_VM: &str = "drover-validate-idle";
/// The probe's volume.
pub const VOLUME: &str = drover_proto::VALIDATION_VOLUME;
/// It holds the guest's journal. Volumes have no labels, so the unusual size also marks it as temporary.
const VOLUME_BYTES: u64 = 3 << 20;

const IMAGE_PREFIX: &str = "drover-validate-";
/// Random hexadecimal digits after the prefix.
const IMAGE_DIGITS: usize = 16;

/// A light load, so that migrations converge on any link. The slow timer lets the guest wait 100 s for its disk.
const PARAMETERS: &str = "cpus=1 hot=1M rate=200 hz=100";
/// Memory for the guest's image and drivers, in MiB.
const RESERVED_MIB: u64 = 8;
/// The guest records 8 bytes for each page of 4 KiB that it checks.
const RECORD_DIVISOR: u64 = 512;
/// Maximum memory of a VM with the volume, in MiB. Each pool must have room for its snapshot.
const MEMORY_WITH_DISK_MIB_MAX: u64 = 8192;

pub fn new_image_name() -> Result<String> {
    Ok(format!("{IMAGE_PREFIX}{}", &request_id()?[..IMAGE_DIGITS]))
}

/// Whether any run has imported this image.
pub fn is_temporary_image(name: &str) -> bool {
    name.strip_prefix(IMAGE_PREFIX).is_some_and(|digits| {
        digits.len() == IMAGE_DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

/// Whether any run has created the VM or snapshot with this specification.
pub fn is_temporary(spec: Option<&v1::VmSpec>) -> bool {
    spec.is_some_and(|spec| is_temporary_image(&spec.kernel))
}

pub fn is_temporary_volume(volume: &v1::Volume) -> bool {
    volume.name == VOLUME && volume.size_bytes == VOLUME_BYTES && volume.image.is_empty()
}

pub fn volume(pool: &str) -> v1::Volume {
    v1::Volume {
        name: VOLUME.to_owned(),
        pool: pool.to_owned(),
        size_bytes: VOLUME_BYTES,
        ..v1::Volume::default()
    }
}

/// The memory that the guest fills with random data and checks, in MiB.
pub fn checked_mib(memory_mib: u64) -> u64 {
    memory_mib - RESERVED_MIB - memory_mib.div_ceil(RECORD_DIVISOR)
}

/// Whether a VM has the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    Without,
    With,
}

/// A VM of the probe guest. It is not restarted, and other VMs that wait for a host come first.
pub fn vm(run: &Run, name: &str, disk: Disk) -> v1::VmSpec {
    let memory_mib = match disk {
        Disk::Without => run.memory_mib,
        Disk::With => run.memory_mib.min(MEMORY_WITH_DISK_MIB_MAX),
    };
    let mut spec = v1::VmSpec {
        name: name.to_owned(),
        vcpus: 1,
        memory_mib,
        kernel: run.image.clone(),
        cmdline: format!("own={}M {PARAMETERS}", checked_mib(memory_mib)),
        restart: v1::RestartPolicy::Never.into(),
        priority: v1::VmPriority::Low.into(),
        ..v1::VmSpec::default()
    };
    if disk == Disk::With {
        spec.cmdline.push_str(" disk=journal");
        spec.disks.push(v1::VmDisk {
            volume: VOLUME.to_owned(),
            ..v1::VmDisk::default()
        });
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guest_fills_nearly_all_memory_and_has_room_for_its_record() {
        for memory_mib in crate::commands::cluster::validate::MEMORY_MIB {
            let checked = checked_mib(memory_mib) << 20;
            let record = checked / drover_probe::PAGE_SIZE * 8;
            let rest = (memory_mib << 20) - checked - record;
            assert!((8 << 20..10 << 20).contains(&rest), "{memory_mib} MiB");
        }
    }

    #[test]
    fn objects_of_users_are_not_temporary() {
        assert!(is_temporary_image(&new_image_name().unwrap()));
        for name in ["probe", "drover-validate-", "drover-validate-my-own-kernel-10"] {
            assert!(!is_temporary_image(name), "{name}");
        }
        assert!(is_temporary_volume(&volume("default")));
        assert!(!is_temporary_volume(&v1::Volume {
            size_bytes: 1 << 30,
            ..volume("default")
        }));
    }
}
