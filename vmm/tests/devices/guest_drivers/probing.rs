//! A driver that finds its device's registers through the configuration space, and uses queues of their full size.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use drover_vmm::block::cd::Cd;
use drover_vmm::block::disk::Disk;
use drover_vmm::devices::pci::PciDevice;
use drover_vmm::devices::virtio::balloon::{Balloon, Target};
use drover_vmm::devices::virtio::blk::Blk;
use drover_vmm::devices::virtio::cd::CdDrive;
use drover_vmm::devices::virtio::console::Port;
use drover_vmm::devices::virtio::rng::Rng;
use drover_vmm::devices::virtio::tablet::Tablet;
use drover_vmm::devices::virtio::vsock::Vsock;
use drover_vmm::devices::virtio::{F_INDIRECT, F_VERSION_1};
use tempfile::TempDir;

use crate::driver::{DATA, INDIRECT, MEMORY_BYTES, NEXT, Part, Rig, WRITE};
use crate::nic::Nic;

pub const PAGE: u32 = 4096;
/// Where the data of requests is; their headers and answers are in the page before.
pub const BUFFERS: u64 = DATA + 0x1000;
const ANSWER: u64 = DATA + 0x800;

/// Types of disk requests.
pub const IN: u32 = 0;
pub const OUT: u32 = 1;
pub const FLUSH: u32 = 4;
pub const GET_ID: u32 = 8;
pub const DISCARD: u32 = 11;

/// Types of the capabilities that point to registers.
pub const COMMON: usize = 1;
const DOORBELLS: usize = 2;
const ISR: usize = 3;
pub const DEVICE: usize = 4;

/// Offsets from a queue's descriptors.
const AVAILABLE: u64 = 0x4000;
const USED: u64 = 0x4c00;
const INDIRECT_TABLE: u64 = 0x7000;

/// A sparse file of 128 MiB whose first MiB has the number of each page in that page.
pub fn image() -> (TempDir, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("image");
    let pages: Vec<Vec<u8>> = (0..=255).map(|page| vec![page; PAGE as usize]).collect();
    std::fs::write(&path, pages.concat()).unwrap();
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    file.set_len(128 << 20).unwrap();
    (folder, path)
}

pub fn disk() -> Rig {
    let (_folder, path) = image();
    Rig::new(Arc::new(Blk::new(
        Arc::new(Disk::open(&path, false, "vol-1").unwrap()),
        1,
    )))
}

pub fn cd_drive() -> Rig {
    let (_folder, path) = image();
    Rig::new(Arc::new(CdDrive::new(Some(Cd::open(&path).unwrap()), 1)))
}

pub fn balloon() -> Rig {
    Rig::new(Arc::new(Balloon::new(
        Target::default(),
        MEMORY_BYTES / u64::from(PAGE),
    )))
}

pub fn rng() -> Rig {
    Rig::new(Arc::new(Rng::new().unwrap()))
}

/// One device of each kind.
pub fn all_devices() -> [Rig; 8] {
    [
        disk(),
        Nic::new().rig,
        cd_drive(),
        balloon(),
        rng(),
        Rig::new(Arc::new(Port::new(Arc::default()).unwrap())),
        Rig::new(Arc::new(Vsock::new().unwrap())),
        Rig::new(Arc::new(Tablet::new().unwrap())),
    ]
}

/// Buffers for `bytes` bytes that begin `offset` bytes into a page, in pages that are not adjacent.
pub fn scattered(offset: u32, bytes: u32, is_written: bool) -> Vec<Part> {
    let end = offset + bytes;
    let part = |page: u32| {
        let from = offset.max(page * PAGE);
        let gpa = BUFFERS + u64::from(from + page * PAGE);
        (gpa, end.min((page + 1) * PAGE) - from, is_written)
    };
    (0..end.div_ceil(PAGE)).map(part).collect()
}

fn queue_at(queue: u16) -> u64 {
    0x1_0000 * (u64::from(queue) + 1)
}

/// A driver with at most one request in each queue.
pub struct Driver {
    pub rig: Rig,
    /// Region and offset of the registers, by the type of their capability.
    pub registers: [(u32, u32); 5],
    /// Region and offset of the MSI-X table.
    pub msix_table: (u32, u32),
    msix_at: usize,
    features: u64,
    /// Size and number of submitted chains of each queue.
    queues: Vec<(u16, u16)>,
}

impl Driver {
    /// Enables the device, and walks its capabilities.
    pub fn probe(rig: Rig) -> Self {
        rig.device.config_write(4, &[6, 0]);
        let mut driver = Self {
            rig,
            registers: [(0, 0); 5],
            msix_table: (0, 0),
            msix_at: 0,
            features: 0,
            queues: Vec::new(),
        };
        let mut at = driver.pci(0x34) as usize;
        while at != 0 {
            let [id, next, _, kind] = driver.pci(at).to_le_bytes();
            let second = driver.pci(at + 4);
            match (id, usize::from(kind)) {
                (0x11, _) => (driver.msix_at, driver.msix_table) = (at, (second & 7, second & !7)),
                (9, kind @ COMMON..=DEVICE) => driver.registers[kind] = (second & 0xff, driver.pci(at + 8)),
                _ => {}
            }
            at = next.into();
        }
        driver
    }

