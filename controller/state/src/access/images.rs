//! The images that teams see and can choose.
//!
//! An image has no owner. So teams get the images that are published to them. With `Settings.team_images` they get all
//! others too, except those that were uploaded for one VM, which may hold another team's data.

use std::collections::BTreeMap;

use drover_proto::text::with_space_figures;
use drover_proto::v1::{Image, ListedImage, Role};

use super::permissions::Permissions;
use super::publications::{is_shown_to, published};
use crate::hosts::host_name;
use crate::levels::PUBLISHED_IMAGES;
use crate::operations::steps::Action;
use crate::operations::steps::created::NewImage;
use crate::state::State;
use crate::storage::images::{is_download, is_hard_disk};

/// Length of the random part in the names that `ctl vm import` gives to its uploads.
const IMPORT_TAG_CHARS: usize = 12;

/// Whether every team may use an image of this name.
pub(super) fn is_for_all_teams(state: &State, name: &str) -> bool {
    let operations = state.operations_on(&format!("image/{name}"));
    let mut steps = operations.flat_map(|operation| &operation.steps);
    let is_temporary = steps.any(|step| step.action == NewImage.name() && step.name == name && !step.kept);
    !is_temporary && !is_download(name) && !is_of_vm_import(name)
}

/// Whether `ctl vm import` generates names of this form: `import-…` for disks and `VM-cd-TAG.iso` for CDs. The CD
/// outlives the operation, and so does a disk whose removal has failed.
fn is_of_vm_import(name: &str) -> bool {
    let cd = name
        .strip_suffix(".iso")
        .and_then(|stem| stem.rsplit_once("-cd-"));
    let is_tag =
        |tag: &str| tag.len() == IMPORT_TAG_CHARS && tag.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.starts_with("import-") || cd.is_some_and(|(_, tag)| is_tag(tag))
}

/// The images visible to the caller, sorted by name and digest.
pub fn list_images(state: &State, permissions: &Permissions) -> Vec<ListedImage> {
    let mut files: BTreeMap<(&str, &str), ListedImage> = BTreeMap::new();
    for host in state.hosts() {
        for image in host.spec.iter().flat_map(|spec| &spec.images) {
            let file = files
                .entry((image.name.as_str(), image.blake3.as_str()))
                .or_default();
            file.image.get_or_insert_with(|| image.clone());
            file.hosts.push(host_name(host).to_owned());
        }
    }
    if !permissions.may(Role::Viewer, None) {
        let is_private = |image: &Image| state.feature_level() >= PUBLISHED_IMAGES || is_hard_disk(image);
        files.retain(|(name, digest), file| {
            let publication = published(state, "image", name).filter(|one| one.identity == *digest);
            let is_closed = !state.settings().team_images && file.image.as_ref().is_some_and(is_private);
            publication.is_some_and(|one| is_shown_to(one, permissions))
                || !is_closed && is_for_all_teams(state, name)
        });
        for image in files.values_mut().filter_map(|file| file.image.as_mut()) {
            if !with_space_figures(image.problem.clone()).arguments().is_empty() {
                "its host has too little free space for it".clone_into(&mut image.problem);
            }
        }
    }
    files.into_values().collect()
}
