//! Routes for sessions, users, tokens and the audit log.

use std::time::Duration;

use axum::extract::State;
use axum::http::header::SET_COOKIE;
use axum::response::IntoResponse;
use axum::{Extension, Json};
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    AuditRecord, CreatedToken, DeleteUserRequest, ListAuditRequest, ListTokensRequest, ListUsersRequest,
    LogInRequest, RevokeTokenRequest, Token, User, WhoAmIRequest,
};
use drover_proto::{ApiError, Code, rpc};
use drover_state::Revised;
use drover_views::requests::{NewJoinToken, NewToken, NewUser, PasswordChange, UserChange};
use drover_views::{AuditView, CreatedJoinTokenView, CreatedTokenView, TokenView, UserView, WhoAmIView};
use serde::Deserialize;
use tokio::time::{sleep, timeout};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::auth::{SESSION_COOKIE, TOKEN_PREFIX};
use super::error::RestError;
use super::etag::{Tagged, tagged};
use super::list::{ListQuery, Page, Part, descending, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message, number};
use super::{Peer, Rest};
use crate::request_id;

/// Timeout for a new token to be replicated to this controller.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(log_in, get_session, log_out))
        .routes(routes!(change_password))
        .routes(routes!(list_users, create_user))
        .routes(routes!(get_user, change_user, delete_user))
        .routes(routes!(list_tokens, create_token))
        .routes(routes!(revoke_token))
        .routes(routes!(create_join_token))
        .routes(routes!(list_audit))
}

/// The credentials of a user.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"user": "ada", "password": "correct horse battery"}))]
struct LogIn {
    /// Name of the user.
    user: String,
    /// Password of the user.
    password: String,
}

/// Log in as a browser
///
/// The response sets the session cookie. Programs use a token instead.
#[utoipa::path(post, path = "/session", request_body = LogIn, responses((status = 200, body = WhoAmIView, headers(("Set-Cookie" = String, description = "Session cookie")))))]
async fn log_in(
    State(rest): State<Rest>,
    Extension(Peer(from)): Extension<Peer>,
    Input(LogIn { user, password }): Input<LogIn>,
) -> Result<impl IntoResponse, RestError> {
    let request = LogInRequest {
        name: user,
        password,
        ..LogInRequest::default()
    };
    let (cookie, who) = open_session(&rest, from, request).await?;
    Ok(([(SET_COOKIE, cookie)], Json(who)))
}

/// Logs a user in; returns the value of `Set-Cookie`, and the user's identity.
pub(super) async fn open_session(
    rest: &Rest,
    from: std::net::IpAddr,
    request: LogInRequest,
) -> Result<(String, WhoAmIView), RestError> {
    let (created, caller) = create_session(rest, from, request).await?;
    let request = caller.request(WhoAmIRequest { allow_stale: true });
    let who = message(rest.api.who_am_i(request)).await?;
    let session = created.text.strip_prefix(TOKEN_PREFIX).unwrap_or_default();
    let token = created.token.unwrap_or_default();
    let valid_s = token.expires_ms.saturating_sub(token.created_ms) / 1000;
    Ok((cookie(session, valid_s), WhoAmIView::from(who)))
}

/// Logs a user in; returns the session and its caller.
pub(super) async fn create_session(
    rest: &Rest,
    from: std::net::IpAddr,
    request: LogInRequest,
) -> Result<(CreatedToken, crate::api::Caller), ApiError> {
    // Fail if the local state is stale: the new session would be unusable here, and could evict a working session.
    rest.api.check_ready()?;
    let request = rest.api.own_caller().request(LogInRequest {
        request_id: request_id::current().as_deref().unwrap_or_default().to_owned(),
        from: from.to_string(),
        ..request
    });
    let created = rest.api.log_in(request).await;
    let created = created.map_err(|status| ApiError::from(&status))?.into_inner();
    let caller = known(rest, &created, from).await?;
    Ok((created, caller))
}

fn cookie(session: &str, valid_s: u64) -> String {
    format!("{SESSION_COOKIE}={session}; Path=/; Max-Age={valid_s}; Secure; HttpOnly; SameSite=Strict")
}

