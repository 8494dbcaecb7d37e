//! The cluster: its controllers, settings and policy.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::availability::AvailabilityView;
use crate::enums::view_enum;
use crate::failover::{FailureToleranceView, VmsStayingDownView};
use crate::migration_policy::MigrationPolicyView;
use crate::reason::ReasonView;
use crate::wire::some;

/// The cluster with its controllers, settings and placement policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ClusterView {
    /// ID of the cluster.
    pub id: String,
    /// Name of the leading controller; null if no leader is known.
    pub leader: Option<String>,
    /// Current Raft term.
    pub term: u64,
    /// Index of the last Raft log entry that the answering controller has applied.
    pub applied: u64,
    /// Name of the controller that answered.
    pub answered_by: String,
    /// Controllers of the cluster.
    pub members: Vec<MemberView>,
    /// Settings of the cluster.
    pub settings: SettingsView,
    /// Placement policy.
    pub policy: PolicyView,
    /// Whether the running VMs would restart after `policy.failures_to_tolerate` host failures (at least one).
    pub failure_tolerance: FailureToleranceView,
    /// Reason why some VMs could not restart after `policy.failures_to_tolerate` host failures (at least one); null if
    /// all could, or if `spare_known` is false.
    pub no_spare: Option<ReasonView>,
    /// Whether `no_spare` was computed.
    pub spare_known: bool,
    /// Names the highly available VMs that no other host could start, and why; null if there are none, or if `spare_known`
    /// is false.
    pub no_failover: Option<ReasonView>,
    /// Running VMs that would stay down after the loss of their host, grouped by the reason; empty if there are none, or if
    /// `spare_known` is false.
    pub staying_down: Vec<VmsStayingDownView>,
    /// Witnesses, and warnings about failover; null if the controller is too old to report them.
    pub availability: Option<AvailabilityView>,
    /// Time at which the CA certificate expires, and all other certificates with it, in Unix seconds; null if unknown.
    pub ca_until_s: Option<u64>,
    /// Whether the controllers renew their own certificates and those of the hosts.
    pub renews_certificates: bool,
    /// Reason why no backup store holds the cluster's own state; null if one does. Downloaded backups do not count.
    pub no_state_backup: Option<ReasonView>,
    /// Names of the hosts that have not reported their VMs since the cluster was restored from a backup; null if the
    /// cluster is not recovering.
    pub awaited_hosts: Option<Vec<String>>,
    /// Describes what waits, after a restore, for the confirmation that all machines without a report are off; null if no
    /// confirmation is needed.
    pub awaited_confirmation: Option<ReasonView>,
    /// Shutdown of the cluster; null in normal operation.
    pub shutdown: Option<ClusterShutdownView>,
    /// Feature level; null if the controller is too old to report it.
    pub feature_level: Option<FeatureLevelView>,
}

/// The feature level, which decides the features that the cluster offers and the controller versions that can run it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct FeatureLevelView {
    /// Level in use.
    pub current: u32,
    /// Highest level that all controllers support.
    pub supported: u32,
    /// Whether the level is kept from rising, so that an upgrade can be rolled back.
    pub held: bool,
}

view_enum! {
    /// Phase of a cluster shutdown.
    ShutdownPhase from ShutdownPhase {
        /// Guests are shutting down.
        Stopping = "stopping",
        /// No VM runs on a host that is up. The machines can be powered off.
        Stopped = "stopped",
        /// A value that this version does not know.
        Unspecified = "unspecified",
    }
}

/// A shutdown of the cluster. Until it ends, no VM starts, migrates or fails over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ClusterShutdownView {
    /// Current phase.
    pub phase: ShutdownPhase,
    /// Time at which the shutdown was requested, in Unix milliseconds.
    pub started_ms: u64,
    /// Caller who requested the shutdown.
    pub requested_by: String,
    /// Time that each guest has to shut down before its VM is stopped, in milliseconds.
    pub force_after_ms: u64,
    /// Names of the hosts that have rebooted since the shutdown began.
    pub rebooted_hosts: Vec<String>,
    /// Number of VMs that have not stopped yet on hosts that are up.
    pub vms_running: u32,
    /// Number of VMs on lost hosts, which cannot be shut down.
    pub vms_unreachable: u32,
    /// IDs of the operations for which hosts still copy data. Powering off interrupts them.
    pub operations: Vec<String>,
}