    /// The same for a device of this device model.
    pub fn probe_model(rig: Rig, device_model: u32) -> Self {
        rig.device.set_device_model(device_model);
        Self::probe(rig)
    }

    /// A word of the configuration space.
    pub fn pci(&self, at: usize) -> u32 {
        let mut word = [0; 4];
        self.rig.device.config_read(at, &mut word);
        u32::from_le_bytes(word)
    }

    /// Decodes an address as the bus does.
    fn decode(&self, (bar, start): (u32, u32), offset: u32, bytes: usize) -> (usize, u64) {
        let gpa = self.pci(0x10 + 4 * bar as usize) + start + offset;
        self.rig.device.decode(gpa.into(), bytes).unwrap()
    }

    fn write_at(&self, registers: (u32, u32), offset: u32, bytes: usize, value: u32) {
        let (bar, at) = self.decode(registers, offset, bytes);
        self.rig.device.bar_write(bar, at, &value.to_le_bytes()[..bytes]);
    }

    /// Writes a register of at most 4 bytes.
    pub fn set(&self, kind: usize, offset: u32, bytes: usize, value: u32) {
        self.write_at(self.registers[kind], offset, bytes, value);
    }

    /// Reads a register of at most 4 bytes.
    pub fn get(&self, kind: usize, offset: u32, bytes: usize) -> u32 {
        let (bar, at) = self.decode(self.registers[kind], offset, bytes);
        let mut word = [0; 4];
        self.rig.device.bar_read(bar, at, &mut word[..bytes]);
        u32::from_le_bytes(word)
    }

    /// Reads the interrupt status, which acknowledges it.
    pub fn take_interrupt_status(&self) -> u32 {
        self.get(ISR, 0, 1)
    }

    pub fn is_pin_asserted(&self) -> bool {
        self.rig.sent.1.load(Ordering::SeqCst)
    }

    /// Resets the device, and accepts the offered features among `wanted`. Returns them.
    pub fn negotiate(&mut self, wanted: u64) -> u64 {
        for status in [0, 1, 3] {
            self.set(COMMON, 20, 1, status);
        }
        self.features = self.rig.offered() & (wanted | F_VERSION_1);
        for half in 0..2 {
            self.set(COMMON, 8, 4, half);
            self.set(COMMON, 12, 4, (self.features >> (32 * half)) as u32);
        }
        self.set(COMMON, 20, 1, 11);
        assert_eq!(self.get(COMMON, 20, 1), 11, "the features are refused");
        self.features
    }

    /// Gives addresses to the first `count` queues.
    pub fn place_queues(&mut self, count: u16) {
        self.queues.clear();
        for queue in 0..count {
            let at = queue_at(queue);
            self.rig.write(at, &[0; INDIRECT_TABLE as usize]);
            self.set(COMMON, 22, 2, queue.into());
            let size = self.get(COMMON, 24, 2) as u16;
            self.queues.push((size, 0));
            for (register, gpa) in [(32, at), (40, at + AVAILABLE), (48, at + USED)] {
                self.set(COMMON, register, 4, gpa as u32);
                self.set(COMMON, register + 4, 4, 0);
            }
        }
    }

    pub fn set_ready(&self) {
        self.set(COMMON, 20, 1, 15);
    }

    /// Everything before the first request, without MSI-X. Returns the accepted features.
    pub fn start_with_pin(&mut self, wanted: u64, queues: u16) -> u64 {
        let features = self.negotiate(wanted);
        self.place_queues(queues);
        for queue in 0..queues {
            self.set(COMMON, 22, 2, queue.into());
            self.set(COMMON, 28, 2, 1);
        }
        self.set_ready();
        features
    }

    /// The same with an MSI-X vector for the configuration, and the following ones for the queues.
    pub fn start(&mut self, wanted: u64, queues: u16) -> u64 {
        self.rig.device.config_write(self.msix_at + 2, &[0, 0x80]);
        let features = self.start_with_pin(wanted, queues);
        for vector in 0..=u32::from(queues) {
            for (field, value) in [(0, 0xfee0_0000), (8, 0x40 + vector), (12, 0)] {
                self.write_at(self.msix_table, 16 * vector + field, 4, value);
            }
            self.set(COMMON, 22, 2, vector.saturating_sub(1));
            let register = if vector == 0 { 16 } else { 26 };
            self.set(COMMON, register, 2, vector);
            assert_eq!(self.get(COMMON, register, 2), vector, "too few vectors");
        }
        features
    }

