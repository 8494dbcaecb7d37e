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
pub fn checked_mib(run: &Run) -> u64 {
    run.memory_mib * 3 / 4
}

/// Whether a VM has the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    Without,
    With,
}

/// A VM of the probe guest. It is not restarted, and other VMs that wait for a host come first.
pub fn vm(run: &Run, name: &str, disk: Disk) -> v1::VmSpec {
    let mut spec = v1::VmSpec {
        name: name.to_owned(),
        vcpus: 1,
        memory_mib: run.memory_mib,
        kernel: run.image.clone(),
        cmdline: format!("own={}M {PARAMETERS}", checked_mib(run)),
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
