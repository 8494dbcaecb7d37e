//! Reads the VMM's configuration, and opens the devices that it names.

use std::path::Path;
use std::sync::Arc;

use drover_backup_protocol::tracking::Tracking;
use drover_proto::{ApiError, Code, slots};
pub use drover_vmm_config::*;

use crate::block::cd::Cd;
use crate::block::disk::Disk;
use crate::block::fence::{Fence, FencingToken};
use crate::block::file::FileDisk;
use crate::block::nbd::{DiskOnExport, NbdDisk};
use crate::devices::device_manager::{DeviceSpec, DeviceSpecs, Nic};
use crate::devices::virtio::balloon::Target;
use crate::devices::virtio::blk;
use crate::devices::virtio::net;
use crate::devices::virtio::net::tap::{EarlyOpen, Tap};

/// Largest configuration file, bytes.
const CONFIG_BYTES_MAX: u64 = 64 << 10;

/// Reads and checks the file at `path`; relative paths in it are taken from its folder.
pub fn read(path: &Path) -> Result<Config, ApiError> {
    let fault = |what: String| {
        ApiError::new(Code::InvalidArgument, format!("{}: {what}", path.display())).field("config")
    };
    let bytes = std::fs::metadata(path)
        .map_err(|error| fault(error.to_string()))?
        .len();
    if bytes > CONFIG_BYTES_MAX {
        return Err(fault(format!(
            "{bytes} bytes are too many, at most {CONFIG_BYTES_MAX} are allowed"
        )));
    }
    let text = std::fs::read_to_string(path).map_err(|error| fault(error.to_string()))?;
    Config::parse(&text)?.resolve(path.parent().unwrap_or(Path::new(".")))
}

/// Number of queues of a disk: one for each possible vCPU, up to the device's limit.
pub fn disk_queues(config: &Config) -> usize {
    queues(config, blk::QUEUES_MAX)
}

/// Number of queue pairs of a NIC, likewise.
pub fn nic_pairs(config: &Config) -> usize {
    queues(config, net::PAIRS_MAX)
}

fn queues(config: &Config, most: usize) -> usize {
    usize::try_from(config.possible_vcpus())
        .unwrap_or(most)
        .clamp(1, most)
}

/// Opens a disk's file and its fencing token, for a run of this epoch; or connects to its server.
pub fn open_disk(disk: &DiskConfig, epoch: u64) -> Result<Disk, ApiError> {
    let (path, read_only, serial) = (&disk.path, disk.read_only, &disk.serial);
    let token = |fence: &FenceConfig| FencingToken {
        writers: fence.writers,
        epoch,
    };
    if let Some(export) = disk.export()? {
        let disk_on_export = DiskOnExport {
            bytes: disk.size_bytes,
            read_only,
            token: disk.fence.as_ref().map(token),
        };
        return Ok(Disk::on_nbd(
            NbdDisk::open(export, disk_on_export)?,
            path,
            read_only,
            serial,
        ));
    }
    let record = |fence: &FenceConfig| Some(Fence::open(fence.path.as_ref()?, token(fence)));
    let fence = disk.fence.as_ref().and_then(record).transpose()?;
    let file = FileDisk::open(disk.mirror_path.as_ref().unwrap_or(path), read_only, fence)?;
    Disk::on_file(file, path, read_only, serial)
}

/// Opens the disks into which the source of a migration mirrors, with their slots. They are writable even if the guest's are not.
pub fn open_mirror_targets(config: &Config) -> Result<Vec<(u32, Arc<Disk>)>, ApiError> {
    let open = |disk: &DiskConfig| {
        let (slot, path) = disk.slot.zip(disk.mirror_path.clone())?;
        let target = DiskConfig {
            path,
            mirror_path: None,
            read_only: false,
            // Below the token of every guest.
            fence: Some(FenceConfig {
                path: None,
                writers: 0,
            }),
            ..disk.clone()
        };
        Some(open_disk(&target, config.epoch).map(|disk| (slot, Arc::new(disk))))
    };
    config.disks.iter().filter_map(open).collect()
}

/// Why a disk begins without the changed blocks of its backups, unless a migration's source or a record has better news.
fn why_untracked(config: &Config, disk: &DiskConfig) -> Option<&'static str> {
    if config.incoming.is_some() {
        Some("the VM has run in an older VMM, which does not track changes")
    } else if config.restore.is_some() {
        Some("the VM was restored from a snapshot")
    } else if disk
        .export()
        .is_ok_and(|export| export.is_some_and(|export| !export.is_served()))
    {
        Some("a disk on an external NBD export is tracked only while its VM runs")
    } else if disk.read_only {
        Some("a read-only disk is not tracked across a start of its VM")
    } else {
        None
    }
}

