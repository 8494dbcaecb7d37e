//! A vsock device, polled, with a service behind it that sends back what it gets: see [`drover_probe::calls`].
//!
//! Source: Virtual I/O Device 1.2, 5.10. Queues 0 (from the host) and 1 (to it); a packet is one buffer.

use drover_probe::calls::{CALLS, Calls, HEADER, RING, Span};
use drover_probe::report::VsockSecond;

use super::machine;
use super::virtio::{self, PAGE, Registers, Ring, get, put};

/// Virtio's vendor, and a vsock device that follows the standard.
const VSOCK_ID: u32 = 0x1053_1af4;
const RECEIVE: u16 = 0;
const TRANSMIT: u16 = 1;
/// Packets under way, each direction.
const PACKETS: u16 = 8;
const PACKET_BYTES: u64 = 2048;
const PACKETS_PAGES: u64 = PACKETS as u64 * PACKET_BYTES / PAGE;
const RINGS_PAGES: u64 = CALLS as u64 * RING as u64 / PAGE;
/// Pages that the driver needs: both queues, packets of each, what waits to be sent back.
pub const PAGES: u64 = 2 * Ring::PAGES + 2 * PACKETS_PAGES + RINGS_PAGES;

/// The device and the service.
pub struct Vsock {
    registers: Registers,
    receive: Ring,
    transmit: Ring,
    came: u64,
    goes: u64,
    waits: u64,
    calls: Calls,
}

impl Vsock {
    /// Finds the device and sets it up. `memory`: [`PAGES`] pages.
    pub fn open(memory: u64) -> Result<Vsock, &'static str> {
        let slot = virtio::find(VSOCK_ID).ok_or("no vsock device on PCI's root bus")?;
        let registers = virtio::open(slot, machine::DISK_VECTOR)?;
        virtio::clear(memory, PAGES);
        if !virtio::agree(&registers, 0) {
            return Err("it does not follow the standard");
        }
        let came = memory + 2 * Ring::PAGES * PAGE;
        let goes = came + PACKETS_PAGES * PAGE;
        let cid = u64::from(get::<u32>(registers.device)) | u64::from(get::<u32>(registers.device + 4)) << 32;
        let mut vsock = Vsock {
            registers,
            receive: Ring::new(RECEIVE, memory, PACKETS, false),
            transmit: Ring::new(TRANSMIT, memory + Ring::PAGES * PAGE, PACKETS, false),
            came,
            goes,
            waits: goes + PACKETS_PAGES * PAGE,
            calls: Calls::new(cid),
        };
        virtio::start_polled(&registers, [&vsock.receive, &vsock.transmit])?;
        vsock.receive.offer_buffers(came, PACKETS, PACKET_BYTES);
        vsock.receive.notify_since(&registers, 0);
        Ok(vsock)
    }

    /// Copies between a packet and a connection's ring.
    fn copy(&self, span: Span, packet: u64, back: bool) {
        let ring = self.waits + u64::from(RING) * span.call as u64;
        for offset in 0..span.len {
            let waits = ring + u64::from((span.at + offset) % RING);
            let at = packet + HEADER as u64 + u64::from(offset);
            let (from, to) = if back { (waits, at) } else { (at, waits) };
            put(to, get::<u8>(from));
        }
    }

    /// Takes what has come, and sends what is due.
    pub fn step(&mut self) -> VsockSecond {
        let before = self.receive.offered;
        for _ in 0..PACKETS {
            let Some((index, written)) = self.receive.pop_used() else {
                break;
            };
            let index = index % PACKETS;
            let packet = self.came + PACKET_BYTES * u64::from(index);
            if let Some(follows) = written.checked_sub(HEADER as u32) {
                let mut header = [0; HEADER];
                for (at, byte) in (packet..).zip(&mut header) {
                    *byte = get(at);
                }
                if let Some(span) = self.calls.received(&header, follows) {
                    self.copy(span, packet, false);
                }
            }
            self.receive.offer(index);
            self.send();
        }
        if self.receive.offered != before {
            self.receive.notify_since(&self.registers, before);
        }
        self.send();
        VsockSecond {
            open: self.calls.open(),
            echoed: self.calls.echoed,
            refused: self.calls.refused,
        }
    }

    /// Sends what is due, as far as there are places for packets.
    fn send(&mut self) {
        let before = self.transmit.offered;
        while self.transmit.pop_used().is_some() {}
        while self.transmit.in_progress() < PACKETS {
            let Some((header, span)) = self.calls.next(PACKET_BYTES as u32 - HEADER as u32) else {
                break;
            };
            // Places come back in the order in which they went.
            let index = self.transmit.offered % PACKETS;
            let packet = self.goes + PACKET_BYTES * u64::from(index);
            for (at, byte) in (packet..).zip(header) {
                put(at, byte);
            }
            self.copy(span, packet, true);
            virtio::describe(
                self.transmit.descriptors(),
                index,
                packet,
                HEADER as u32 + span.len,
                0,
                0,
            );
            self.transmit.offer(index);
        }
        if self.transmit.offered != before {
            self.transmit.notify_since(&self.registers, before);
        }
    }
}
