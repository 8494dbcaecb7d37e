//! What administrators have published to teams: VMs to clone, images to copy or boot, and networks to connect to.
//!
//! A publication gives no other access to its object. It records the object's identity, so it never applies to another object
//! of the same name, or to an image whose file was replaced.

use std::collections::BTreeSet;

use drover_proto::v1::{ListPublicationsResponse, Publication, Role};

use super::permissions::Permissions;
use crate::hosts::has_pool;
use crate::levels::PUBLISHED_IMAGES;
use crate::limits::POOL_DEFAULT;
use crate::state::index::VmBy;
use crate::state::{State, spec_of};
use crate::storage::disk_snapshots::is_at_rest;
use crate::storage::images::image_on;
use crate::storage::local_pools::local_pool;
use crate::vms::uuid::uuid_of;

/// `Publication.identity` of the object that has this subject now.
pub(crate) fn identity_of(state: &State, subject: &str) -> Option<String> {
    match subject.split_once('/')? {
        ("vm", name) => Some(uuid_of(state.vm(name).filter(|vm| !vm.deleting)?).to_owned()),
        ("network", name) => Some(state.network(name)?.created_ms.to_string()),
        ("image", name) => image_digest(state, name).map(str::to_owned),
        _ => None,
    }
}

/// The digest of an image, if all copies that the hosts have finished reading have the same one.
fn image_digest<'a>(state: &'a State, name: &str) -> Option<&'a str> {
    let has_all_kinds = state.feature_level() >= PUBLISHED_IMAGES;
    let hosts = state.hosts().filter(|host| host.is_reachable());
    let mut copies = hosts
        .filter_map(|host| image_on(host, name))
        .filter(|image| image.disk_bytes > 0 || has_all_kinds && !image.blake3.is_empty());
    let digest = copies.next()?.blake3.as_str();
    (!digest.is_empty() && copies.all(|image| image.blake3 == digest)).then_some(digest)
}

/// The publication of the object of this kind (`vm`, `image` or `network`) and name.
pub(crate) fn published<'a>(state: &'a State, kind: &str, name: &str) -> Option<&'a Publication> {
    if state.publications.is_empty() {
        return None;
    }
    let publication = state.publications.get(&format!("{kind}/{name}"))?;
    (identity_of(state, &publication.subject)? == publication.identity).then_some(publication)
}

pub(crate) fn is_for(publication: &Publication, team: &str) -> bool {
    publication.all_teams || publication.teams.iter().any(|label| label == team)
}

/// Whether a caller with a role for some VMs sees the publication.
pub(super) fn is_shown_to(publication: &Publication, permissions: &Permissions) -> bool {
    let is_own = |team: &[String]| permissions.may(Role::Viewer, Some(team));
    publication.all_teams || publication.teams.chunks(1).any(is_own)
}

/// The publication as a response has it.
pub(crate) fn publication_for_client(state: &State, publication: &Publication) -> Publication {
    let (kind, name) = publication.subject.split_once('/').unwrap_or_default();
    let is_current = published(state, kind, name).is_some();
    let template = state.vm(name).filter(|_| kind == "vm" && is_current);
    let problem = match template {
        Some(vm) if !is_at_rest(state, vm) => "the VM must be stopped to be cloned",
        _ if is_current => "",
        _ if kind == "image" => {
            "the hosts lack the published file, or have another one of its name; publish it again"
        }
        _ => "it was deleted",
    };
    Publication {
        identity: String::new(),
        problem: problem.to_owned(),
        vcpus: template.map_or(0, |vm| spec_of(vm).vcpus),
        memory_mib: template.map_or(0, |vm| spec_of(vm).memory_mib),
        ..publication.clone()
    }
}

/// The publications that the caller sees, and the networks and pools that it may use.
pub fn list_publications(state: &State, permissions: &Permissions) -> ListPublicationsResponse {
    let all = state.publications.values();
    let publications = all.filter(|one| is_shown_to(one, permissions)).map(|one| {
        let mut shown = publication_for_client(state, one);
        shown
            .teams
            .retain(|team| permissions.may(Role::Viewer, Some(std::slice::from_ref(team))));
        shown
    });
    let hosts = state.hosts().filter(|host| host.is_reachable());
    let pools: BTreeSet<&String> = hosts
        .flat_map(|host| &host.spec)
        .flat_map(|spec| &spec.pools)
        .collect();
    ListPublicationsResponse {
        publications: publications.collect(),
        networks: usable_networks(state, permissions),
        pools: pools.into_iter().cloned().collect(),
        needs_pool: !state
            .hosts()
            .any(|host| has_pool(host, POOL_DEFAULT) || local_pool(host).is_some()),
    }
}

fn usable_networks(state: &State, permissions: &Permissions) -> Vec<String> {
    let roles = permissions.roles();
    let vms = roles
        .iter()
        .flat_map(|role| state.vms.find(VmBy::Label, &role.vms));
    let nics = vms.flat_map(|vm| &spec_of(vm).nics);
    let used: BTreeSet<&str> = nics
        .filter(|nic| !nic.unplugged && nic.detach_revision == 0)
        .map(|nic| nic.network.as_str())
        .collect();
    let is_usable = |name: &str| {
        permissions.may(Role::Viewer, None)
            || used.contains(name)
            || published(state, "network", name).is_some_and(|one| is_shown_to(one, permissions))
    };
    let usable = state.networks().filter(|known| is_usable(&known.name));
    usable.map(|known| known.name.clone()).collect()
}
