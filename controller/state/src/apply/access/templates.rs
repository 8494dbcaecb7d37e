//! A team's clone of a VM that is published to it.
//!
//! It is the usual clone operation, whose temporary snapshot records the team in `Snapshot.clone_team`. The later steps take
//! their access check, their visibility and the clone's specification from that field.

use drover_proto::v1::{CloneVmRequest, CopyOptions, Publication, Reason, Role, VmSpec};
use drover_proto::{ApiError, Code};

use crate::access::{Principal, is_for, own_clone_scope, published, team_has_network};
use crate::apply::Tx;
use crate::fields::{invalid, listed};
use crate::requests::labels::{check_label, labels_of};
use crate::scheduling::affinity::rules_for_team;
use crate::state::State;
use crate::storage::disk_snapshots::is_at_rest;
use crate::storage::images::is_download;

impl Tx<'_> {
    /// The team that gets the clone through a publication. Empty for a clone by an operator of the VM.
    pub(crate) fn team_of_clone(&self, request: &CloneVmRequest) -> Result<String, ApiError> {
        let (state, name) = (&*self.state, &request.vm);
        let vm = self.known_vm("vm", name)?;
        let publication = published(state, "vm", name);
        let team = match publication.zip(self.principal.as_ref()) {
            _ if !request.team.is_empty() => request.team.clone(),
            None => return Ok(String::new()),
            Some((_, caller)) if caller.permissions.may(Role::Operator, Some(labels_of(vm))) => {
                caller.check(state, "CloneVm", Role::Operator, || {
                    own_clone_scope(state, request)
                })?;
                return Ok(String::new());
            }
            Some((publication, caller)) => only_team(publication, caller)?,
        };
        check_label("team", &team)?;
        if !publication.is_some_and(|publication| is_for(publication, &team)) {
            let message = format!(
                "{name} is not published to {team}; publish it with `ctl publication add template {name} --team {team}`"
            );
            return Err(ApiError::new(Code::PublicationNotFound, message).field("team"));
        }
        // The clone of a running VM would get its memory and its identity.
        if !is_at_rest(state, vm) {
            let message = format!("the template {name} is not stopped; ask its operator to shut it down");
            return Err(ApiError::new(Code::VmState, message).field("vm"));
        }
        Ok(team)
    }
}

/// The one team of the publication of which the caller is an operator.
fn only_team(publication: &Publication, caller: &Principal<'_>) -> Result<String, ApiError> {
    let roles = caller.permissions.roles().into_iter();
    let teams: Vec<String> = roles
        .filter(|role| role.role() >= Role::Operator && is_for(publication, &role.vms))
        .map(|role| role.vms)
        .collect();
    if let [team] = teams.as_slice() {
        return Ok(team.clone());
    }
    let message = format!(
        "a clone needs one team, and {} is an operator of {} ({}): specify it with `--team LABEL` (REST: `team`)",
        caller.name,
        teams.len(),
        listed(&teams)
    );
    Err(invalid("team", message))
}

/// Gives the clone to the team, and removes the template's secrets and rights from it.
pub(crate) fn give_to_team(
    state: &State,
    spec: &mut VmSpec,
    team: &str,
    options: Option<&CopyOptions>,
) -> Result<(), ApiError> {
    // The answer must not depend on the template's labels, which the team may not know.
    if options.is_some_and(|options| !options.omit_labels.is_empty()) {
        let message = format!(
            "omit_labels: the clone of a template gets only the label of its team, {team}; omit this option"
        );
        return Err(invalid("omit_labels", message));
    }
    spec.labels = vec![team.to_owned()];
    spec.rules = rules_for_team(&spec.rules, team);
    spec.nics
        .retain(|nic| team_has_network(state, team, &nic.network));
    for nic in &mut spec.nics {
        nic.clear_allowances();
        nic.link_down |= options.is_some_and(|options| options.link_down);
    }
    if let Some(cloud) = &mut spec.cloud_init {
        (cloud.user_data, cloud.user_data_bytes, cloud.ssh_keys) = Default::default();
    }
    spec.cdrom_url.clear();
    if is_download(&spec.cdrom) {
        spec.cdrom.clear();
    }
    Ok(())
}

/// The notes for the clone's operation. They name nothing of the template.
pub(crate) fn template_notes(template: &VmSpec, clone: &VmSpec) -> Vec<Reason> {
    let notes = [
        (
            clone.cloud_init.is_some(),
            "the clone has no SSH keys and no user data; set your own before you start it",
        ),
        (
            clone.nics.len() < template.nics.len(),
            "NICs in networks that are not published to the team are left out",
        ),
    ];
    let due = notes.into_iter().filter(|(is_due, _)| *is_due);
    due.map(|(_, message)| ApiError::new(Code::SettingOmitted, message).to_reason())
        .collect()
}
