//! All kinds of problems. Their names are stable, because silences, webhooks and alert rules use them.
//!
//! The alerts about migrations and about a corrected clock have no kind: they report events, which have no end.

use std::time::Duration;

use drover_proto::v1::Severity;

/// The properties that all problems of one kind share.
#[derive(Debug, PartialEq, Eq)]
pub struct ProblemKind {
    /// The value of `Problem.kind`.
    pub name: &'static str,
    /// The usual severity. A pool, a disk or a certificate becomes critical near its end.
    pub severity: Severity,
    /// How long a problem must last before it is sent.
    pub delay: Duration,
    /// The rule in `deploy/prometheus/alerts.yml` that covers it, if any.
    pub alert: Option<&'static str>,
    /// Page and section of the manual.
    pub runbook: &'static str,
    /// Title of a group after the count, such as "hosts are down".
    pub plural: &'static str,
    /// The remedy of a problem that has no better one.
    pub remedy: &'static str,
}

/// The path of a runbook's section. Without a page, the section is in `alerts.md`.
macro_rules! runbook {
    ($section:literal) => {
        runbook!($section, "alerts")
    };
    ($section:literal, $page:literal) => {
        concat!("docs/runbooks/", $page, ".md#", $section)
    };
}

/// Declares a constant for each row, and [`KINDS`]. A row has the name, severity, delay in seconds, alert and runbook,
/// followed by the plural and the remedy.
macro_rules! kinds {
    ($($constant:ident = $name:literal, $severity:ident, $delay_s:literal, $alert:expr,
        $section:literal $(in $page:literal)?, $plural:literal, $remedy:literal;)*) => {
        $(pub(crate) const $constant: ProblemKind = ProblemKind {
            name: $name,
            severity: Severity::$severity,
            delay: Duration::from_secs($delay_s),
            alert: $alert,
            runbook: runbook!($section $(, $page)?),
            plural: $plural,
            remedy: $remedy,
        };)*

        /// All kinds. Among problems of one severity, the list has this order.
        pub const KINDS: &[ProblemKind] = &[$($constant),*];
    };
}

