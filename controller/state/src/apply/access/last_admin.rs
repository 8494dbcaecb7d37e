//! Refuses the changes that would lock the last administrator out: disabling or deleting the user, and removing its role, its
//! password or its last token.
//!
//! Only callers with a token or a session are refused. A caller with a certificate remains an administrator whatever happens
//! to the users, and must be able to disable a compromised account. Roles that an identity provider withdraws end too.

use drover_proto::ApiError;
use drover_proto::v1::{Role, Token, User};

use crate::access::Permissions;
use crate::apply::Tx;
use crate::fields::invalid;
use crate::levels::LAST_ADMIN;

/// How a user can act as an administrator, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AdminAccess {
    None,
    /// Tokens expire, and do not open the web console.
    Token,
    /// By password or by single sign-on.
    LogIn,
}

impl Tx<'_> {
    /// Checks a change of the user `name`. `changed` is `None` if the user is deleted.
    pub(super) fn check_user_keeps_an_admin(
        &self,
        field: &str,
        name: &str,
        changed: Option<&User>,
    ) -> Result<(), ApiError> {
        let left = changed.map_or(AdminAccess::None, |user| self.admin_access(user, None));
        self.check_an_admin_remains(field, name, left)
    }

    /// Checks the revocation of the token `id`.
    pub(super) fn check_revocation_keeps_an_admin(&self, id: &str) -> Result<(), ApiError> {
        let owner = self
            .state
            .token(id)
            .and_then(|token| self.state.user(&token.user));
        owner.map_or(Ok(()), |user| {
            self.check_an_admin_remains("id", &user.name, self.admin_access(user, Some(id)))
        })
    }

    /// Refuses to lower the access of `name` to `left`, unless another user has as much access as `name` has now.
    fn check_an_admin_remains(&self, field: &str, name: &str, left: AdminAccess) -> Result<(), ApiError> {
        if self.state.feature_level < LAST_ADMIN || self.token.is_empty() {
            return Ok(());
        }
        let access = |user: &User| self.admin_access(user, None);
        let held = self.state.user(name).map_or(AdminAccess::None, access);
        let mut others = self.state.users.values().filter(|user| user.name != name);
        if left >= held || others.any(|user| access(user) >= held) {
            return Ok(());
        }
        let message = if held == AdminAccess::LogIn {
            format!(
                "the change would lock out {name}, the last administrator who can log in; first give the role admin to another user who can log in"
            )
        } else {
            format!(
                "the change would lock out {name}, the last administrator; first give an administrator a password or another token"
            )
        };
        Err(invalid(field, message))
    }

    /// The access of `user`, without the token `revoked`.
    fn admin_access(&self, user: &User, revoked: Option<&str>) -> AdminAccess {
        let is_admin = |token_roles| Permissions::new(&user.roles, token_roles).may(Role::Admin, None);
        if user.disabled || !is_admin(&[]) {
            return AdminAccess::None;
        }
        if !user.password_hash.is_empty() || !user.sso_subject.is_empty() {
            return AdminAccess::LogIn;
        }
        let remains = |token: &&Token| {
            token.user == user.name && token.expires_ms > self.now_ms && Some(token.id.as_str()) != revoked
        };
        let mut tokens = self.state.tokens.values().filter(remains);
        if tokens.any(|token| is_admin(&token.roles)) {
            AdminAccess::Token
        } else {
            AdminAccess::None
        }
    }
}