/// Waits until the new token is replicated to this controller, so that the next request can authenticate with it.
async fn known(
    rest: &Rest,
    created: &CreatedToken,
    from: std::net::IpAddr,
) -> Result<crate::api::Caller, ApiError> {
    let learned = async {
        loop {
            if let Ok(caller) = rest.api.authenticate(&created.text, from) {
                return caller;
            }
            sleep(LOOK_INTERVAL).await;
        }
    };
    timeout(REPLICATION_TIMEOUT, learned).await.map_err(|_| {
        let message = "this controller is behind the others; try again, or at another one";
        ApiError::new(Code::NoLeader, message)
    })
}

/// Show the identity and the roles of the caller
#[utoipa::path(get, path = "/session", responses((status = 200, body = WhoAmIView)))]
async fn get_session(call: Call) -> Answer<WhoAmIView> {
    answer(call.api.who_am_i(call.with(WhoAmIRequest { allow_stale: false }))).await
}

/// Log out, and revoke the session or token of the request
#[utoipa::path(delete, path = "/session", responses((status = 200, body = TokenView)))]
async fn log_out(call: Call, _: Input<Nothing>) -> Result<impl IntoResponse, RestError> {
    let who = message(call.api.who_am_i(call.with(WhoAmIRequest { allow_stale: false }))).await?;
    let request = RevokeTokenRequest {
        request_id: call.id(),
        id: who.token.unwrap_or_default().id,
    };
    let revoked = message(call.api.revoke_token(call.with(request))).await?;
    Ok(([(SET_COOKIE, cookie("", 0))], Json(TokenView::from(revoked))))
}

/// Change the caller's own password
///
/// The caller's other sessions end, and its tokens stay valid. A wrong current password counts as a failed log-in.
#[utoipa::path(post, path = "/session/password", request_body = PasswordChange, responses((status = 200, body = UserView)))]
async fn change_password(call: Call, Input(change): Input<PasswordChange>) -> Answer<UserView> {
    let request = call.change::<rpc::ChangePassword>(change.into());
    answer(call.api.change_password(request)).await
}

list_query! { UserQuery of "users" {} }

/// List the users
#[utoipa::path(get, path = "/users", params(UserQuery), responses((status = 200, body = Page<UserView>)))]
async fn list_users(call: Call, Params(query): Params<UserQuery>) -> Answer<Page<UserView>> {
    let request = ListUsersRequest {
        allow_stale: query.allow_stale(),
    };
    let users = message(call.api.list_users(call.with(request))).await?.users;
    query.part().answer(users, |user: &User| user.name.clone())
}

/// Create a user
#[utoipa::path(post, path = "/users", request_body = NewUser, responses((status = 200, body = UserView)))]
async fn create_user(call: Call, Input(new): Input<NewUser>) -> Answer<UserView> {
    let request = call.change::<rpc::CreateUser>(new.into());
    answer(call.api.create_user(request)).await
}

/// Show a user
#[utoipa::path(get, path = "/users/{user}", responses((status = 200, body = UserView, headers(("ETag" = String, description = "Revision, for `If-Match`")))))]
async fn get_user(call: Call, At(name): At<String>) -> Result<impl IntoResponse, RestError> {
    let request = ListUsersRequest { allow_stale: false };
    let users = message(call.api.list_users(call.with(request))).await?.users;
    let found = users.into_iter().find(|user| user.name == name);
    let user = found
        .ok_or_else(|| ApiError::new(Code::UserNotFound, format!("user {name:?} not found")).field("user"))?;
    Ok(tagged(&user.revision(), UserView::from(user)))
}

/// Change a user's roles or password, or disable the user
#[utoipa::path(patch, path = "/users/{user}", request_body = UserChange, responses((status = 200, body = UserView, headers(("ETag" = String, description = "Revision, for `If-Match`")))))]
async fn change_user(
    call: Call,
    At(name): At<String>,
    Input(change): Input<UserChange>,
) -> Result<Tagged<UserView>, RestError> {
    let request = call.change::<rpc::ChangeUser>(change.request(name));
    let user = message(call.api.change_user(request)).await?;
    Ok(tagged(&user.revision(), user.into()))
}

