//! The reasons why VMs would stay down after the loss of their host.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;

view_enum! {
    /// Reason why a VM would stay down after the loss of its host.
    FailoverObstacle from FailoverObstacle {
        /// Only one host has one of its volumes.
        LocalVolume = "local-volume",
        /// It has the restart policy `auto`, and writes to an NBD export.
        NbdExport = "nbd-export",
        /// It has the restart policy `auto`, and the loss of one controller's machine would pause it.
        ControllerMachine = "controller-machine",
        /// It has the restart policy `never`.
        RestartNever = "restart-never",
        /// It is pinned to a host.
        Pinned = "pinned",
        /// Its host has not confirmed its lease yet.
        LeaseUnconfirmed = "lease-unconfirmed",
        /// The controllers or the witnesses would lose their majority with its host.
        NoQuorum = "no-quorum",
        /// No other host is suitable.
        NoHost = "no-host",
        /// The other hosts lack the capacity.
        NoCapacity = "no-capacity",
        /// A value that this version does not know.
        Unspecified = "unspecified",
    }
}

/// An obstacle to failover, and its remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct FailoverObstacleView {
    /// Kind of the obstacle.
    pub kind: FailoverObstacle,
    /// Description of the obstacle and its remedy.
    pub message: String,
}

impl FailoverObstacleView {
    pub(crate) fn from_number(number: i32) -> Self {
        let obstacle = v1::FailoverObstacle::try_from(number).unwrap_or_default();
        Self {
            kind: obstacle.into(),
            message: obstacle.description().to_owned(),
        }
    }
}

/// The running VMs that would stay down after the loss of their host for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct VmsStayingDownView {
    /// First obstacle of these VMs.
    pub obstacle: FailoverObstacleView,
    /// Number of VMs.
    pub vms: u32,
    /// Names of the first VMs, sorted; at most 8.
    pub names: Vec<String>,
}

impl From<v1::VmsStayingDown> for VmsStayingDownView {
    fn from(v1::VmsStayingDown { obstacle, vms, names }: v1::VmsStayingDown) -> Self {
        Self {
            obstacle: FailoverObstacleView::from_number(obstacle),
            vms,
            names,
        }
    }
}

impl VmsStayingDownView {
    /// The VMs and their obstacle in a line: `db, web and 3 more: the restart policy is never; …`.
    pub fn line(&self) -> String {
        let more = match (self.vms as usize).saturating_sub(self.names.len()) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        format!("{}{more}: {}", self.names.join(", "), self.obstacle.message)
    }
}
