//! An input device (5.8) that reports the pointer's absolute position, three buttons and a wheel, as events of Linux's evdev.
//!
//! Without a driver events are dropped. A driver that falls behind gets the pointer's present state instead of its path.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};

use drover_proto::ApiError;
use drover_proto::v1::VirtioTabletSave;
use vmm_sys_util::epoll::Epoll;

use super::buffers::Cursor;
use super::queue::{Chain, DriverError};
use super::rx_event::RxEvent;
use super::{Device, RxItem, RxSource, copy_config};
use crate::devices::saved::{SavedDevice, narrow};
use crate::memory::Mapped;
use crate::run::gate::IoPermit;

const ID: u16 = 18;
const EVENT_QUEUE: usize = 0;
const QUEUES: [u16; 2] = [64, 64];

/// Type, code and value.
type Event = [u8; 8];
const EV_SYN: u8 = 0;
const EV_KEY: u8 = 1;
const EV_REL: u8 = 2;
const EV_ABS: u8 = 3;
const REL_WHEEL: u16 = 8;
/// `BTN_LEFT`, `BTN_MIDDLE` and `BTN_RIGHT`, by their bits in a `PointerEvent`.
const BUTTONS: [(u32, u16); 3] = [(1, 0x110), (2, 0x112), (4, 0x111)];
/// The wheel's steps, by their bits.
const WHEEL: [(u32, i32); 2] = [(8, 1), (16, -1)];
/// The largest coordinate.
const POSITION_MAX: u16 = 32767;

/// What the configuration shows (5.8.4).
const CFG_NAME: u8 = 0x01;
const CFG_IDS: u8 = 0x03;
const CFG_EVENT_BITS: u8 = 0x11;
const CFG_AXIS: u8 = 0x12;
const BUS_VIRTUAL: u8 = 6;

/// Most unread events, and most of one report: two axes, buttons, wheel, and its end.
const EVENTS_MAX: usize = 512;
const REPORT_EVENTS_MAX: usize = 2 + BUTTONS.len() + WHEEL.len() + 1;

#[derive(Default)]
struct State {
    events: VecDeque<Event>,
    /// What the configuration shows, and of which type of event or axis.
    select: [u8; 2],
    driver_ready: bool,
}

/// The device.
pub struct Tablet {
    /// Never locked while guest memory is accessed.
    state: Mutex<State>,
    rx_event: RxEvent,
}

fn event(kind: u8, code: u16, value: i32) -> Event {
    let ([c0, c1], [v0, v1, v2, v3]) = (code.to_le_bytes(), value.to_le_bytes());
    [kind, 0, c0, c1, v0, v1, v2, v3]
}

fn bitmap(codes: &[u16]) -> Vec<u8> {
    let mut bytes = vec![0; codes.iter().max().map_or(0, |last| usize::from(last / 8) + 1)];
    codes
        .iter()
        .for_each(|code| bytes[usize::from(code / 8)] |= 1 << (code % 8));
    bytes
}

