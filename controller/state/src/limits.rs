//! All limits of the replicated state, with reasons. The state must not grow without bounds, and all replicas must drop
//! the same data at the same entry.

use drover_proto::slots;
use drover_proto::v1::VmSpec;

/// Maximum number of events that are kept. A client that falls behind sees a gap in the sequence numbers.
pub const EVENTS_MAX: usize = 10_000;
/// Maximum number of cached responses for retried request ids. Clients retry within seconds, so this is plenty.
pub const REQUESTS_MAX: usize = 4_096;
/// Maximum size of a request id, in bytes.
pub const REQUEST_ID_BYTES_MAX: usize = 128;
/// Maximum number of ended migrations that are kept, in addition to the last one of each VM.
pub const MIGRATIONS_ENDED_MAX: usize = 1_000;
/// Maximum number of extra migrations kept so that balancing does not reverse them: a week of balancing moves.
pub const RECENT_MOVES_MAX: usize = 7 * 24 * 60;
/// Maximum number of active operations. Beyond it, clones and client operations are refused; other work gets no record.
pub const OPERATIONS_ACTIVE_MAX: usize = 4_096;
/// Maximum number of active operations per team user, so that a team cannot use up the cluster's limit.
pub const OPERATIONS_OF_TEAM_USER_MAX: usize = 256;
/// Maximum number of ended operations that are kept.
pub const OPERATIONS_ENDED_MAX: usize = 1_000;
/// Maximum number of ended operations kept per team user. Enough for all of the user's active ones to end at once.
pub const OPERATIONS_ENDED_OF_TEAM_USER_MAX: usize = OPERATIONS_OF_TEAM_USER_MAX;
/// Maximum number of ended scheduled backup operations kept. `ctl backup status` always keeps each VM's result.
pub const OPERATIONS_ENDED_SCHEDULED_MAX: usize = OPERATIONS_ENDED_MAX / 5;
/// Maximum number of active operations that one user has begun with `BeginOperation`.
pub const CLIENT_OPERATIONS_OF_USER_MAX: usize = 32;
/// Maximum number of steps per operation: enough for a validation with a VM, a volume and a snapshot on each host.
pub const OPERATION_STEPS_MAX: usize = 4_096;
/// Maximum number of steps and subjects that an ended operation keeps.
pub const OPERATION_STEPS_KEPT_MAX: usize = 64;
/// Maximum number of an operation's notes about hosts that lack an image. Further hosts are named only in events.
pub const OPERATION_NOTES_MAX: usize = 16;
/// How long an operation waits for a host to return, or for one step of its clean-up, in ms. Longer than a reboot.
pub const OPERATION_WAIT_MS: u64 = 30 * 60_000;
/// Default time after which an operation is abandoned if its client is silent, in ms.
pub const IDLE_TIMEOUT_MS: u32 = 150_000;
/// Range of idle timeouts that a client can choose, in ms.
pub const IDLE_TIMEOUTS_MS: std::ops::RangeInclusive<u64> = 5_000..=3_600_000;
/// Maximum number of deleted VMs whose last epoch is kept by name. Older entries merge into one minimum for new VMs.
pub const RETIRED_MAX: usize = 10_000;
/// Maximum number of automatic restarts of a failed VM, while a controller is too old for backoff.
pub const RESTARTS_MAX: u32 = 3;
/// Backoff before the first restart of a failed VM, in ms; it doubles each time, since every start writes log entries.
pub const RESTART_PAUSE_MS: u64 = 1_000;
/// Maximum restart backoff, in ms. It bounds the delay after the cause of a failure is fixed.
pub const RESTART_PAUSE_MS_MAX: u64 = 300_000;
/// Backoff if the disk is still locked, in ms. An NFS server releases the locks of a lost client after 90 s.
pub const LOCK_PAUSE_MS: u64 = 5_000;
/// Uptime after which a VM's restart counter is reset, in ms.
pub const HEALTHY_MS: u64 = 600_000;
/// Number of automatic restarts from which a VM stays a problem until a run has lasted [`HEALTHY_MS`]. Fewer may be chance.
pub const CRASH_LOOP_RESTARTS: u32 = 3;
/// Number of failures within [`LOSSES_WITHIN_MS`] after which a host is quarantined.
pub const HOST_LOSSES_MAX: usize = 3;
/// Time window for [`HOST_LOSSES_MAX`], and the uptime that a host needs to leave quarantine, in ms.
pub const LOSSES_WITHIN_MS: u64 = 3_600_000;
/// A VM is suspected of crashing its host if the host is lost within this time after the VM's start, in ms.
pub const SUSPECT_MS: u64 = 60_000;
/// Number of consecutive host losses after which a suspected VM is no longer restarted automatically.
pub const SUSPECT_HOSTS_MAX: u32 = 2;
/// Minimum time between two starts of a guest that reboots itself, in ms: every start writes log entries.
pub const RESET_INTERVAL_MS: u64 = 10_000;

