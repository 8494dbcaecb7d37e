//! Compiles only while the released paths of moved modules and items exist.

#![allow(unused_imports, reason = "the imports are the test")]

use drover_vmm::boot::disk::storage::{Storage, damaged, le16, le32, le64};
use drover_vmm::devices::chipset::variables::VARIABLES_BYTES_MAX;
use drover_vmm::devices::gate;
use drover_vmm::devices::pci::{IO_APIC, MMIO};
use drover_vmm::devices::virtio::blk::{SECTOR, backend, disk, fence, file, nbd};
use drover_vmm::devices::virtio::cd::Cd;
use drover_vmm::devices::virtio::cd::drive::BLOCK_BYTES;
use drover_vmm::{
    abi, backing, caps, connect, dirty, forecast, guest_end, holes, irqchip, opened, reclaim, sigbus,
    throttle, time, uffd, vcpu, version, wiping,
};

// Callers pass their own memory to the devices, so the type behind the alias is public too.
const _: fn(vm_memory::GuestMemoryMmap<vm_memory::bitmap::AtomicBitmap>) -> drover_vmm::memory::Mapped =
    |memory| memory;
