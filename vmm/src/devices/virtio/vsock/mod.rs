//! A socket device (5.10): byte streams from the host to ports of the guest, independent of the guest's network.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | the device: its three queues |
//! | `packet.rs` | a packet's header (pure) |
//! | `streams.rs` | the connections: flow control, start and end (pure) |
//! | `connection.rs` | one of them, as its client on the host sees it |
//!
//! ```text
//!   client ──► connection ──► streams ──► one packet a chain     queue 0
//!          ◄──            ◄──         ◄── chain                  queue 1
//!                                         (events: never any)    queue 2
//! ```
//!
//! Connections do not migrate with the VM: the target sends an RST for each, as soon as the guest's driver provides
//! buffers. The standard's own event for that, on queue 2, would also end connections inside the guest. Listening
//! sockets in the guest keep listening. Until the hand-over is committed, the connections at the source are kept: for
//! them an aborted migration is a pause.

pub mod connection;
pub mod packet;
pub mod streams;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use drover_proto::{ApiError, Code};
use tokio::sync::Notify;
use vmm_sys_util::epoll::Epoll;

use self::connection::Connection;
use self::packet::{GUEST_CID, HEADER_BYTES, Header, Op, PortPair};
use self::streams::{BUFFER_BYTES, CloseReason, STREAMS_MAX, Streams};
use super::buffers::Cursor;
use super::queue::{Chain, DriverError};
use super::rx_event::RxEvent;
use super::{Device, RxItem, RxSource, copy_config};
use crate::devices::saved::{SavedDevice, SavedVsock};
use crate::memory::Mapped;
use crate::run::gate::IoPermit;

const ID: u16 = 19;
const RECEIVE: usize = 0;
const TRANSMIT: usize = 1;
const EVENT: usize = 2;
const QUEUES: [u16; 3] = [128, 128, 16];
/// Used if the announced packet is gone when a buffer becomes available: an RST for no connection has no effect.
const NO_CONNECTION: PortPair = PortPair { host: 0, guest: 0 };

/// Wake-ups for the two halves of a client.
#[derive(Default)]
struct Wakeups {
    can_read: Notify,
    can_send: Notify,
}

impl Wakeups {
    fn wake(&self) {
        self.can_read.notify_one();
        self.can_send.notify_one();
    }
}

#[derive(Default)]
struct State {
    streams: Streams,
    clients: BTreeMap<PortPair, Arc<Wakeups>>,
}

/// The device.
pub struct Vsock {
    /// Locked briefly, never during an access to guest memory: no client waits for a page.
    state: Mutex<State>,
    /// Readable while there is a packet for the guest.
    rx_event: RxEvent,
}

