//! Each device model offers what its release offered, and model 12 serves the larger requests that it allows.

use std::os::unix::fs::FileExt;
use std::sync::Arc;

use drover_vmm::block::disk::Disk;
use drover_vmm::devices::pci::PciDevice;
use drover_vmm::devices::virtio::Device;
use drover_vmm::devices::virtio::blk::Blk;
use drover_vmm::devices::virtio::queue::{Buffer, Chain};
use drover_vmm_config::{DEVICE_MODEL, DEVICE_MODEL_FIRST};

use super::probing::{
    BUFFERS, COMMON, DEVICE, Driver, IN, OUT, all_devices, cd_drive, disk, image, is_image,
};
use crate::driver::{DATA, Rig};
use crate::nic::Nic;

const MIB: u32 = 1 << 20;
/// `VERSION_1`, `EVENT_IDX` and `INDIRECT_DESC`.
const TRANSPORT_FEATURES: u64 = 0x1_3000_0000;

/// A guest reads these values once, and relies on them after a migration to another release.
#[test]
fn each_device_model_keeps_its_released_features_queues_and_registers() {
    let mut items = Vec::new();
    for device_model in DEVICE_MODEL_FIRST..=DEVICE_MODEL {
        for rig in all_devices() {
            let mut driver = Driver::probe_model(rig, device_model);
            let name = format!("model {device_model}, device {:04x}", driver.pci(0) >> 16);
            let mut add = |what: &str, value: String| items.push(format!("{name}, {what}: {value}"));
            let pci: Vec<u32> = (0..64).map(|word| driver.pci(4 * word)).collect();
            add("PCI configuration", format!("{pci:x?}"));
            add("features", format!("{:x}", driver.negotiate(u64::MAX)));
            let config: Vec<u32> = (0..16).map(|word| driver.get(DEVICE, 4 * word, 4)).collect();
            add("configuration", format!("{config:x?}"));
            let sizes = (0..driver.get(COMMON, 18, 2)).map(|queue| {
                driver.set(COMMON, 22, 2, queue);
                driver.get(COMMON, 24, 2)
            });
            add("queues", format!("{:?}", Vec::from_iter(sizes)));
        }
    }
    drover_interfaces::assert_nothing_removed("devices", items);
}

#[test]
fn earlier_models_have_their_features_one_region_and_no_pin() {
    // In the order of `all_devices`.
    let features = [0x6246, 0x23_99ab, 0, 0x24, 0, 0, 0, 0];
    for device_model in [10, 11] {
        for (rig, features) in all_devices().into_iter().zip(features) {
            let mut driver = Driver::probe_model(rig, device_model);
            assert_eq!(driver.start_with_pin(u64::MAX, 1), TRANSPORT_FEATURES | features);
            driver.rig.device.config_changed();
            assert_eq!((driver.pci(0x3c), driver.is_pin_asserted()), (0, false));
            assert_eq!([0x44, 0x48].map(|at| driver.pci(at)), [0x4000, 0x5000], "MSI-X");
            for at in [0x10, 0x14] {
                driver.rig.device.config_write(at, &[0xff; 4]);
            }
            assert_eq!(
                [0x10, 0x14].map(|at| driver.pci(at)),
                [0xffff_8000, 0],
                "the regions' sizes"
            );
        }
    }
}

#[test]
fn earlier_models_have_their_limits_and_commands() {
    let mut disk = Driver::probe_model(disk(), 10);
    disk.start(u64::MAX, 1);
    assert_eq!([8, 12].map(|at| disk.get(DEVICE, at, 4)), [128 << 10, 126]);
    assert_eq!(disk.disk_request(OUT, 0, &[(BUFFERS, MIB, false); 16]), 1);

    let mut cd = Driver::probe_model(cd_drive(), 11);
    cd.start(u64::MAX, 3);
    let config: Vec<u32> = (0..9).map(|word| cd.get(DEVICE, 4 * word, 4)).collect();
    assert_eq!(config, [1, 126, 2048, 16, 16, 96, 32, 0, 0]);
    assert_eq!(cd.scsi_request([1, 0, 0x40, 1], &[0; 6], &[]), [3, 0, 0]);

    let mut nic = Driver::probe_model(Nic::new().rig, 10);
    nic.start(u64::MAX, 3);
    assert!(!nic.command(2, &[&[0, 0], &[1]]), "promiscuous mode");
}

