//! Files and processes on this host: VMM folders with their durable markers ([`store`]), VMM processes ([`process`]) and
//! their limits ([`cgroup`]), cloud-init seed disks ([`seed`]), pools ([`pools`]) and the volumes on them ([`volumes`]).

pub mod backend;
pub(crate) mod background;
pub mod capabilities;
pub mod ceph;
pub mod cgroup;
pub mod content;
pub mod convert;
pub mod copy;
pub mod image;
pub mod image_store;
pub(crate) mod numa;
pub mod owner;
pub mod pools;
pub(crate) mod priority;
pub mod process;
pub mod qcow2_export;
pub mod raw_disk;
pub mod seed;
pub mod snapshots;
pub mod store;
pub mod volumes;