/// Delete a user and the user's tokens
#[utoipa::path(delete, path = "/users/{user}", responses((status = 200, body = UserView)))]
async fn delete_user(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<UserView> {
    let request_id = call.id();
    let request = DeleteUserRequest { request_id, name };
    answer(call.api.delete_user(call.with(request))).await
}

list_query! { TokenQuery of "tokens" {
    /// List only the tokens of this user.
    user: Option<String>,
} }

/// List tokens and sessions, newest first
#[utoipa::path(get, path = "/tokens", params(TokenQuery), responses((status = 200, body = Page<TokenView>)))]
async fn list_tokens(call: Call, Params(query): Params<TokenQuery>) -> Answer<Page<TokenView>> {
    let request = ListTokensRequest {
        allow_stale: query.allow_stale(),
        user: query.user.clone().unwrap_or_default(),
    };
    let tokens = message(call.api.list_tokens(call.with(request))).await?.tokens;
    let key = |token: &Token| format!("{} {}", descending(token.created_ms), token.id);
    query.part().answer(tokens, key)
}

/// Create a token for a program
///
/// The secret `text` is returned only once. The program sends it in the header `Authorization: Bearer TEXT`.
#[utoipa::path(post, path = "/tokens", request_body = NewToken, responses((status = 200, body = CreatedTokenView)))]
async fn create_token(call: Call, Input(new): Input<NewToken>) -> Answer<CreatedTokenView> {
    let request = call.change::<rpc::CreateToken>(new.into());
    answer(call.api.create_token(request)).await
}

/// Revoke a token, or end a session
#[utoipa::path(delete, path = "/tokens/{id}", responses((status = 200, body = TokenView)))]
async fn revoke_token(call: Call, At(id): At<String>, _: Input<Nothing>) -> Answer<TokenView> {
    let request_id = call.id();
    let request = RevokeTokenRequest { request_id, id };
    answer(call.api.revoke_token(call.with(request))).await
}

/// Create a token with which a new machine joins the cluster
///
/// The secret `text` is returned only once. Pass it to `ctl join` on the new machine.
#[utoipa::path(post, path = "/join-tokens", request_body = Option<NewJoinToken>, responses((status = 200, body = CreatedJoinTokenView)))]
async fn create_join_token(call: Call, Input(new): Input<NewJoinToken>) -> Answer<CreatedJoinTokenView> {
    let request = call.change::<rpc::CreateJoinToken>(new.into());
    answer(call.api.create_join_token(request)).await
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct AuditQuery {
    /// List only records with a higher sequence number, oldest first.
    #[serde(default, deserialize_with = "number")]
    #[param(value_type = Option<u64>)]
    after: Option<u64>,
    /// List only records with a lower sequence number, newest first. Ignored if `after` is given.
    #[serde(default, deserialize_with = "number")]
    #[param(value_type = Option<u64>)]
    before: Option<u64>,
    /// List only changes by this caller, such as `user/ada`.
    caller: Option<String>,
    /// List only changes of this object, such as `vm/web`.
    subject: Option<String>,
    /// Maximum number of records in a page, 1 to 1000. Default: 100.
    #[serde(default, deserialize_with = "number")]
    #[param(value_type = Option<u32>, minimum = 1, maximum = 1000)]
    limit: Option<u64>,
    /// Value of `next_page` from the previous page.
    page_token: Option<String>,
}

/// List the audit log, newest first
#[utoipa::path(get, path = "/audit", params(AuditQuery), responses((status = 200, body = Page<AuditView>)))]
async fn list_audit(call: Call, Params(query): Params<AuditQuery>) -> Answer<Page<AuditView>> {
    let part = Part {
        list: if query.after.is_some() {
            "audit-after"
        } else {
            "audit-before"
        },
        limit: query.limit,
        page_token: query.page_token.as_deref(),
    };
    let limit = part.limit()?;
    let last: Option<u64> = part.after()?.and_then(|last| last.parse().ok());
    let (after, before) = match query.after {
        Some(after) => (Some(last.unwrap_or(after)), 0),
        None => (None, last.or(query.before).unwrap_or_default()),
    };
    let request = ListAuditRequest {
        after_seq: after,
        before_seq: before,
        limit: u32::try_from(limit).unwrap_or(u32::MAX),
        caller: query.caller.unwrap_or_default(),
        subject: query.subject.unwrap_or_default(),
    };
    let records = message(call.api.list_audit(call.with(request))).await?.records;
    // Every full page gets a next-page token, so the final page may be empty.
    let last = records.last().filter(|_| records.len() == limit);
    let next_page = last.map(|last: &AuditRecord| part.token(&last.seq.to_string()));
    Ok(Json(Page {
        items: records.into_iter().map(AuditView::from).collect(),
        next_page,
    }))
}
