//! The order of a VM's disks; the first is the boot disk. Bus slots do not affect the order, and never change here.
//!
//! ```text
//!   system, data ── detach system ──> (system), data ── attach system ──> system, data
//!                                        │ attach other                        ▲ attach system, which precedes other
//!                                        ▼                                     │
//!                                     (system), other, data ───────────────────┘
//!                                        │ the VM boots
//!                                        ▼
//!                                     other, (system), data
//! ```
//!
//! A detached disk leaves a vacant position, which a volume of the same name takes again. Other volumes are appended,
//! except that the first one attached after the boot disk's detach replaces the boot disk. This exception ends at the
//! next boot, so that a later data disk does not displace the disk from which the VM now boots.

use drover_proto::v1::{DiskOrder, Vm, VmDisk};
use drover_proto::{ApiError, Code};

use super::slots::assign_slots;
use crate::fields::{invalid, quoted};
use crate::levels::BOOT_CHOICES;
use crate::limits::DISKS_MAX;
use crate::state::spec_of;

struct Place {
    volume: String,
    is_vacant: bool,
}

/// The positions of the VM's attached and detached disks, in order.
fn places(vm: &Vm) -> Vec<Place> {
    let place = |volume: &str, is_vacant| Place {
        volume: volume.to_owned(),
        is_vacant,
    };
    let mut attached = spec_of(vm).guest_disks().map(|disk| place(&disk.volume, false));
    let mut places = Vec::new();
    for volume in vm.disk_order.iter().flat_map(|order| &order.places) {
        match volume.is_empty() {
            true => places.extend(attached.next()),
            false => places.push(place(volume, true)),
        }
    }
    places.extend(attached);
    places
}

/// Stores the vacant positions in the VM, along with the boot disk fields of `order`.
fn store(vm: &mut Vm, places: Vec<Place>, mut order: DiskOrder) {
    let name = |place: Place| {
        if place.is_vacant {
            place.volume
        } else {
            String::new()
        }
    };
    order.places = places.into_iter().take(DISKS_MAX).map(name).collect();
    while order.places.last().is_some_and(String::is_empty) {
        order.places.pop();
    }
    vm.disk_order = Some(order).filter(|order| *order != DiskOrder::default());
}

fn find(places: &[Place], volume: &str) -> Option<usize> {
    places.iter().position(|place| place.volume == volume)
}

fn occupied(places: &[Place]) -> usize {
    places.iter().filter(|place| !place.is_vacant).count()
}

/// Notes that the volume is to be detached. Its replacement may be attached before the guest has released it.
pub(crate) fn note_detach(level: u32, vm: &mut Vm, volume: &str) {
    let is_first = spec_of(vm)
        .guest_disks()
        .next()
        .is_some_and(|disk| disk.volume == volume);
    if level < BOOT_CHOICES || !is_first {
        return;
    }
    let order = vm.disk_order.get_or_insert_default();
    if order.detached_boot_disk.is_empty() {
        volume.clone_into(&mut order.detached_boot_disk);
    }
}

/// Undoes [`note_detach`]: no later disk replaces this one.
pub(crate) fn withdraw_detach(vm: &mut Vm, volume: &str) {
    if (vm.disk_order.as_ref()).is_some_and(|order| order.detached_boot_disk == volume) {
        let places = places(vm);
        store(vm, places, DiskOrder::default());
    }
}

/// Keeps the positions of the disks that the caller is about to remove from the VM's specification.
pub(crate) fn keep_places(level: u32, vm: &mut Vm, is_removed: impl Fn(&VmDisk) -> bool) {
    let removed = spec_of(vm).guest_disks().filter(|disk| is_removed(disk));
    let removed: Vec<String> = removed.map(|disk| disk.volume.clone()).collect();
    let Some(first) = removed.first().filter(|_| level >= BOOT_CHOICES) else {
        return;
    };
    note_detach(level, vm, first);
    let mut places = places(vm);
    // Drop vacant positions with a removed volume's name, because a rename can create such duplicates.
    places.retain(|place| !(place.is_vacant && removed.contains(&place.volume)));
    for place in &mut places {
        place.is_vacant |= removed.contains(&place.volume);
    }
    let order = vm.disk_order.take().unwrap_or_default();
    store(vm, places, order);
}

