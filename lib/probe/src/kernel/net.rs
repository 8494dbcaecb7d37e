//! A virtio NIC whose guest answers pings: see [`drover_probe::echo`].
//!
//! Frames are found by polling, a step at a time between the worker's; the interrupts of those that come wake an idle processor and are counted.

use core::sync::atomic::Ordering;

use drover_probe::echo::{EchoResponder, FRAME_MAX};
use drover_probe::report::NetSecond;

use super::console::say;
use super::machine;
use super::nic::{self, HEADER, NIC_ID, NO_NIC, Nic, buffer};
use super::slots::{self, SlotEvents};
use super::virtio::{self, get, put};

const SIZE: u16 = 32;
/// Pages that the driver and the device share.
pub const PAGES: u64 = nic::pages(SIZE);
/// Frames in one step.
const BATCH: u16 = 16;

/// The place of the one NIC: always the same, or one that may come and go.
pub struct Post {
    memory: u64,
    ip: [u8; 4],
    net: Option<Net>,
}

impl Post {
    /// Opens the NIC that is there; without hot-plug there must be one. `memory`: [`PAGES`] pages.
    pub fn open(memory: u64, ip: [u8; 4], hot_plug: bool) -> Result<Post, &'static str> {
        let net = match virtio::find(NIC_ID) {
            Some(slot) => Some(Net::open(memory, ip, slot)?),
            None if hot_plug => None,
            None => return Err(NO_NIC),
        };
        Ok(Post { memory, ip, net })
    }

    /// Answers what has come, where there is a NIC.
    pub fn step(&mut self) -> Option<NetSecond> {
        self.net.as_mut().map(Net::step)
    }

    /// Gives the NIC up that is to be, and takes the next.
    #[inline(never)]
    pub fn change(&mut self, slots: &SlotEvents) {
        if let Some(net) = self.net.take_if(|net| slots.asks(net.nic.registers.slot)) {
            net.give_up();
        }
        if self.net.is_none()
            && let Some(slot) = slots.acquire(NIC_ID)
        {
            match Net::open(self.memory, self.ip, slot) {
                Ok(net) => self.net = Some(net),
                Err(why) => say!("probe no nic: {why}"),
            }
        }
    }
}

/// The NIC with its responder.
struct Net {
    nic: Nic,
    responder: EchoResponder,
    received: u64,
    answered: u64,
}

impl Net {
    /// Sets the NIC in `slot` up for `ip`. `memory`: [`PAGES`] pages.
    #[inline(never)]
    fn open(memory: u64, ip: [u8; 4], slot: u32) -> Result<Net, &'static str> {
        let mut nic = Nic::open(memory, slot, SIZE)?;
        nic.receive = nic.receive.interrupting(1);
        for ring in [&nic.receive, &nic.transmit] {
            virtio::set_up(&nic.registers, &ring.queue())?;
        }
        virtio::start(&nic.registers);
        nic.make_all_room(SIZE);
        Ok(Net {
            responder: EchoResponder { mac: nic.mac, ip },
            nic,
            received: 0,
            answered: 0,
        })
    }

    /// Ends the device's work, and gives its slot up.
    fn give_up(self) {
        virtio::reset(&self.nic.registers);
        slots::give_up(self.nic.registers.slot);
        say!("probe nic gone answered={}", self.answered);
    }

    /// Answers what has come, and says how much that was.
    fn step(&mut self) -> NetSecond {
        let (received, answered) = (self.nic.receive.offered, self.nic.transmit.offered);
        for _ in 0..BATCH {
            // A request stays in its ring until there is room for the answer, so that only the VMM can lose an echo.
            while self.nic.transmit.pop_used().is_some() {}
            if self.nic.transmit.in_progress() == SIZE {
                break;
            }
            let Some((slot, written)) = self.nic.receive.pop_used() else {
                break;
            };
            self.received += 1;
            self.answer(slot % SIZE, written.into());
            self.nic.make_room(slot % SIZE);
        }
        for (ring, before) in [(&self.nic.transmit, answered), (&self.nic.receive, received)] {
            if ring.offered != before {
                ring.notify_since(&self.nic.registers, before);
            }
        }
        NetSecond {
            received: self.received,
            answered: self.answered,
            interrupts: machine::area(0).net.load(Ordering::Relaxed),
        }
    }

    /// Offers the answer to the frame in `slot`, if it gets one. A transmit buffer must be free.
    fn answer(&mut self, slot: u16, written: u64) {
        let mut frame = [0u8; FRAME_MAX];
        let len = written.saturating_sub(HEADER).min(FRAME_MAX as u64) as usize;
        let from = buffer(&self.nic.receive, slot) + HEADER;
        for (at, byte) in (from..).zip(&mut frame[..len]) {
            *byte = get(at);
        }
        let mut reply = [0; FRAME_MAX];
        let Some(len) = self.responder.answer(&frame[..len], &mut reply) else {
            return;
        };
        // Buffers come back in the order in which they went.
        let slot = self.nic.transmit.offered % SIZE;
        let to = buffer(&self.nic.transmit, slot) + HEADER;
        for (at, &byte) in (to..).zip(&reply[..len]) {
            put(at, byte);
        }
        self.nic.send(slot, len);
        self.answered += 1;
    }
}