impl Tablet {
    /// A tablet without a driver.
    pub fn new() -> Result<Self, ApiError> {
        Ok(Self {
            state: Mutex::default(),
            rx_event: RxEvent::new()?,
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of a tablet's lock panics")
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        change(&mut state);
        self.rx_event.set_pending(!state.events.is_empty());
    }

    /// Moves the pointer, and changes its buttons from `before` to `now`, which have the bits of a `PointerEvent`.
    pub fn report(&self, at: Option<(u32, u32)>, before: u32, now: u32) {
        let axes = at.into_iter().flat_map(|(x, y)| [(0, x), (1, y)]);
        let position = |value: u32| value.min(POSITION_MAX.into()).cast_signed();
        let mut events: Vec<Event> = axes
            .map(|(axis, value)| event(EV_ABS, axis, position(value)))
            .collect();
        self.change(|state| {
            let is_behind = state.events.len() + REPORT_EVENTS_MAX > EVENTS_MAX;
            if is_behind {
                state.events.clear();
            }
            let changed = BUTTONS
                .iter()
                .filter(|(bit, _)| is_behind || (before ^ now) & bit != 0);
            events.extend(changed.map(|(bit, code)| event(EV_KEY, *code, (now & bit != 0).into())));
            let turned = WHEEL.iter().filter(|(bit, _)| now & !before & bit != 0);
            events.extend(turned.map(|(_, step)| event(EV_REL, REL_WHEEL, *step)));
            if state.driver_ready && !events.is_empty() {
                state.events.extend(events);
                state.events.push_back(event(EV_SYN, 0, 0));
            }
        });
    }
}

impl RxSource for Tablet {
    fn queue(&self) -> usize {
        EVENT_QUEUE
    }

    fn next(&self, _features: u64) -> Option<RxItem> {
        let mut state = self.state();
        // Only called when a ready driver has provided a buffer.
        state.driver_ready = true;
        (!state.events.is_empty()).then_some(RxItem::STREAM)
    }

    fn source(&self) -> &Epoll {
        self.rx_event.source()
    }
}

impl Device for Tablet {
    fn id(&self) -> u16 {
        ID
    }

    fn queues(&self) -> &'static [u16] {
        &QUEUES
    }

    fn read_config(&self, offset: usize, data: &mut [u8]) {
        let select = self.state().select;
        let shown = match select {
            [CFG_NAME, 0] => b"Drover Tablet".to_vec(),
            // Bus, vendor, product and version.
            [CFG_IDS, 0] => vec![BUS_VIRTUAL, 0, 0, 0, 0, 0, 1, 0],
            [CFG_EVENT_BITS, EV_KEY] => bitmap(&BUTTONS.map(|(_, code)| code)),
            [CFG_EVENT_BITS, EV_REL] => bitmap(&[REL_WHEEL]),
            [CFG_EVENT_BITS, EV_ABS] => bitmap(&[0, 1]),
            // Minimum, maximum, fuzz, flat and resolution.
            [CFG_AXIS, 0 | 1] => [0, POSITION_MAX.into(), 0, 0, 0].map(u32::to_le_bytes).concat(),
            _ => Vec::new(),
        };
        let header = [select[0], select[1], shown.len() as u8, 0, 0, 0, 0, 0];
        copy_config(&[&header[..], &shown].concat(), offset, data);
    }

    fn write_config(&self, offset: usize, data: &[u8]) {
        copy_config(data, 0, self.state().select.get_mut(offset..).unwrap_or_default());
    }

    fn serve(
        &self,
        queue: usize,
        chain: &Chain,
        memory: &Mapped,
        _features: u64,
        _permit: &IoPermit<'_>,
    ) -> Result<u32, DriverError> {
        // The other queue is for lights, which a tablet does not have.
        let next = self.state().events.front().copied();
        let Some(next) = next.filter(|_| queue == EVENT_QUEUE) else {
            return Ok(0);
        };
        Cursor::new(memory, &chain.writable).write(&next)?;
        self.change(|state| {
            state.events.pop_front();
        });
        Ok(size_of::<Event>() as u32)
    }

    fn reset(&self) {
        self.change(|state| *state = State::default());
    }

    fn on_driver_error(&self) {
        self.reset();
    }

    fn rx_source(&self, _queue_group: usize) -> Option<&dyn RxSource> {
        Some(self)
    }

    fn save(&self) -> SavedDevice {
        let state = self.state();
        SavedDevice::Tablet(VirtioTabletSave {
            events: state.events.iter().flatten().copied().collect(),
            select: state.select[0].into(),
            subselect: state.select[1].into(),
            driver_ready: state.driver_ready,
        })
    }

    fn restore(&self, saved: &SavedDevice) -> Result<(), String> {
        let SavedDevice::Tablet(saved) = saved else {
            return Err("the saved device is not a tablet, but this VM has one in that slot".to_owned());
        };
        let (events, rest) = saved.events.as_chunks();
        if events.len() > EVENTS_MAX || !rest.is_empty() {
            return Err(format!(
                "the saved tablet events have an invalid length of {} bytes",
                saved.events.len()
            ));
        }
        let restored = State {
            events: events.iter().copied().collect(),
            select: [
                narrow("select", saved.select)?,
                narrow("subselect", saved.subselect)?,
            ],
            driver_ready: saved.driver_ready,
        };
        self.change(|state| *state = restored);
        Ok(())
    }
}
