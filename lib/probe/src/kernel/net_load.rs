//! A virtio NIC under the load of a benchmark: frames sent as fast as they are taken, or counted as they come. See [`drover_probe::frames`].
//!
//! What was sent and what came is found by polling, and no interrupts are asked for. Whoever sends the first frame is whom all go to.
//!
//! ```text
//!   flood   waits for a hello ─► fills every free buffer ─► rings the doorbell once for all of them ─► …
//!   sink    takes what has come, looks at each byte ─► after every 64 frames says how many there were
//! ```
#![allow(unsafe_code, reason = "a driver shares memory with its device")]

use drover_probe::clock::microseconds;
use drover_probe::frames::{self, ANSWER_EVERY, FRAME_MAX, FRAME_MIN, Kind};
use drover_probe::params::NetBench;
use drover_probe::report::NetLoad;

use super::machine;
use super::nic::{self, HEADER, NIC_ID, NO_NIC, Nic, buffer};
use super::plan::Plan;
use super::virtio;

const SIZE: u16 = 256;
/// Pages that the driver and the device share.
pub const PAGES: u64 = nic::pages(SIZE);
/// Frames that are taken in one step.
const BATCH: u16 = 64;

/// The NIC.
pub struct LoadedNet {
    plan: &'static Plan,
    nic: Nic,
    /// Where frames go: the sender of the last received frame.
    peer: Option<[u8; 6]>,
    /// None: a sink.
    sends_bytes: Option<usize>,
    number: u64,
    done: NetLoad,
}

/// The frame in a buffer of this driver's.
fn frame(at: u64, bytes: usize) -> &'static mut [u8] {
    // SAFETY: `at` is a buffer of this driver's own, mapped one to one, and `bytes` at most what it has after the header. The device has it
    // only between offer and take; the driver looks at it only outside of that, at one at a time, and keeps no reference.
    unsafe { core::slice::from_raw_parts_mut(core::ptr::with_exposed_provenance_mut(at as usize), bytes) }
}

impl LoadedNet {
    /// Finds the NIC and sets it up. `memory`: [`PAGES`] pages.
    pub fn open(plan: &'static Plan, memory: u64, bench: NetBench) -> Result<LoadedNet, &'static str> {
        let slot = virtio::find(NIC_ID).ok_or(NO_NIC)?;
        let mut nic = Nic::open(memory, slot, SIZE)?;
        virtio::start_polled(&nic.registers, [&nic.receive, &nic.transmit])?;
        nic.make_all_room(SIZE);
        Ok(LoadedNet {
            plan,
            nic,
            peer: None,
            sends_bytes: (!bench.sink).then_some(bench.frame_bytes as usize),
            number: 0,
            done: NetLoad::default(),
        })
    }

    /// Goes on, and says how much was done so far.
    pub fn step(&mut self) -> NetLoad {
        self.receive_frames();
        if let (Some(bytes), Some(peer)) = (self.sends_bytes, self.peer) {
            self.flood(bytes, peer);
        }
        NetLoad {
            at_us: microseconds(
                machine::counter().saturating_sub(self.plan.clock.boot),
                self.plan.clock.tsc_khz,
            ),
            ..self.done
        }
    }

    /// Counts the received frames, and answers some of them.
    fn receive_frames(&mut self) {
        let (before, sink) = (self.nic.receive.offered, self.sends_bytes.is_none());
        for _ in 0..BATCH {
            let Some((slot, written)) = self.nic.receive.pop_used() else {
                break;
            };
            let slot = slot % SIZE;
            let bytes = u64::from(written).saturating_sub(HEADER).min(FRAME_MAX as u64);
            let seen = frames::read(frame(buffer(&self.nic.receive, slot) + HEADER, bytes as usize));
            if let Some(seen) = seen {
                self.peer = Some(seen.from);
                if sink && seen.kind == Kind::Data {
                    self.done.frames += 1;
                    self.done.bytes += bytes;
                    self.done.damaged += u64::from(!seen.whole);
                    if self.done.frames.is_multiple_of(ANSWER_EVERY) {
                        self.answer(seen.from);
                    }
                }
            }
            self.nic.make_room(slot);
        }
        if self.nic.receive.offered != before {
            self.nic.receive.notify_since(&self.nic.registers, before);
        }
    }

    /// The next free buffer to send from. Buffers come back in the order in which they went.
    fn free(&mut self) -> Option<u16> {
        (self.nic.transmit.in_progress() < SIZE).then_some(self.nic.transmit.offered % SIZE)
    }

    fn send(&mut self, slot: u16, bytes: usize, to: [u8; 6], kind: Kind, number: u64) {
        let at = buffer(&self.nic.transmit, slot);
        frames::write(frame(at + HEADER, bytes), to, self.nic.mac, kind, number);
        self.nic.send(slot, bytes);
    }

    /// Says how many frames have come.
    fn answer(&mut self, to: [u8; 6]) {
        while self.nic.transmit.pop_used().is_some() {}
        let before = self.nic.transmit.offered;
        if let Some(slot) = self.free() {
            self.send(slot, FRAME_MIN, to, Kind::Count, self.done.frames);
            self.nic.transmit.notify_since(&self.nic.registers, before);
        }
    }

    /// Counts what was sent, and fills every free buffer.
    fn flood(&mut self, bytes: usize, to: [u8; 6]) {
        while self.nic.transmit.pop_used().is_some() {
            self.done.frames += 1;
            self.done.bytes += bytes as u64;
        }
        let before = self.nic.transmit.offered;
        for _ in 0..BATCH {
            let Some(slot) = self.free() else {
                break;
            };
            self.number += 1;
            self.send(slot, bytes, to, Kind::Data, self.number);
        }
        if self.nic.transmit.offered != before {
            self.nic.transmit.notify_since(&self.nic.registers, before);
        }
    }
}
