//! The fields that the audit log shows of each object.
//!
//! A field is shown only if it is listed here, also inside a nested message. So a new field, which may hold a secret, stays
//! out of the log until it gets an entry. List a secret with `secret`. Leave out status that users do not set.

use drover_proto::v1;

use super::values::{Audited, Field, below, secret, word, word_or};

macro_rules! value {
    ($it:ident $field:ident) => {
        $it.$field
    };
    ($it:ident $field:ident $value:expr) => {
        $value
    };
}

/// An entry is the name of a field, or `name = value`. `..field` lists the fields of a nested message without a prefix.
macro_rules! audited {
    ($($message:ident($it:ident) { $(..$inner:ident,)? $($field:ident $(= $value:expr)?,)* })*) => {
        $(impl Audited for v1::$message {
            fn list(&self, name: &str, all: &mut Vec<Field>) {
                let $it = self;
                $(Audited::list(&$it.$inner, name, all);)?
                $(Audited::list(&value!($it $field $($value)?), &below(name, stringify!($field)), all);)*
            }
        })*
    };
}

audited! {
    // VMs.
    Vm(it) {
        ..spec, wanted_running = it.desired_running, state = word(it.state()), shutting_down = it.shutdown > 0,
        restarting, deleting, nmi, migration, snapshot,
    }
    VmSpec(it) {
        name, vcpus, max_vcpus, memory_mib, memory_target_mib, restart = word_or(it.restart(), "never"),
        priority = word_or(it.priority(), "normal"), autostart, protected, labels, host, placement_rules = it.rules,
        disks, nics, cpu_profile, boot = word_or(it.boot(), "direct"),
        boot_order = it.boot_order().map(word).collect::<Vec<_>>(), boot_once = word(it.boot_once()),
        kernel, initrd, cmdline, cd_drive, cdrom, cdrom_url = secret(&it.cdrom_url), cloud_init,
        balloon = word(it.balloon()), virtio_console, vsock, guest_agent, migration_policy, disk_limits, nic_limits, note,
    }
    VmDisk(it) { volume, read_only, serial, limits, detaching = it.detach_revision > 0, }
    VmNic(it) { network, mac, ip, link_down, addresses, macs, vlans, limits, detaching = it.detach_revision > 0, }
    CloudInit(it) {
        hostname, ssh_keys, user_data = secret(&it.user_data), network_config = secret(&it.network_config),
    }
    PlacementRule(it) { kind = word(it.kind()), name, preferred, }
    IoLimits(it) { operations_per_s, bandwidth_mib_s, burst_s, }
    MigrationPolicy(it) { max_downtime_ms, max_throttle_percent, allow_postcopy, bandwidth_mib_s, }
    Migration(it) { vm, from, to, phase = word(it.phase()), post_copy_wanted, }
    StoredOperation(it) { title, state = word(it.state()), }

    // Hosts.
    Host(it) {
        state = word(it.state()), labels, cordon, drain, bridges, migration_bandwidth_mib_s, bmc,
        quarantined = it.quarantined_ms > 0, fenced = it.fenced_ms > 0,
    }
    Cordon(it) { reason, requested_by, }
    Drain(it) { phase = word(it.phase()), on_stuck = word(it.on_stuck()), deadline_ms, with_data, ignore_ceph, }
    HostBridge(it) { network, interface, }
    Bmc(it) { url, }
    BmcLogin(it) { user, password = secret(&it.password), certificate = secret(&it.certificate), }
    MaintenanceRun(it) { ..options, state = word(it.state()), exec, }
    MaintenanceSchedule(it) { ..options, time, days, time_zone, window_ms, }
    MaintenanceOptions(it) {
        hosts, label, skip, parallel, on_stuck = word(it.on_stuck()), ignore_ceph, rotate, with_drover, timeout_ms,
        settle_ms,
    }

    // Storage and backups.
    Volume(it) {
        name, pool, size_bytes, image, export, read_only, protected, team = it.kept_for, backup_excluded, growth, moving,
    }
    VolumeGrowth(it) { size_bytes, }
    VolumeMove(it) { pool, }
    Snapshot(it) { vm, name, phase = word(it.phase()), pool, disks_only, moving, }
    SnapshotMove(it) { pool, }
    StoredTrashEntry(it) { kind = word(it.kind()), }
    CephPool(it) { name, conf, rbd_pool, keyring, user, namespace, data_pool, }
    CephDaemon(it) { kind = word(it.kind()), host, device, phase = word(it.phase()), lost, abandon_data, }
    StoredBackupStore(it) { ..store, credentials, recovery_key = secret(&it.recovery_key), }
    BackupStore(it) {
        name, url, ca_pem = secret(&it.ca_pem), read_only, append_only, object_lock_days, concurrency, bandwidth_mib_s,
        total_bandwidth_kib_s, cluster_backup_minutes, expire_deleted_days,
    }
    BackupCredentials(it) { user = secret(&it.user), secret = secret(&it.secret), region, }
    StoredBackupPolicy(it) { ..policy, }
    BackupPolicy(it) {
        name, store, labels, times, days, time_zone, keep, freeze = word(it.freeze()), concurrency, bandwidth_mib_s,
        verify_days, audit_days, paused,
    }
    BackupRetention(it) { last, hourly, daily, weekly, monthly, yearly, }

    // Networks.
    Network(it) {
        name, kind = word(it.kind()), vni, port, subnet, gateway, range, excluded, dns, mtu, trunk, vlan, allow_spoofing,
        allow_vlan_tags, allow_dhcp_server, nat, isolate, reachable, floating_address, resolves_names, gateway_host,
        preferred_gateway_host, forwards,
    }
    PortForward(it) { udp, port, vm, vm_port, }
    FirewallPolicy(it) { name, vms, inbound, outbound, revision, }
    FirewallRules(it) { rules, }
    FirewallRule(it) { service, peers, }

    // Access.
    User(it) { name, roles, disabled, sso_subject, password = secret(&it.password_hash), }
    RoleBinding(it) { role = word(it.role()), vms, }
    Token(it) { user, description, roles, expires_ms, session, }
    JoinToken(it) { uses_left, controller, expires_ms, }
    Revocation(it) { owner, issued_until_s, }
    Quota(it) { label, limits, }
    QuotaResources(it) { vcpus, memory_mib, storage_mib, }
    Publication(it) { teams, all_teams, }

    // The cluster.
    Settings(it) {
        lease_ms, drift_margin_ms, heartbeat_ms, start_delay_ms, fence_after_ms, trash_retention_ms, team_images,
        migration_policy,
    }
    Policy(it) { failures_to_tolerate, enforce, balance, }
    WitnessChoice(it) { mode = word(it.mode()), hosts, }
    ClusterShutdown(it) { phase = word(it.phase()), force_after_ms, }
    Authority(it) { certificate = secret(&it.certificate), key = secret(&it.key), }
    AwaitedController(it) { name, addr, }
    StoredNotifyTarget(it) { ..target, credentials, }
    NotifyTarget(it) {
        name, url = secret(&it.url), format = word(it.format()), severity = word(it.severity()), heartbeat_ms,
        smtp_server, smtp_security = word(it.smtp_security()), from, ca_pem = secret(&it.ca_pem),
    }
    NotifyCredentials(it) {
        username = secret(&it.username), password = secret(&it.password), token = secret(&it.token),
    }
    Silence(it) { kind, until_ms, comment, }
}
