//! All kinds of events, and whether each is notified.
//!
//! An event needs an [`EventKind`], which `event_kind!` looks up in the table at compile time. So a new kind does not compile
//! until it has a row. Whatever interrupts a guest without a request must be notified.

/// How the notification targets learn of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notified {
    /// As the restart of a VM on another host.
    Failover,
    /// As a crash of the guest.
    GuestCrash,
    /// As any other end or stall of a guest that nobody has requested.
    Interruption,
    /// As the shutdown of guests that could not keep running without the controllers.
    GuestsShutDown,
    /// As the result of a maintenance run.
    MaintenanceEnded,
    /// The event begins, explains or ends a problem, which is sent if it lasts.
    ByProblem,
    /// The event is routine, or it is a request or the result of one.
    Never,
}

#[rustfmt::skip]
const TABLE: &[(Notified, &[&str])] = &[
    (Notified::Failover, &["vm.evacuating", "vm.failover"]),
    (Notified::GuestCrash, &["vm.hung", "vm.panicked"]),
    (Notified::Interruption, &[
        "vm.disk_trouble", "vm.failed", "vm.held", "vm.interrupted", "vm.paused", "vm.resumed",
        "vm.unresponsive",
    ]),
    (Notified::GuestsShutDown, &["host.ends_quorum"]),
    (Notified::MaintenanceEnded, &["maintenance.ended"]),
    (Notified::ByProblem, &[
        "backup.cluster_failed", "backup.failed", "backup.maintenance_failed", "backup.problem",
        "backup.problem_ended", "backup.store_failed", "backup.store_recovered", "backup.untracked_blocks",
        "ceph.disk_down", "ceph.disk_up", "ceph.drain_unsafe", "ceph.monitor_down", "ceph.monitor_up",
        "cluster.clock_skew", "cluster.clock_skew_ended", "cluster.failover_paused",
        "cluster.failover_resumed", "cluster.recovered", "cluster.restore_confirmed", "cluster.restored",
        "controller.link_lost", "controller.link_restored",
        "host.bmc_mismatch", "host.bmc_mismatch_ended", "host.bmc_unusable", "host.bmc_usable", "host.down",
        "host.drain_failed", "host.healthy", "host.link_lost", "host.link_restored", "host.not_switched_off",
        "host.outage", "host.outage_ended", "host.quarantined", "host.reachable", "host.released",
        "host.unhealthy", "host.unreachable", "host.up",
        "maintenance.paused", "maintenance.resumed",
        "vm.no_failover", "vm.not_evacuated", "vm.pending", "vm.responsive", "vm.restart",
        "vm.start_cancelled", "vm.unknown", "vm.waits",
    ]),
    (Notified::Never, &[
        "backup.expired", "backup.image_missing", "backup.policy_changed", "backup.policy_created",
        "backup.policy_deleted", "backup.policy_run", "backup.protected", "backup.reading",
        "backup.restored_with_damage", "backup.store_added", "backup.store_changed", "backup.store_removed",
        "backup.unprotected",
        "ceph.adopted", "ceph.created", "ceph.disk_added", "ceph.disk_leaving", "ceph.disk_removed",
        "ceph.disk_returning", "ceph.drain_waits", "ceph.flags_left", "ceph.forgotten", "ceph.gate_ignored",
        "ceph.monitor_added", "ceph.monitor_leaving", "ceph.monitor_removed", "ceph.monitor_returning",
        "ceph.permit_returned", "ceph.permit_taken",
        "cluster.authority", "cluster.availability", "cluster.clock_set", "cluster.feature_level",
        "cluster.formed", "cluster.lease_changed", "cluster.policy", "cluster.publication", "cluster.quota",
        "cluster.revocation_lifted", "cluster.revoked", "cluster.settings", "cluster.shutdown",
        "cluster.silence", "cluster.started", "cluster.stopped", "cluster.witnesses",
        "controller.awaited", "controller.joined", "controller.joining", "controller.settled",
        "firewall.changed", "firewall.created", "firewall.deleted",
        "host.adopted", "host.bandwidth", "host.bmc", "host.changed", "host.confirmed_off", "host.cordoned",
        "host.data_stuck", "host.drain_aborted", "host.draining", "host.empty", "host.fencing", "host.joined",
        "host.kept_data", "host.labels", "host.left_off", "host.left_on", "host.not_switched_on",
        "host.rebooted", "host.registered", "host.reinstalled", "host.removed", "host.restored",
        "host.returned", "host.revoked", "host.switched_on", "host.switching_off", "host.uncordoned",
        "host.vm_stays", "host.vm_stuck",
        "maintenance.host_done", "maintenance.schedule", "maintenance.started",
        "migration.aborted", "migration.committed", "migration.done", "migration.planned",
        "migration.post_copy_wanted", "migration.pre_copy", "migration.preparing",
        "network.changed", "network.created", "network.deleted", "network.gateway",
        "notify.target_added", "notify.target_changed", "notify.target_removed",
        "operation.ended", "operation.started",
        "pool.added", "pool.removed",
        "snapshot.creating", "snapshot.deleted", "snapshot.deleting", "snapshot.failed",
        "snapshot.move_failed", "snapshot.moved", "snapshot.moving", "snapshot.ready",
        "trash.dropped", "trash.emptied", "trash.expired", "trash.given_up",
        "user.changed", "user.created", "user.deleted",
        "vm.adopted", "vm.attach", "vm.attached", "vm.availability", "vm.boot_mode", "vm.changed",
        "vm.created", "vm.delete", "vm.deleted", "vm.detach", "vm.detached", "vm.firewall_differs",
        "vm.leased", "vm.memory", "vm.nmi", "vm.placed", "vm.renamed", "vm.reset", "vm.restarting",
        "vm.restore", "vm.restore_failed", "vm.restored", "vm.running", "vm.shutdown", "vm.start", "vm.stop",
        "vm.stopped",
        "volume.adopted", "volume.backup_changed", "volume.created", "volume.data_kept",
        "volume.data_trashed", "volume.deleted", "volume.failed", "volume.filled", "volume.move_failed",
        "volume.moved", "volume.moving", "volume.protection_changed", "volume.renamed",
        "volume.resize_failed", "volume.resized", "volume.resizing", "volume.restored",
    ]),
];