/// Maximum number of VMs in the cluster.
pub const VMS_MAX: usize = 20_000;
/// Maximum number of hosts in the cluster.
pub const HOSTS_MAX: usize = 1_000;
/// Maximum number of removed hosts that are remembered, so that their old certificates are refused.
pub const REMOVED_HOSTS_MAX: usize = 4_096;
/// Maximum number of revoked users, monitors and keys.
pub const REVOCATIONS_MAX: usize = 4_096;
/// Maximum number of revoked names of controllers. Every agent gets all of them.
pub const REVOKED_CONTROLLERS_MAX: usize = 256;
/// Age after which a revocation may be evicted, in ms. Its certificates have expired by then.
pub const REVOCATION_KEPT_MS: u64 = 826 * 24 * 3_600_000;
/// Maximum number of controllers that were admitted and do not vote yet.
pub const CONTROLLERS_AWAITED_MAX: usize = 16;
/// Cluster backup size limit below [`crate::levels::LARGE_BACKUPS`]; later [`drover_proto::BACKUP_BYTES_MAX`] applies.
pub const SMALL_BACKUP_BYTES_MAX: usize = 128 << 20;
/// Highest run epoch accepted in a host's report. Each epoch is one start, so higher values cannot be real.
pub const EPOCH_MAX: u64 = 1 << 48;
/// Amount added to counters after a cluster restore, so that values used since the backup are not reused.
pub const RESTORE_GAP: u64 = 1_000;
/// [`RESTORE_GAP`] grows by one per this many ms of the backup's age. No counter sustains a higher rate.
pub const RESTORE_GAP_STEP_MS: u64 = 100;
/// Maximum restore gap, reached by a 13-year-old backup. A wrong clock must not exhaust the counters.
pub const RESTORE_GAP_MAX: u64 = 1 << 32;
/// Maximum number of labels of a host, and of a VM.
pub const LABELS_MAX: usize = 16;
/// Maximum length of a label's key, and of its value, in bytes.
pub const LABEL_BYTES_MAX: usize = drover_proto::firewall::LABEL_BYTES_MAX;
/// Maximum number of placement rules of a VM.
pub const PLACEMENT_RULES_MAX: usize = 16;
/// Maximum number of host failures that the policy can ask to tolerate.
pub const FAILURES_MAX: u32 = 16;
/// Maximum number of vCPUs of one VM.
pub const VCPUS_MAX: u32 = drover_proto::vcpus::VCPUS_MAX;
/// Minimum guest memory, in MiB: enough for a kernel and its page tables.
pub const MEMORY_MIB_MIN: u64 = 16;
/// Maximum guest memory, in MiB.
pub const MEMORY_MIB_MAX: u64 = 1_048_576;
/// Maximum length of a kernel command line, in bytes: the limit of the Linux boot protocol.
pub const CMDLINE_BYTES_MAX: usize = 2_048;
/// Maximum size of a VM's note, in bytes: a screen of text, and about 40 MiB for [`VMS_MAX`] VMs.
pub const NOTE_BYTES_MAX: usize = 2_048;
/// Maximum size of a VM's or host's name, in bytes: a DNS label.
pub const NAME_BYTES_MAX: usize = 63;
/// Maximum size of an image's name, in bytes.
pub const IMAGE_NAME_BYTES_MAX: usize = 128;
/// Maximum number of images, CPU features or KVM capabilities that one host may report.
pub const HOST_LIST_MAX: usize = 4_096;
/// Maximum number of optional CPU features that a host can expose beyond a profile.
pub const OPTIONAL_CPU_FEATURES_MAX: usize = 64;
/// Maximum number of additional CPU features that a host can expose to guests of the profile `cluster`.
pub const CPU_EXTENSIONS_MAX: usize = 128;
/// Maximum number of CPU features of the x86-64 levels that a host's KVM may report. About 50 exist.
pub const LEVEL_FEATURES_MAX: usize = 64;
/// Maximum number of other CPU features that KVM may report. Exceeds the bits in their CPUID registers and MSRs.
pub const OTHER_FEATURES_MAX: usize = 1_024;
/// Maximum number of earlier boots of a host that are remembered, to recognize delayed messages.
pub const EARLIER_BOOTS_MAX: usize = 8;
/// Maximum size of any other text that a host reports, in bytes.
pub const TEXT_BYTES_MAX: usize = 1_024;
/// Maximum length of a VMM's version, and of its build id, in characters.
pub const BUILD_CHARS_MAX: usize = 64;
/// Maximum length of the reason why a host does not support post-copy, in characters.
pub const POST_COPY_CHARS_MAX: usize = 512;
/// Maximum size of a reason's message, in bytes; longer ones are truncated.
pub const REASON_BYTES_MAX: usize = 4_096;