impl From<v1::ClusterShutdown> for ClusterShutdownView {
    fn from(shutdown: v1::ClusterShutdown) -> Self {
        Self {
            phase: shutdown.phase().into(),
            started_ms: shutdown.started_ms,
            requested_by: shutdown.requested_by,
            force_after_ms: shutdown.force_after_ms,
            rebooted_hosts: shutdown.rebooted_hosts,
            vms_running: shutdown.vms_running,
            vms_unreachable: shutdown.vms_unreachable,
            operations: shutdown.operations,
        }
    }
}

impl ClusterShutdownView {
    /// The progress in a sentence.
    pub fn line(&self) -> String {
        let operations = self.operations.join(", ");
        let progress = match (self.phase, self.rebooted_hosts.as_slice()) {
            (ShutdownPhase::Stopped, []) if !operations.is_empty() => {
                format!("powering off interrupts these operations: {operations}")
            }
            (ShutdownPhase::Stopped, []) if self.vms_unreachable > 0 => {
                "all other guests have stopped".to_owned()
            }
            (ShutdownPhase::Stopped, []) => "the machines can be powered off".to_owned(),
            (ShutdownPhase::Stopped, hosts) => {
                format!("waiting for hosts to reboot (back: {})", hosts.join(", "))
            }
            _ if self.vms_running == 0 && !operations.is_empty() => {
                format!("operations still copying data: {operations}")
            }
            // The leader delays the next phase only for these flags.
            (ShutdownPhase::Stopping, _) if self.vms_running == 0 => {
                "setting the flag noout on the hosts' Ceph disks, if any".to_owned()
            }
            _ => format!("VMs still running: {}", self.vms_running),
        };
        match self.vms_unreachable {
            0 => progress,
            count => format!("VMs that may still run on unreachable or lost hosts: {count}; {progress}"),
        }
    }
}

/// The placement policy of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PolicyView {
    /// Number of host failures after which all VMs should be able to restart.
    pub failures_to_tolerate: u32,
    /// Whether the cluster refuses starts, resizes and drains that would violate `failures_to_tolerate`.
    pub enforce: bool,
    /// Whether the cluster balances the load of the hosts automatically.
    pub balance: bool,
}

impl ClusterView {
    /// The policy in a sentence.
    pub fn policy_line(&self) -> String {
        let PolicyView {
            failures_to_tolerate,
            enforce,
            balance,
        } = self.policy;
        let enforce = if enforce { " (enforced)" } else { "" };
        let balance = if balance { "automatic" } else { "manual" };
        format!("host failures to tolerate: {failures_to_tolerate}{enforce}; balancing: {balance}")
    }
}

view_enum! {
    /// Role of a controller in the cluster.
    MemberRole {
        /// The controller is the leader.
        Leader = "leader",
        /// The controller votes, and replicates the log.
        Follower = "follower",
        /// The leader has no contact with the controller, or it was the last leader and the answering controller has lost it.
        Unreachable = "unreachable",
        /// The controller copies the log and does not vote yet.
        Joining = "joining",
        /// The controller was added, but has not connected yet.
        Awaited = "awaited",
        /// A value that this version does not know.
        Unspecified = "unspecified",
    }
}

/// A controller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct MemberView {
    /// Raft ID of the controller; 0 while its role is `awaited`.
    pub id: u64,
    /// Name of the controller.
    pub name: String,
    /// Address of the controller, as `ip:port`.
    pub addr: String,
    /// IP address of the controller on its second link; null if it has one link.
    pub second_ip: Option<String>,
    /// Link that the controller has lost, `first` or `second`; null if it has lost none.
    pub lost_link: Option<String>,
    /// Current role of the controller.
    pub role: MemberRole,
    /// Index of the last Raft log entry known to be replicated to the controller; 0 if unknown.
    pub matched: u64,
    /// Time at which the controller's certificate expires, in Unix seconds; null if unknown.
    pub certificate_until_s: Option<u64>,
}