/// Assigns a position to a volume that is about to be attached. Returns the number of disks before it.
pub(crate) fn take_place(vm: &mut Vm, volume: &str) -> usize {
    let mut places = places(vm);
    let mut order = vm.disk_order.take().unwrap_or_default();
    let stays = |place: &Place| {
        let mut disks = spec_of(vm).guest_disks();
        !place.is_vacant && disks.any(|disk| disk.volume == place.volume && disk.detach_revision == 0)
    };
    let is_replaced = |at: usize| order.has_replacement && places.get(at + 1).is_some_and(stays);
    let to_replace = find(&places, &order.detached_boot_disk)
        .filter(|&at| !is_replaced(at) && occupied(&places[..at]) == 0);
    let at = if let Some(own) = find(&places, volume) {
        places.remove(own);
        own
    } else if let Some(replaced) = to_replace {
        order.has_replacement = true;
        replaced + 1
    } else {
        places.len()
    };
    if order.detached_boot_disk == volume {
        order = DiskOrder::default();
    }
    let before = occupied(&places[..at]);
    let place = Place {
        volume: volume.to_owned(),
        is_vacant: false,
    };
    places.insert(at, place);
    store(vm, places, order);
    before
}

/// Records a boot. A replacement boot disk becomes permanent, and later disks no longer replace the boot disk.
pub(crate) fn note_boot(vm: &mut Vm) {
    let waiting = vm.disk_order.as_ref();
    let Some(order) = waiting.filter(|order| !order.detached_boot_disk.is_empty()) else {
        return;
    };
    let mut places = places(vm);
    if let Some(at) = find(&places, &order.detached_boot_disk)
        && order.has_replacement
        && at + 1 < places.len()
    {
        places.swap(at, at + 1);
    }
    store(vm, places, DiskOrder::default());
}

/// Whether the volume can become the boot disk. `kernel`: the VM's kernel image after the same request.
pub(crate) fn check_boot_disk(vm: &Vm, kernel: &str, volume: &str) -> Result<(), ApiError> {
    const FIELD: &str = "boot_disk";
    let spec = spec_of(vm);
    let name = &spec.name;
    let Some(disk) = spec.guest_disks().find(|disk| disk.volume == volume) else {
        let message = format!(
            "{FIELD} is {}, but {name} has no such disk: attach it first with `ctl vm attach-disk`",
            quoted(volume)
        );
        return Err(ApiError::new(Code::VolumeNotFound, message).field(FIELD));
    };
    let message = if disk.detach_revision > 0 {
        format!("{FIELD} is {volume}, but that disk is being detached from {name}: choose another one")
    } else if !kernel.is_empty() {
        format!(
            "{FIELD} is {volume}, but {name} boots the kernel image {}: remove that too (`--no-image`)",
            quoted(kernel)
        )
    } else {
        return Ok(());
    };
    Err(invalid(FIELD, message))
}

/// Moves a disk to the front, also ahead of vacant positions. Returns whether it was behind another disk.
pub(crate) fn set_boot_disk(vm: &mut Vm, volume: &str) -> bool {
    let mut places = places(vm);
    if let Some(at) = (places.iter()).position(|place| !place.is_vacant && place.volume == volume) {
        places[..=at].rotate_right(1);
    }
    store(vm, places, DiskOrder::default());
    let spec = vm.spec.get_or_insert_default();
    let Some(at @ 1..) = spec.disks.iter().position(|disk| disk.volume == volume) else {
        return false;
    };
    // Make implicit slots explicit first, or reordering the list would change them.
    assign_slots(spec);
    spec.disks[..=at].rotate_right(1);
    true
}