/// Maximum number of volumes in the cluster: more than one for each VM.
pub const VOLUMES_MAX: usize = 40_000;
/// Maximum number of volumes that a team can create. Size quotas do not bound the number, as volumes can be tiny.
pub const TEAM_VOLUMES_MAX: usize = VOLUMES_MAX / 10;
/// Maximum number of disks of one VM, as many as the VMM's bus supports.
pub const DISKS_MAX: usize = 24;
/// Slots of a VM's bus, numbered from 1.
pub const SLOTS_MAX: u32 = slots::LAST;
/// The device model that added the RNG device. An agent built at commit 3565a7c reports 8 until its VMM has answered.
pub const MODEL_RNG: u32 = 10;
/// The device model that added firmware, its variables and the CD-ROM drive.
pub const MODEL_FIRMWARE: u32 = 11;
/// The device model that added network boot, more than 32 vCPUs and vCPU hot-plug.
pub const MODEL_GUESTS: u32 = 12;
/// Maximum number of VMs for which the console output of the last crash is kept (up to 4 KiB each).
pub const CRASH_CONSOLES_MAX: usize = 256;
/// Bytes of the volume for a VM's UEFI variables. OVMF's largest store has 528 KiB.
pub const UEFI_VARIABLES_BYTES: u64 = 2 << 20;
/// Maximum number of kinds of firmware that one host may report.
pub const HOST_FIRMWARE_MAX: usize = 16;
/// Maximum length of a disk's serial number, in bytes: the limit of virtio's `GET_ID`.
pub const SERIAL_BYTES_MAX: usize = 20;
/// Granularity of volume sizes, in bytes.
pub const VOLUME_BYTES_UNIT: u64 = 1 << 20;
/// Maximum number of Ceph pools; every host checks each of them.
pub const CEPH_POOLS_MAX: usize = 16;
/// Maximum number of recorded daemons of one Ceph. Each change of a record copies them all.
pub const CEPH_DAEMONS_MAX: usize = 4_096;
/// Maximum number of monitors that `ctl ceph join` sets up. Five survive the loss of two.
pub const CEPH_MONITORS_MAX: usize = 5;
/// Maximum number of daemons or events in each list of a command about Ceph.
pub const CEPH_CHANGES_MAX: usize = 128;
/// Sector size, in bytes. The size of a volume on an NBD export is a multiple of it.
pub const SECTOR_BYTES: u64 = 512;
/// Maximum volume size, in bytes.
pub const VOLUME_BYTES_MAX: u64 = 64 << 40;
/// Maximum number of pools that one host may report.
pub const HOST_POOLS_MAX: usize = 64;
/// The default pool.
pub const POOL_DEFAULT: &str = "default";

