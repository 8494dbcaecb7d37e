//! Volumes and the VMs that use them. Derived from the state alone; `apply` checks here before it attaches a disk or
//! deletes a volume.
//!
//! A volume has one writer or any number of readers. A writable volume belongs to one VM from its creation to its
//! deletion, also while the VM is stopped, so its data is there at the next start, and two guests never write to one
//! disk. The VMM's lock on the file is only the second guard.

use drover_proto::text::Text;
use drover_proto::v1::{Host, Image, Obstacle, Vm, VmSpec, Volume};
use drover_proto::{ApiError, Code, text};

use crate::conflicts::{Intent, check_free, check_no_operation, check_not_being_copied};
use crate::fields::{self, quoted};
use crate::hosts::{has_pool, host_name};
use crate::limits::VOLUME_BYTES_UNIT;
use crate::reasons::{unsuitable, vm_name};
use crate::state::{State, occupies, spec_of, specs_of};
use crate::storage::local_pools::local_pool;
use crate::vms::restore_waits::{check_detached_is_unused, check_no_unknown_writer};

impl State {
    /// The host that imports the image into the volume.
    pub(crate) fn import_host(&self, volume: &Volume) -> Option<&str> {
        let can = |(_, host): &(&String, &Host)| {
            let up = host.is_reachable() && has_pool(host, &volume.pool);
            let same = |image: &Image| image.blake3 == volume.image_blake3;
            up && disk_image(host, &volume.image).is_some_and(same)
        };
        self.hosts.iter().find(can).map(|(name, _)| name.as_str())
    }

    /// The first VM except `except` that uses the volume and for which `counts(writable)` is true.
    pub(crate) fn find_user(&self, volume: &str, except: &str, counts: impl Fn(bool) -> bool) -> Option<&Vm> {
        let mut others = self
            .vms_with_volume(volume)
            .filter(|vm| spec_of(vm).name != except);
        others.find(|vm| {
            let mut disks = specs_of(vm).flat_map(|spec| &spec.disks);
            disks.any(|disk| disk.volume == volume && counts(!disk.read_only))
        })
    }
}

/// Whether a VM has run with the volume, or an image was imported into it.
pub(crate) fn has_content(volume: &Volume) -> bool {
    volume.initialized || !volume.image.is_empty() && !volume.importing
}

/// Whether the volume has content in a pool that no host can reach now.
pub(crate) fn is_out_of_reach(state: &State, volume: &Volume) -> bool {
    has_content(volume) && !volume.is_on_export() && state.removal_host(&volume.pool, "").is_none()
}

/// Whether the VM may use the disks in its specification.
///
/// # Errors
/// `volume_not_found`, `volume_in_use`.
pub(crate) fn check_disks(state: &State, spec: &VmSpec) -> Result<(), ApiError> {
    const FIELD: &str = "spec.disks.volume";
    for disk in &spec.disks {
        let volume = &disk.volume;
        let Some(known) = state.volume(volume) else {
            let message = format!("volume {} not found; create it first", quoted(volume));
            return Err(ApiError::new(Code::VolumeNotFound, message).field(FIELD));
        };
        check_free(Intent::UseVolume, FIELD, known)?;
        if known.read_only && !disk.read_only {
            let message = format!("volume {volume} is on a read-only export: attach it as {volume}:ro");
            return Err(ApiError::new(Code::InvalidArgument, message).field(FIELD));
        }
        // A reader conflicts only with a writer, a writer with everyone.
        if let Some(other) = state.find_user(volume, &spec.name, |writes| writes || !disk.read_only) {
            let message = text![
                "volume ",
                volume,
                " is used by VM ",
                vm_name(other),
                "; only read-only disks can share a volume"
            ];
            return Err(ApiError::typed(Code::VolumeInUse, message).field(FIELD));
        }
        if !disk.read_only {
            check_no_unknown_writer(state, FIELD, &spec.name, known)?;
        }
    }
    Ok(())
}

/// Refuses a volume that is busy, or that a VMM may have open.
pub(crate) fn check_at_rest(state: &State, volume: &Volume) -> Result<(), ApiError> {
    check_free(Intent::Rename, "name", volume)?;
    check_detached_is_unused(state, &volume.name)?;
    check_not_being_copied(state, "name", volume)?;
    for vm in state.vms_with_volume(&volume.name) {
        if occupies(vm) {
            let message = text![
                "volume ",
                &volume.name,
                " is used by VM ",
                vm_name(vm),
                ": stop it first"
            ];
            return Err(ApiError::typed(Code::VolumeInUse, message).field("name"));
        }
        check_free(Intent::Rename, "name", vm)?;
    }
    check_no_operation(state, Code::VolumeInUse, &format!("volume/{}", volume.name))
}

/// The host's image, if it is a disk image.
fn disk_image<'a>(host: &'a Host, name: &str) -> Option<&'a Image> {
    let images = host.spec.as_ref().map(|spec| spec.images.as_slice());
    let mut images = images.unwrap_or_default().iter();
    images.find(|image| image.name == name && image.disk_bytes > 0)
}

