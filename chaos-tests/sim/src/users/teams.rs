//! A user whose role covers only the VMs with one label.

use drover_proto::v1::{self, Role};
use drover_state::State;
use drover_state::access::{list_tokens, new_secret};

use super::client::{self, Request};
use super::{ATTEMPTS, new_request_id};
use crate::identities::{TEAM_LABEL, TEAM_USER};

/// Creates the user and its token.
pub async fn create_user() {
    let roles = vec![v1::RoleBinding {
        role: Role::Operator.into(),
        vms: TEAM_LABEL.to_owned(),
    }];
    let user = Request::new(v1::CreateUserRequest {
        request_id: new_request_id(),
        user: Some(v1::User {
            name: TEAM_USER.to_owned(),
            roles,
            ..Default::default()
        }),
        ..Default::default()
    });
    let token = Request::new(v1::CreateTokenRequest {
        request_id: new_request_id(),
        token: Some(v1::Token {
            user: TEAM_USER.to_owned(),
            ..Default::default()
        }),
        secret: new_secret([9; 32]),
        ..Default::default()
    });
    for (method, request) in [("CreateUser", user), ("CreateToken", token)] {
        client::call(method, &request, ATTEMPTS)
            .await
            .expect("a healthy cluster accepts a new user");
    }
}

/// The id of the user's token, while it has one.
pub fn token(state: &State) -> Option<String> {
    list_tokens(state, TEAM_USER)
        .first()
        .map(|token| token.id.clone())
}