/// Maximum number of networks in the cluster. A host can handle this many VXLAN devices and bridges.
pub const NETWORKS_MAX: usize = 4_000;
/// Maximum number of NICs of one VM, as many as the VMM's bus supports beside the disks.
pub const NICS_MAX: usize = 4;
/// Length of a MAC address as text, in characters.
pub const MAC_CHARS: usize = 17;
/// Maximum number of networks that one host may report.
pub const HOST_NETWORKS_MAX: usize = 64;
/// The largest VXLAN number: 24 bits (RFC 7348, 5).
pub const VNI_MAX: u32 = (1 << 24) - 1;
/// Maximum number of addresses that are kept for each NIC of a guest.
pub const NIC_ADDRESSES_MAX: usize = 8;
/// Longest description of a disk's I/O path, in bytes.
pub(crate) const IO_PATH_BYTES_MAX: usize = 100;
/// The UDP port of VXLAN (RFC 7348, 8).
pub const VXLAN_PORT: u32 = drover_proto::VXLAN_PORT as u32;
/// The largest VLAN id (IEEE 802.1Q, 9.6).
pub const VLAN_MAX: u32 = 4_094;
/// Maximum number of excluded ranges of a network.
pub const EXCLUDED_MAX: usize = 64;
/// Maximum number of exceptions from a network's isolation.
pub const REACHABLE_MAX: usize = 64;
/// Maximum number of port forwards per network. Each cached response to a network change contains them all.
pub const FORWARDS_MAX: usize = 256;
/// Maximum number of name servers of a network. Resolvers ask the first three (resolv.conf(5)).
pub const DNS_MAX: usize = 8;
/// Overhead of VXLAN per frame, in bytes: Ethernet, IPv4, UDP and VXLAN headers.
pub const MTU_VXLAN_OVERHEAD: u32 = 50;
/// The smallest MTU of a network, in bytes: what every IPv4 host must accept (RFC 1122, 3.3.2).
pub const MTU_MIN: u32 = 576;
/// The largest MTU of a network, in bytes: jumbo frames.
pub const MTU_MAX: u32 = 9_000;
/// Allowed prefix lengths of a subnet, in bits.
pub const SUBNET_PREFIXES: std::ops::RangeInclusive<u32> = 8..=30;

/// Maximum number of snapshots per VM: enough for a day of hourly and a month of daily snapshots.
pub const SNAPSHOTS_OF_VM_MAX: usize = 64;
/// Maximum number of snapshots in the cluster; each holds a copy of its VM's specification.
pub const SNAPSHOTS_MAX: usize = 10_000;
/// Maximum number of image imports, and removals, that a host gets at the same time.
pub const HOST_TASKS_MAX: usize = 64;
/// Maximum size of the trash's records, in bytes. Beyond it, the team with the largest share loses its oldest entries.
pub const TRASH_BYTES_MAX: usize = 8 << 20;
/// Minimum size with which an entry counts. It bounds their number, so that the removals of all of them can be pending.
pub const TRASH_ENTRY_BYTES_MIN: usize = 1 << 10;
/// Maximum number of pending removals of volume data. Beyond it, the oldest data is left on the storage.
pub const REMOVALS_MAX: usize = 10_000;
/// Maximum size of a VM's user data, in bytes. Other clouds have the same limit.
pub const USER_DATA_BYTES_MAX: usize = 16 << 10;
/// Maximum size of all SSH keys of a VM, in bytes.
pub const SSH_KEYS_BYTES_MAX: usize = 8 << 10;
/// Maximum size of a custom network-config, in bytes.
pub const NETWORK_CONFIG_BYTES_MAX: usize = 8 << 10;
/// Maximum size of a hostname, in bytes (RFC 1035, 2.3.4).
pub const HOSTNAME_BYTES_MAX: usize = 253;
/// Maximum total size of all VMs' cloud-init data, in bytes: an eighth of the limit for a state snapshot.
pub const CLOUD_CLUSTER_BYTES_MAX: usize = 64 << 20;

