//! The slots' registers: what came into a slot, and what is to be given up. Looked at, not waited for.
//!
//! No handler serves their event's interrupt, and its line stays masked; enabling it tells the machine that the guest polls the registers.

use super::machine;
use super::time::Clock;
use super::virtio;

/// The event's enable bits, what was filled, what is to be given up, giving up.
const EVENTS_ENABLED: u16 = 0x622;
const SLOTS_EVENT: u16 = 2;
const SLOTS_FILLED: u16 = 0x640;
const SLOTS_ASKED: u16 = 0x644;
const SLOTS_GIVEN_UP: u16 = 0x648;
/// Between two polls of the registers.
const POLL_INTERVAL_MS: u64 = 20;

/// When the next poll is due.
pub struct Slots {
    clock_khz: u64,
    next_poll: u64,
}

/// What there was to be seen.
pub struct SlotEvents {
    filled: u32,
    asked: u32,
}

impl Slots {
    /// Enables the slots' events: the registers are polled from now on.
    pub fn watch(clock: &Clock) -> Slots {
        machine::port_write_word(EVENTS_ENABLED, SLOTS_EVENT);
        Slots {
            clock_khz: clock.tsc_khz,
            next_poll: 0,
        }
    }

    /// Reads the registers if it is time. `None` if nothing has happened.
    pub fn poll(&mut self) -> Option<SlotEvents> {
        let now = machine::counter();
        if now < self.next_poll {
            return None;
        }
        self.next_poll = now + POLL_INTERVAL_MS * self.clock_khz;
        let events = SlotEvents {
            filled: machine::port_read_long(SLOTS_FILLED),
            asked: machine::port_read_long(SLOTS_ASKED),
        };
        (events.filled | events.asked != 0).then_some(events)
    }
}

impl SlotEvents {
    /// The lowest slot that a device of this id came into. It is acknowledged, so the caller owns the slot.
    pub fn acquire(&self, id: u32) -> Option<u32> {
        let mut filled = (0..u32::BITS).filter(|slot| self.filled >> slot & 1 == 1);
        let slot = filled.find(|&slot| virtio::id(slot) == id)?;
        machine::port_write_long(SLOTS_FILLED, 1 << slot);
        Some(slot)
    }

    /// Whether the slot is to be given up.
    pub fn asks(&self, slot: u32) -> bool {
        self.asked >> slot & 1 == 1
    }
}

/// Gives a slot up: nothing of its device is used any more.
pub fn give_up(slot: u32) {
    machine::port_write_long(SLOTS_GIVEN_UP, 1 << slot);
}
