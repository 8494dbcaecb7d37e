//! Virtio 1.2 devices on the PCI bus. Source: Virtual I/O Device (VIRTIO) 1.2; numbers in comments are its sections.
//!
//! ```text
//!   guest ──► pci        registers, interrupts, doorbells                      (4.1)
//!               ├── pci_layout     where the guest finds the registers         (4.1.4; pure)
//!               ├── transport      status, features, queue set-up              (2.1–2.4, 4.1.4.3; pure)
//!               ├── active_queue   an enabled queue: pops and returns chains
//!               │     ├── queue     chains of buffers in guest memory          (2.7)
//!               │     └── notify    when to notify or interrupt the other side (2.7.7, 2.7.10; pure)
//!               └── worker ──►  device: rng, blk, net, balloon, console, vsock, cd, tablet (5)
//! ```
//!
//! Each device has a worker thread that pops chains, lets the device serve them, and returns them; if requests are
//! slow, further threads serve others at the same time. They work only while the VM may run (see `run::gate`). If
//! a driver violates the protocol, its device sets `DEVICE_NEEDS_RESET` and stops until it is reset; nothing else is
//! affected.

pub mod active_queue;
pub mod balloon;
pub mod blk;
pub mod buffers;
mod busy_poll;
pub mod cd;
pub mod console;
pub mod net;
pub mod notify;
mod offload;
pub mod pci;
mod pci_layout;
pub mod pipeline;
pub mod queue;
pub mod rng;
pub mod rx_event;
pub mod tablet;
pub mod transport;
pub mod vsock;
pub mod worker;

use vmm_sys_util::epoll::Epoll;

use self::pipeline::Pipeline;
use self::queue::{Buffer, Chain, DriverError};
use super::saved::SavedDevice;
use super::throttle::Throttle;
use crate::memory::Mapped;
use crate::run::gate::{IoGate, IoPermit};

/// The device follows this standard, not the drafts before it (6).
pub const F_VERSION_1: u64 = 1 << 32;
/// Descriptors may be in a table of their own (6).
pub const F_INDIRECT: u64 = 1 << 28;
/// Each side may name the index at which it wants to be notified (6).
pub const F_EVENT_INDEX: u64 = 1 << 29;
/// No MSI-X vector (4.1.4.3).
pub const NO_VECTOR: u16 = 0xffff;

/// What a device does, apart from how it is reached.
pub trait Device: Send + Sync + 'static {
    /// Its number (5).
    fn id(&self) -> u16;
    /// Restricts the device to what this device model offers, before the guest sees it. A new device has the newest model.
    fn set_device_model(&self, _device_model: u32) {}
    /// The device-specific features, without the transport's.
    fn features(&self) -> u64 {
        0
    }
    /// The largest size of each of its queues.
    fn queues(&self) -> &'static [u16];
    /// Whether queues that the driver has placed, but not enabled, are enabled when the driver becomes ready. Applies from
    /// device model 12 on.
    fn enables_placed_queues(&self) -> bool {
        false
    }
    /// Whether chains of `queue` are served as soon as it is enabled, before the driver is ready.
    fn is_served_early(&self, _queue: usize) -> bool {
        false
    }
    /// Whether it has too little traffic for eventfds in KVM. Registering them lengthens each start and each blackout.
    fn is_rarely_used(&self) -> bool {
        false
    }
    /// The queue's group, from 0. Each group has its own workers and wake event.
    fn queue_group(&self, _queue: usize) -> usize {
        0
    }
    /// Restricts the device to the number of queues of a saved one.
    fn limit_queues(&self, _count: usize) {}
    /// The guest reads its configuration at `offset`; beyond its end `data` keeps the zeroes that it contains.
    fn read_config(&self, _offset: usize, _data: &mut [u8]) {}
    /// The guest writes its configuration, at `offset`, perhaps beyond its end.
    fn write_config(&self, _offset: usize, _data: &[u8]) {}
    /// Number of threads that may serve chains of a queue group at the same time, if requests are slow.
    fn workers(&self) -> usize {
        1
    }
    /// The pipeline of a worker, if requests can complete later. Called once for each queue group.
    fn pipeline<'a>(&'a self, _memory: &'a Mapped, _gate: &'a IoGate) -> Option<Box<dyn Pipeline + 'a>> {
        None
    }
    /// The throttle that the chains of `queue` are charged to, if there is one.
    fn throttle(&self, _queue: usize) -> Option<&Throttle> {
        None
    }
    /// Most chains of `queue` served in a row and returned together before other queues are served: they share one
    /// permit and one interrupt, so they must be quick.
    fn batch(&self, _queue: usize) -> usize {
        1
    }
    /// Whether serving chains of `queue` makes pages of memory holes.
    fn discards_memory(&self, _queue: usize) -> bool {
        false
    }
    /// Whether chains of `queue` are popped at all: an event queue may never need them.
    fn is_served(&self, _queue: usize) -> bool {
        true
    }
    /// Serves a chain of `queue`; the driver has accepted `features`. Returns how many bytes were written to its
    /// buffers.
    fn serve(
        &self,
        queue: usize,
        chain: &Chain,
        memory: &Mapped,
        features: u64,
        permit: &IoPermit<'_>,
    ) -> Result<u32, DriverError>;
    /// The chain served last was returned to the driver, without a reset or an error in between. Not called for
    /// queues served in batches.
    fn on_completed(&self, _queue: usize) {}
    /// The driver has reset it.
    fn reset(&self) {}
    /// Its driver has violated the protocol; it stops until it is reset.
    fn on_driver_error(&self) {}
    /// The source of incoming data for this queue group, if there is one.
    fn rx_source(&self, _queue_group: usize) -> Option<&dyn RxSource> {
        None
    }
    /// The source that fills the chains of `queue`, if there is one. All sources of a group share one [`RxSource::source`].
    fn rx_source_of(&self, queue: usize) -> Option<&dyn RxSource> {
        let rx_source = self.rx_source(self.queue_group(queue));
        rx_source.filter(|rx_source| rx_source.queue() == queue)
    }
    /// The device-specific part of the saved state.
    fn save(&self) -> SavedDevice;
    /// Restores that part; the error tells why it belongs to another device.
    fn restore(&self, saved: &SavedDevice) -> Result<(), String>;
}