/// Maximum number of notification targets. The leader sends to all of them at the same time.
pub const NOTIFY_TARGETS_MAX: usize = 16;
/// Maximum length of a target's URL and of each of its credentials. Signed URLs and tokens can exceed 1 KiB.
pub const NOTIFY_TEXT_BYTES_MAX: usize = 4 << 10;
/// Maximum size of a target's CA certificates. `ctl` reads them like those of a backup store.
pub const NOTIFY_CA_BYTES_MAX: usize = BACKUP_CA_BYTES_MAX;
/// Shortest interval of a heartbeat target. A shorter one is a mistake in the unit.
pub const NOTIFY_HEARTBEAT_MS_MIN: u64 = 1_000;
/// Longest interval of a heartbeat target, which bounds how long a dead cluster goes unnoticed.
pub const NOTIFY_HEARTBEAT_MS_MAX: u64 = 86_400_000;
/// Maximum number of silences that have not expired: one for each host of a large cluster.
pub const SILENCES_MAX: usize = 1_000;
/// Maximum duration of a silence, so that a forgotten one ends.
pub const SILENCE_MS_MAX: u64 = 365 * 86_400_000;
/// Maximum length of a silence's subject, kind and comment, so that all silences take less than 1 MiB.
pub const SILENCE_TEXT_BYTES_MAX: usize = 256;

/// Maximum number of backup stores. Each VM can have one backup record per store.
pub const BACKUP_STORES_MAX: usize = 16;
/// Maximum number of backup policies of the cluster.
pub const BACKUP_POLICIES_MAX: usize = 256;
/// Maximum number of daily start times in a backup policy: one every 15 minutes.
pub const BACKUP_TIMES_MAX: usize = 96;
/// Default limit of concurrent jobs per backup store.
pub const BACKUP_CONCURRENCY: u32 = 8;
/// The highest concurrency of a backup store or policy.
pub const BACKUP_CONCURRENCY_MAX: u64 = 256;
/// Maximum number of concurrent backup jobs per host. Each has a worker process, which takes memory from the guests.
pub const HOST_BACKUP_JOBS_MAX: usize = 4;
/// Maximum number of running or waiting scheduled backup tasks: a quarter of [`OPERATIONS_ACTIVE_MAX`].
pub const SCHEDULED_BACKUP_TASKS_MAX: usize = OPERATIONS_ACTIVE_MAX / 4;
/// Delay before the second attempt of a backup job, in ms. Each further delay is four times as long.
pub const BACKUP_RETRY_MS: u64 = 1_000;
/// Maximum number of attempts of a user-requested backup job. The retry delays add up to 85 s.
pub const BACKUP_ATTEMPTS_MAX: u32 = 5;
/// Maximum number of attempts of a scheduled backup job. The retry delays add up to 23 minutes.
pub const SCHEDULED_BACKUP_ATTEMPTS_MAX: u32 = 7;
/// Longest delay between two attempts of a restore whose store is away or locked, in ms.
pub const RESTORE_RETRY_MS_MAX: u64 = 60_000;
/// Maximum number of further attempts of a restore whose store is away or locked. Their delays add up to a day.
pub const RESTORE_EXCUSED_ATTEMPTS_MAX: u32 = 1_440;
/// Maximum number of entries in each list of a `NoteBackupStore`. Further ones are ignored.
pub const NOTED_BACKUPS_MAX: usize = 32;
/// Maximum number of hosts that try a failing restore or maintenance job. Each learns the repository's password.
pub(crate) const BACKUP_HOSTS_TRIED_MAX: usize = 3;
/// Maximum number of backup records of deleted VMs that are kept. Their backups stay in the store in any case.
pub const DELETED_BACKUP_RECORDS_MAX: usize = 10_000;
/// The longest period in the settings of backups, in days: ten years.
pub const BACKUP_DAYS_MAX: u64 = 3_650;
/// Maximum number of days to spread a verification over: restic divides a repository into at most this many parts.
pub const BACKUP_VERIFY_DAYS_MAX: u64 = 256;
/// Maximum number of backups that one retention rule keeps.
pub const BACKUP_KEPT_MAX: u64 = 100_000;
/// Maximum size of a backup store's certificates, in bytes. They are sent with each job.
pub const BACKUP_CA_BYTES_MAX: usize = 32 << 10;
/// Maximum size of each text in the description of a backup, in bytes; longer ones are truncated.
pub const BACKUP_TEXT_BYTES_MAX: usize = 256;
/// Maximum size of a backup's description of its VM, in bytes: twice what the largest VM needs.
pub const BACKED_UP_VM_BYTES_MAX: usize = 128 << 10;
/// The slot under which a backup stores the VM's kernel. See `BackupDisk.slot`.
pub(crate) const KERNEL_BACKUP_SLOT: u32 = 100;
/// The slot under which a backup stores the VM's initrd.
pub(crate) const INITRD_BACKUP_SLOT: u32 = 101;