kinds! {
    // The subject "cluster".
    NO_QUORUM = "no_quorum", Critical, 15, Some("DroverNoLeader"), "drovernoleader",
        "clusters have no leader", "start the controllers that are stopped, and check that they reach each other";
    CLUSTER_SHUTDOWN = "cluster_shutdown", Warning, 1800, Some("DroverClusterShutDown"), "droverclustershutdown",
        "clusters are shut down", "`ctl cluster start` ends the shutdown";
    RESTORE_WAITS = "restore_waits", Critical, 300, None, "a-restored-cluster-waits",
        "restores wait for hosts", "start these hosts, or run `ctl cluster restore --end` if they are powered off";
    RESTORE_UNCONFIRMED = "restore_unconfirmed", Critical, 300, None, "a-restored-cluster-waits",
        "restores need a confirmation", "make sure that all machines that have not reported are off, and run `ctl cluster restore --end`";
    FAILOVER_IMPOSSIBLE = "failover_impossible", Critical, 15, None, "failover-is-impossible-or-at-risk",
        "clusters cannot fail over", "bring back the controllers and witnesses that do not answer";
    FAILOVER_AT_RISK = "failover_at_risk", Warning, 60, None, "failover-is-impossible-or-at-risk",
        "clusters are one failure from losing failover", "bring back the controllers and witnesses that do not answer";
    NO_FAILOVER_HOST = "no_failover_host", Warning, 300, None, "vms-have-no-host-to-fail-over-to",
        "clusters have VMs that cannot fail over", "remove the obstacle, or set the VM to `--restart never`";
    NO_SPARE_CAPACITY = "no_spare_capacity", Warning, 300, None, "vms-have-no-host-to-fail-over-to",
        "clusters lack spare capacity", "add a host, or stop or shrink VMs";
    NO_WITNESSES = "no_witnesses", Warning, 300, Some("DroverHostWithoutWitnesses"), "droverhostwithoutwitnesses",
        "clusters have no witnesses", "finish any upgrade, and open the witnesses' ports";
    KEEPER_MISSING = "keeper_missing", Warning, 300, Some("DroverHostWithoutWitnesses"), "droverhostwithoutwitnesses",
        "clusters have hosts without a keeper", "see `journalctl -u drover-agent` on these hosts";
    WITNESSES_UNREACHED = "witnesses_unreached", Warning, 300, Some("DroverHostWithoutWitnesses"), "droverhostwithoutwitnesses",
        "clusters have hosts that cannot reach their witnesses", "open the witnesses' ports";
    LEASE_TOO_SHORT = "lease_too_short", Warning, 300, None, "the-witnesses-need-a-change",
        "clusters have too short a lease", "ctl cluster set --lease 5s";
    WITNESSES_INHERITED = "witnesses_inherited", Warning, 3600, None, "the-witnesses-need-a-change",
        "clusters have their former witnesses", "choose them with `ctl cluster set --witnesses`";
    WITNESS_PROCESS_MISSING = "witness_process_missing", Warning, 300, None, "the-witnesses-need-a-change",
        "clusters have controllers without a witness process", "see `journalctl -u drover-controller` there";
    WITNESS_REMOVED = "witness_removed", Warning, 300, None, "the-witnesses-need-a-change",
        "clusters name a removed host as a witness", "name other hosts with `ctl cluster set --witness-hosts`";
    HOST_REBOOTED = "host_rebooted", Warning, 15, None, "droverhostunreachable",
        "clusters have rebooted hosts that wait", "run `ctl host confirm-off --rebooted` unless a rebooted host is a copy";
    FEATURE_LEVEL_HELD = "feature_level_held", Warning, 86_400, None, "the-feature-level-is-held",
        "clusters hold their feature level", "run `ctl cluster set --feature-level auto` when the upgrade is complete";
    MAINTENANCE_PAUSED = "maintenance_paused", Warning, 15, None, "a-maintenance-run-is-paused",
        "clusters have a paused maintenance run", "see `ctl maintenance status`";
    NO_HOSTS = "no_hosts", Warning, 3600, None, "the-cluster-has-no-hosts",
        "clusters have no hosts", "add a host with `ctl cluster join-token`";

    // "controller/NAME" or "host/NAME". A failure domain is "rack/NAME", "room/NAME" or "zone/NAME", and the CA is "cluster".
    // A dead host is sent within a minute: its delay leaves 45 s for the lease, the witnesses and the delivery.
    DOMAIN_LOST = "domain_lost", Critical, 15, None, "droverhostdown",
        "failure domains are lost", "check the power and the switches that these hosts share";
    HOST_DOWN = "host_down", Critical, 15, Some("DroverHostDown"), "droverhostdown",
        "hosts are down", "bring the host back, or remove it with `ctl host remove`";
    HOST_UNREACHABLE = "host_unreachable", Critical, 15, Some("DroverHostUnreachable"), "droverhostunreachable",
        "hosts are unreachable", "repair the host's agent or network";
    CONTROLLER_UNREACHABLE = "controller_unreachable", Warning, 60, Some("DroverControllerMissing"), "drovercontrollermissing",
        "controllers are unreachable", "see `journalctl -u drover-controller` there, or replace it with `ctl controller replace`";
    CONTROLLER_DISK_NEARLY_FULL = "controller_disk_nearly_full", Warning, 60, Some("DroverControllerDiskNearlyFull"), "drovercontrollerdisknearlyfull",
        "controllers have nearly full disks", "free space on the disk with /var/lib/drover/controller";
    WITNESS_MISSING = "witness_missing", Warning, 60, Some("DroverWitnessMissing"), "droverwitnessmissing",
        "witnesses do not answer", "start its machine, and check that the firewalls allow its port";
    CLOCK_SKEW = "clock_skew", Warning, 60, Some("DroverClockSkew"), "droverclockskew",
        "controllers have wrong clocks", "repair the time synchronization of its machine";
    LINK_LOST = "link_lost", Warning, 60, Some("DroverLinkLost"), "droverlinklost",
        "machines have lost a link", "check the cable, the switch and `second_ip`";
    HOST_OUTAGE = "host_outage", Critical, 15, Some("DroverHostOutage"), "droverhostoutage",
        "hosts have lost a pool or a network", "repair it, or remove it from the agent's configuration";
    HOST_DATA_FOLDER = "host_data_folder", Warning, 60, Some("DroverHostDataFolder"), "droverhostdatafolder",
        "hosts have slow or unusable data folders", "check the free space and the health of the disk with /var/lib/drover/agent";
    CONNECTION_TABLE_NEARLY_FULL = "connection_table_nearly_full", Warning, 120, Some("DroverConnectionTableNearlyFull"), "droverconnectiontablenearlyfull",
        "hosts have nearly full connection tables", "raise net.netfilter.nf_conntrack_max on the host, or migrate its busiest VMs";
    HOST_QUARANTINED = "host_quarantined", Warning, 60, None, "a-host-is-quarantined",
        "hosts are quarantined", "find out from `ctl events` and the host's journal why it was lost";
    HOST_FEATURE = "host_feature", Warning, 300, None, "a-host-lacks-a-feature",
        "hosts lack a feature", "run `ctl host check` for the remedy";
    RELEASE_TOO_OLD = "release_too_old", Warning, 60, None, "an-agent-or-controller-is-too-old",
        "agents or controllers are too old", "upgrade it to the previous release, and then to this one";
    DRAIN_FAILED = "drain_failed", Warning, 60, None, "a-drain-has-failed",
        "hosts could not be drained", "remove the cause and repeat `ctl host drain`, or run `ctl host restore`";
    BMC_UNUSABLE = "bmc_unusable", Warning, 60, Some("DroverBmcUnusable"), "droverbmcunusable",
        "hosts have unusable BMCs", "check that the controllers reach the BMC, and set it again";
    BMC_MISMATCH = "bmc_mismatch", Warning, 60, Some("DroverBmcMismatch"), "droverbmcmismatch",
        "hosts may have wrong BMCs", "find out which machine the BMC controls, and set it again";
    POWER_OFF_FAILED = "power_off_failed", Warning, 15, None, "droverbmcunusable",
        "hosts could not be powered off", "repair the BMC, or power the host off and run `ctl host confirm-off`";
    CERTIFICATE_ENDS = "certificate_ends", Warning, 3600, Some("DroverCertificateEnds"), "drovercertificateends",
        "certificates expire soon", "issue a new one with `ctl ca issue`, or let the controllers renew all with `ctl ca entrust`";

    // "vm/NAME".
    VM_UNKNOWN = "vm_unknown", Critical, 15, Some("DroverVmWaits"), "drovervmwaits",
        "VMs are on lost hosts", "bring its host back, or run `ctl host confirm-off` if that is powered off";
    VM_FAILED = "vm_failed", Warning, 60, Some("DroverVmFailed"), "drovervmfailed",
        "VMs have failed", "remove the cause, and run `ctl vm start`";
    VM_WAITS = "vm_waits", Warning, 300, Some("DroverVmWaits"), "drovervmwaits",
        "VMs wait to start", "run `ctl placement explain`, and remove the obstacle";
    VM_UNRESPONSIVE = "vm_unresponsive", Critical, 60, Some("DroverVmUnresponsive"), "drovervmunresponsive",
        "VMs do not respond", "look for hung storage or an overloaded host, or run `ctl vm restart --force`";
    DISK_TROUBLE = "disk_trouble", Critical, 15, Some("DroverDiskTrouble"), "droverdisktrouble",
        "VMs have disk trouble", "free space in the pool, or restore the connection to the storage";
    FIREWALL_UNAVAILABLE = "firewall_unavailable", Critical, 300, None, "a-host-lacks-a-feature",
        "VMs have no host that can enforce their firewall policies", "run `ctl host check` for the remedy";

    // "pool/NAME".
    POOL_NEARLY_FULL = "pool_nearly_full", Warning, 300, Some("DroverPoolNearlyFull"), "droverpoolnearlyfull" in "storage-alerts",
        "pools are nearly full", "delete or move volumes and snapshots, or enlarge the storage";
    POOL_UNUSABLE = "pool_unusable", Warning, 60, Some("DroverPoolUnusable"), "droverpoolunusable" in "storage-alerts",
        "pools are unusable on some hosts", "check that the storage is mounted or reachable on these hosts";

    // "ceph/FSID/CODE", or "ceph/FSID" without an answer. A daemon is "osd/NUMBER" or "monitor/NAME", and the permit belongs to "host/NAME".
    CEPH_NO_ANSWER = "ceph_no_answer", Critical, 120, Some("DroverCephNoAnswer"), "drovercephnoanswer" in "storage-alerts",
        "Ceph clusters do not answer", "check that most monitors run";
    CEPH_ERROR = "ceph_error", Critical, 60, Some("DroverCephError"), "drovercepherror" in "storage-alerts",
        "Ceph checks report errors", "see `ctl ceph status`";
    CEPH_DISK_DOWN = "ceph_disk_down", Warning, 60, Some("DroverCephDiskDown"), "drovercephdiskdown" in "storage-alerts",
        "Ceph disks are down", "see `ctl ceph status`";
    CEPH_MONITOR_DOWN = "ceph_monitor_down", Warning, 60, Some("DroverCephMonitorDown"), "drovercephmonitordown" in "storage-alerts",
        "Ceph monitors are down", "see `ctl ceph status`";
    CEPH_DEGRADED = "ceph_degraded", Warning, 1800, Some("DroverCephDegraded"), "drovercephdegraded" in "storage-alerts",
        "Ceph checks report reduced redundancy", "see `ctl ceph status`";
    CEPH_NEAR_FULL = "ceph_near_full", Warning, 600, Some("DroverCephNearFull"), "drovercephnearfull" in "storage-alerts",
        "Ceph checks report a lack of space", "see `ctl ceph status`";
    CEPH_DRAIN_UNSAFE = "ceph_drain_unsafe", Warning, 60, Some("DroverCephDrainUnsafe"), "drovercephdrainunsafe" in "storage-alerts",
        "drained hosts are no longer safe to reboot", "see `ctl ceph status`";
    CEPH_PERMIT_HELD = "ceph_permit_held", Warning, 0, Some("DroverCephPermitHeld"), "drovercephpermitheld" in "storage-alerts",
        "hosts hold Ceph's maintenance permit for too long", "see `ctl ceph status`";
    CEPH_WARNING = "ceph_warning", Warning, 1800, None, "ceph-has-a-warning" in "storage-alerts",
        "Ceph checks report warnings", "see `ctl ceph status`";

    // "store/NAME".
    BACKUP_STORE_FAILED = "backup_store_failed", Critical, 300, Some("DroverBackupStoreFailed"), "droverbackupstorefailed" in "storage-alerts",
        "backup stores cannot be opened", "run `ctl backup store check`, and repair the server or the settings";
    CLUSTER_BACKUP_OLD = "cluster_backup_old", Warning, 900, Some("DroverClusterBackupOld"), "droverclusterbackupold" in "storage-alerts",
        "stores lack a recent backup of the cluster's state", "check that all controllers have `drover-backup` and `restic`, and reach the store";
    BACKUP_UNTRACKED_BLOCKS = "backup_untracked_blocks", Warning, 0, Some("DroverBackupUntrackedBlocks"), "droverbackupuntrackedblocks" in "storage-alerts",
        "stores have backups that may lack changes", "find the VM by the event `backup.untracked_blocks`, and avoid restoring its earlier backups";

    // "vm/NAME", or "backups/UUID" after the VM was deleted. A backup has failed only after its retries.
    BACKUP_DAMAGED = "backup_damaged", Critical, 0, Some("DroverBackupsDamaged"), "droverbackupsdamaged" in "storage-alerts",
        "VMs have damaged or missing backups", "check the store's disks, and run `ctl backup verify`";
    BACKUP_OVERDUE = "backup_overdue", Critical, 900, Some("DroverBackupsOverdue"), "droverbackupsoverdue" in "storage-alerts",
        "VMs have overdue backups", "see `ctl backup status`, and run `ctl backup create`";
    BACKUP_FAILED = "backup_failed", Warning, 0, Some("DroverBackupsFailed"), "droverbackupsfailed" in "storage-alerts",
        "VMs have failed backups", "remove the cause, and run `ctl backup create`";
    BACKUP_UNSCHEDULED = "backup_unscheduled", Warning, 900, Some("DroverBackupsUnscheduled"), "droverbackupsunscheduled" in "storage-alerts",
        "VMs have no scheduled backups", "see `ctl backup policy list`, or opt out with the label backup=none";
    BACKUP_DEGRADED = "backup_degraded", Warning, 900, Some("DroverBackupsDegraded"), "droverbackupsdegraded" in "storage-alerts",
        "VMs have degraded backups", "remove the cause before the next backup";
    BACKUP_MAINTENANCE_FAILED = "backup_maintenance_failed", Warning, 900, Some("DroverBackupMaintenanceFailed"), "droverbackupmaintenancefailed" in "storage-alerts",
        "VMs have backups that could not be pruned or verified", "remove the cause, and run `ctl backup verify`";

    // "notify/NAME".
    NOTIFY_TARGET_FAILING = "notify_target_failing", Warning, 300, None, "a-notification-target-fails",
        "notification targets fail", "repair the server or the target's settings, and run `ctl notify test`";
}

