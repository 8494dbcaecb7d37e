//! Authorization of requests. The API checks before it proposes a command, and `apply` checks again.
//!
//! The results for commands, including error messages, are therefore part of the replicated state. Changing a result,
//! here or in `scope` and `targets`, needs a new feature level.

use std::borrow::Cow;

use drover_proto::v1::{CertificateInfo, Role, RoleBinding};
use drover_proto::{ApiError, Code, text};

use super::permissions::Permissions;
use super::scope::Scope;
use super::targets::Target;
use super::tokens::recheck_token;
use crate::limits::LABELS_MAX;
use crate::state::State;

/// An authenticated caller and its current permissions.
#[derive(Clone, Debug)]
pub struct Principal<'a> {
    /// Name in the audit log, such as `user/ada`.
    pub name: &'a str,
    /// The caller's permissions, from [`permissions_of`].
    pub permissions: Permissions,
    /// VM labels in the roles of single sign-on groups. The state knows them only after a member has logged in.
    pub sso_labels: &'a [String],
    /// Cluster time, in Unix milliseconds.
    pub now_ms: u64,
}

/// The permissions of the caller `name`, authenticated by the token with this id, or else by a certificate.
///
/// # Errors
/// `unauthenticated`: the token is not valid any more. `denied`: the certificate is revoked.
pub fn permissions_of(
    state: &State,
    name: &str,
    token: Option<&str>,
    certificate: Option<&CertificateInfo>,
    now_ms: u64,
) -> Result<Permissions, ApiError> {
    let Some(id) = token else {
        if let Some(certificate) = certificate {
            state.revocations().check(certificate)?;
        }
        return Ok(Permissions::of_certificate());
    };
    let owner = recheck_token(state, id, now_ms)?;
    if name.strip_prefix("user/") != Some(&owner.user.name) {
        let message = format!("token {id} is not one of {name}");
        return Err(ApiError::new(Code::Unauthenticated, message));
    }
    Ok(owner.permissions())
}

