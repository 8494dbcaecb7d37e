//! Roles as people write them in JSON: in requests, and in the configuration of single sign-on.

use drover_proto::v1::{self, RoleBinding};
use drover_views::Role;
use serde::Deserialize;
use utoipa::ToSchema;

/// A role binding to grant: a role for the whole cluster, or for the VMs with a label.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewRole {
    /// The role to grant.
    role: Role,
    /// Label of the VMs to which the role is limited, such as `team=web`. Default: the whole cluster.
    vms: Option<String>,
}

impl From<NewRole> for RoleBinding {
    fn from(new: NewRole) -> Self {
        Self {
            role: v1::Role::from(new.role).into(),
            vms: new.vms.unwrap_or_default(),
        }
    }
}
