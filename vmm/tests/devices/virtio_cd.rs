//! The CD-ROM drive and the tablet, with a driver.

use std::path::Path;
use std::sync::Arc;

use drover_vmm::block::cd::Cd;
use drover_vmm::devices::pci::PciDevice;
use drover_vmm::devices::saved::SavedDevice;
use drover_vmm::devices::virtio::Device;
use drover_vmm::devices::virtio::cd::CdDrive;
use drover_vmm::devices::virtio::tablet::Tablet;

use crate::driver::{DATA, Rig, Ring};

/// Reads block 1.
const READ: [u8; 10] = [0x28, 0, 0, 0, 0, 1, 0, 0, 1, 0];
const RESPONSE_BYTES: u32 = 108;

/// A CD of two blocks of `byte`.
fn cd(folder: &Path, name: &str, byte: u8) -> Option<Cd> {
    std::fs::write(folder.join(name), [byte; 4096]).unwrap();
    Some(Cd::open(&folder.join(name)).unwrap())
}

struct Driven {
    drive: Arc<CdDrive>,
    rig: Rig,
    requests: Ring,
}

impl Driven {
    fn new(cd: Option<Cd>) -> Self {
        let drive = Arc::new(CdDrive::new(cd, 1));
        let (mut rig, mut requests) = (Rig::new(drive.clone()), Ring::new(2));
        rig.start();
        requests.set_up(&rig);
        Self { drive, rig, requests }
    }

    /// Returns the adapter's response, the sense key and code, and the first byte of the data.
    fn read(&mut self, target: u8, room: u32) -> [u8; 4] {
        let (response, data) = (DATA + 0x1000, DATA + 0x2000);
        self.rig
            .write(DATA, &[&[1, target, 0x40, 0][..], &[0; 15], &READ].concat());
        self.rig.write(data, &[0]);
        let parts = [
            (DATA, 51, false),
            (response, RESPONSE_BYTES, true),
            (data, room, true),
        ];
        self.requests.submit(&self.rig, 0, &parts);
        assert_eq!((self.rig.run(), self.requests.used(&self.rig).len()), (1, 1));
        let response = self.rig.read(response, RESPONSE_BYTES as usize);
        [
            response[11],
            response[14],
            response[24],
            self.rig.read(data, 1)[0],
        ]
    }

    /// Moves the drive's state to one with this CD.
    fn moved(&self, cd: Option<Cd>) -> Self {
        let target = Self::new(cd);
        target.drive.restore(&self.drive.save()).unwrap();
        target
    }
}

#[test]
fn a_cd_is_read_changed_and_ejected_and_a_late_change_has_no_effect() {
    let folder = tempfile::tempdir().unwrap();
    let mut driven = Driven::new(cd(folder.path(), "a.iso", 7));
    assert_eq!(driven.read(0, 2048), [0, 0, 0, 7]);
    assert_eq!(driven.read(1, 2048), [3, 0, 0, 0], "another target");
    assert_eq!(driven.read(0, 2047), [1, 0, 0, 0], "too little room");
    driven.drive.change(cd(folder.path(), "b.iso", 8), 3);
    driven.drive.change(None, 2);
    assert_eq!(
        [(); 2].map(|()| driven.read(0, 2048)),
        [[0, 6, 0x28, 0], [0, 0, 0, 8]]
    );
    std::fs::write(folder.path().join("b.iso"), []).unwrap();
    assert_eq!(driven.read(0, 2048), [0, 3, 0x11, 0], "the image was cut short");
    driven.drive.change(None, 4);
    assert_eq!(driven.read(0, 2048), [0, 2, 0x3a, 0]);
}

#[test]
fn a_guest_that_moves_is_told_only_if_its_cd_is_another_one() {
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let source = Driven::new(cd(here.path(), "a.iso", 7));
    assert_eq!(
        source.moved(cd(there.path(), "a.iso", 7)).read(0, 2048),
        [0, 0, 0, 7]
    );
    assert_eq!(
        source.moved(cd(there.path(), "b.iso", 8)).read(0, 2048),
        [0, 6, 0x28, 0]
    );
}

#[test]
fn a_tablet_describes_its_axes_and_reports_only_to_a_driver() {
    let tablet = Arc::new(Tablet::new().unwrap());
    let mut rig = Rig::new(tablet.clone());
    tablet.report(Some((1, 1)), 0, 0);
    rig.start();
    rig.set(0x2000, &[0x12]);
    rig.set(0x2001, &[1]);
    let mut config = [0; 16];
    rig.device.bar_read(0, 0x2000, &mut config);
    assert_eq!((config[2], &config[12..]), (20, &[0xff, 0x7f, 0, 0][..]));
    for index in 0..6 {
        rig.descriptor(index, DATA + 8 * u64::from(index), 8, crate::driver::WRITE, 0);
        rig.offer(index);
    }
    assert_eq!(rig.run(), 0);
    tablet.report(Some((2, 99_999)), 0, 1 | 16);
    assert_eq!(rig.run(), 5);
    let events: [[u8; 8]; 5] = [
        [3, 0, 0, 0, 2, 0, 0, 0],
        [3, 0, 1, 0, 0xff, 0x7f, 0, 0],
        [1, 0, 0x10, 1, 1, 0, 0, 0],
        [2, 0, 8, 0, 0xff, 0xff, 0xff, 0xff],
        [0; 8],
    ];
    assert_eq!(rig.read(DATA, 40), events.concat());
    // A release that the driver does not fetch is not lost with the moves after it.
    tablet.report(None, 1, 0);
    (0..200).for_each(|x| tablet.report(Some((x, 0)), 0, 0));
    let SavedDevice::Tablet(saved) = tablet.save() else {
        panic!("no tablet")
    };
    assert!(saved.events.len() <= 512 * 8);
    assert!(
        saved
            .events
            .chunks(8)
            .any(|event| event == [1, 0, 0x10, 1, 0, 0, 0, 0])
    );
}