/// The kind with this name.
pub fn kind(name: &str) -> Option<&'static ProblemKind> {
    KINDS.iter().find(|kind| kind.name == name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    fn read(path: &str) -> String {
        std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).unwrap()
    }

    #[test]
    fn every_kind_has_a_runbook() {
        for kind in KINDS {
            let (page, section) = kind.runbook.split_once('#').unwrap();
            let page = read(page);
            let mut headings = page.lines().filter_map(|line| line.strip_prefix("## "));
            let has_section = headings.any(|heading| heading.to_lowercase().replace(' ', "-") == section);
            assert!(has_section, "{} needs the section {}", kind.name, kind.runbook);
        }
    }

    #[test]
    fn every_alert_about_a_lasting_state_has_a_kind() {
        let rules = read("deploy/prometheus/alerts.yml");
        let alerts = rules
            .lines()
            .filter_map(|line| line.trim().strip_prefix("- alert: "));
        let alerts: BTreeSet<&str> = alerts.collect();
        let covered: BTreeSet<&str> = KINDS.iter().filter_map(|kind| kind.alert).collect();
        assert_eq!(covered.difference(&alerts).next(), None, "no such rule");
        // Such a rule reads the list itself.
        let reads_list = |alert: &str| {
            let mut bodies = rules.split("- alert: ");
            bodies.any(|rule| rule.lines().next() == Some(alert) && rule.contains("drover_problem"))
        };
        let others = alerts.difference(&covered).copied();
        assert_eq!(
            others.filter(|alert| !reads_list(alert)).collect::<Vec<_>>(),
            [
                "DroverClockCorrected",
                "DroverLongBlackout",
                "DroverMigrationStreamStalled",
                "DroverMigrationsAborted"
            ]
        );
    }

    #[test]
    fn names_are_unique() {
        for listed in KINDS {
            assert_eq!(kind(listed.name), Some(listed));
        }
    }
}