/// The last slot for a disk or NIC of this VM.
pub fn assignable_slots(spec: &VmSpec) -> u32 {
    slots::last_assignable(spec.cd_drive, spec.rng, spec.vsock)
}

/// Maximum number of users of the cluster.
pub const USERS_MAX: usize = 1_000;
/// Maximum number of quotas of the cluster: one for each user.
pub const QUOTAS_MAX: usize = USERS_MAX;
/// Maximum number of publications of the cluster. Users choose from one list of them.
pub const PUBLICATIONS_MAX: usize = 1_000;
/// Maximum number of teams that one publication names. It keeps all publications within about 8 MiB.
pub const PUBLICATION_TEAMS_MAX: usize = 64;
/// Maximum length of an SSO subject: the issuer URL plus a user id of up to 255 bytes (OpenID Connect Core, section 2).
pub const SSO_SUBJECT_BYTES_MAX: usize = 1024;
/// Maximum lifetime of an SSO user's token, in ms. The cluster is not notified when the provider removes a user.
pub const SSO_TOKEN_MS_MAX: u64 = 7 * 86_400_000;
/// Maximum number of role bindings of a user, and of a token.
pub const ROLES_MAX: usize = 16;
/// Maximum number of tokens of one user, without sessions.
pub const TOKENS_OF_USER_MAX: usize = 50;
/// Allowed length of a password, in characters.
pub const PASSWORD_CHARS: std::ops::RangeInclusive<usize> = 12..=256;
/// Maximum length of a CD image's URL, in bytes. Signed URLs of object stores have up to about 1 KiB.
pub const URL_BYTES_MAX: usize = 2048;
/// Maximum number of browser sessions of one user; the oldest ends when another begins.
pub const SESSIONS_OF_USER_MAX: usize = 20;
/// Maximum number of tokens and sessions of all users.
pub const TOKENS_MAX: usize = USERS_MAX * (TOKENS_OF_USER_MAX + SESSIONS_OF_USER_MAX);
/// Maximum number of join tokens that are valid at the same time.
pub const JOIN_TOKENS_MAX: usize = 100;
/// Maximum size of a token's description, in bytes.
pub const TOKEN_DESCRIPTION_BYTES_MAX: usize = 128;
/// Maximum size of a password's hash, in bytes, with its salt and parameters.
pub const PASSWORD_HASH_BYTES_MAX: usize = 256;
/// The default validity of a session, in ms: a working day.
pub const SESSION_MS: u64 = 12 * 3_600_000;
/// The default validity of a token, in ms: 90 days.
pub const TOKEN_MS: u64 = 90 * 24 * 3_600_000;
/// The longest validity of a token or session, in ms: two years.
pub const TOKEN_MS_MAX: u64 = 2 * 365 * 24 * 3_600_000;
/// The default validity of a join token, in ms.
pub const JOIN_TOKEN_MS: u64 = 3_600_000;
/// The longest validity of a join token, in ms: a week.
pub const JOIN_TOKEN_MS_MAX: u64 = 7 * 24 * 3_600_000;
/// Maximum number of machines that may join with one token.
pub const JOIN_TOKEN_USES_MAX: u32 = 1_000;
/// Maximum number of audit records kept. They take at most 36 MiB (see the next two limits), usually 4 MiB.
pub const AUDIT_MAX: usize = 10_000;
/// Maximum size of each text of an audit record, in bytes; longer ones are truncated.
pub const AUDIT_TEXT_BYTES_MAX: usize = 256;
/// Maximum size of the old and new values of an audit record, in bytes. A full page of records stays below 4 MiB.
pub const AUDIT_CHANGES_BYTES_MAX: usize = 2 << 10;
/// Maximum number of audit records of one response.
pub const AUDIT_PAGE_MAX: usize = 1_000;

