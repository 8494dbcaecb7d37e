//! Applies the commands that manage users and tokens. [`crate::access`] has the access rules.

use drover_proto::v1::{
    ChangeUserRequest, CommandResponse, CreateToken, CreateUserRequest, DeleteUserRequest,
    RevokeTokenRequest, SingleSignOn, Token, User,
};
use drover_proto::{ApiError, Code};

use crate::access::{HASH_BYTES, check_roles, id_of, token_without_secrets, user_without_secrets};
use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::fields::{self, check_max, check_size, invalid, quoted};
use crate::limits::{
    PASSWORD_HASH_BYTES_MAX, SESSION_MS, SESSIONS_OF_USER_MAX, SSO_SUBJECT_BYTES_MAX, SSO_TOKEN_MS_MAX,
    TOKEN_DESCRIPTION_BYTES_MAX, TOKEN_MS, TOKEN_MS_MAX, TOKENS_OF_USER_MAX, USERS_MAX,
};
use crate::notifications::EventKind;

impl Tx<'_> {
    fn check_new_user(&self, name: &str) -> Result<(), ApiError> {
        fields::name("user.name", name)?;
        if self.state.users.contains_key(name) {
            let message = format!("user {name} already exists");
            return Err(ApiError::new(Code::UserExists, message).field("user.name"));
        }
        if self.state.users.len() >= USERS_MAX {
            let message = format!(
                "the cluster has {USERS_MAX} users, the maximum: {name} cannot be added; delete one first"
            );
            return Err(invalid("user.name", message));
        }
        Ok(())
    }

    pub(crate) fn create_user(&mut self, create: &CreateUserRequest) -> Applied {
        let asked = create.user.clone().unwrap_or_default();
        let name = asked.name.clone();
        self.check_new_user(&name)?;
        check_password(&create.password, &asked.password_hash)?;
        let user = User {
            roles: check_roles("user.roles", &asked.roles)?,
            side_effects: Vec::new(),
            password_hash: asked.password_hash,
            has_password: false,
            disabled: asked.disabled,
            created_ms: self.now_ms,
            name: asked.name,
            sso_subject: String::new(),
        };
        self.state.users.insert(name.clone(), user);
        let message = format!("{} created the user {name}", self.caller);
        self.user_event(event_kind!("user.created"), &name, message);
        self.user_response(&name)
    }

    pub(crate) fn change_user(&mut self, asked: &ChangeUserRequest) -> Applied {
        let name = &asked.name;
        let known = self.known_user("name", name)?;
        let is_own_password = !asked.replaced_hash.is_empty();
        // The leader verified the current password before it proposed this command.
        if is_own_password && known.password_hash != asked.replaced_hash {
            let message = "the password was changed meanwhile: enter the current one";
            return Err(invalid("current_password", message.to_owned()));
        }
        let mut user = known.clone();
        let mut changes = Vec::new();
        if asked.set_roles {
            user.roles = check_roles("roles", &asked.roles)?;
            if user.roles != known.roles {
                changes.push("its roles");
            }
        }
        if let Some(password) = &asked.password {
            check_password(password, &asked.password_hash)?;
            if !user.sso_subject.is_empty() {
                return Err(invalid(
                    "password",
                    format!("{name} logs in by single sign-on; change its password at the identity provider"),
                ));
            }
            user.password_hash.clone_from(&asked.password_hash);
            changes.push("its password");
        }
        if let Some(disabled) = asked.disabled.filter(|disabled| *disabled != known.disabled) {
            user.disabled = disabled;
            changes.push(if disabled {
                "it is disabled"
            } else {
                "it is enabled"
            });
        }
        if !changes.is_empty() {
            let field = match (
                user.disabled,
                asked.password.is_some() && user.password_hash.is_empty(),
            ) {
                (true, _) => "disabled",
                (false, true) => "password",
                (false, false) => "roles",
            };
            self.check_user_keeps_an_admin(field, name, Some(&user))?;
            if asked.password.is_some() || user.disabled {
                let kept_id = is_own_password.then_some(self.token);
                self.state.tokens.retain(|_, token| {
                    token.user != *name || !token.session || kept_id == Some(token.id.as_str())
                });
            }
            self.state.users.insert(name.clone(), user);
            let message = format!("{} changed the user {name}: {}", self.caller, changes.join(", "));
            self.user_event(event_kind!("user.changed"), name, message);
        }
        self.user_response(name)
    }

    pub(crate) fn delete_user(&mut self, delete: &DeleteUserRequest) -> Applied {
        let name = &delete.name;
        self.known_user("name", name)?;
        self.check_user_keeps_an_admin("name", name, None)?;
        let response = self.user_response(name);
        self.state.users.remove(name);
        self.state.tokens.retain(|_, token| token.user != *name);
        let message = format!("{} deleted the user {name}", self.caller);
        self.user_event(event_kind!("user.deleted"), name, message);
        response
    }

    pub(crate) fn create_token(&mut self, create: &CreateToken) -> Applied {
        let asked = create.token.clone().unwrap_or_default();
        let user = match &create.sso {
            Some(sso) => self.signed_on(&asked.user, sso)?,
            None => self.known_user("token.user", &asked.user)?.clone(),
        };
        if user.disabled {
            let message = format!("user {} is disabled: enable it first", user.name);
            return Err(ApiError::new(Code::Denied, message).field("token.user"));
        }
        // The leader verified the password before it proposed this command; the password may have changed since.
        let by_password = asked.session && create.sso.is_none();
        if by_password && (user.password_hash.is_empty() || user.password_hash != create.password_hash) {
            let message = "the password was changed meanwhile: log in again";
            return Err(ApiError::new(Code::Unauthenticated, message));
        }
        check_size(
            "token.description",
            asked.description.len(),
            "bytes",
            TOKEN_DESCRIPTION_BYTES_MAX,
        )?;
        let default_ms = if asked.session { SESSION_MS } else { TOKEN_MS };
        let mut valid_ms = validity(create.valid_ms, default_ms, TOKEN_MS_MAX)?;
        if !user.sso_subject.is_empty() {
            valid_ms = valid_ms.min(SSO_TOKEN_MS_MAX);
        }
        let latest_ms = match asked.expires_ms {
            0 => u64::MAX,
            latest_ms => latest_ms,
        };
        let token = Token {
            id: self.new_id(&asked.secret_hash)?,
            roles: check_roles("token.roles", &asked.roles)?,
            created_ms: self.now_ms,
            expires_ms: self.now_ms.saturating_add(valid_ms).min(latest_ms),
            ..asked
        };
        self.make_room_for(&token)?;
        if self.state.user(&user.name) != Some(&user) {
            let name = user.name.clone();
            let kind = match self.state.users.insert(name.clone(), user) {
                Some(_) => event_kind!("user.changed"),
                None => event_kind!("user.created"),
            };
            self.user_event(kind, &name, format!("{name} got its roles by single sign-on"));
        }
        let response = CommandResponse {
            token: Some(token_without_secrets(&token)),
            ..applied()
        };
        self.state.tokens.insert(token.id.clone(), token);
        Ok(response)
    }

    /// The user record for a single sign-on. People often choose their own names at the identity provider, so a
    /// matching name alone gives no access to an existing user.
    fn signed_on(&self, name: &str, sso: &SingleSignOn) -> Result<User, ApiError> {
        if !(1..=SSO_SUBJECT_BYTES_MAX).contains(&sso.subject.len()) {
            let message = format!(
                "sso.subject has {} bytes, expected 1 to {SSO_SUBJECT_BYTES_MAX}",
                sso.subject.len()
            );
            return Err(invalid("sso.subject", message));
        }
        let roles = check_roles("sso.roles", &sso.roles)?;
        match self.state.user(name) {
            Some(known) if known.sso_subject == sso.subject => Ok(User {
                roles,
                ..known.clone()
            }),
            Some(_) => {
                let message = format!(
                    "another user is called {name} here; an administrator can delete it, or choose another oidc.user_claim"
                );
                Err(ApiError::new(Code::Denied, message))
            }
            None => {
                self.check_new_user(name)?;
                Ok(User {
                    name: name.to_owned(),
                    roles,
                    created_ms: self.now_ms,
                    sso_subject: sso.subject.clone(),
                    ..User::default()
                })
            }
        }
    }

    /// Removes expired tokens, and ends the user's oldest session if there are too many.
    fn make_room_for(&mut self, new: &Token) -> Result<(), ApiError> {
        let now_ms = self.now_ms;
        let tokens = &mut self.state.tokens;
        let like_new = |token: &&Token| token.user == new.user && token.session == new.session;
        let valid = |token: &Token| token.expires_ms > now_ms;
        let others = tokens.values().filter(like_new).filter(|token| valid(token));
        if !new.session && others.clone().count() >= TOKENS_OF_USER_MAX {
            let message = format!(
                "user {} has {TOKENS_OF_USER_MAX} tokens, the maximum: revoke some first",
                new.user
            );
            return Err(invalid("token.user", message));
        }
        let mut sessions: Vec<(u64, String)> = others
            .filter(|token| token.session)
            .map(|token| (token.created_ms, token.id.clone()))
            .collect();
        sessions.sort_unstable();
        let excess = (sessions.len() + 1).saturating_sub(SESSIONS_OF_USER_MAX);
        for (_, id) in sessions.into_iter().take(excess) {
            tokens.remove(&id);
        }
        tokens.retain(|_, token| valid(token));
        Ok(())
    }

    pub(crate) fn revoke_token(&mut self, revoke: &RevokeTokenRequest) -> Applied {
        self.check_revocation_keeps_an_admin(&revoke.id)?;
        let of_machines = self.state.join_tokens.remove(&revoke.id).map(|token| Token {
            id: token.id,
            description: "join token".to_owned(),
            created_ms: token.created_ms,
            expires_ms: token.expires_ms,
            ..Token::default()
        });
        let Some(token) = of_machines.or_else(|| self.state.tokens.remove(&revoke.id)) else {
            let message = format!("token {} not found", quoted(&revoke.id));
            return Err(ApiError::new(Code::TokenNotFound, message).field("id"));
        };
        Ok(CommandResponse {
            token: Some(token_without_secrets(&token)),
            ..applied()
        })
    }

    /// Derives the id of a new token from `secret_hash`.
    pub(super) fn new_id(&self, secret_hash: &[u8]) -> Result<String, ApiError> {
        if secret_hash.len() != HASH_BYTES {
            let message = format!(
                "secret_hash has {} bytes, expected {HASH_BYTES}",
                secret_hash.len()
            );
            return Err(invalid("secret", message));
        }
        let id = id_of(secret_hash);
        if self.state.tokens.contains_key(&id) || self.state.join_tokens.contains_key(&id) {
            let message = format!("token {id} already has this secret: use a new one");
            return Err(invalid("secret", message));
        }
        Ok(id)
    }

    fn known_user(&self, field: &str, name: &str) -> Result<&User, ApiError> {
        self.state.user(name).ok_or_else(|| {
            let message = format!("user {} not found", quoted(name));
            ApiError::new(Code::UserNotFound, message).field(field)
        })
    }

    fn user_event(&mut self, kind: EventKind, name: &str, message: String) {
        self.event(kind, format!("user/{name}"), message);
    }

    fn user_response(&self, name: &str) -> Applied {
        Ok(CommandResponse {
            user: self.state.user(name).map(user_without_secrets),
            ..applied()
        })
    }
}

/// A token's lifetime in ms. A request for 0 gets the default.
pub(super) fn validity(asked_ms: u64, default_ms: u64, max_ms: u64) -> Result<u64, ApiError> {
    check_max("valid_ms", asked_ms, max_ms)?;
    Ok(if asked_ms == 0 { default_ms } else { asked_ms })
}

/// A password must have been replaced by its hash before it was written to the log.
fn check_password(password: &str, hash: &str) -> Result<(), ApiError> {
    let is_hash = hash.is_empty()
        || hash.starts_with("$argon2id$")
            && hash.len() <= PASSWORD_HASH_BYTES_MAX
            && hash.bytes().all(|byte| byte.is_ascii_graphic());
    if password.is_empty() && is_hash {
        return Ok(());
    }
    let message = "password must be replaced by its argon2id hash";
    Err(invalid("password", message.to_owned()))
}
