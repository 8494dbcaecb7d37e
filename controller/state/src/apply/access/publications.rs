//! Publishes objects to teams, and withdraws them. `crate::access::publications` says what a publication allows.

use drover_proto::levels::Since;
use drover_proto::v1::{CommandResponse, Image, Publication, PublishRequest, WithdrawPublicationRequest};
use drover_proto::{ApiError, Code};

use crate::access::{identity_of, publication_for_client, team_labels};
use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::fields::{check_count, invalid, listed, quoted};
use crate::levels::{PUBLICATIONS, PUBLISHED_IMAGES};
use crate::limits::{PUBLICATION_TEAMS_MAX, PUBLICATIONS_MAX};
use crate::requests::labels::check_label;
use crate::state::State;
use crate::storage::images::{image_on, is_hard_disk};

impl Tx<'_> {
    pub(crate) fn publish(&mut self, asked: &PublishRequest) -> Applied {
        Since::new("publishing", PUBLICATIONS).check(self.state.feature_level)?;
        if asked.all_teams != asked.teams.is_empty() {
            let message = "specify either teams (`--team LABEL`) or all_teams (`--all-teams`)";
            return Err(invalid("teams", message.to_owned()));
        }
        check_count("teams", asked.teams.len(), PUBLICATION_TEAMS_MAX)?;
        asked
            .teams
            .iter()
            .try_for_each(|team| check_label("teams", team))?;
        let subject = &asked.subject;
        let identity = publishable(self.state, subject)?;
        let known = self.state.publications.get(subject);
        if known.is_none() && self.state.publications.len() >= PUBLICATIONS_MAX {
            let message =
                format!("the cluster has {PUBLICATIONS_MAX} publications, the maximum: withdraw some first");
            return Err(invalid("subject", message));
        }
        // The teams of a replaced object do not get the new one.
        let known = known.filter(|known| known.identity == identity);
        if !asked.all_teams && known.is_some_and(|known| known.all_teams) {
            return Err(published_to_all("teams", subject));
        }
        let mut teams = asked.teams.clone();
        if let Some(known) = known.filter(|_| !asked.all_teams) {
            teams.extend_from_slice(&known.teams);
        }
        teams.sort_unstable();
        teams.dedup();
        if teams.len() > PUBLICATION_TEAMS_MAX {
            let message = format!(
                "{subject} can be published to at most {PUBLICATION_TEAMS_MAX} teams; publish it to all teams instead"
            );
            return Err(invalid("teams", message));
        }
        let audience = match asked.all_teams {
            true => "all teams".to_owned(),
            false => listed(&asked.teams),
        };
        let message = format!("{} published {subject} to {audience}", self.caller);
        let publication = Publication {
            subject: subject.clone(),
            teams,
            all_teams: asked.all_teams,
            identity,
            ..Publication::default()
        };
        let mut response = self.store_publication(publication, message);
        if let Some(shown) = &mut response.publication {
            warn_of_unknown_teams(self.state, &asked.teams, &mut shown.problem);
        }
        Ok(response)
    }

    pub(crate) fn withdraw_publication(&mut self, asked: &WithdrawPublicationRequest) -> Applied {
        let WithdrawPublicationRequest { subject, team, .. } = asked;
        let not_found = |field: &str, audience: &str| {
            let message = format!(
                "{} is not published to {audience}; see `ctl publication list`",
                quoted(subject)
            );
            ApiError::new(Code::PublicationNotFound, message).field(field)
        };
        let known = self.state.publications.get(subject).cloned();
        let mut publication = known.ok_or_else(|| not_found("subject", "any team"))?;
        let audience = if team.is_empty() {
            (publication.teams, publication.all_teams) = (Vec::new(), false);
            "all teams"
        } else if publication.all_teams {
            return Err(published_to_all("team", subject));
        } else if publication.teams.contains(team) {
            publication.teams.retain(|label| label != team);
            team.as_str()
        } else {
            return Err(not_found("team", &quoted(team)));
        };
        let message = format!("{} withdrew {subject} from {audience}", self.caller);
        Ok(self.store_publication(publication, message))
    }

    /// Stores the publication, or removes it if it has no team.
    fn store_publication(&mut self, publication: Publication, event: String) -> CommandResponse {
        let subject = publication.subject.clone();
        self.state
            .publications
            .insert(subject.clone(), publication.clone());
        let shown = publication_for_client(self.state, &publication);
        if publication.teams.is_empty() && !publication.all_teams {
            self.state.publications.remove(&subject);
        }
        self.cluster_event(event_kind!("cluster.publication"), event);
        CommandResponse {
            publication: Some(shown),
            ..applied()
        }
    }

    /// Removes and returns the publication of an object that is deleted or renamed.
    pub(crate) fn take_publication(&mut self, kind: &str, name: &str) -> Option<Publication> {
        let subject = format!("{kind}/{name}");
        // A mutable borrow would copy all publications.
        if !self.state.publications.contains_key(&subject) {
            return None;
        }
        self.state.publications.remove(&subject)
    }

    pub(crate) fn rename_template(&mut self, old: &str, new: &str) {
        if let Some(mut publication) = self.take_publication("vm", old) {
            publication.subject = format!("vm/{new}");
            self.state
                .publications
                .insert(publication.subject.clone(), publication);
        }
    }
}

/// Adds the labels that no role has to `problem`. They are not refused, because the role may be created later.
fn warn_of_unknown_teams(state: &State, teams: &[String], problem: &mut String) {
    let known = team_labels(state);
    let unknown: Vec<String> = teams
        .iter()
        .filter(|team| !known.contains(*team))
        .cloned()
        .collect();
    if unknown.is_empty() {
        return;
    }
    let joint = if problem.is_empty() { "" } else { ", and " };
    *problem = format!(
        "{problem}{joint}no user has a role for {} yet; compare the spelling with `ctl user list`",
        listed(&unknown)
    );
}

fn published_to_all(field: &str, subject: &str) -> ApiError {
    let message =
        format!("{subject} is published to all teams; withdraw it from all, and then publish it to some");
    invalid(field, message)
}

/// The identity of the object, or why it cannot be published.
fn publishable(state: &State, subject: &str) -> Result<String, ApiError> {
    let (kind, name) = subject.split_once('/').unwrap_or_default();
    let named = quoted(name);
    let copies: Vec<&Image> = state.hosts().filter_map(|host| image_on(host, name)).collect();
    let (code, message) = match (kind, identity_of(state, subject)) {
        ("image", _) if copies.is_empty() => (
            Code::ImageNotFound,
            format!("image {named} not found; see `ctl image list`"),
        ),
        ("image", _)
            if state.feature_level < PUBLISHED_IMAGES && !copies.iter().copied().any(is_hard_disk) =>
        {
            (
                Code::ImageUnusable,
                format!(
                    "image {named} is not a disk image; all teams can use kernels, initrds and ISO images without a publication"
                ),
            )
        }
        (_, Some(identity)) => return Ok(identity),
        ("image", None) => (
            Code::ImageUnusable,
            format!(
                "the hosts are still checking image {named}, or have different files of this name; see `ctl image list`"
            ),
        ),
        ("vm", None) => (Code::VmNotFound, format!("VM {named} not found")),
        ("network", None) => (Code::NetworkNotFound, format!("network {named} not found")),
        _ => (
            Code::InvalidArgument,
            format!(
                "subject is {}, expected vm/NAME, image/NAME or network/NAME",
                quoted(subject)
            ),
        ),
    };
    Err(ApiError::new(code, message).field("subject"))
}
