//! Users, their roles and tokens, and the record of what they changed.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::change::ChangeView;
use crate::enums::view_enum;
use crate::reason::ReasonView;
use crate::wire::some;

view_enum! {
    /// A set of allowed actions. Each role includes the roles before it.
    Role from Role {
        /// Reads everything except secrets, users and the audit log.
        Viewer = "viewer",
        /// Starts, stops and uses VMs: consoles, ports, snapshots.
        VmUser = "vm-user",
        /// Creates, changes, migrates and deletes VMs, volumes and networks; drains hosts.
        Operator = "operator",
        /// Does everything, and manages users, certificates, controllers and backups.
        Admin = "admin",
    } else Unspecified = "unspecified"
}

/// A role binding: a role for the whole cluster, or for the VMs with a label.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct RoleView {
    /// The role that is granted.
    pub role: Role,
    /// Label of the VMs to which the role is limited, such as `team=web`; null if it applies to the whole cluster.
    pub vms: Option<String>,
}

impl From<v1::RoleBinding> for RoleView {
    fn from(binding: v1::RoleBinding) -> Self {
        Self {
            role: binding.role().into(),
            vms: some(binding.vms),
        }
    }
}

/// The word for a role.
pub fn role_word(role: v1::Role) -> &'static str {
    Role::from(role).as_str()
}

fn roles(bindings: Vec<v1::RoleBinding>) -> Vec<RoleView> {
    bindings.into_iter().map(RoleView::from).collect()
}

/// A user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct UserView {
    /// Name of the user.
    pub name: String,
    /// Role bindings of the user.
    pub roles: Vec<RoleView>,
    /// Whether the user has a password to log in with.
    pub has_password: bool,
    /// Whether the user is disabled. The password and the tokens of a disabled user are rejected.
    pub disabled: bool,
    /// Time of creation, in Unix milliseconds.
    pub created_ms: u64,
}

impl From<v1::User> for UserView {
    fn from(user: v1::User) -> Self {
        Self {
            name: user.name,
            roles: roles(user.roles),
            has_password: user.has_password,
            disabled: user.disabled,
            created_ms: user.created_ms,
        }
    }
}

/// An API token or a browser session, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct TokenView {
    /// ID of the token. It is not secret.
    pub id: String,
    /// Name of the user who owns the token.
    pub user: String,
    /// Purpose of the token; null if none was given.
    pub description: Option<String>,
    /// Role bindings that restrict the token: it may do only what both these and the user's roles allow. Empty if the
    /// token has all roles of its user.
    pub roles: Vec<RoleView>,
    /// Time of creation, in Unix milliseconds.
    pub created_ms: u64,
    /// Time at which the token expires, in Unix milliseconds.
    pub expires_ms: u64,
    /// Whether the token is a browser session.
    pub session: bool,
}

impl From<v1::Token> for TokenView {
    fn from(token: v1::Token) -> Self {
        Self {
            id: token.id,
            user: token.user,
            description: some(token.description),
            roles: roles(token.roles),
            created_ms: token.created_ms,
            expires_ms: token.expires_ms,
            session: token.session,
        }
    }
}

/// A new token with its secret. The secret cannot be retrieved again.
#[derive(Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct CreatedTokenView {
    /// Properties of the token.
    pub token: TokenView,
    /// The secret text to send in the header `Authorization: Bearer TEXT`.
    pub text: String,
}

impl From<v1::CreatedToken> for CreatedTokenView {
    fn from(created: v1::CreatedToken) -> Self {
        Self {
            token: TokenView::from(created.token.unwrap_or_default()),
            text: created.text,
        }
    }
}

/// A token with which new machines join the cluster, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct JoinTokenView {
    /// ID of the join token. It is not secret.
    pub id: String,
    /// Time of creation, in Unix milliseconds.
    pub created_ms: u64,
    /// Time at which the join token expires, in Unix milliseconds.
    pub expires_ms: u64,
    /// Number of machines that can still join with the token.
    pub uses_left: u32,
}

impl From<v1::JoinToken> for JoinTokenView {
    fn from(token: v1::JoinToken) -> Self {
        Self {
            id: token.id,
            created_ms: token.created_ms,
            expires_ms: token.expires_ms,
            uses_left: token.uses_left,
        }
    }
}

/// A new join token with its secret. The secret cannot be retrieved again.
#[derive(Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct CreatedJoinTokenView {
    /// Properties of the join token.
    pub token: JoinTokenView,
    /// The secret argument for `ctl join`.
    pub text: String,
}

impl From<v1::CreatedJoinToken> for CreatedJoinTokenView {
    fn from(created: v1::CreatedJoinToken) -> Self {
        Self {
            token: created.token.unwrap_or_default().into(),
            text: created.text,
        }
    }
}

/// The identity and the roles of the caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct WhoAmIView {
    /// Identity of the caller, such as `user/admin`.
    pub caller: String,
    /// Name of the user; null if the caller is a host, a controller or a monitor.
    pub user: Option<String>,
    /// Role bindings of the caller, as restricted by its token.
    pub roles: Vec<RoleView>,
    /// Token or session of the request; null if the caller used a certificate.
    pub token: Option<TokenView>,
}

impl From<v1::WhoAmI> for WhoAmIView {
    fn from(who: v1::WhoAmI) -> Self {
        Self {
            user: who.caller.strip_prefix("user/").map(str::to_owned),
            caller: who.caller,
            roles: roles(who.roles),
            token: who.token.map(TokenView::from),
        }
    }
}

/// A record of the audit log: a requested change and its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct AuditView {
    /// Sequence number; increases by one with each record in the cluster.
    pub seq: u64,
    /// Time of the request, in Unix milliseconds.
    pub time_ms: u64,
    /// Identity of the caller, such as `user/admin`.
    pub caller: String,
    /// Address that the request came from; null if unknown.
    pub from: Option<String>,
    /// ID of the token used for the request; null if no token was used.
    pub token: Option<String>,
    /// Name of the change, such as `StartVm` or `CreateVolume`.
    pub action: String,
    /// Object of the change, such as `vm/web` or `host/host1`; null for the cluster as a whole.
    pub subject: Option<String>,
    /// ID of the request. It is the `Idempotency-Key`, if the request had one.
    pub request_id: String,
    /// Reason why the change was refused; null if it was accepted.
    pub error: Option<ReasonView>,
    /// Values that the request has changed, beginning with those of its subject.
    pub changes: Vec<ChangeView>,
    /// Minimum number of further changes, which did not fit into the record.
    pub omitted_changes: u32,
    /// Whether the request was accepted and has changed nothing. Always false before feature level 5.
    pub unchanged: bool,
}

impl From<v1::AuditRecord> for AuditView {
    fn from(record: v1::AuditRecord) -> Self {
        let changes = record.changes.unwrap_or_default();
        Self {
            seq: record.seq,
            time_ms: record.time_ms,
            caller: record.caller,
            from: some(record.from),
            token: some(record.token),
            action: record.action,
            subject: some(record.subject),
            request_id: record.request_id,
            error: ReasonView::from_proto(record.error),
            changes: changes.fields.into_iter().map(ChangeView::from).collect(),
            omitted_changes: changes.omitted,
            unchanged: changes.unchanged,
        }
    }
}