/// A source of incoming data, which fills chains of the driver. The device holds one item from when it is read from
/// the source until chains large enough for it have been served.
pub trait RxSource {
    /// The queue whose chains are filled.
    fn queue(&self) -> usize;
    /// Whether the queue is used for that, if the driver has accepted `features`: without them it may have another
    /// purpose.
    fn is_enabled(&self, _features: u64) -> bool {
        true
    }
    /// The item that the device holds, otherwise the next one of the source. `None`: there is none.
    fn next(&self, features: u64) -> Option<RxItem>;
    /// The room that [`Self::place_next`] should get, if the next item is probably large enough for it.
    fn expected(&self, _features: u64) -> Option<RxItem> {
        None
    }
    /// Reads the next item of the source straight into `buffers`, which the driver has made available.
    fn place_next(&self, _memory: &Mapped, _buffers: &[Buffer], _features: u64) -> Placed {
        Placed::Declined
    }
    /// No chain of the driver will ever be large enough for the item: drops it. Never called if a byte is enough.
    fn drop_item(&self) {}
    /// Ready when the source has data. The queue group's wake event is added to it as [`WAKE_EVENT`], so that its
    /// worker waits for both: the sender wakes it once, and not for each item until it runs.
    fn source(&self) -> &Epoll;
}

/// Result of [`RxSource::place_next`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placed {
    /// An item of this size is in the buffers. Their chains must be served next.
    Bytes(u64),
    /// The source has no item.
    NoInput,
    /// The buffers remain available; continue with [`RxSource::next`].
    Declined,
}

/// Marks the wake event of a queue group in the [`RxSource::source`]; the source itself has 0.
pub const WAKE_EVENT: u64 = 1;

/// Copies what `config` has from `offset` on into `data`, as [`Device::read_config`] is to.
pub(super) fn copy_config(config: &[u8], offset: usize, data: &mut [u8]) {
    for (to, from) in data.iter_mut().zip(config.iter().skip(offset)) {
        *to = *from;
    }
}

/// An item of incoming data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RxItem {
    /// Its size.
    pub bytes: u64,
    /// Whether it may be split over several chains.
    pub mergeable: bool,
}

impl RxItem {
    /// Data of which a chain gets as much as it can hold, if only a byte.
    pub const STREAM: Self = Self {
        bytes: 1,
        mergeable: false,
    };
}
