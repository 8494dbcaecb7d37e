//! Feature levels: a feature is used only after every controller supports it.
//!
//! ```text
//!   members report their levels ──> the leader raises the cluster's level (an entry) ──> commands of that level are accepted
//! ```
//!
//! An older controller would read an unknown entry as an empty one, and its state would diverge. So such entries are
//! written only after all controllers support them, and a member that finds one anyway stops.
//!
//! A gate keeps what `apply` stores for an old log. New wording and new kinds of events need none: see `apply::events`.

use drover_proto::cpu::CLUSTER_PROFILE;
use drover_proto::firewall::names_connect;
use drover_proto::levels::{level_of_fields, of_new_volume};
use drover_proto::v1::command::Kind;

/// The level that this version supports.
pub const FEATURE_LEVEL: u32 = 5;

/// Failover of highly available VMs, and unlimited restarts with backoff.
pub const FAILOVER: u32 = 1;
/// Concurrent commands share a log entry.
pub const BATCHES: u32 = 1;
/// Guests stay on hosts with the same CPU vendor.
pub const CPU_VENDORS: u32 = 1;
/// Cordon, drain and maintenance of hosts.
pub const DRAINS: u32 = 1;
/// Receipts contain the time for flushing disks.
pub const FLUSHES: u32 = 1;
/// Agents have installation ids, so that a reinstalled one is recognized.
pub const INSTALLATIONS: u32 = 1;

/// Adding, replacing and removing controllers.
pub const EXCHANGES: u32 = 1;

/// Restoring a cluster from a backup, and lineages that identify it.
pub const RECOVERY: u32 = 1;

/// Address ranges, name servers and VLANs of networks, and reserved addresses of hosts and controllers.
pub const NETWORKS: u32 = 1;

/// Guests are shown CPU features beyond their profile that all hosts have.
pub const OPTIONAL_CPU_FEATURES: u32 = 1;

/// VMs cannot use an image with any reported problem. Below this level only the kind "invalid" is rejected.
pub const IMAGE_PROBLEMS: u32 = 1;

/// Users, roles and tokens, the audit log, and labels of VMs. `Command.from`, `token` and `if_match` are set only from this
/// level on: older controllers would stop at an entry that has them.
pub const ACCESS: u32 = 1;

/// A migration to a named host is refused if that host is in quarantine. Below this level only a selected target is checked.
pub const QUARANTINED_TARGETS: u32 = 2;

/// Migrations record whether their source was cordoned. Balancing uses the history of moves from uncordoned hosts.
pub const CORDONED_SOURCES: u32 = 2;

/// Mass host loss starts a grace period. Quarantine exempts the last usable hosts, and VMs whose host returns.
pub const GRACE_PERIODS: u32 = 2;

/// `apply` refuses another boot or installation under the name of a host that is up.
pub const TAKEOVER_CHECKS: u32 = 2;

/// `apply` rejects a stale registration: its host has since been removed, or has registered with another boot.
pub const HOST_UPDATES: u32 = 2;

/// `apply` ignores the spec of a registration if a later registration of the same boot was already applied.
pub const ORDERED_REGISTRATIONS: u32 = 3;

/// An agent that returns with its data folder after being replaced keeps its VMs that run without a lease.
pub const RETURNING_AGENTS: u32 = 2;

/// The state records that a host must be switched on again.
pub const SWITCH_ONS: u32 = 2;

/// The state records the results of checks of BMCs, and that a BMC has found its host off.
pub const BMC_CHECKS: u32 = 2;

/// The cluster's time is corrected by an entry, and wrong clocks are reported.
pub const CLUSTER_TIME: u32 = 2;

/// A drain does not start a VM again, or bring it back, after its user has stopped or deleted it.
pub const DRAINS_YIELD: u32 = 2;

/// A cluster restore gives adopted runs a lease revision above any revision that their VMMs may have received.
pub const RESTORED_LEASES: u32 = 2;