/// Maximum number of vCPUs per CPU of a host; beyond that guests slow each other down.
pub const VCPUS_PER_CPU_MAX: u32 = 8;
/// Maximum number of hosts that a message lists with their reasons; the others are counted.
pub const REFUSALS_SHOWN_MAX: usize = 64;

/// The highest `--max-downtime` of a migration, in ms.
pub const MAX_DOWNTIME_MS_MAX: u32 = 600_000;
/// The longest deadline of a migration, in ms: a week.
pub const DEADLINE_MS_MAX: u64 = 7 * 24 * 3_600_000;
/// The default timeout for a drain, and for the return of the VMs, in ms.
pub const DRAIN_MS: u64 = 30 * 60_000;
/// The longest timeout for a drain, in ms: a week.
pub const DRAIN_MS_MAX: u64 = DEADLINE_MS_MAX;
/// Maximum number of maintenance runs that are kept. One of 1,000 hosts takes about 100 KiB.
pub const MAINTENANCE_RUNS_MAX: usize = 20;
/// Maximum number of hosts that a maintenance run takes out at a time.
pub const MAINTENANCE_PARALLEL_MAX: u32 = 64;
/// How long a guest may take to shut down during a drain, in ms.
pub const SHUTDOWN_MS: u64 = 3 * 60_000;
/// How long a guest's power-off still counts as its answer to a withdrawn shutdown, in ms. Some guests take that long, because
/// they install updates while they shut down.
pub const WITHDRAWN_SHUTDOWN_MS: u64 = 30 * 60_000;
/// The highest bandwidth cap, MiB/s.
pub const BANDWIDTH_MIB_S_MAX: u64 = 1_048_576;

/// Maximum number of TCP streams of a migration.
pub const STREAMS_MAX: u32 = 16;
/// The highest throttle, percent: at 100 the guest would not run.
pub const THROTTLE_PERCENT_MAX: u32 = 99;

/// Maximum size of an encoded state snapshot, in bytes.
pub const SNAPSHOT_BYTES_MAX: usize = 512 << 20;
/// The longest time that a cluster shutdown gives each guest, in ms: a day.
pub const SHUTDOWN_MS_MAX: u64 = 24 * 3_600_000;
/// How long starts wait for hosts that boot more slowly than the others, in ms.
pub const BOOT_WAIT_MS: u64 = 120_000;
/// The longest delay between the starts of two priorities, in ms.
pub const START_DELAY_MS_MAX: u64 = 3_600_000;
/// Maximum number of failed hosts recorded per VM, and of hosts tried before its restart backoff grows.
pub const FAILED_HOSTS_MAX: usize = 8;
/// The shortest lease that can be set, in ms.
pub const LEASE_MS_MIN: u64 = 2_000;
/// The shortest lease that can be set while some host has no witnesses, in ms. Its leases must outlast an election.
pub const LEASE_WITHOUT_WITNESSES_MS_MIN: u64 = 3_500;
/// The longest lease that can be set, ms. A restored cluster must assume it, because its backup may predate the change. From
/// [`crate::levels::WITNESSES`] on, keepers extend leases, so this wait alone does not prove that a guest has stopped.
pub const LEASE_MS_MAX: u64 = 30_000;