/// A kind of event that the table lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventKind {
    name: &'static str,
    notified: Notified,
}

/// The `EventKind` with this name. It does not compile for a name that the table lacks.
#[macro_export]
macro_rules! event_kind {
    ($name:literal) => {{
        const KIND: $crate::notifications::EventKind = $crate::notifications::EventKind::find($name)
            .expect("decide in event_kinds.rs whether this kind of event is notified");
        KIND
    }};
}

impl EventKind {
    /// The kind with this name. `None` for a kind that only another version has.
    pub const fn find(name: &str) -> Option<Self> {
        let mut rows = TABLE;
        while let [row, later_rows @ ..] = rows {
            let (notified, mut names) = *row;
            while let [listed, later_names @ ..] = names {
                let listed = *listed;
                if is_equal(listed.as_bytes(), name.as_bytes()) {
                    return Some(Self {
                        name: listed,
                        notified,
                    });
                }
                names = later_names;
            }
            rows = later_rows;
        }
        None
    }

    /// The value of `Event.kind`.
    pub const fn name(self) -> &'static str {
        self.name
    }

    /// How events of this kind are notified.
    pub const fn notified(self) -> Notified {
        self.notified
    }
}

/// `==` is not available at compile time.
const fn is_equal(one: &[u8], other: &[u8]) -> bool {
    if one.len() != other.len() {
        return false;
    }
    let mut index = 0;
    while index < one.len() && one[index] == other[index] {
        index += 1;
    }
    index == one.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_one_decision() {
        for (notified, names) in TABLE {
            for name in *names {
                let kind = EventKind::find(name).unwrap();
                assert_eq!((kind.name(), kind.notified()), (*name, *notified));
            }
        }
    }

    #[test]
    fn a_similar_name_is_not_found() {
        for name in ["", "vm.fail", "vm.failee", "vm.failed2"] {
            assert_eq!(EventKind::find(name), None, "{name}");
        }
    }
}