/// After a restore of the cluster, VMs that no host reports are held and the pools' volumes are adopted. No run begins
/// while another VM may write to its volume. A snapshot is restored only into volumes that its VM still has, and a
/// cancelled restore reverts the VM's specification.
pub const SAFE_RESTORES: u32 = 2;

/// Cluster backups up to the maximum size can be restored. Below this level the limit is half that size.
pub const LARGE_BACKUPS: u32 = 2;

/// A shutdown always leaves the VM stopped. Below this level the VM stayed pending once its host was known to be off,
/// and restarted if a stop and a start had just preceded the shutdown.
pub const LOST_SHUTDOWNS: u32 = 2;

/// The CPU profile `cluster`, which is the default.
pub const CLUSTER_CPUS: u32 = 2;

/// Guests in NAT networks are configured by DHCP.
pub const NAT_DEFAULTS: u32 = 2;

/// VMs have UUIDs, by which their snapshots, migrations and events refer to them. A snapshot prevents the deletion of
/// the objects that its restore needs.
pub const IDENTITIES: u32 = 2;

/// Boot modes, the UEFI variables, the boot order and the CD-ROM drive.
pub const FIRMWARE: u32 = drover_proto::boot::FEATURE_LEVEL;

/// Volumes move between pools, and hosts have pools of their own.
pub const VOLUME_MOVES: u32 = 2;

/// A host has several local pools, a pool that only one host has counts as local, placement considers their space, and a clone
/// can get another pool. Every new obstacle to a failover causes an event.
pub const LOCAL_POOLS: u32 = 3;

/// Request ids are scoped per user.
pub const USERS_REQUEST_IDS: u32 = 2;

/// `Command.if_match` can list several revisions, separated by commas.
pub const REVISION_LISTS: u32 = 2;

/// Certificates can be revoked. Removing a controller revokes its certificate. Renewing root's certificate is audited.
pub const REVOCATIONS: u32 = 2;

/// A volume that snapshots read cannot be resized, and a team keeps the volumes that it detaches from its VMs.
pub const TEAM_VOLUMES: u32 = 2;

/// A clone gets the placement rules that its source has now.
pub const CLONED_RULES: u32 = 2;

/// `apply` checks a user's access again, and a team's clone gets no labels of other roles. `Command.authorization` is set only
/// from this level on.
pub const CHECKED_CALLERS: u32 = 3;

/// A caller with a token or a session cannot lock the last administrator out.
pub const LAST_ADMIN: u32 = 5;

/// Teams can list images, create and delete volumes, and have quotas. They keep the volumes of their deleted VMs.
pub const TEAM_STORAGE: u32 = 3;

/// The state records problems of hosts and the hosts on which a VM has failed, and overdue starts are cancelled.
pub const HOST_PROBLEMS: u32 = 3;

/// Hosts have second addresses, and the state records lost links.
pub const SECOND_LINKS: u32 = 3;

/// Autostart, and starts in the order of priority after a power cut.
pub const AUTOSTART: u32 = 3;

/// A cluster restore that raises the backup's feature level also releases the backup's feature level hold.
pub const ENDED_HOLDS: u32 = 3;

/// Only VMs that their storage does not fence wait for a BMC, and a power cut that no VM needs is cancelled.
pub const SELECTIVE_FENCING: u32 = 3;

/// Pools on Ceph can have a namespace and a data pool.
pub const CEPH_LAYOUTS: u32 = 3;

/// VMs leave a host that has lost a pool or a guest uplink.
pub const EVACUATIONS: u32 = 3;

/// Agents report VMMs that do not answer.
pub const UNRESPONSIVE_VMMS: u32 = 3;

/// VMs that were shut down because the controllers lost quorum restart automatically.
pub const DEPARTURES: u32 = 3;

/// Adopting a run after a cluster restore no longer implies that its volume files exist: the run may still be starting.
pub const ADOPTED_STARTS: u32 = 3;