    /// Makes a chain available, in an indirect table if that was negotiated, and notifies the device.
    pub fn submit(&mut self, queue: u16, parts: &[Part]) {
        let at = queue_at(queue);
        let mut table = at;
        if self.features & F_INDIRECT != 0 {
            table += INDIRECT_TABLE;
            self.rig
                .descriptor_at(at, table, 16 * parts.len() as u32, INDIRECT, 0);
        }
        for (index, &(gpa, bytes, is_written)) in (0u16..).zip(parts) {
            let next = if usize::from(index) + 1 < parts.len() {
                NEXT
            } else {
                0
            };
            let flags = if is_written { next | WRITE } else { next };
            self.rig
                .descriptor_at(table + 16 * u64::from(index), gpa, bytes, flags, index + 1);
        }
        // Every entry of the available ring stays 0, the chain's head. An interrupt is wanted for this chain.
        let (size, submitted) = self.queues[usize::from(queue)];
        self.rig
            .write(at + AVAILABLE + 4 + 2 * u64::from(size), &submitted.to_le_bytes());
        self.rig.write(at + AVAILABLE + 2, &(submitted + 1).to_le_bytes());
        self.queues[usize::from(queue)].1 += 1;
        self.set(DOORBELLS, 4 * u32::from(queue), 2, queue.into());
    }

    /// Lets the device work. Returns how many bytes it wrote to the queue's last chain, if it has returned that.
    pub fn complete(&self, queue: u16) -> Option<u32> {
        self.rig.run();
        let (size, submitted) = self.queues[usize::from(queue)];
        let used = queue_at(queue) + USED;
        let bytes = self.rig.read(used + 8 + 8 * u64::from((submitted - 1) % size), 4);
        (self.rig.read(used + 2, 2) == submitted.to_le_bytes())
            .then(|| u32::from_le_bytes(bytes.try_into().unwrap()))
    }

    /// Submits a chain that the device must return. Returns how many bytes it wrote.
    pub fn request(&mut self, queue: u16, parts: &[Part]) -> u32 {
        self.submit(queue, parts);
        self.complete(queue).expect("the device returns the chain")
    }

    /// The content of buffers.
    pub fn gather(&self, parts: &[Part]) -> Vec<u8> {
        let read = |&(gpa, bytes, _): &Part| self.rig.read(gpa, bytes as usize);
        parts.iter().map(read).collect::<Vec<_>>().concat()
    }

    /// Sends a request to a disk, and returns its status.
    pub fn disk_request(&mut self, kind: u32, sector: u64, data: &[Part]) -> u8 {
        self.rig
            .write(DATA, &[u64::from(kind), sector].map(u64::to_le_bytes).concat());
        self.rig.write(ANSWER, &[0xee]);
        self.request(
            0,
            &[&[(DATA, 16, false)][..], data, &[(ANSWER, 1, true)]].concat(),
        );
        self.rig.read(ANSWER, 1)[0]
    }

    /// Sends a command to a SCSI adapter. Returns the adapter's response, the status and the additional sense code.
    pub fn scsi_request(&mut self, address: [u8; 4], cdb: &[u8], data: &[Part]) -> [u8; 3] {
        self.rig
            .write(DATA, &[&address[..], &[0; 15], cdb, &[0; 32]].concat());
        self.request(2, &[&[(DATA, 51, false), (ANSWER, 108, true)][..], data].concat());
        let response = self.rig.read(ANSWER, 108);
        [response[11], response[10], response[24]]
    }

    /// Sends a command to a NIC, each field in a buffer of its own. Returns whether the NIC accepts it.
    pub fn command(&mut self, queue: u16, fields: &[&[u8]]) -> bool {
        let mut parts = Vec::new();
        for (index, field) in (0u64..).zip(fields) {
            let gpa = BUFFERS + 0x1000 * index;
            self.rig.write(gpa, field);
            parts.push((gpa, field.len() as u32, false));
        }
        parts.push((ANSWER, 1, true));
        assert_eq!(self.request(queue, &parts), 1);
        self.rig.read(ANSWER, 1) == [0]
    }

    /// The same driver after its VM has moved to `rig`, a new device of the same kind and device model.
    pub fn moved_to(&self, rig: Rig) -> Self {
        rig.write(0, &self.rig.read(0, BUFFERS as usize));
        rig.device.restore(&self.rig.device.save()).unwrap();
        Self {
            rig,
            queues: self.queues.clone(),
            ..*self
        }
    }
}

/// A table of `count` addresses for a NIC's filter.
pub fn address_table(count: u32) -> Vec<u8> {
    [count.to_le_bytes().to_vec(), vec![1; 6 * count as usize]].concat()
}

/// The command that reads `bytes` bytes from the beginning of a CD.
pub fn read_cd(bytes: u32) -> [u8; 10] {
    let [.., high, low] = (bytes / 2048).to_be_bytes();
    [0x28, 0, 0, 0, 0, 0, 0, high, low, 0]
}

/// Whether `data` is the beginning of an [`image`].
pub fn is_image(data: &[u8]) -> bool {
    let mut pages = data.chunks(PAGE as usize).enumerate();
    pages.all(|(page, bytes)| bytes.iter().all(|&byte| usize::from(byte) == page))
}
