//! Redfish sessions. They use the same session tokens as the web console.
//!
//! A log-in with a token as the password returns that token: a new session would outlive its revocation, and have all roles
//! of its user. Logging out then changes nothing.

use std::net::IpAddr;

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::IntoResponse;
use drover_proto::v1::{ListTokensRequest, RevokeTokenRequest, Token, WhoAmIRequest};
use drover_state::limits::SESSION_MS;
use serde_json::{Value, json};
use tonic::metadata::MetadataMap;

use crate::Redfish;
use crate::protocol::auth::{SESSION_HEADER, is_token};
use crate::protocol::call::{Answer, Call};
use crate::protocol::fault::Fault;
use crate::protocol::input::Fields;
use crate::protocol::resource::{Resource, date_time, link, status};
use crate::protocol::route::{SESSION_SERVICE, SESSIONS};
use crate::protocol::schema;

pub(super) fn service() -> Resource {
    let properties = json!({
        "ServiceEnabled": true,
        "SessionTimeout": SESSION_MS / 1000,
        "AbsoluteSessionTimeout": SESSION_MS / 1000,
        "AbsoluteSessionTimeoutEnabled": true,
        "Sessions": link(SESSIONS),
        "Status": status("Enabled", "OK"),
    });
    Resource::new(schema::SESSION_SERVICE, SESSION_SERVICE, "Sessions", properties)
}

pub(super) fn session(token: &Token) -> Resource {
    let properties =
        json!({"UserName": token.user, "Password": null, "CreatedTime": date_time(token.created_ms)});
    Resource::new(
        schema::SESSION,
        format!("{SESSIONS}/{}", token.id),
        "Session",
        properties,
    )
}

/// Lists the sessions visible to the caller, and the caller's own tokens.
async fn tokens(call: &Call<'_>) -> Result<Vec<Token>, Fault> {
    let listed = call
        .api
        .list_tokens(call.with(ListTokensRequest::default()))
        .await?;
    let mut tokens = listed.into_inner().tokens;
    tokens.retain(|token| token.session || token.user == call.caller.name());
    Ok(tokens)
}

pub(super) async fn collection(call: &Call<'_>) -> Result<Resource, Fault> {
    let sessions = tokens(call).await?.into_iter().filter(|token| token.session);
    let members = sessions.map(|token| format!("{SESSIONS}/{}", token.id));
    Ok(Resource::collection(
        schema::SESSIONS,
        SESSIONS,
        "Sessions",
        members,
    ))
}

pub(super) async fn find(call: &Call<'_>, id: &str) -> Result<Token, Fault> {
    let found = tokens(call).await?.into_iter().find(|token| token.id == id);
    found.ok_or_else(|| call.missing("you have no session with this id"))
}

pub(super) async fn create(
    Redfish { backend, logins }: &Redfish,
    head: &Parts,
    body: &[u8],
    from: IpAddr,
) -> Answer {
    let mut fields = Fields::parse(&head.headers, body, None)?;
    let user = fields.required_text("UserName")?;
    let password = fields.required_text("Password")?;
    fields.text("Context")?;
    fields.finish(&Value::Null)?;
    let (token, text) = if is_token(&password) {
        let extensions = backend.authenticate(&password, from).await?.extensions(None);
        let request = tonic::Request::from_parts(MetadataMap::new(), extensions, WhoAmIRequest::default());
        (
            backend.operations().who_am_i(request).await?.into_inner().token,
            password,
        )
    } else {
        let _turn = logins.turn(&user).await;
        let created = backend.log_in(&user, &password, from).await?;
        (created.token, created.text)
    };
    let session = session(&token.unwrap_or_default());
    let location = session.uri.clone();
    Ok((
        [(SESSION_HEADER, text)],
        session.located(StatusCode::CREATED, location),
    )
        .into_response())
}

pub(super) async fn delete(call: &Call<'_>, id: &str) -> Answer {
    let token = find(call, id).await?;
    if token.session {
        let request = RevokeTokenRequest {
            request_id: String::new(),
            id: token.id,
        };
        call.api.revoke_token(call.with(request)).await?;
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}
