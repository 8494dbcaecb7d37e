//! The manual's page of limits agrees with the constants.

use std::fs;
use std::path::Path;

use drover_proto::{backups, firewall, slots};
use drover_state::limits::*;

/// The rows that the page must have, in its order. Sizes are in bytes, and times in ms.
fn constants() -> Vec<(&'static str, u64)> {
    vec![
        ("Hosts", HOSTS_MAX as u64),
        ("VMs", VMS_MAX as u64),
        ("vCPUs for each CPU of a host", u64::from(VCPUS_PER_CPU_MAX)),
        ("Name of a VM or host", NAME_BYTES_MAX as u64),
        ("Labels of a VM or host", LABELS_MAX as u64),
        ("Key or value of a label", LABEL_BYTES_MAX as u64),
        ("Host failures to tolerate", u64::from(FAILURES_MAX)),
        ("Shortest lease", LEASE_MS_MIN),
        ("Shortest lease without witnesses", LEASE_WITHOUT_WITNESSES_MS_MIN),
        ("Longest lease", LEASE_MS_MAX),
        ("Start delay", START_DELAY_MS_MAX),
        ("Time for each guest in a cluster shutdown", SHUTDOWN_MS_MAX),
        ("Active operations", OPERATIONS_ACTIVE_MAX as u64),
        (
            "Active operations of a team's user",
            OPERATIONS_OF_TEAM_USER_MAX as u64,
        ),
        (
            "Active operations that one user's clients drive, such as imports",
            CLIENT_OPERATIONS_OF_USER_MAX as u64,
        ),
        (
            "Backup of the cluster's state",
            drover_proto::BACKUP_BYTES_MAX as u64,
        ),
        ("vCPUs", u64::from(VCPUS_MAX)),
        ("Smallest memory", MEMORY_MIB_MIN << 20),
        ("Largest memory", MEMORY_MIB_MAX << 20),
        ("Disks", DISKS_MAX as u64),
        ("NICs", NICS_MAX as u64),
        (
            "Disks and NICs together, with firmware or a CD",
            u64::from(slots::last_assignable(true, true, true)),
        ),
        (
            "Disks and NICs together, with a random number device",
            u64::from(slots::last_assignable(false, true, true)),
        ),
        (
            "Disks and NICs together, with vsock",
            u64::from(slots::last_assignable(false, false, true)),
        ),
        ("Placement rules", PLACEMENT_RULES_MAX as u64),
        ("Kernel command line", CMDLINE_BYTES_MAX as u64),
        ("Note", NOTE_BYTES_MAX as u64),
        ("cloud-init user data", USER_DATA_BYTES_MAX as u64),
        ("SSH keys", SSH_KEYS_BYTES_MAX as u64),
        (
            "cloud-init network configuration",
            NETWORK_CONFIG_BYTES_MAX as u64,
        ),
        ("cloud-init data of all VMs", CLOUD_CLUSTER_BYTES_MAX as u64),
        ("`--streams`", u64::from(STREAMS_MAX)),
        ("`--max-downtime`", u64::from(MAX_DOWNTIME_MS_MAX)),
        ("`--throttle`", u64::from(THROTTLE_PERCENT_MAX)),
        ("Deadline of a migration", DEADLINE_MS_MAX),
        ("Deadline of a drain", DRAIN_MS_MAX),
        (
            "Hosts that a maintenance run takes out at a time",
            u64::from(MAINTENANCE_PARALLEL_MAX),
        ),
        ("Volumes", VOLUMES_MAX as u64),
        ("Volumes that a team can create", TEAM_VOLUMES_MAX as u64),
        ("Size of a volume", VOLUME_BYTES_MAX),
        ("Snapshots", SNAPSHOTS_MAX as u64),
        ("Snapshots of a VM", SNAPSHOTS_OF_VM_MAX as u64),
        ("Pools of a host", HOST_POOLS_MAX as u64),
        ("Ceph pools", CEPH_POOLS_MAX as u64),
        ("Monitors and disks of a Ceph", CEPH_DAEMONS_MAX as u64),
        ("Monitors of the managed Ceph", CEPH_MONITORS_MAX as u64),
        ("Images of a host", HOST_LIST_MAX as u64),
        ("Name of an image", IMAGE_NAME_BYTES_MAX as u64),
        ("Stores", BACKUP_STORES_MAX as u64),
        ("Backup policies", BACKUP_POLICIES_MAX as u64),
        ("Times of day in a policy", BACKUP_TIMES_MAX as u64),
        ("Backups that a retention rule keeps", BACKUP_KEPT_MAX),
        (
            "Protected backups of a VM in a store",
            backups::HEALTH_IDS_MAX as u64,
        ),
        ("`--verify-days`", BACKUP_VERIFY_DAYS_MAX),
        ("`--concurrency`", BACKUP_CONCURRENCY_MAX),
        ("Concurrent backup jobs of a host", HOST_BACKUP_JOBS_MAX as u64),
        ("`--object-lock-days`", BACKUP_DAYS_MAX),
        ("CA certificates of a store", BACKUP_CA_BYTES_MAX as u64),
        ("Networks", NETWORKS_MAX as u64),
        ("Bridges of a host", HOST_NETWORKS_MAX as u64),
        ("Smallest MTU", u64::from(MTU_MIN)),
        ("Largest MTU", u64::from(MTU_MAX)),
        ("Name servers of a network", DNS_MAX as u64),
        ("Excluded ranges of a network", EXCLUDED_MAX as u64),
        ("Exceptions from a network's isolation", REACHABLE_MAX as u64),
        ("Port forwards of a network", FORWARDS_MAX as u64),
        (
            "Declared addresses, MACs or VLAN ranges of a NIC",
            firewall::NIC_LIST_MAX as u64,
        ),
        ("Firewall policies", firewall::POLICIES_MAX as u64),
        ("Rules in a policy", firewall::RULES_MAX as u64),
        ("Size of a policy", firewall::POLICY_BYTES_MAX as u64),
        ("Peers in a rule", firewall::PEERS_MAX as u64),
        (
            "Rules in all policies, counted once for each peer",
            firewall::CLUSTER_RULES_MAX as u64,
        ),
        ("Labels in a selector", firewall::SELECTOR_LABELS_MAX as u64),
        (
            "Tracked connections of a VM",
            u64::from(firewall::NIC_CONNECTIONS_MAX),
        ),
        ("Users", USERS_MAX as u64),
        ("Quotas", QUOTAS_MAX as u64),
        ("Publications", PUBLICATIONS_MAX as u64),
        ("Teams that a publication names", PUBLICATION_TEAMS_MAX as u64),
        ("Roles of a user or token", ROLES_MAX as u64),
        ("Tokens of a user", TOKENS_OF_USER_MAX as u64),
        ("Browser sessions of a user", SESSIONS_OF_USER_MAX as u64),
        ("Validity of a token", TOKEN_MS_MAX),
        ("Validity of a token with single sign-on", SSO_TOKEN_MS_MAX),
        ("Valid join tokens", JOIN_TOKENS_MAX as u64),
        (
            "Machines that join with one token",
            u64::from(JOIN_TOKEN_USES_MAX),
        ),
        ("Validity of a join token", JOIN_TOKEN_MS_MAX),
        ("Revoked users, monitors and keys", REVOCATIONS_MAX as u64),
        ("Notification targets", NOTIFY_TARGETS_MAX as u64),
        ("URL, password or token of a target", NOTIFY_TEXT_BYTES_MAX as u64),
        ("CA certificates of a target", NOTIFY_CA_BYTES_MAX as u64),
        ("Shortest `--heartbeat`", NOTIFY_HEARTBEAT_MS_MIN),
        ("Longest `--heartbeat`", NOTIFY_HEARTBEAT_MS_MAX),
        ("Silences", SILENCES_MAX as u64),
        ("Duration of a silence", SILENCE_MS_MAX),
        ("Comment of a silence", SILENCE_TEXT_BYTES_MAX as u64),
        (
            "Entries of the trash",
            (TRASH_BYTES_MAX / TRASH_ENTRY_BYTES_MIN) as u64,
        ),
        ("Events", EVENTS_MAX as u64),
        ("Audit records", AUDIT_MAX as u64),
        ("Maintenance runs", MAINTENANCE_RUNS_MAX as u64),
        ("Ended operations", OPERATIONS_ENDED_MAX as u64),
        (
            "Ended operations of backup policies",
            OPERATIONS_ENDED_SCHEDULED_MAX as u64,
        ),
        (
            "Ended migrations, besides the last of each VM",
            MIGRATIONS_ENDED_MAX as u64,
        ),
        (
            "VMs with the console output of a crash",
            CRASH_CONSOLES_MAX as u64,
        ),
    ]
}

/// Converts a cell such as `4,096` or `16 KiB` to the units of [`constants`].
fn quantity(cell: &str) -> u64 {
    let (number, unit) = cell.split_once(' ').unwrap_or((cell, ""));
    let factor: u64 = match unit {
        "" | "%" | "bytes" | "ms" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "TiB" => 1 << 40,
        "s" => 1_000,
        "h" => 3_600_000,
        "days" => 86_400_000,
        _ => panic!("unknown unit in {cell:?}"),
    };
    number.replace(',', "").parse::<u64>().expect(cell) * factor
}

#[test]
fn the_page_of_limits_agrees_with_the_constants() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/limits.md");
    let page = fs::read_to_string(path).unwrap();
    let mut rows = page
        .lines()
        .filter_map(|line| line.strip_prefix('|')?.split_once('|'))
        .filter(|(item, _)| !matches!(item.trim(), "item" | "---"))
        .map(|(item, limit)| (item.trim(), quantity(limit.trim_matches([' ', '|']))));
    for constant in constants() {
        assert_eq!(
            rows.next(),
            Some(constant),
            "limits.md (left) differs from the code"
        );
    }
    assert_eq!(rows.next(), None, "limits.md has a row without a constant");
}
