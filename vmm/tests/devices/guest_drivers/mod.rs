//! The probing steps and requests of drivers whose guests no test boots.
//!
//! The tests follow these sources:
//!
//! - `freebsd-src`: PCI transport and random numbers at 6d13bb0e, disk and balloon at 6588a43e, NIC at 633218ee, SCSI at
//!   794929e7, and console at 06a1ea15. The disk also follows `sobomax/freebsd14_vendor` at 9bb2b44f.
//! - `virtio-win` at fbcc19d7: `viostor`, `vioscsi`, `NetKVM`, `balloon`, `viorng`, `viosock`, `vioinput` and `vioserial`.

mod device_models;
mod freebsd;
mod interrupt_pin;
mod probing;
mod virtio_win;
