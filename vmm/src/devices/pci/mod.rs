//! The PCI bus: one root bus whose devices the guest enumerates, maps and programs.
//!
//! ```text
//!   ports 0xcf8, 0xcfc ──► bus ──► config   identification, addresses of the registers    (pure)
//!   addresses in MMIO  ──►     └─► device   its registers; msix: its interrupts           (pure, except for the device's work)
//! ```
//!
//! The configuration space is accessed only through the two ports (PCI Local Bus 3.0, 3.2.2.3.2); the extended one of
//! 4 KiB would need its own memory window, and no device here uses it. Interrupts are messages ([`msix`]), or
//! pins for drivers that use no messages ([`intx`]).
//!
//! A guest may map registers anywhere in [`crate::memory::PCI_MMIO`], where there is never memory, and several devices
//! at the same address: then the lowest slot responds. Registers mapped elsewhere are unreachable.

pub mod bus;
pub mod config;
mod i440fx;
pub mod intx;
pub mod msix;

/// Number of slots; slot 0 is the host bridge's.
pub const SLOTS: usize = drover_proto::slots::LAST as usize + 1;
/// The address port: selects a device and a register, 32 bits.
pub const ADDRESS_PORT: u16 = 0xcf8;
/// The selected register, 32 bits; its last port is [`DATA_PORT_LAST`].
pub const DATA_PORT: u16 = 0xcfc;
/// The last byte of the selected register.
pub const DATA_PORT_LAST: u16 = DATA_PORT + 3;

/// A device on the bus. Every access has 1 to 8 bytes, at any offset; unknown registers read as zero and ignore
/// writes.
pub trait PciDevice: Send + Sync {
    /// The guest reads `data.len()` bytes of its configuration, at `offset` below 256.
    fn config_read(&self, offset: usize, data: &mut [u8]);
    /// The guest writes its configuration.
    fn config_write(&self, offset: usize, data: &[u8]);
    /// The region mapped at `gpa` and the offset in it, if it contains the whole access.
    fn decode(&self, gpa: u64, len: usize) -> Option<(usize, u64)>;
    /// The guest reads region `bar`.
    fn bar_read(&self, bar: usize, offset: u64, data: &mut [u8]);
    /// The guest writes region `bar`.
    fn bar_write(&self, bar: usize, offset: u64, data: &[u8]);
}
