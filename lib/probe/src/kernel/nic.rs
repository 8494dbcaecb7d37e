//! A virtio NIC with its two queues of buffers: what its drivers share.
//!
//! Source: Virtual I/O Device 1.2, 5.1. No offloads, so that each frame is as it was on the wire; each buffer is one descriptor, each frame one
//! buffer.

use super::machine;
use super::virtio::{self, PAGE, Registers, Ring, WRITE, get};

/// Virtio's vendor, and a NIC that follows the standard.
pub const NIC_ID: u32 = 0x1041_1af4;
/// Why there is no NIC.
pub const NO_NIC: &str = "no virtio NIC on PCI's root bus";
/// Bytes before each frame.
pub const HEADER: u64 = 12;
/// It has an address.
const F_MAC: u32 = 1 << 5;
const RECEIVE: u16 = 0;
const TRANSMIT: u16 = 1;
const BUFFER: u64 = 2048;

/// Of each queue of `size` entries: the ring, buffers.
const fn queue_pages(size: u16) -> u64 {
    Ring::PAGES + BUFFER * size as u64 / PAGE
}

/// Pages that the driver of a NIC with queues of `size` entries shares with it.
pub const fn pages(size: u16) -> u64 {
    2 * queue_pages(size)
}

/// A NIC.
pub struct Nic {
    /// Its registers.
    pub registers: Registers,
    /// Its address.
    pub mac: [u8; 6],
    /// The queue of received frames.
    pub receive: Ring,
    /// The queue of frames that are sent.
    pub transmit: Ring,
}

impl Nic {
    /// Finds the NIC in `slot`; it is to be started. `memory`: as many pages as [`pages`] says.
    pub fn open(memory: u64, slot: u32, size: u16) -> Result<Nic, &'static str> {
        let registers = virtio::open(slot, machine::NET_VECTOR)?;
        virtio::clear(memory, pages(size));
        let event_index = virtio::offers_event_index(&registers);
        if !virtio::agree(&registers, F_MAC | virtio::event_index_if(event_index)) {
            return Err("it has no address");
        }
        let mut mac = [0; 6];
        for (at, byte) in (registers.device..).zip(&mut mac) {
            *byte = get(at);
        }
        let ring = |index: u16| {
            let memory = memory + queue_pages(size) * PAGE * u64::from(index);
            Ring::new(index, memory, size, event_index)
        };
        Ok(Nic {
            registers,
            mac,
            receive: ring(RECEIVE),
            transmit: ring(TRANSMIT),
        })
    }

    /// Gives the NIC all `size` buffers for received frames.
    pub fn make_all_room(&mut self, size: u16) {
        let first = buffer(&self.receive, 0);
        self.receive.offer_buffers(first, size, BUFFER);
        self.receive.notify_since(&self.registers, 0);
    }

    /// Gives the buffer of `slot` back, for another received frame.
    pub fn make_room(&mut self, slot: u16) {
        offer(&mut self.receive, slot, BUFFER as u32, WRITE);
    }

    /// Sends `bytes` of a frame, which is in the buffer of `slot`.
    pub fn send(&mut self, slot: u16, bytes: usize) {
        offer(&mut self.transmit, slot, HEADER as u32 + bytes as u32, 0);
    }
}

/// Where the buffer of `slot` is.
pub fn buffer(ring: &Ring, slot: u16) -> u64 {
    ring.memory + Ring::PAGES * PAGE + BUFFER * u64::from(slot)
}

fn offer(ring: &mut Ring, slot: u16, len: u32, flags: u16) {
    virtio::describe(ring.descriptors(), slot, buffer(ring, slot), len, flags, 0);
    ring.offer(slot);
}
