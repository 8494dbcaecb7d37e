//! Requests that create or change users and tokens.

use drover_proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

use super::present;
use crate::Role;

/// A role binding to grant: a role for the whole cluster, or for the VMs with a label.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewRole {
    /// The role to grant.
    pub role: Role,
    /// Label of the VMs to which the role is limited, such as `team=web`. Default: the whole cluster.
    pub vms: Option<String>,
}

impl From<NewRole> for v1::RoleBinding {
    fn from(NewRole { role, vms }: NewRole) -> Self {
        Self {
            role: v1::Role::from(role).into(),
            vms: vms.unwrap_or_default(),
        }
    }
}

fn bindings(roles: Vec<NewRole>) -> Vec<v1::RoleBinding> {
    roles.into_iter().map(v1::RoleBinding::from).collect()
}

/// A new user.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "ada", "roles": [{"role": "operator"}], "password": "correct horse battery"}))]
pub struct NewUser {
    /// Name of the user: 1 to 63 lower-case letters, digits and inner hyphens.
    pub name: String,
    /// Role bindings of the user, at most 16.
    pub roles: Vec<NewRole>,
    /// Password of 12 to 256 characters. If absent, the user cannot log in with a password.
    #[schema(write_only)]
    pub password: Option<String>,
}

impl From<NewUser> for v1::CreateUserRequest {
    fn from(new: NewUser) -> Self {
        let NewUser {
            name,
            roles,
            password,
        } = new;
        let user = v1::User {
            name,
            side_effects: Vec::new(),
            roles: bindings(roles),
            // Set by the cluster.
            password_hash: String::new(),
            has_password: false,
            disabled: false,
            created_ms: 0,
            sso_subject: String::new(),
        };
        Self {
            request_id: String::new(),
            user: Some(user),
            password: password.unwrap_or_default(),
        }
    }
}

/// Changes to a user. Absent fields stay unchanged.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"roles": [{"role": "viewer"}, {"role": "operator", "vms": "team=web"}]}))]
pub struct UserChange {
    /// Role bindings that replace all current ones.
    pub roles: Option<Vec<NewRole>>,
    /// New password of 12 to 256 characters; null removes the password. Either ends all sessions of the user.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<String>, write_only)]
    pub password: Option<Option<String>>,
    /// Whether the user is disabled. The password and the tokens of a disabled user are rejected.
    pub disabled: Option<bool>,
}

impl UserChange {
    /// The request that changes the user `name`.
    pub fn request(self, name: String) -> v1::ChangeUserRequest {
        let Self {
            roles,
            password,
            disabled,
        } = self;
        v1::ChangeUserRequest {
            request_id: String::new(),
            name,
            set_roles: roles.is_some(),
            roles: bindings(roles.unwrap_or_default()),
            password: password.map(Option::unwrap_or_default),
            disabled,
            password_hash: String::new(),
            replaced_hash: String::new(),
        }
    }
}

/// A change of the caller's own password.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"current_password": "correct horse battery", "new_password": "staple the other horse"}))]
pub struct PasswordChange {
    /// Current password of the caller.
    #[schema(write_only)]
    pub current_password: String,
    /// New password of 12 to 256 characters.
    #[schema(write_only)]
    pub new_password: String,
}

impl From<PasswordChange> for v1::ChangePasswordRequest {
    fn from(change: PasswordChange) -> Self {
        let PasswordChange {
            current_password,
            new_password,
        } = change;
        Self {
            request_id: String::new(),
            current_password,
            new_password,
        }
    }
}

/// A new API token.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"description": "backup script", "roles": [{"role": "viewer"}]}))]
pub struct NewToken {
    /// Name of the user who owns the token. Default: the caller.
    pub user: Option<String>,
    /// Purpose of the token, at most 128 bytes.
    pub description: Option<String>,
    /// Role bindings that restrict the token: it may do only what both these and the user's roles allow. Default: all
    /// roles of the user.
    #[serde(default)]
    pub roles: Vec<NewRole>,
    /// Lifetime of the token, in milliseconds; at most two years. Default: 90 days.
    pub valid_ms: Option<u64>,
}

impl From<NewToken> for v1::CreateTokenRequest {
    fn from(new: NewToken) -> Self {
        let NewToken {
            user,
            description,
            roles,
            valid_ms,
        } = new;
        let token = v1::Token {
            user: user.unwrap_or_default(),
            side_effects: Vec::new(),
            description: description.unwrap_or_default(),
            roles: bindings(roles),
            // Set by the cluster.
            id: String::new(),
            secret_hash: Vec::new(),
            created_ms: 0,
            expires_ms: 0,
            session: false,
        };
        Self {
            request_id: String::new(),
            token: Some(token),
            valid_ms: valid_ms.unwrap_or_default(),
            secret: String::new(),
        }
    }
}

/// A new token with which machines join the cluster.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct NewJoinToken {
    /// Lifetime of the join token, in milliseconds; at most a week. Default: one hour.
    pub valid_ms: Option<u64>,
    /// Number of machines that can join with the token, at most 1000. Default: 1.
    pub uses: Option<u32>,
    /// Let the machines join as controllers too, not only as hosts.
    pub controller: bool,
}

impl From<NewJoinToken> for v1::CreateJoinTokenRequest {
    fn from(new: NewJoinToken) -> Self {
        let NewJoinToken {
            valid_ms,
            uses,
            controller,
        } = new;
        Self {
            request_id: String::new(),
            valid_ms: valid_ms.unwrap_or_default(),
            uses: uses.unwrap_or_default(),
            controller,
            secret: String::new(),
            address: String::new(),
        }
    }
}