/// Guests with the CPU profile `host` do not require CPU flags of their first host that are invisible to guests.
pub const HOST_ONLY_FLAGS: u32 = 3;

/// Hosts report their TSC rate, address width and KVM's CPU features, runs record them, and placement compares them. An
/// upgrade is refused if the installed VMM has too low a device model.
pub const KVM_CPUS: u32 = 3;

/// A migration's time estimates come from recent migrations between the same two hosts, not from the whole cluster.
pub const ROUTE_TIMES: u32 = 3;

/// Migration policies of the cluster and of VMs. Drains and evacuations throttle.
pub const MIGRATION_POLICIES: u32 = 3;

/// A post-copy records that its source has ended, so that its target does not wait for a new connection.
pub const ENDED_SOURCES: u32 = 3;

/// A VM that is lost during a post-copy may fail over into the capacity reserved for it on the source.
pub const FAILOVER_TO_SOURCES: u32 = 3;

/// Reasons and events have typed arguments. [`crate::prepare_messages`] removes them from commands below this level.
pub const TYPED_REASONS: u32 = 3;

/// The volumes of a clone get unused names within the length limit.
pub const CLONE_VOLUME_NAMES: u32 = 3;

/// A VM's initial devices count as attached even before the agent reports them.
pub const STARTED_DEVICES: u32 = 3;

/// Operations are recorded. `Command.operation` is set only from this level on.
pub const OPERATIONS: u32 = 3;

/// Volumes and snapshots are copied between hosts, and a volume that is part of snapshots can move.
pub const TRANSFERS: u32 = 3;

/// Snapshots without memory, also of stopped VMs, and clones of stopped VMs.
pub const DISK_SNAPSHOTS: u32 = 3;

/// Stopped VMs move between hosts, local volumes follow their VM and UEFI variables their boot disk, and a migrating VM gets
/// its own copy of a local volume that other VMs read.
pub const FOLLOWING_VOLUMES: u32 = 3;

/// Volumes have UUIDs and can be adopted from pools. VMs and volumes can be renamed.
pub const VOLUME_IDENTITIES: u32 = 3;

/// A drain can move the host's data, and a guest that reboots meanwhile starts again where its disks are. A host can be removed
/// with its data, or keep its record for a reinstallation. A cordoned host gets new volumes only on request.
pub const HOST_DATA: u32 = 3;

/// Old migrations are pruned through an index, and recent moves have a separate limit.
pub const INDEXED_HISTORY: u32 = 3;

/// Detached disks keep their places in the boot order, users choose the boot disk, and VMs boot from the network.
pub const BOOT_CHOICES: u32 = 3;

/// Panics and hangs of guests are recorded, users send NMIs, and VMs have generation IDs.
pub const GUEST_CRASHES: u32 = 3;

/// Guests boot with device model 12, which the previous release cannot run. A run's model is kept across a hand-over.
pub const GUEST_DEVICES: u32 = 3;

/// VMs have up to 128 vCPUs, and support vCPU hot-plug. Memory that UEFI cannot address is refused.
pub const LARGE_VMS: u32 = 3;

/// VMs have a port for the guest agent, which freezes their file systems for disk-only snapshots.
pub const GUEST_AGENT: u32 = 3;

/// Backup stores and policies, and the operations that take and restore backups of VMs.
pub const BACKUPS: u32 = 3;

/// Disks and NICs have rate limits, and agents report the I/O path of each disk.
pub const IO_LIMITS: u32 = 3;

/// Firewall policies. Hosts report whether they support them, and the newer options of NICs and networks.
pub const FIREWALL: u32 = 3;

/// Firewall rules may have the peer `connect`.
pub const CONNECT_PEERS: u32 = 4;

/// NICs have a link state and allowances. NAT networks have isolation, port forwards, floating addresses and names.
pub const NETWORK_OPTIONS: u32 = 3;

