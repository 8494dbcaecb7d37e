//! Roles as people write them in JSON: in requests, and in the configuration of single sign-on.

use drover_proto::v1::RoleBinding;
use serde::Deserialize;
use utoipa::ToSchema;

/// What somebody may do.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewRole {
    role: Role,
    /// Only for VMs with this label, `team=web`; absent: for everything.
    vms: Option<String>,
}

/// Each may do all that those before it may.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
enum Role {
    /// Reads everything but secrets.
    Viewer,
    /// Starts, stops and uses VMs.
    VmUser,
    /// Creates, changes, migrates and deletes VMs, volumes and networks; drains hosts.
    Operator,
    /// Everything.
    Admin,
}

impl From<NewRole> for RoleBinding {
    fn from(new: NewRole) -> Self {
        use drover_proto::v1::Role as Wire;
        let role = match new.role {
            Role::Viewer => Wire::Viewer,
            Role::VmUser => Wire::VmUser,
            Role::Operator => Wire::Operator,
            Role::Admin => Wire::Admin,
        };
        Self {
            role: role.into(),
            vms: new.vms.unwrap_or_default(),
        }
    }
}
