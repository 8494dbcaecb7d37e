//! The options that keep a copy of a VM from acting as its original: fewer labels, and links that are down.

use drover_proto::firewall::selects;
use drover_proto::v1::{CopyOptions, Role, VmSpec};
use drover_proto::{ApiError, Code};

use crate::access::Permissions;
use crate::fields::{check_count, invalid, listed, quoted};
use crate::limits::LABELS_MAX;
use crate::state::State;

/// Refuses the options for a restore that keeps the VM's name.
pub(crate) fn check_unused(options: Option<&CopyOptions>) -> Result<(), ApiError> {
    let field = match options {
        Some(options) if options.link_down => "link_down",
        Some(options) if options.omit_all_labels => "omit_all_labels",
        Some(options) if !options.omit_labels.is_empty() => "omit_labels",
        _ => return Ok(()),
    };
    let message = format!("{field} is only possible for a new VM: specify its name");
    Err(invalid(field, message))
}

/// Applies the options to `spec`, the new VM.
///
/// `saved` are the labels in the snapshot or backup, which the original may have lost since. `team` are the permissions of
/// a caller without a cluster-wide role.
pub(super) fn apply(
    state: &State,
    options: Option<&CopyOptions>,
    saved: &[String],
    team: Option<&Permissions>,
    spec: &mut VmSpec,
) -> Result<(), ApiError> {
    let Some(options) = options else { return Ok(()) };
    check_count("omit_labels", options.omit_labels.len(), LABELS_MAX)?;
    let names = |asked: &str, label: &str| label == asked || label.split('=').next() == Some(asked);
    let inherited = spec.labels.clone();
    for asked in &options.omit_labels {
        if !inherited.iter().chain(saved).any(|label| names(asked, label)) {
            let has = match inherited.is_empty() {
                true => "it has no labels".to_owned(),
                false => format!("its labels are {}", listed(&inherited)),
            };
            let message = format!("omit_labels: the original has no label {}; {has}", quoted(asked));
            return Err(invalid("omit_labels", message));
        }
        spec.labels.retain(|label| !names(asked, label));
    }
    if options.omit_all_labels {
        spec.labels = team
            .map(|team| team_labels(team, &spec.labels))
            .unwrap_or_default();
    }
    if let Some(team) = team {
        let field = if options.omit_all_labels {
            "omit_all_labels"
        } else {
            "omit_labels"
        };
        check_team_labels(state, team, &inherited, &spec.labels).map_err(|fault| fault.field(field))?;
    }
    for nic in spec.nics.iter_mut().filter(|nic| !nic.unplugged) {
        nic.link_down |= options.link_down;
    }
    Ok(())
}

/// The labels by which the team has access. The roles of a user and of its token may each need one.
fn team_labels(team: &Permissions, labels: &[String]) -> Vec<String> {
    let operates = |labels: &[String]| team.may(Role::Operator, Some(labels));
    let mut kept = labels.to_vec();
    for label in labels
        .iter()
        .filter(|label| !operates(std::slice::from_ref(*label)))
    {
        let rest: Vec<String> = kept.iter().filter(|other| *other != label).cloned().collect();
        if operates(&rest) {
            kept = rest;
        }
    }
    kept
}

/// A team's copy stays the team's, and stays filtered. It may leave peer groups, which only takes rights away.
fn check_team_labels(
    state: &State,
    team: &Permissions,
    inherited: &[String],
    kept: &[String],
) -> Result<(), ApiError> {
    if !team.may(Role::Operator, Some(kept)) {
        let message = format!(
            "the new VM must keep the label of your team, {}; leave out only other labels",
            listed(&team_labels(team, inherited))
        );
        return Err(ApiError::new(Code::Denied, message));
    }
    let mut policies = state.firewall_policies.selecting(inherited).into_iter();
    let Some(left) = policies.find(|policy| !selects(&policy.vms, kept)) else {
        return Ok(());
    };
    let message = format!(
        "firewall policy {} filters the VMs with {}, and the new VM would leave it; keep these labels and use `--link-down` (REST: `link_down`), or ask an operator of the whole cluster",
        left.name, left.vms
    );
    Err(ApiError::new(Code::Denied, message))
}