impl Principal<'_> {
    /// Refuses a call of `method` unless the caller has the role `least` for the whole cluster, or for all of `scope`.
    ///
    /// # Errors
    /// `denied`, or "not found" for an object that the caller does not see.
    pub fn check<'s>(
        &self,
        state: &State,
        method: &str,
        least: Role,
        scope: impl FnOnce() -> Scope<'s>,
    ) -> Result<(), ApiError> {
        if self.permissions.may(least, None) {
            return Ok(());
        }
        self.check_scope(state, method, least, scope())
    }

    fn check_scope(
        &self,
        state: &State,
        method: &str,
        least: Role,
        scope: Scope<'_>,
    ) -> Result<(), ApiError> {
        let denied = |for_what: &str| {
            let (needed, held) = (role_word(least), in_words(&self.permissions.roles()));
            let message = format!(
                "{method} needs the role {needed}{for_what}; {} has {held}",
                self.name
            );
            Err(ApiError::new(Code::Denied, message))
        };
        match scope {
            Scope::Cluster => denied(" for the whole cluster"),
            Scope::Visible if self.permissions.may_for_some_vms(least) => Ok(()),
            Scope::Visible => denied(""),
            Scope::Vms(targets) => targets.into_iter().try_for_each(|target| {
                if !self.reaches(&target, if target.needs_all { least } else { Role::Viewer }) {
                    return Err(self.refusal_of(target, least));
                }
                if !self.reaches(&target, least) {
                    return denied(" for this VM");
                }
                self.check_added_labels(state, &target)
            }),
        }
    }

    /// The target's refusal. For a VM that gets new labels, it names those for which the caller has the role `least`.
    fn refusal_of(&self, target: Target<'_>, least: Role) -> ApiError {
        let mut labels: Vec<String> = self
            .permissions
            .roles()
            .into_iter()
            .map(|role| role.vms)
            .collect();
        labels.retain(|label| self.permissions.may(least, Some(std::slice::from_ref(label))));
        let refusal = target.refusal;
        if target.labels_before.is_none() || labels.is_empty() {
            return refusal;
        }
        let message = text![&refusal, "; give it the label ", labels.join(" or ")];
        ApiError::typed(refusal.code, message).field(refusal.field)
    }

    fn reaches(&self, target: &Target<'_>, role: Role) -> bool {
        let has_role = |labels: &Cow<'_, [String]>| self.permissions.may(role, Some(&**labels));
        if target.is_for_all_teams {
            self.permissions.may_for_some_vms(role)
        } else if target.needs_all {
            target.vms.iter().all(has_role)
        } else {
            target.vms.iter().any(has_role)
        }
    }

    fn check_added_labels(&self, state: &State, target: &Target<'_>) -> Result<(), ApiError> {
        let (Some(before), [labels]) = (target.labels_before, target.vms.as_slice()) else {
            return Ok(());
        };
        // Skip the costly per-label checks if there are too many labels: `apply` rejects the request anyway.
        if labels.len() > LABELS_MAX {
            return Ok(());
        }
        let mut added = labels.iter().filter(|label| !before.contains(label));
        let Some(label) = added.find(|label| !self.may_give(state, label, labels)) else {
            return Ok(());
        };
        let message = format!(
            "the label {label} would give another role access to the VM; leave it out, or ask an operator of the whole cluster to add it"
        );
        Err(ApiError::new(Code::Denied, message).field(target.refusal.field.clone()))
    }

    /// Whether the caller may add `label` to a VM, which then has `labels`. True if the caller is an operator for that
    /// label, or if no role or quota names the label.
    pub(crate) fn may_give(&self, state: &State, label: &str, labels: &[String]) -> bool {
        let operates = |labels: &[String]| self.permissions.may(Role::Operator, Some(labels));
        // Check label pairs too, because the user's role and the token's role may each require a different label.
        let completes = |other: &String| {
            !operates(std::slice::from_ref(other)) && operates(&[other.clone(), label.to_owned()])
        };
        let is_own =
            self.owns_label(label) && (operates(&[label.to_owned()]) || labels.iter().any(completes));
        // Quotas are checked too, or the VM could use up the quota of a team that has no users yet.
        is_own || !self.is_in_a_role(state, label) && !state.quotas.contains_key(label)
    }

    /// Whether the user is an operator for `label`. Token roles are ignored, because users create their own tokens.
    pub(crate) fn owns_label(&self, label: &str) -> bool {
        let alone = [label.to_owned()];
        self.permissions.of_user().may(Role::Operator, Some(&alone))
    }

    /// Whether a role names `label`. Only tokens of cluster-wide operators count, so that users cannot reserve labels.
    fn is_in_a_role(&self, state: &State, label: &str) -> bool {
        let names_it =
            |roles: &[RoleBinding]| roles.iter().any(|role| !label.is_empty() && role.vms == label);
        self.sso_labels.iter().any(|named| named == label)
            || state.users.values().any(|user| names_it(&user.roles))
            || (state.tokens.values())
                .filter(|token| token.expires_ms > self.now_ms && names_it(&token.roles))
                .filter_map(|token| state.user(&token.user))
                .any(|user| Permissions::new(&user.roles, &[]).may(Role::Operator, None))
    }
}

/// The role's name for messages, such as `vm-user`.
fn role_word(role: Role) -> String {
    let name = role.as_str_name().trim_start_matches("ROLE_");
    name.to_ascii_lowercase().replace('_', "-")
}

/// Formats role bindings for messages, such as `viewer, operator of VMs with team=web`.
fn in_words(roles: &[RoleBinding]) -> String {
    let one = |binding: &RoleBinding| match binding.vms.as_str() {
        "" => role_word(binding.role()),
        label => format!("{} of VMs with {label}", role_word(binding.role())),
    };
    if roles.is_empty() {
        return "no role".to_owned();
    }
    roles.iter().map(one).collect::<Vec<_>>().join(", ")
}
