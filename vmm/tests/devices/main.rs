//! Devices with a driver that the test plays, without KVM; a file for each device or fault.

#![allow(clippy::unwrap_used, reason = "a test may, its helpers too")]

#[path = "../common/balloon.rs"]
mod balloon;
#[path = "../common/driver.rs"]
mod driver;
#[path = "../common/flaky.rs"]
mod flaky;
#[path = "../common/malformed.rs"]
mod malformed;
#[path = "../common/nic.rs"]
mod nic;
#[path = "../common/port.rs"]
mod port;
#[path = "../common/vsock.rs"]
mod vsock;

mod full_storage;
mod lost_flush;
mod virtio;
mod virtio_balloon;
mod virtio_console;
mod virtio_net;
mod virtio_notify;
mod virtio_vsock;
