//! Login by password or single sign-on. The response contains a session token.

use std::net::IpAddr;
use std::time::Instant;

use drover_pki::{Identity, IdentityKind};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{ChangeUserRequest, CreateToken, CreatedToken, LogInRequest, SingleSignOn, Token};
use drover_proto::{ApiError, Code};
use drover_state::access::{name_of_new_user, still_granted, subject_of};
use drover_state::limits::ROLES_MAX;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::caller::Caller;
use super::passwords::{PENDING, is_hash_of, take_place};
use super::tokens::propose;
use crate::api::Api;
use crate::api::calls::on_leader::Call;
use crate::api::cluster::authority::ADMIN;
use crate::leader::log_in_attempts::Attempts;

/// Begins a login attempt. A request that is rejected because the hashing queue is full does not count as one.
fn begin<'a>(
    pending: &'a Semaphore,
    attempts: &Attempts,
    name: &str,
    from: IpAddr,
) -> Result<SemaphorePermit<'a>, ApiError> {
    let place = take_place(pending)?;
    attempts.begin(name, from, Instant::now())?;
    Ok(place)
}

pub(crate) async fn log_in(call: Call, request: LogInRequest) -> Result<CreatedToken, ApiError> {
    let sso = request.sso.clone();
    let session = create_session(call.clone(), request).await;
    if let Some(sso) = sso.filter(|_| session.is_err()) {
        withdraw_roles(&call, &sso).await?;
    }
    session
}

async fn create_session(call: Call, request: LogInRequest) -> Result<CreatedToken, ApiError> {
    let from: IpAddr = request.from.parse().map_err(|_| {
        let message = "from must be the IP address that the request came from";
        ApiError::new(Code::InvalidArgument, message).field("from")
    })?;
    let (name, password_hash) = match &request.sso {
        Some(sso) => (signed_on(&call, &request.name, sso)?, String::new()),
        None => {
            let hash = matching_hash(&call, &request.name, request.password, from).await?;
            let wrong = || ApiError::new(Code::Unauthenticated, "wrong user name or password");
            (request.name, hash.ok_or_else(wrong)?)
        }
    };
    // From here on the caller is the user, not the controller that sent the request.
    let user = Caller {
        from: Some(from),
        ..Caller::new(Identity {
            cluster: call.api.cluster.clone(),
            kind: IdentityKind::User,
            name: name.clone(),
        })
    };
    let create = CreateToken {
        token: Some(Token {
            user: name,
            session: true,
            ..Token::default()
        }),
        password_hash,
        sso: request.sso,
        ..CreateToken::default()
    };
    let call = Call { caller: user, ..call };
    propose(&call, &request.request_id, create, &request.secret).await
}

impl Api {
    /// See [`subject_of`].
    pub(crate) fn sso_subject(&self, issuer: &str, former_issuers: &[String], id: &str) -> String {
        self.shared
            .consensus
            .read(|state| subject_of(state, issuer, former_issuers, id))
    }
}

/// Returns the name of a user whom the identity provider has authenticated. The name from the first login is kept, so
/// that a disabled user cannot return under another name.
fn signed_on(call: &Call, name: &str, sso: &SingleSignOn) -> Result<String, ApiError> {
    let denied = |message: String| Err(ApiError::new(Code::Denied, message));
    let who = if name.is_empty() { "this person" } else { name };
    if sso.roles.is_empty() {
        return denied(format!(
            "{who} is in no group that has a role here; an administrator lists those under oidc.roles"
        ));
    }
    if sso.roles.len() > ROLES_MAX {
        return denied(format!(
            "the groups of {who} have {} roles, and a user can have at most {ROLES_MAX}. Under oidc.roles, an \
             administrator can give one of the groups a cluster-wide role that includes the others, or replace several groups \
             by one whose role names a label that their VMs share",
            sso.roles.len()
        ));
    }
    call.api
        .consensus
        .read(|state| match state.user_of_sso_subject(&sso.subject) {
            Some(user) => Ok(user.name.clone()),
            None if name.is_empty() => {
                denied("the identity provider sent no name for the new user".to_owned())
            }
            // Reserve the name `ADMIN`, so that the audit log cannot confuse a person with root's certificate.
            None => name_of_new_user(state, &sso.subject, name, ADMIN),
        })
}

/// Ends the roles that the person's groups no longer give, after a refused log-in. The user's sessions and tokens lose
/// them too, because they never permit more than their user's roles.
async fn withdraw_roles(call: &Call, sso: &SingleSignOn) -> Result<(), ApiError> {
    call.linearize().await?;
    let change = call.api.consensus.read(|state| {
        let user = state.user_of_sso_subject(&sso.subject)?;
        let roles = still_granted(&user.roles, &sso.roles);
        (roles != user.roles).then(|| ChangeUserRequest {
            name: user.name.clone(),
            set_roles: true,
            roles,
            ..ChangeUserRequest::default()
        })
    });
    if let Some(change) = change {
        call.propose("", Kind::ChangeUser(change)).await?;
    }
    Ok(())
}

/// Verifies the user's password and returns its stored hash. `None`: the password is wrong, which delays further attempts.
pub(super) async fn matching_hash(
    call: &Call,
    name: &str,
    password: String,
    from: IpAddr,
) -> Result<Option<String>, ApiError> {
    let attempts = &call.api.memory.log_ins;
    let place = begin(&PENDING, attempts, name, from)?;
    let hash = call.api.consensus.read(|state| {
        let user = state.user(name)?;
        Some(user.password_hash.clone()).filter(|hash| !hash.is_empty())
    });
    if !is_hash_of(place, hash.clone(), password).await? {
        attempts.failed(name, from, Instant::now());
        // Log only known user names, because people sometimes type their password into the name field.
        let user = if hash.is_some() { name } else { "unknown" };
        tracing::warn!(user, %from, "a log-in failed");
        return Ok(None);
    }
    attempts.succeeded(name, from, Instant::now());
    Ok(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_hashing_queue_does_not_count_as_a_failed_attempt() {
        let (attempts, from) = (Attempts::default(), IpAddr::from([192, 0, 2, 1]));
        let (full, free) = (Semaphore::new(0), Semaphore::new(1));
        for _ in 0..20 {
            let refused = begin(&full, &attempts, "ada", from).unwrap_err();
            assert!(refused.message.contains("too many others"), "{refused}");
        }
        assert!(begin(&free, &attempts, "ada", from).is_ok());
    }
}
