//! The VMM with real guests, a file for each subject. They are one program, so that what they share is compiled once.

#![allow(clippy::unwrap_used, reason = "a test may, its helpers too")]

#[path = "../common/backup.rs"]
mod backups;
#[path = "../common/caged.rs"]
mod cage;
#[path = "../common/mod.rs"]
#[macro_use]
mod common;
#[path = "../common/driver.rs"]
mod driver;
#[path = "../common/ext2.rs"]
mod ext2;
#[path = "../common/image.rs"]
mod image;
#[path = "../common/inside.rs"]
mod inside;
#[path = "../common/journal.rs"]
mod journal;
#[path = "../common/lan.rs"]
#[macro_use]
mod lan;
#[path = "../common/process.rs"]
mod running;
#[path = "../common/nbd.rs"]
mod servers;

mod backup;
mod backup_tracking;
mod balloon;
mod boot_disk;
mod console;
mod crashes;
mod dirty_log;
mod disk;
mod entry;
mod exhausted;
mod firmware;
mod forecast;
#[cfg(feature = "chaos")]
mod hand_over_kills;
mod hotplug;
mod hotplug_nic;
mod interrupt_pin;
mod machine;
mod nbd;
mod net;
mod post_copy;
mod process;
mod reboot;
mod released;
mod sandbox;
#[cfg(feature = "chaos")]
mod sandbox_attempts;
mod secrets;
mod snapshot;
mod snapshot_inside;
mod upgrade;
mod vcpus;
mod vm;
mod vsock;
