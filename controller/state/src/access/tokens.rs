//! Validation of API tokens and join tokens.

use drover_proto::v1::{JoinToken, Token, User};
use drover_proto::{ApiError, Code};

use super::permissions::Permissions;
use super::secrets::is_hash_of;
use crate::fields::quoted;
use crate::state::State;

/// A token that is valid now, and its user.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TokenOwner<'a> {
    /// The user who owns the token.
    pub user: &'a User,
    /// The token.
    pub token: &'a Token,
}

impl TokenOwner<'_> {
    /// The token's effective permissions.
    pub fn permissions(&self) -> Permissions {
        Permissions::new(&self.user.roles, &self.token.roles)
    }
}

fn refused(message: String) -> ApiError {
    ApiError::new(Code::Unauthenticated, message)
}

/// Finds the token with this id and secret.
///
/// # Errors
/// `unauthenticated`: unknown, revoked, expired, or of a disabled user. The same message for an unknown id and a wrong
/// secret.
pub fn check_token<'a>(
    state: &'a State,
    id: &str,
    secret: &str,
    now_ms: u64,
) -> Result<TokenOwner<'a>, ApiError> {
    let hash = state
        .tokens
        .get(id)
        .map_or(&[][..], |token| token.secret_hash.as_slice());
    if is_hash_of(hash, secret) {
        return recheck_token(state, id, now_ms);
    }
    Err(refused(
        "invalid token: it is unknown or was revoked; log in again or use another token".to_owned(),
    ))
}

/// Finds a token whose secret another controller has checked: it may have been revoked since.
///
/// # Errors
/// `unauthenticated`: revoked, expired, or of a disabled user.
pub fn recheck_token<'a>(state: &'a State, id: &str, now_ms: u64) -> Result<TokenOwner<'a>, ApiError> {
    let Some(token) = state.tokens.get(id) else {
        return Err(refused(format!(
            "token {} was revoked; log in again or use another token",
            quoted(id)
        )));
    };
    if token.expires_ms <= now_ms {
        let message = format!("token {id} has expired; log in again or create another token");
        return Err(refused(message));
    }
    match state.users.get(&token.user) {
        Some(user) if !user.disabled => Ok(TokenOwner { user, token }),
        _ => Err(refused(format!(
            "user {} is disabled; an administrator can enable it",
            token.user
        ))),
    }
}

/// Finds the join token with this id and secret. `UseJoinToken` consumes one of its uses.
///
/// # Errors
/// `unauthenticated`: unknown or expired.
pub fn check_join_token<'a>(
    state: &'a State,
    id: &str,
    secret: &str,
    now_ms: u64,
) -> Result<&'a JoinToken, ApiError> {
    let hash = state
        .join_tokens
        .get(id)
        .map_or(&[][..], |token| token.secret_hash.as_slice());
    if is_hash_of(hash, secret) {
        return valid_join_token(state, id, now_ms);
    }
    Err(refused(
        "invalid join token: it is unknown or has expired; create another one with `ctl cluster join-token`"
            .to_owned(),
    ))
}

/// A join token that has not expired.
///
/// # Errors
/// `unauthenticated`.
pub fn valid_join_token<'a>(state: &'a State, id: &str, now_ms: u64) -> Result<&'a JoinToken, ApiError> {
    let why = match state.join_tokens.get(id) {
        Some(token) if token.expires_ms <= now_ms => "has expired",
        Some(token) => return Ok(token),
        None => "is unknown",
    };
    let message = format!(
        "join token {} {why}; create another one with `ctl cluster join-token`",
        quoted(id)
    );
    Err(refused(message).field("id"))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{Role, RoleBinding};

    use super::*;
    use crate::access::hash_secret;

    fn state() -> State {
        let mut state = State::default();
        let roles = vec![RoleBinding {
            role: Role::Viewer.into(),
            vms: String::new(),
        }];
        for (name, disabled) in [("ann", false), ("bob", true)] {
            let user = User {
                name: name.to_owned(),
                roles: roles.clone(),
                disabled,
                ..User::default()
            };
            state.users.insert(name.to_owned(), user);
        }
        for (id, user) in [("t1", "ann"), ("t2", "bob"), ("t3", "gone")] {
            let token = Token {
                id: id.to_owned(),
                user: user.to_owned(),
                secret_hash: hash_secret(id),
                expires_ms: 100,
                ..Token::default()
            };
            state.tokens.insert(id.to_owned(), token);
        }
        let join = JoinToken {
            id: "j1".to_owned(),
            secret_hash: hash_secret("j1"),
            expires_ms: 100,
            uses_left: 1,
            ..JoinToken::default()
        };
        state.join_tokens.insert("j1".to_owned(), join);
        state
    }

    #[test]
    fn only_a_valid_token_of_an_enabled_user_is_accepted() {
        let state = state();
        let found = check_token(&state, "t1", "t1", 99).unwrap();
        assert_eq!((found.user.name.as_str(), found.token.id.as_str()), ("ann", "t1"));
        assert!(found.permissions().may(Role::Viewer, None));
        for (id, secret, now_ms, shown) in [
            ("t1", "t1", 100, "has expired"),
            ("t1", "t2", 0, "invalid token"),
            ("t1", "", 0, "invalid token"),
            ("t9", "t9", 0, "invalid token"),
            ("t9", "", 0, "invalid token"),
            ("t2", "t2", 0, "bob is disabled"),
            ("t3", "t3", 0, "gone is disabled"),
        ] {
            let fault = check_token(&state, id, secret, now_ms).unwrap_err();
            assert_eq!(fault.code, Code::Unauthenticated);
            assert!(fault.message.contains(shown), "{id} {secret}: {fault}");
        }
        assert!(recheck_token(&state, "t1", 99).is_ok());
        assert!(recheck_token(&state, "t1", 100).is_err());
        assert!(recheck_token(&state, "t9", 0).is_err());
    }

    #[test]
    fn a_join_token_needs_its_secret_and_expires() {
        let state = state();
        assert!(check_join_token(&state, "j1", "j1", 99).is_ok());
        assert!(check_join_token(&state, "j1", "j2", 99).is_err());
        assert!(check_join_token(&state, "j1", "j1", 100).is_err());
    }
}
