//! Whether the cluster tolerates the loss of hosts, and the reasons why VMs would stay down after it.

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

view_enum! {
    /// Whether the running VMs would restart after host failures.
    ToleranceVerdict {
        /// All would restart.
        Yes = "yes",
        /// Some would stay down.
        Partly = "partly",
        /// No VM can fail over, or the other hosts lack the capacity.
        No = "no",
        /// It was not computed, or the controller has no contact with a leader.
        Unknown = "unknown",
    }
}

/// Whether the cluster tolerates host failures, considering all obstacles to a failover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct FailureToleranceView {
    /// Summary of `no_spare`, `staying_down`, `no_failover` and the warnings about failover.
    pub verdict: ToleranceVerdict,
    /// Human-readable reason. Its wording may change.
    pub message: String,
}

impl From<&v1::Cluster> for FailureToleranceView {
    fn from(cluster: &v1::Cluster) -> Self {
        use ToleranceVerdict::{No, Partly, Unknown, Yes};
        let mut warnings = cluster.availability.iter().flat_map(|found| &found.warnings);
        let down: u64 = cluster
            .staying_down
            .iter()
            .map(|group| u64::from(group.vms))
            .sum();
        let (verdict, message) = if cluster.leader.is_empty() {
            (Unknown, "this controller has no contact with a leader".to_owned())
        } else if let Some(warning) = warnings.find(|warning| warning.code == "failover_impossible") {
            (No, warning.message.clone())
        } else if !cluster.spare_known {
            (Unknown, "the spare capacity was not computed".to_owned())
        } else if let Some(why) = &cluster.no_spare {
            (No, why.message.clone())
        } else if down > 0 {
            let vms = if down == 1 { "VM" } else { "VMs" };
            (Partly, format!("{down} running {vms} would stay down"))
        } else if let Some(why) = &cluster.no_failover {
            (Partly, why.message.clone())
        } else {
            (Yes, "all VMs could restart on the remaining hosts".to_owned())
        };
        Self { verdict, message }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_obstacle_to_a_failover_changes_the_verdict() {
        use ToleranceVerdict::{No, Partly, Unknown, Yes};
        let verdict = |change: fn(&mut v1::Cluster)| {
            let mut cluster = v1::Cluster {
                leader: "c1".into(),
                spare_known: true,
                ..v1::Cluster::default()
            };
            change(&mut cluster);
            FailureToleranceView::from(&cluster).verdict
        };
        assert_eq!(verdict(|_| ()), Yes);
        assert_eq!(verdict(|it| it.leader.clear()), Unknown);
        assert_eq!(verdict(|it| it.spare_known = false), Unknown);
        assert_eq!(verdict(|it| it.no_spare = Some(v1::Reason::default())), No);
        assert_eq!(verdict(|it| it.no_failover = Some(v1::Reason::default())), Partly);
        let with_local_disk = verdict(|it| {
            it.staying_down.push(v1::VmsStayingDown {
                vms: 1,
                ..v1::VmsStayingDown::default()
            });
        });
        assert_eq!(with_local_disk, Partly);
        let without_witnesses = verdict(|it| {
            let warnings = &mut it.availability.get_or_insert_default().warnings;
            warnings.push(v1::AvailabilityWarning {
                code: "failover_impossible".into(),
                ..v1::AvailabilityWarning::default()
            });
        });
        assert_eq!(without_witnesses, No);
    }
}