/// The settings of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct SettingsView {
    /// Time for which a host may run its VMs without a new heartbeat, in milliseconds.
    pub lease_ms: u64,
    /// Time that the leader waits after a lease has expired before it declares the host down, in milliseconds.
    pub drift_margin_ms: u64,
    /// Interval between the heartbeats of a host, in milliseconds.
    pub heartbeat_ms: u64,
    /// Default limit of a migration's blackout, in milliseconds: that of `migration_policy`, or else the one with which
    /// the cluster was formed.
    pub max_downtime_ms: u32,
    /// Time within which the target VMM of a migration must listen, in milliseconds.
    pub prepare_timeout_ms: u64,
    /// Time without progress after which a migration is aborted, in milliseconds.
    pub stall_timeout_ms: u64,
    /// Time allowed from the pause of a migration's source to the hand-over, in milliseconds.
    pub switchover_timeout_ms: u64,
    /// Whether migrations may send pages unencrypted.
    pub allow_plaintext: bool,
    /// Delay between the starts of VMs of different priorities after a power cut or a cluster shutdown, in milliseconds.
    pub start_delay_ms: u64,
    /// Time after which an unreachable host that witnesses still hear is fenced, in milliseconds; 0: never.
    pub fence_after_ms: u64,
    /// Whether teams may use, and so read, images that are not published to them.
    pub team_images: bool,
    /// Time for which deleted VMs and volumes, and replaced disks, stay in the trash, in milliseconds; 0: there is no trash.
    pub trash_retention_ms: u64,
    /// Migration policy of the cluster, without the fields that have their defaults.
    pub migration_policy: MigrationPolicyView,
}

impl SettingsView {
    /// The retention time of the trash, for people.
    pub fn trash_retention(&self) -> String {
        match self.trash_retention_ms {
            0 => "off".to_owned(),
            ms => crate::units::millis(ms),
        }
    }
}

impl From<v1::Cluster> for ClusterView {
    fn from(cluster: v1::Cluster) -> Self {
        let failure_tolerance = FailureToleranceView::from(&cluster);
        let settings = cluster.settings.unwrap_or_default();
        let migration_policy = MigrationPolicyView::from(settings.migration_policy.unwrap_or_default());
        let policy = cluster.policy.unwrap_or_default();
        Self {
            id: cluster.id,
            leader: some(cluster.leader),
            term: cluster.term,
            applied: cluster.applied,
            answered_by: cluster.answered_by,
            members: cluster.members.into_iter().map(MemberView::from).collect(),
            settings: SettingsView {
                lease_ms: settings.lease_ms,
                drift_margin_ms: settings.drift_margin_ms,
                heartbeat_ms: settings.heartbeat_ms,
                max_downtime_ms: migration_policy
                    .max_downtime_ms
                    .unwrap_or(settings.max_downtime_ms),
                prepare_timeout_ms: settings.prepare_timeout_ms,
                stall_timeout_ms: settings.stall_timeout_ms,
                switchover_timeout_ms: settings.switchover_timeout_ms,
                allow_plaintext: settings.allow_plaintext,
                start_delay_ms: settings.start_delay_ms,
                fence_after_ms: settings.fence_after_ms,
                team_images: settings.team_images,
                trash_retention_ms: drover_proto::trash::retention_ms(&settings, cluster.feature_level),
                migration_policy,
            },
            policy: PolicyView {
                failures_to_tolerate: policy.failures_to_tolerate,
                enforce: policy.enforce,
                balance: policy.balance,
            },
            failure_tolerance,
            no_spare: ReasonView::from_proto(cluster.no_spare),
            spare_known: cluster.spare_known,
            no_failover: ReasonView::from_proto(cluster.no_failover),
            staying_down: cluster.staying_down.into_iter().map(Into::into).collect(),
            availability: cluster.availability.map(AvailabilityView::from),
            ca_until_s: some(cluster.ca_until_s),
            renews_certificates: cluster.renews_certificates,
            no_state_backup: ReasonView::from_proto(cluster.no_state_backup),
            awaited_hosts: cluster.recovery.map(|recovery| recovery.hosts),
            awaited_confirmation: ReasonView::from_proto(cluster.awaited_confirmation),
            shutdown: cluster.shutdown.map(ClusterShutdownView::from),
            feature_level: some(cluster.supported_feature_level).map(|supported| FeatureLevelView {
                current: cluster.feature_level,
                supported,
                held: cluster.feature_level_held,
            }),
        }
    }
}

impl From<v1::Member> for MemberView {
    fn from(member: v1::Member) -> Self {
        let lost_link = crate::link::lost_link_name(member.lost_link());
        let v1::Member {
            id,
            name,
            addr,
            role,
            matched,
            certificate_until_s,
            second_ip,
            lost_link: _,
        } = member;
        Self {
            id,
            name,
            addr,
            second_ip: some(second_ip),
            lost_link,
            role: MemberRole::parse(&role).unwrap_or(MemberRole::Unspecified),
            matched,
            certificate_until_s: some(certificate_until_s),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_without_a_leader_says_null() {
        let json = serde_json::to_value(ClusterView::from(v1::Cluster::default())).unwrap();
        assert!(json["leader"].is_null());
        assert_eq!(json["members"].as_array().map(Vec::len), Some(0));
    }
}