/// Compressed images and disk images of other hypervisors are rejected as kernels, although they are valid images.
pub const CONVERTED_IMAGES: u32 = 2;

/// The restart policy `auto`. A VM that cannot fail over runs without a lease, and still restarts on its own host.
pub const OWN_HOST_RESTARTS: u32 = 5;

/// A request that sets the lease makes the drift margin cover chrony's default slew rate.
pub const SLEW_MARGINS: u32 = 5;

/// Keepers extend leases through witnesses. A host in contact only with witnesses is unreachable, and can be fenced.
pub const WITNESSES: u32 = 3;

/// Restores and clones take guest state from the snapshot or backup, but keep later administrative settings.
pub const COPY_RULES: u32 = 4;

/// A restore keeps the replaced data that is out of reach, and cancels users' earlier backups that are not complete.
pub const KEPT_DATA: u32 = 4;

/// A restore or an attachment of a backup that has failed or was cancelled is withdrawn, so that it cannot continue later.
pub const FINAL_FAILURES: u32 = 5;

/// Deleted VMs and volumes, and the disks that a restore replaces, stay in a trash.
pub const TRASH: u32 = drover_proto::trash::FEATURE_LEVEL;

/// A volume that a backup's restore has created takes the place of its original in later restores.
pub const VOLUME_ORIGINS: u32 = 5;

/// A rename also changes the subjects of the VM's ended operations.
pub const RENAMED_SUBJECTS: u32 = 4;

/// A team restores only those volumes of a snapshot or backup that it owns, or owned when they were saved.
pub const SAVED_VOLUME_OWNERS: u32 = 4;

/// Templates, disk images and networks can be published to teams.
pub const PUBLICATIONS: u32 = 4;

/// The disks of a snapshot can be restored without its memory, and the errors of a restore advise that.
pub const DISK_RESTORES: u32 = 5;

/// Teams need a publication for kernels, initrds and ISO images too. Reaching this level publishes those that they use.
pub const PUBLISHED_IMAGES: u32 = 5;

/// The leader isolates a new NAT network unless the request declines. Below this level a controller that forwards the
/// request could drop `no_isolate`.
pub const ISOLATED_NETWORKS: u32 = 5;

/// No NIC gets an address that a firewall rule names unless it asks for it. Below this level only teams' NICs avoid them.
pub const NAMED_ADDRESSES: u32 = 5;

/// The local volumes of a clone are created on a host that its anti-affinity groups leave free.
pub const CLONES_APART: u32 = 4;

/// VMs have a free-text note.
pub const VM_NOTES: u32 = 4;

/// The conflict table covers every command during every operation, including drains, host removals and cluster shutdowns.
pub const ALL_CONFLICTS: u32 = 4;

/// Administrators choose the witnesses, which by default run beside the controllers. Single runs of an unreachable host end.
pub const WITNESS_CHOICE: u32 = 4;

/// Responses, operations and drains list their side effects.
pub const SIDE_EFFECTS: u32 = 4;

/// A BMC's system belongs to one host, and is compared with that host's hardware identity.
pub const BMC_IDENTITY: u32 = 4;

/// The cluster has notification targets and silences.
pub const NOTIFY_TARGETS: u32 = 4;

/// The state records damaged, missing and protected backups, and each policy's results. Restores precede scheduled work.
pub const BACKUP_HEALTH: u32 = 4;

/// Users choose the gateway host of a NAT network, and a gateway returns to its host after a drain.
pub const GATEWAY_CHOICE: u32 = 4;

/// The state records new addresses that a guest does not use yet. A port forward closes with the request that deletes its VM
/// or detaches its NIC.
pub const ADDRESS_CHANGES: u32 = 4;

/// Titles of operations and audit records show a VM's name, even if a request for its backups has its UUID.
pub const BACKUP_TITLES: u32 = 4;

/// Drains wait for Ceph, and Drover manages a Ceph on its hosts.
pub const CEPH_ON_HOSTS: u32 = 4;

