//! Handlers for users. Passwords are hashed here, before anything is written to the log.

use std::mem::take;

use drover_proto::ApiError;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{ChangeUserRequest, CreateUserRequest, User, WhoAmI, WhoAmIRequest};
use drover_state::access::token_without_secrets;

use super::access::Reader;
use super::passwords::{hash, salt};
use crate::api::Shared;
use crate::api::calls::on_leader::Call;

pub(crate) fn who_am_i(api: &Shared, _: &WhoAmIRequest, reader: &Reader) -> Result<WhoAmI, ApiError> {
    let id = reader.caller.token.as_deref();
    let token = api
        .consensus
        .read(|state| state.token(id?).map(token_without_secrets));
    Ok(WhoAmI {
        caller: reader.caller.audit_name(),
        roles: reader.permissions.roles(),
        token,
        feature_level: api.consensus.read(drover_state::State::feature_level),
    })
}

pub(crate) async fn create(call: Call, mut request: CreateUserRequest) -> Result<User, ApiError> {
    let asked = request.user.unwrap_or_default();
    let salt = salt(&request.request_id, &asked.name);
    let user = User {
        password_hash: hash(take(&mut request.password), salt).await?,
        ..asked
    };
    let create = CreateUserRequest {
        user: Some(user),
        ..CreateUserRequest::default()
    };
    call.change(&request.request_id, Kind::CreateUser(create)).await
}

pub(crate) async fn change(call: Call, mut request: ChangeUserRequest) -> Result<User, ApiError> {
    // The password field stays set but empty, which signals that the hash has changed.
    let password = request.password.as_mut().map(take);
    let salt = salt(&request.request_id, &request.name);
    request.password_hash = hash(password.unwrap_or_default(), salt).await?;
    request.replaced_hash.clear();
    let request_id = take(&mut request.request_id);
    call.change(&request_id, Kind::ChangeUser(request)).await
}