/// Advice for the user when no volume can be created from this image.
fn instead_of_disk(image: &Image) -> &'static str {
    match image.kind.as_str() {
        "initrd" => {
            "if it is a compressed disk, unpack it (xz -d, gzip -d, zstd -d); if it is a raw disk, end its name in .raw"
        }
        "elf-pvh" | "elf-linux" | "bzimage" => "it is a kernel, which `ctl vm create --image` boots",
        _ => "see `ctl image list`",
    }
}

pub(crate) struct ImageContent {
    /// The BLAKE3 digest of the image.
    pub blake3: String,
    /// The size of the volume: the requested one, or that of the image.
    pub size_bytes: u64,
}

/// Finds the image for a new volume on the hosts that have its pool.
///
/// # Errors
/// `image_not_found`, `image_unusable`; `invalid_argument` if the size is too small.
pub(crate) fn resolve_image(state: &State, volume: &Volume) -> Result<ImageContent, ApiError> {
    const FIELD: &str = "volume.image";
    let named = quoted(&volume.image);
    let reach = || {
        let hosts = state.hosts.values();
        hosts.filter(|host| host.is_reachable() && has_pool(host, &volume.pool))
    };
    let mut found = reach().filter_map(|host| Some((host, disk_image(host, &volume.image)?)));
    let Some((first, image)) = found.next() else {
        let other = reach().find_map(|host| {
            let mut images = host.spec.iter().flat_map(|spec| &spec.images);
            Some((host, images.find(|image| image.name == volume.image)?))
        });
        if let Some((host, image)) = other {
            let host = host_name(host);
            let message = format!(
                "image {named} on {host} is not a disk image; {}",
                instead_of_disk(image)
            );
            return Err(ApiError::new(Code::ImageUnusable, message).field(FIELD));
        }
        let message = format!(
            "no host that is up and has pool {} has an image {named}; add it with `ctl image import`",
            volume.pool
        );
        return Err(ApiError::new(Code::ImageNotFound, message).field(FIELD));
    };
    if let Some((other, _)) = found.find(|(_, other)| other.blake3 != image.blake3) {
        let message = format!(
            "image {named} differs between {} and {}: copy the same file to all hosts",
            host_name(first),
            host_name(other)
        );
        return Err(ApiError::new(Code::ImageUnusable, message).field(FIELD));
    }
    let needs = image.disk_bytes;
    let size_bytes = match volume.size_bytes {
        0 => needs
            .div_ceil(VOLUME_BYTES_UNIT)
            .saturating_mul(VOLUME_BYTES_UNIT),
        asked => asked,
    };
    fields::volume_bytes("volume.size_bytes", size_bytes)?;
    if size_bytes < needs {
        let message = format!(
            "volume.size_bytes is {size_bytes}, but the disk of image {} has {needs}",
            volume.image
        );
        return Err(ApiError::new(Code::InvalidArgument, message).field("volume.size_bytes"));
    }
    Ok(ImageContent {
        blake3: image.blake3.clone(),
        size_bytes,
    })
}

/// Whether the host has the pools of the VM's volumes. Error messages omit the host's name.
///
/// # Errors
/// `pool_not_found`, or that of [`check_nbd_support`].
pub(crate) fn check_pools(state: &State, spec: &VmSpec, host: &Host) -> Result<(), ApiError> {
    let mut volumes = spec.disks.iter().filter_map(|disk| state.volume(&disk.volume));
    volumes.try_for_each(|volume| check_pool_of(volume, host))
}

/// [`check_pools`] for one volume.
pub(crate) fn check_pool_of(volume: &Volume, host: &Host) -> Result<(), ApiError> {
    if volume.is_on_export() {
        return check_nbd_support(host);
    }
    if has_pool(host, &volume.pool) || (volume.unplaced && local_pool(host).is_some()) {
        return Ok(());
    }
    let message = format!(
        "pool {} missing, which contains volume {}",
        quoted(&volume.pool),
        volume.name
    );
    Err(ApiError::new(Code::PoolNotFound, message))
}

/// Whether the host supports volumes on NBD exports. Error messages omit the host's name.
///
/// # Errors
/// `protocol_version`; `no_host_fits` if it is disabled.
pub fn check_nbd_support(host: &Host) -> Result<(), ApiError> {
    match host.spec.as_ref().map_or("", |spec| spec.exports.as_str()) {
        "ok" => Ok(()),
        "" => {
            let message = "agent too old for volumes on NBD exports; upgrade it";
            Err(ApiError::typed(
                Code::ProtocolVersion,
                Text::obstacle(Obstacle::NbdExports, message),
            ))
        }
        why => {
            let message = format!("no volumes on NBD exports: {why}");
            Err(unsuitable(Obstacle::NbdExports, message))
        }
    }
}