/// A VM whose start waits for Ceph has the reason `pool_stalled`, and may try another host without failing.
pub const POOL_STALLS: u32 = 4;

/// Revocations of certificates and join tokens hold across steps of the cluster's time. See [`crate::State::issue_floor_s`].
pub const ISSUE_FLOOR: u32 = 4;

/// After a cluster restore, a paused run does not resume if any host's report shows that one of its volumes has moved away.
pub const UNHEARD_MOVES: u32 = 4;

/// A new VM without a seed disk gets the addresses that the guest on its boot disk is configured for.
pub const FORMER_NICS: u32 = 5;

/// After a cluster restore, a reported run ends only with proof. No other boot takes a host over in the middle of its report, and
/// each run that is omitted, or whose VM is renamed, is a stray run.
pub const REPORTED_RUNS: u32 = 5;

/// A VM that a restored cluster creates from a host's report regains the snapshots, migrations and backups of its UUID.
/// A restore that drops the hold of the feature level also drops its tokens.
pub const ADOPTED_REFERENCES: u32 = 5;

/// Backups include a disk until the guest has released it, and attaching that disk again withdraws its detach.
pub const PENDING_DETACHES: u32 = 5;

/// Backups contain a VM's firewall rules, and a cluster that does not know the VM restores them.
pub const SAVED_FIREWALLS: u32 = 5;

/// Administrators export the CA and the recovery keys, and the audit log records that.
pub const KEY_EXPORTS: u32 = 5;

/// Content ids and other ids have a counter of their own, so versions may add different events.
pub const ID_COUNTER: u32 = 5;

/// No VM migrates to a host whose installed VMM is older than the previous release.
pub const OLD_VMMS: u32 = 5;

/// A VM with a pending shutdown can migrate, unless it is about to be forced off.
pub const IGNORED_SHUTDOWNS: u32 = 5;

/// After maintenance a VM returns to the first host that it has left, also after a shutdown, unless a user has placed it since.
pub const LATER_DECISIONS: u32 = 5;

/// A migration's plan has the rate of the last migration between its hosts.
pub const LINK_RATES: u32 = 5;

/// A notification target that is saved without a change keeps its position, and so gets no open problem again.
pub const UNCHANGED_TARGETS: u32 = 5;

/// Each of Ceph's health checks is a problem of its own.
pub const CEPH_CHECK_PROBLEMS: u32 = 5;

/// Audit records have the old and new values.
pub const AUDIT_VALUES: u32 = 5;

/// A host that is down records the confirmation that it is off.
pub const CONFIRMED_OFF: u32 = 5;

/// The next start of a stopped VM prefers the host to which it was moved.
pub const NEXT_HOSTS: u32 = 5;

/// Only a user's restart marks a VM as restarting. A guest that obeys a shutdown soon after it was withdrawn boots again.
pub const WITHDRAWN_SHUTDOWNS: u32 = 5;

/// A refused BMC login is recorded before it is a problem. A failed switch-off is repeated when the login works again.
pub const BMC_RETRIES: u32 = 5;

/// The level that a controller needs to apply the command: the highest of its kind, its fields and their values.
pub fn level_of(kind: &Kind) -> u32 {
    let of_values = match kind {
        Kind::RaiseFeatureLevel(raise) => return raise.level,
        Kind::CreateVm(create) if create.spec.iter().any(|spec| spec.cpu_profile == CLUSTER_PROFILE) => {
            CLUSTER_CPUS
        }
        Kind::CreateVolume(create) => of_new_volume(create.volume.as_ref()).map_or(0, |field| field.level),
        Kind::CreateFirewallPolicy(asked) if asked.policy.iter().any(names_connect) => CONNECT_PEERS,
        Kind::SetFirewallPolicy(asked) if asked.policy.iter().any(names_connect) => CONNECT_PEERS,
        _ => 0,
    };
    of_values
        .max(kind.first_level())
        .max(level_of_fields(kind.fields()))
}