impl Vsock {
    /// A device without connections.
    pub fn new() -> Result<Self, ApiError> {
        Ok(Self {
            state: Mutex::default(),
            rx_event: RxEvent::new()?,
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state
            .lock()
            .expect("no holder of a vsock device's lock panics")
    }

    /// Changes the connections, and notifies the worker if there is a packet to send.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let made = change(&mut state);
        self.rx_event.set_pending(state.streams.has_packets());
        made
    }

    /// Asks the guest for a connection to its `port`; [`Connection::opened`] returns whether it was accepted.
    pub fn connect(self: &Arc<Self>, port: u32) -> Result<Connection, ApiError> {
        let wakeups = Arc::<Wakeups>::default();
        let pair = self.change(|state| {
            let pair = state.streams.connect(port)?;
            state.clients.insert(pair, wakeups.clone());
            Some(pair)
        });
        let pair = pair.ok_or_else(|| {
            let message = format!("the VM has {STREAMS_MAX} vsock connections, the maximum: close one first");
            ApiError::new(Code::DeviceBusy, message)
        })?;
        Ok(Connection::new(self.clone(), pair, wakeups))
    }

    /// Ends all connections; their clients learn why.
    pub fn end_all(&self, reason: CloseReason) {
        self.change(|state| {
            state.streams.end_all(reason);
            state.clients.values().for_each(|wakeups| wakeups.wake());
        });
    }

    fn receive(&self, chain: &Chain, memory: &Mapped) -> Result<u32, DriverError> {
        let mut cursor = Cursor::new(memory, &chain.writable);
        let room = usize::try_from(cursor.left()).unwrap_or(usize::MAX);
        let Some(max) = room.checked_sub(HEADER_BYTES).filter(|&max| max > 0) else {
            return Err(DriverError(format!(
                "a vsock receive buffer has {room} bytes, expected more than the header's {HEADER_BYTES}"
            )));
        };
        let packet = self.change(|state| {
            let (header, data) = state.streams.packet(max)?;
            if let Some(wakeups) = state.clients.get(&header.pair) {
                wakeups.wake();
            }
            Some((header, data))
        });
        let (header, data) = packet.unwrap_or_else(|| (Header::reset(NO_CONNECTION), Vec::new()));
        cursor.write(&header.to_guest())?;
        cursor.write(&data)?;
        Ok(u32::try_from(HEADER_BYTES + data.len()).expect("no more than waits for the guest"))
    }

    fn transmitted(&self, chain: &Chain, memory: &Mapped) -> Result<(), DriverError> {
        if !chain.writable.is_empty() {
            return Err(DriverError(
                "an outgoing vsock packet has writable buffers".to_owned(),
            ));
        }
        let mut cursor = Cursor::new(memory, &chain.readable);
        let mut bytes = [0; HEADER_BYTES];
        cursor.read(&mut bytes)?;
        let header = Header::from_guest(&bytes);
        // Data larger than any buffer is not read: it violates the protocol anyway.
        let len = usize::try_from(header.len).unwrap_or(usize::MAX);
        let len = if header.op == Some(Op::Data) && len <= BUFFER_BYTES {
            len
        } else {
            0
        };
        let mut data = vec![0; len];
        cursor.read(&mut data)?;
        self.change(|state| {
            state.streams.received(&header, &data);
            if let Some(wakeups) = state.clients.get(&header.pair) {
                wakeups.wake();
            }
        });
        Ok(())
    }
}

impl RxSource for Vsock {
    fn queue(&self) -> usize {
        RECEIVE
    }

    fn next(&self, _features: u64) -> Option<RxItem> {
        // The actual size is determined when there is a chain.
        self.state().streams.has_packets().then_some(RxItem::STREAM)
    }

    fn source(&self) -> &Epoll {
        self.rx_event.source()
    }
}

impl Device for Vsock {
    fn id(&self) -> u16 {
        ID
    }

    fn queues(&self) -> &'static [u16] {
        &QUEUES
    }

    fn is_served(&self, queue: usize) -> bool {
        queue != EVENT
    }

    fn read_config(&self, offset: usize, data: &mut [u8]) {
        copy_config(&GUEST_CID.to_le_bytes(), offset, data);
    }

    fn serve(
        &self,
        queue: usize,
        chain: &Chain,
        memory: &Mapped,
        _features: u64,
        _permit: &IoPermit<'_>,
    ) -> Result<u32, DriverError> {
        match queue {
            RECEIVE => self.receive(chain, memory),
            TRANSMIT => self.transmitted(chain, memory).map(|()| 0),
            _ => Err(DriverError(format!("the vsock device has no queue {queue}"))),
        }
    }

    fn reset(&self) {
        self.end_all(CloseReason::DriverGone);
    }

    fn on_driver_error(&self) {
        self.end_all(CloseReason::DriverGone);
    }

    fn rx_source(&self, _queue_group: usize) -> Option<&dyn RxSource> {
        Some(self)
    }

    fn save(&self) -> SavedDevice {
        let state = self.state();
        SavedDevice::Vsock(SavedVsock {
            lost: state.streams.lost(),
            next_port: state.streams.next_port(),
        })
    }

    fn restore(&self, saved: &SavedDevice) -> Result<(), String> {
        let SavedDevice::Vsock(saved) = saved else {
            return Err(
                "the saved device is not a vsock device, but this VM has one in that slot".to_owned(),
            );
        };
        let streams = Streams::saved(&saved.lost, saved.next_port)?;
        self.change(|state| state.streams = streams);
        Ok(())
    }
}