#[test]
fn a_nic_has_larger_rings_from_model_12_on_also_after_a_move() {
    for (device_model, entries) in [(10, 256), (11, 256), (12, 1024)] {
        let [source, target] = [2, 4].map(|pairs| Nic::of(pairs).rig);
        source.device.set_device_model(device_model);
        target.device.set_device_model(device_model);
        target.device.restore(&source.device.save()).unwrap();
        for rig in [source, target] {
            rig.set(20, &[0]);
            let sizes = [0, 1, 2, 3, 4].map(|queue| rig.size(queue));
            assert_eq!(sizes, [entries, entries, entries, entries, 64]);
        }
    }
}

#[test]
fn a_state_fits_only_a_device_of_its_model() {
    for (saved_model, other_model) in [(10, 12), (12, 10)] {
        for (source, target) in all_devices().into_iter().zip(all_devices()) {
            let mut source = Driver::probe_model(source, saved_model);
            source.start(u64::MAX, 1);
            target.device.set_device_model(other_model);
            assert!(target.device.restore(&source.rig.device.save()).is_err());
            target.device.set_device_model(saved_model);
            let mut target = source.moved_to(target);
            assert_eq!(
                target.negotiate(u64::MAX),
                source.negotiate(u64::MAX),
                "after a reset"
            );
        }
    }
}

#[test]
fn a_request_of_many_large_buffers_is_served_completely_or_refused_as_a_whole() {
    let mut driver = Driver::probe(disk());
    driver.start(u64::MAX, 1);
    let (first, second) = (BUFFERS, BUFFERS + u64::from(MIB));
    assert_eq!(driver.disk_request(IN, 0, &[(first, MIB, true)]), 0);
    // The request is split within its 16th buffer. Its last buffer differs from the others.
    let mut written = [(first, MIB, false); 17];
    written[16].0 = second;
    driver.rig.write(second, &vec![9; MIB as usize]);
    assert_eq!(driver.disk_request(OUT, 2048, &written), 0);
    let mut read = [(BUFFERS + u64::from(2 * MIB), MIB, true); 17];
    read[15].0 += u64::from(MIB);
    read[16].0 += u64::from(2 * MIB);
    assert_eq!(driver.disk_request(IN, 2048, &read), 0);
    assert!(is_image(&driver.gather(&read[15..16])));
    assert!(driver.gather(&read[16..]).iter().all(|&byte| byte == 9));

    let near_end = (128 - 16) * 2048;
    assert_eq!(driver.disk_request(OUT, near_end, &written), 1);
    assert_eq!(driver.disk_request(IN, near_end, &read[..1]), 0);
    assert!(driver.gather(&read[..1]).iter().all(|&byte| byte == 0));
    assert_eq!(
        driver.disk_request(OUT, 0, &[(first, MIB, false); 127]),
        1,
        "more than was offered"
    );
}

#[test]
fn a_pause_waits_for_only_one_part_of_a_long_write() {
    let (_folder, path) = image();
    let blk = Arc::new(Blk::new(Arc::new(Disk::open(&path, false, "vol-1").unwrap()), 1));
    let rig = Rig::new(blk.clone());
    rig.write(DATA, &OUT.to_le_bytes());
    rig.write(BUFFERS, &vec![9; MIB as usize]);
    let mut readable = vec![
        Buffer {
            gpa: BUFFERS,
            len: MIB
        };
        18
    ];
    readable[0] = Buffer { gpa: DATA, len: 16 };
    let writable = vec![Buffer {
        gpa: DATA + 16,
        len: 1,
    }];
    let chain = Chain {
        heads: vec![(0, 1)],
        readable,
        writable,
    };
    let permit = rig.gate.begin().unwrap();
    rig.gate.close(true);
    assert_eq!(
        blk.serve(0, &chain, rig.memory.mapped(), rig.offered(), &permit),
        Ok(0)
    );
    assert!(permit.take_postponed());
    let mut around_the_end = [0xee; 2];
    std::fs::File::open(&path)
        .unwrap()
        .read_exact_at(&mut around_the_end, 126 * (128 << 10) - 1)
        .unwrap();
    assert_eq!(around_the_end, [9, 0]);
}
