//! Checks which hosts have usable copies of a VM's boot images.

use drover_proto::boot::ISO_KIND;
use drover_proto::text::with_space_figures;
use drover_proto::v1::{Host, Image, VmSpec};
use drover_proto::{ApiError, Code};

use crate::fields::quoted;
use crate::hosts::host_name;
use crate::levels::{CONVERTED_IMAGES, IMAGE_PROBLEMS};
use crate::state::State;

/// Kinds of compressed files. Kernels accept an initrd in these formats, regardless of its file extension.
const COMPRESSED: [&str; 5] = ["gz", "xz", "zst", "lz4", "bz2"];
/// Kinds of disk images that agents read themselves.
const DISKS: [&str; 2] = ["disk", "qcow2"];
/// Kinds of disk images of other hypervisors.
const FOREIGN_DISKS: [&str; 5] = ["vmdk", "vhdx", "vhd", "vdi", "qed"];

const DOWNLOAD_PREFIX: &str = "download-";
const DOWNLOAD_SUFFIX: &str = ".iso";
const DOWNLOAD_DIGITS: usize = 32;

/// The image name for a CD that is downloaded for one VM.
pub fn download_name(unique: &str) -> String {
    let digits = blake3::hash(unique.as_bytes()).to_hex();
    format!("{DOWNLOAD_PREFIX}{}{DOWNLOAD_SUFFIX}", &digits[..DOWNLOAD_DIGITS])
}

/// Whether this is a [`download_name`].
pub fn is_download(name: &str) -> bool {
    let digits = name
        .strip_prefix(DOWNLOAD_PREFIX)
        .and_then(|rest| rest.strip_suffix(DOWNLOAD_SUFFIX));
    digits.is_some_and(|digits| {
        digits.len() == DOWNLOAD_DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

/// The host's copy of an image.
pub fn image_on<'a>(host: &'a Host, name: &str) -> Option<&'a Image> {
    let images = host.spec.as_ref().map(|spec| spec.images.as_slice());
    images.unwrap_or_default().iter().find(|image| image.name == name)
}

/// Why the image cannot be used, and the command that converts it.
pub fn image_problem(image: &Image) -> String {
    let Image {
        name,
        kind,
        problem,
        remedy,
        ..
    } = image;
    let remedy = match remedy.as_str() {
        "" => String::new(),
        command => format!(": {command}"),
    };
    format!("image {name} ({kind}) cannot be used: {problem}{remedy}")
}

/// Whether the image is a compressed file. It may serve as an initial RAM disk even if it has a problem.
pub fn is_compressed(image: &Image) -> bool {
    COMPRESSED.contains(&image.kind.as_str())
}

/// Whether the image is of a kind that holds a disk or a CD, whether or not it can be used.
pub fn is_disk_kind(image: &Image) -> bool {
    let kind = image.kind.as_str();
    DISKS.contains(&kind) || FOREIGN_DISKS.contains(&kind) || kind == ISO_KIND || is_compressed(image)
}

/// Whether the image is of a kind that holds a disk, and not a CD.
pub(crate) fn is_hard_disk(image: &Image) -> bool {
    is_disk_kind(image) && image.kind != ISO_KIND
}

pub(crate) fn image_of<'a>(host: &'a Host, name: &str) -> Option<&'a Image> {
    host.spec.as_ref()?.images.iter().find(|image| image.name == name)
}

/// Finds an image that can be booted, or loaded as an initial RAM disk.
fn usable_image<'a>(
    state: &State,
    host: &'a Host,
    name: &str,
    is_kernel: bool,
) -> Result<&'a Image, ApiError> {
    let Some(image) = image_of(host, name) else {
        return Err(ApiError::new(
            Code::ImageNotFound,
            format!("image {} missing", quoted(name)),
        ));
    };
    if image.kind == "invalid" {
        return Err(ApiError::typed(
            Code::ImageInvalid,
            with_space_figures(format!("image {} is invalid: {}", quoted(name), image.problem)),
        ));
    }
    // Ignore `image.problem` below level `IMAGE_PROBLEMS`, because older controllers check only the image kind.
    let has_problem = state.feature_level() >= IMAGE_PROBLEMS && !image.problem.is_empty();
    if has_problem && (is_kernel || !is_compressed(image)) {
        return Err(ApiError::typed(
            Code::ImageInvalid,
            with_space_figures(image_problem(image)),
        ));
    }
    let is_disk = match state.feature_level() >= CONVERTED_IMAGES {
        true => is_disk_kind(image),
        false => DISKS.contains(&image.kind.as_str()),
    };
    if is_kernel && (is_disk || image.kind == "initrd") {
        let hint = match image.kind.as_str() {
            "initrd" => "",
            ISO_KIND => "; to boot from an ISO image, insert it as a CD (`--cdrom`) and omit the kernel",
            _ => "; to boot from a disk image, create a volume from it and omit the kernel",
        };
        let message = format!("image {} is not a kernel (ELF or bzImage){hint}", quoted(name));
        return Err(ApiError::new(Code::ImageInvalid, message));
    }
    Ok(image)
}

/// Whether the host has usable copies of the images that the VM boots. Error messages omit the host's name.
pub(crate) fn check_images(state: &State, spec: &VmSpec, host: &Host) -> Result<(), ApiError> {
    if !spec.kernel.is_empty() {
        usable_image(state, host, &spec.kernel, true)?;
    }
    if !spec.initrd.is_empty() {
        usable_image(state, host, &spec.initrd, false)?;
    }
    Ok(())
}

/// Whether at least one host has a usable copy of each image of the spec.
pub(crate) fn check_images_exist(state: &State, spec: &VmSpec) -> Result<(), ApiError> {
    let wanted = [
        ("spec.kernel", &spec.kernel, true),
        ("spec.initrd", &spec.initrd, false),
    ];
    for (field, name, is_kernel) in wanted {
        if name.is_empty() {
            continue;
        }
        let mut worst: Option<ApiError> = None;
        for host in state.hosts() {
            match usable_image(state, host, name, is_kernel) {
                Ok(_) => {
                    worst = None;
                    break;
                }
                Err(fault) if fault.code == Code::ImageInvalid => {
                    let message = format!("{field}: {}: {}", host_name(host), fault.message);
                    worst = Some(ApiError::new(Code::ImageInvalid, message).field(field));
                }
                Err(_) if worst.is_none() => {
                    let message = format!("{field}: no host has an image {}", quoted(name));
                    worst = Some(ApiError::new(Code::ImageNotFound, message).field(field));
                }
                Err(_) => {}
            }
        }
        if state.hosts.is_empty() {
            let message = format!(
                "{field}: image {} not found, because no hosts are registered",
                quoted(name)
            );
            worst = Some(ApiError::new(Code::ImageNotFound, message).field(field));
        }
        if let Some(fault) = worst {
            return Err(fault);
        }
    }
    Ok(())
}