/// Creates the specifications of the devices: opens the disks' files, and looks up the taps.
pub fn open_devices(config: &Config) -> Result<DeviceSpecs, ApiError> {
    let early = match &config.incoming {
        None => EarlyOpen::No,
        Some(incoming) if incoming.local => EarlyOpen::IfFree,
        Some(_) => EarlyOpen::Yes,
    };
    let plain = |device: DeviceConfig, spec| (!device.is_absent()).then(|| (device.slot(), spec));
    let mut specs: Vec<(Option<u32>, DeviceSpec)> = Vec::new();
    specs.extend(plain(config.rng, DeviceSpec::Rng));
    for disk in &config.disks {
        let opened = open_disk(disk, config.epoch)?;
        if let Some(reason) = why_untracked(config, disk) {
            opened.tracked().install(Tracking::lost(reason));
        }
        let spec = match disk.uefi_variables {
            true => DeviceSpec::Variables(opened),
            false => DeviceSpec::Disk(opened, disk_queues(config)),
        };
        specs.push((disk.slot, spec));
    }
    for nic in &config.nics {
        let tap = Tap::find(&nic.tap, early, nic_pairs(config))?;
        let (mac, mtu) = (nic.address()?, nic.mtu);
        specs.push((nic.slot, DeviceSpec::Nic(Nic { tap, mac, mtu })));
    }
    if let Some(balloon) = &config.balloon {
        let target_mib = balloon.target_mib.unwrap_or(config.memory_mib);
        let target = Target {
            pages: balloon_pages(config.memory_mib, target_mib)?,
            revision: balloon.revision,
        };
        let spec = DeviceSpec::Balloon(target, config.memory_mib * PAGES_A_MIB);
        specs.push((balloon.slot, spec));
    }
    // A VM that is received or restored has the device model of its saved state, which also removes a device it never had.
    let boots = config.incoming.is_none() && config.restore.is_none();
    if config.guest_agent && (!boots || config.offered_device_model() >= DEVICE_MODEL_GUESTS) {
        let has_console = !config.console.is_absent();
        let slot = if has_console {
            config.console.slot()
        } else {
            Some(slots::CONSOLE)
        };
        specs.push((slot, DeviceSpec::Multiport { has_console }));
    } else {
        specs.extend(plain(config.console, DeviceSpec::Console));
    }
    specs.extend(plain(config.vsock, DeviceSpec::Vsock));
    if let Some(drive) = &config.cd_drive {
        let cd = drive.path.as_deref().map(Cd::open).transpose()?;
        specs.push((Some(slots::CD_DRIVE), DeviceSpec::CdDrive(cd, drive.revision)));
    }
    if config.firmware.is_some() {
        specs.push((Some(slots::TABLET), DeviceSpec::Tablet));
    }
    let number = |slot| usize::try_from(slot).expect("a checked slot");
    let specs = specs.into_iter();
    Ok(specs.map(|(slot, spec)| (slot.map(number), spec)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(change: impl FnOnce(&mut serde_json::Value)) -> Config {
        let mut value = serde_json::json!({
            "cluster_id": "dev-1", "host": "host1", "vm": "vm1", "epoch": 1, "vcpus": 2, "memory_mib": 64,
            "kernel": "k", "cmdline": "", "cpu_profile": "baseline", "socket": "vmm.sock",
            "tls": {"ca": "ca.pem", "cert": "h.pem", "key": "h.key"},
        });
        change(&mut value);
        Config::parse(&value.to_string()).unwrap()
    }

    #[test]
    fn paths_are_taken_from_the_files_folder() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.json");
        std::fs::write(&path, config(|_| {}).to_json().unwrap()).unwrap();
        assert_eq!(read(&path).unwrap().socket, dir.path().join("vmm.sock"));
        std::fs::write(&path, " ".repeat(65 << 10)).unwrap();
        assert_eq!(read(&path).unwrap_err().field, "config");
    }

    #[test]
    fn devices_have_a_queue_for_each_vcpu_up_to_their_limit() {
        for (vcpus, queues) in [(1, 1), (2, 2), (32, 4)] {
            let config = config(|v| v["vcpus"] = vcpus.into());
            assert_eq!((disk_queues(&config), nic_pairs(&config)), (queues, queues));
        }
    }

    #[test]
    fn a_disk_or_tap_that_does_not_exist_is_refused() {
        let missing = serde_json::json!([{"path": "/nowhere/a.raw"}]);
        let disk = open_devices(&config(|v| v["disks"] = missing));
        assert_eq!(disk.unwrap_err().code, Code::DiskUnusable);
        let missing = serde_json::json!([{"tap": "vm1-0", "mac": "52:54:00:ab:cd:01"}]);
        let nic = open_devices(&config(|v| v["nics"] = missing));
        assert_eq!(nic.unwrap_err().code, Code::NicUnusable);
    }

    #[test]
    fn a_balloon_begins_with_what_its_guest_is_not_to_have() {
        let specs = open_devices(&config(|v| v["balloon"] = serde_json::json!({"target_mib": 16}))).unwrap();
        let [(None, DeviceSpec::Balloon(target, pages))] = specs.as_slice() else {
            panic!("{specs:?}");
        };
        assert_eq!((target.pages, *pages), (48 * 256, 64 * 256));
        let specs = open_devices(&config(|v| v["balloon"] = serde_json::json!({"slot": 31}))).unwrap();
        assert!(
            matches!(&specs[0], (Some(31), DeviceSpec::Balloon(target, _)) if *target == Target::default())
        );
    }

    #[test]
    fn the_agents_port_needs_device_model_12() {
        let specs = |device_model: u32| {
            let config =
                config(|v| (v["guest_agent"], v["device_model"]) = (true.into(), device_model.into()));
            open_devices(&config).unwrap()
        };
        assert!(specs(11).is_empty());
        assert!(matches!(
            specs(12).as_slice(),
            [(Some(29), DeviceSpec::Multiport { has_console: false })]
        ));
    }

    #[test]
    fn devices_are_in_the_order_in_which_slots_are_counted() {
        let specs = open_devices(&config(|v| {
            (v["rng"], v["console"]) = (true.into(), true.into());
            (v["balloon"], v["vsock"]) = (serde_json::json!({}), serde_json::json!({"slot": 28}));
        }));
        assert!(matches!(
            specs.unwrap().as_slice(),
            [
                (None, DeviceSpec::Rng),
                (None, DeviceSpec::Balloon(..)),
                (None, DeviceSpec::Console),
                (Some(28), DeviceSpec::Vsock)
            ]
        ));
    }
}
