//! Users change their own passwords.
//!
//! The current password is the permission, so every role may call, with a session or a token: the caller could also log in with it.
//! For the same reason wrong passwords count as failed log-ins.

use std::net::{IpAddr, Ipv4Addr};

use drover_pki::IdentityKind;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{ChangePasswordRequest, ChangeUserRequest, User};
use drover_proto::{ApiError, Code};
use drover_state::State;

use super::caller::Caller;
use super::log_in::matching_hash;
use super::passwords::{check_length, hash, salt};
use crate::api::calls::on_leader::Call;

pub(crate) async fn change(call: Call, request: ChangePasswordRequest) -> Result<User, ApiError> {
    let ChangePasswordRequest {
        request_id,
        current_password,
        new_password,
    } = request;
    call.linearize().await?;
    let (api, caller) = (&call.api, &call.caller);
    api.consensus.read(|state| check_has_password(state, caller))?;
    check_length("new_password", &new_password)?;
    let name = caller.identity.name.as_str();
    let from = caller.from.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    // In the retry of a successful request, the new password is already the valid one.
    let first_answer = api
        .consensus
        .read(|state| state.answer_to(&caller.audit_name(), &request_id)?.user.clone());
    if let Some(user) = first_answer.filter(|user| user.name == name) {
        let matched = matching_hash(&call, name, new_password.clone(), from).await?;
        if matched.is_some() {
            return Ok(user);
        }
    }
    let Some(replaced_hash) = matching_hash(&call, name, current_password, from).await? else {
        // Not `unauthenticated`, because clients take that for the end of their session.
        let wrong = ApiError::new(Code::InvalidArgument, "the current password is wrong");
        return Err(wrong.field("current_password"));
    };
    let password_hash = hash(new_password, salt(&request_id, name)).await?;
    let change = ChangeUserRequest {
        name: name.to_owned(),
        password: Some(String::new()),
        password_hash,
        replaced_hash,
        ..ChangeUserRequest::default()
    };
    call.change(&request_id, Kind::ChangeUser(change)).await
}

/// Refuses a caller who has no password to change. A token must not be enough to get a first one.
fn check_has_password(state: &State, caller: &Caller) -> Result<(), ApiError> {
    let name = &caller.identity.name;
    let is_user = caller.identity.kind == IdentityKind::User;
    let message = match state.user(name).filter(|_| is_user) {
        Some(user) if !user.password_hash.is_empty() => return Ok(()),
        Some(user) if !user.sso_subject.is_empty() => {
            format!("{name} logs in by single sign-on; change the password at the identity provider")
        }
        Some(_) => format!("{name} has no password; an administrator can set one"),
        None => format!(
            "{name} has only a certificate; change a user's password with `ctl user set USER --password`"
        ),
    };
    Err(ApiError::new(Code::Denied, message))
}
