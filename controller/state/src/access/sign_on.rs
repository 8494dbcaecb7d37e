//! Maps the identities that a single sign-on provider has authenticated to users.

use drover_proto::v1::User;
use drover_proto::{ApiError, Code};

use crate::limits::NAME_BYTES_MAX;
use crate::state::State;
use crate::state::digest::digest;

/// The SSO subject for the provider's user `id`: an existing user's subject, else a new one with the current issuer.
pub fn subject_of(state: &State, issuer: &str, former_issuers: &[String], id: &str) -> String {
    let at = |issuer: &str| format!("{issuer} {id}");
    (std::iter::once(issuer)
        .chain(former_issuers.iter().map(String::as_str))
        .map(at))
    .find(|subject| state.user_of_sso_subject(subject).is_some())
    .unwrap_or_else(|| at(issuer))
}

/// The user name for a first SSO login: `wanted`, with a suffix if another SSO user has that name or if it equals
/// `reserved`. `apply` refuses the name of a local user.
///
/// # Errors
/// `denied` if the person may have a user already, under another issuer or id. A second user would undo a ban of the first.
pub fn name_of_new_user(
    state: &State,
    subject: &str,
    wanted: &str,
    reserved: &str,
) -> Result<String, ApiError> {
    let (_, id) = parts(subject);
    let suffix = format!("-{:06x}", digest(id.as_bytes()) & 0xff_ffff);
    let stem: String = wanted.chars().take(NAME_BYTES_MAX - suffix.len()).collect();
    let distinct = format!("{}{suffix}", stem.trim_end_matches('-'));
    let is_remote = |user: &&User| !user.sso_subject.is_empty();
    if let Some(same) = state
        .users
        .values()
        .filter(is_remote)
        .find(|user| parts(&user.sso_subject).1 == id)
    {
        let message = format!(
            "the user {} has the same id from the issuer {:?}. If the provider's URL has changed, an administrator adds the old one \
             to oidc.former_issuers; if it is another provider, deletes that user",
            same.name,
            parts(&same.sso_subject).0
        );
        return Err(ApiError::new(Code::Denied, message));
    }
    if state.user(wanted).is_some_and(|user| user.disabled) {
        let message = format!(
            "a disabled user is called {wanted}; if that is another person, an administrator can delete the user"
        );
        return Err(ApiError::new(Code::Denied, message));
    }
    let is_taken = state
        .user(wanted)
        .map_or(wanted == reserved, |user| is_remote(&user));
    Ok(if is_taken { distinct } else { wanted.to_owned() })
}

/// Splits an SSO subject into the issuer and the user id.
fn parts(subject: &str) -> (&str, &str) {
    subject.split_once(' ').unwrap_or(("", subject))
}
