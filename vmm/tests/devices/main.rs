//! Devices with a driver that the test plays, without KVM; a file for each device or fault.

#![allow(clippy::unwrap_used, reason = "a test may, its helpers too")]
#![allow(
    clippy::duplicate_mod,
    reason = "the fuzz targets are a crate of their own, and load the drivers themselves"
)]

#[path = "../common/balloon.rs"]
mod balloon;
#[path = "../common/chipset.rs"]
mod board;
#[path = "../common/driver.rs"]
mod driver;
#[path = "../common/flaky.rs"]
mod flaky;
#[path = "../common/malformed.rs"]
mod malformed;
#[path = "../common/multiport.rs"]
mod multiport;
#[path = "../common/nic.rs"]
mod nic;
#[path = "../common/port.rs"]
mod port;
#[path = "../common/vsock.rs"]
mod vsock;

mod async_disk;
mod chipset;
mod corpus;
mod full_storage;
mod guest_drivers;
mod lease_end;
mod lost_flush;
mod virtio;
mod virtio_balloon;
mod virtio_cd;
mod virtio_console;
mod virtio_multiport;
mod virtio_net;
mod virtio_net_large;
mod virtio_net_limits;
mod virtio_notify;
mod virtio_vsock;
