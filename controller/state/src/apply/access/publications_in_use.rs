//! Publishes the kernels, initrds and CDs of teams' VMs to these teams, when a state reaches [`PUBLISHED_IMAGES`].
//!
//! The images of volumes are left out: they needed a publication before, and the guest may have removed secrets from its copy.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{Image, Publication};

use crate::access::{identity_of, team_labels};
use crate::apply::Tx;
use crate::event_kind;
use crate::fields::listed;
use crate::levels::PUBLISHED_IMAGES;
use crate::limits::{PUBLICATION_TEAMS_MAX, PUBLICATIONS_MAX};
use crate::requests::labels::labels_of;
use crate::state::{State, specs_of};
use crate::storage::images::{image_on, is_download, is_hard_disk};

impl Tx<'_> {
    /// `former_level`: the state's feature level before it was raised, or before it was restored into a newer cluster.
    pub(crate) fn publish_images_in_use(&mut self, former_level: u32) {
        if former_level >= PUBLISHED_IMAGES || self.state.feature_level < PUBLISHED_IMAGES {
            return;
        }
        let (mut published, mut omitted) = (Vec::new(), Vec::new());
        for (name, teams) in teams_by_image(self.state) {
            match extended_publication(self.state, &name, teams) {
                Some(publication) => {
                    let subject = publication.subject.clone();
                    self.state.publications.insert(subject, publication);
                    published.push(name);
                }
                None => omitted.push(name),
            }
        }
        if !published.is_empty() {
            let message = format!(
                "images were published to the teams that use them: {}",
                listed(&published)
            );
            self.cluster_event(event_kind!("cluster.publication"), message);
        }
        if !omitted.is_empty() {
            let message = format!(
                "teams use images that could not be published: {}; their VMs keep them, but new VMs need `ctl publication add image`",
                listed(&omitted)
            );
            self.cluster_event(event_kind!("cluster.publication"), message);
        }
    }
}

/// The teams whose VMs have each image. Downloaded CDs are left out, because they stay usable without a publication.
fn teams_by_image(state: &State) -> BTreeMap<String, BTreeSet<String>> {
    let teams = team_labels(state);
    let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for vm in state.vms().filter(|vm| !vm.deleting) {
        let images = specs_of(vm).flat_map(|spec| [&spec.kernel, &spec.initrd, &spec.cdrom]);
        for name in images.filter(|name| !name.is_empty() && !is_download(name)) {
            for team in labels_of(vm).iter().filter(|label| teams.contains(*label)) {
                found.entry(name.clone()).or_default().insert(team.clone());
            }
        }
    }
    found
}

/// The image's publication with `teams` added. `None` if no single digest is known, or a limit or another file's publication is in the way.
fn extended_publication(state: &State, name: &str, mut teams: BTreeSet<String>) -> Option<Publication> {
    let subject = format!("image/{name}");
    let copies: Vec<&Image> = state.hosts().filter_map(|host| image_on(host, name)).collect();
    // The hosts may be down, as they all are after a cluster restore.
    let mut digests = copies
        .iter()
        .map(|image| &image.blake3)
        .filter(|it| !it.is_empty());
    let first = digests
        .next()
        .filter(|first| digests.all(|other| other == *first));
    let identity = identity_of(state, &subject).or_else(|| first.cloned())?;
    match state.publications.get(&subject) {
        Some(known) if known.identity != identity => return None,
        Some(known) if known.all_teams => return Some(known.clone()),
        Some(known) => teams.extend(known.teams.iter().cloned()),
        None if state.publications.len() >= PUBLICATIONS_MAX => return None,
        None => {}
    }
    // All teams could use the image until now, unless it is a disk.
    let all_teams = teams.len() > PUBLICATION_TEAMS_MAX;
    if all_teams && copies.into_iter().any(is_hard_disk) {
        return None;
    }
    Some(Publication {
        subject,
        teams: if all_teams {
            Vec::new()
        } else {
            Vec::from_iter(teams)
        },
        all_teams,
        identity,
        ..Publication::default()
    })
}
