//! Stable error codes for scripts to match on. A code is never renamed; its message may change.
//!
//! Every API error is an [`ApiError`]: a code, a message, and the field that caused it. A `tonic::Status` carries code
//! and field as the metadata `drover-code` and `drover-field`; protobuf messages carry errors as `Reason`.

use std::fmt;

use drover_text::short_line;
use tonic::codegen::http::StatusCode;
use tonic::metadata::MetadataValue;
use tonic::{Code as Grpc, Status};

use crate::v1::MessageDetails;

/// Metadata key for the stable code of an [`ApiError`].
pub const CODE_KEY: &str = "drover-code";
/// Metadata key for the name of the field that caused the error.
pub const FIELD_KEY: &str = "drover-field";
/// Metadata key for the seconds after which a retry can succeed.
const RETRY_AFTER_KEY: &str = "drover-retry-after";
/// Maximum size of a message that a client gets. gRPC sends it in a header, where percent-encoding may triple it, and clients
/// reject more than 16 KiB of headers.
pub const MESSAGE_BYTES_MAX: usize = 5_000;
/// Maximum size of the name of an error's field, which may be a key that the client has made up.
const FIELD_BYTES_MAX: usize = 256;

/// The message of an error or an event as clients get it: one bounded line, whatever it quotes.
pub fn shown_message(message: &str) -> String {
    short_line(message, MESSAGE_BYTES_MAX)
}

/// Like [`shown_message`], for the name of an error's field.
pub fn shown_field(field: &str) -> String {
    short_line(field, FIELD_BYTES_MAX)
}

macro_rules! codes {
    ($($(#[$doc:meta])* $variant:ident = $text:literal, $grpc:ident;)*) => {
        /// A stable error code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum Code { $($(#[$doc])* $variant,)* }

        impl Code {
            /// Every code, for documentation and tests.
            pub const ALL: &'static [Code] = &[$(Code::$variant,)*];

            /// The code's string on the wire.
            pub fn as_str(self) -> &'static str {
                match self { $(Code::$variant => $text,)* }
            }

            /// The gRPC status code for errors with this code.
            pub fn grpc(self) -> Grpc {
                match self { $(Code::$variant => Grpc::$grpc,)* }
            }
        }
    };
}

codes! {
    /// A field is missing, too long or malformed.
    InvalidArgument = "invalid_argument", InvalidArgument;
    /// No such VM.
    VmNotFound = "vm_not_found", NotFound;
    /// No such host.
    HostNotFound = "host_not_found", NotFound;
    /// No such image on any host that could run the VM.
    ImageNotFound = "image_not_found", NotFound;
    /// No such backup store, backup policy or backup.
    BackupNotFound = "backup_not_found", NotFound;
    /// A backup store or backup policy with this name exists.
    BackupNameTaken = "backup_name_taken", AlreadyExists;
    /// A policy or an operation uses the backup store.
    StoreInUse = "store_in_use", FailedPrecondition;
    /// The backup store does not answer, or is overloaded. A later attempt may succeed.
    StoreUnreachable = "store_unreachable", FailedPrecondition;
    /// The backup store refuses the credentials or the request, or does not exist.
    StoreRefused = "store_refused", FailedPrecondition;
    /// The backup store has no space left.
    StoreFull = "store_full", FailedPrecondition;
    /// The recovery key does not match the backup store.
    WrongRecoveryKey = "wrong_recovery_key", FailedPrecondition;
    /// Another program has locked the VM's repository. A later attempt may succeed.
    RepositoryLocked = "repository_locked", FailedPrecondition;
    /// Data in the backup store is missing, or does not match its hash.
    BackupDamaged = "backup_damaged", FailedPrecondition;
    /// The backup or restore was pre-empted by other work, or has lost its VM or a process. A later attempt may succeed.
    BackupInterrupted = "backup_interrupted", FailedPrecondition;
    /// The machine lacks `drover-backup` or `restic`, or its agent or the VM's VMM is too old for backups.
    BackupUnsupported = "backup_unsupported", FailedPrecondition;
    /// The backup store's server cannot honour a setting, such as Object Lock.
    StoreUnsuitable = "store_unsuitable", FailedPrecondition;
    /// The backup is protected from deletion.
    BackupProtected = "backup_protected", FailedPrecondition;
    /// A warning: the backup restores, but lacks a freeze, an audit or an image.
    BackupDegraded = "backup_degraded", FailedPrecondition;
    /// A warning: the VM's scheduled backups are overdue or have ended.
    BackupStale = "backup_stale", FailedPrecondition;
    /// A note of an operation: a part of a restored disk was unreadable, and contains zeros.
    RangeZeroed = "range_zeroed", FailedPrecondition;
    /// No such volume.
    VolumeNotFound = "volume_not_found", NotFound;
    /// The host does not have the pool, or no host has it.
    PoolNotFound = "pool_not_found", NotFound;
    /// A pool with this name exists.
    PoolExists = "pool_exists", AlreadyExists;
    /// The pool contains volumes.
    PoolInUse = "pool_in_use", FailedPrecondition;
    /// Ceph needs the host or the disk: without it, writes could stop or data could be lost.
    CephUnsafe = "ceph_unsafe", FailedPrecondition;
    /// Ceph does not answer, or is not ready yet. A later attempt may succeed.
    CephUnavailable = "ceph_unavailable", FailedPrecondition;
    /// Ceph does not allow the command for this key.
    CephDenied = "ceph_denied", FailedPrecondition;
    /// The request is about another Ceph, or the daemon's phase does not allow it.
    CephConflict = "ceph_conflict", FailedPrecondition;
    /// The host has no such disk in the Ceph that Drover has set up.
    CephDiskNotFound = "ceph_disk_not_found", NotFound;
    /// No such network.
    NetworkNotFound = "network_not_found", NotFound;
    /// No such firewall policy.
    FirewallPolicyNotFound = "firewall_policy_not_found", NotFound;
    /// A firewall policy with this name exists.
    FirewallPolicyExists = "firewall_policy_exists", AlreadyExists;
    /// A VM would get a firewall policy on a host that cannot enforce it.
    FirewallUnsupported = "firewall_unsupported", FailedPrecondition;
    /// The VM has no such NIC.
    NicNotFound = "nic_not_found", NotFound;
    /// No such controller.
    ControllerNotFound = "controller_not_found", NotFound;
    /// Without this controller, no majority of the controllers would be reachable.
    ControllerNeeded = "controller_needed", FailedPrecondition;
    /// The cluster was restored from a backup, and some hosts have not reported their VMs yet.
    Recovering = "recovering", FailedPrecondition;
    /// The cluster has VMs. A backup can be restored only into a new cluster.
    ClusterInUse = "cluster_in_use", FailedPrecondition;
    /// No such migration.
    MigrationNotFound = "migration_not_found", NotFound;
    /// No such maintenance run, or none is unfinished.
    MaintenanceNotFound = "maintenance_not_found", NotFound;
    /// A maintenance run is unfinished, or needs the host.
    Maintenance = "maintenance", FailedPrecondition;
    /// The client of a maintenance run is still there. Another client can take the run over 10 seconds after it has gone.
    ClientActive = "client_active", FailedPrecondition;
    /// The maintenance run needs a client for its command, and has none.
    ClientLost = "client_lost", Aborted;
    /// A maintenance run has met a host that somebody else has cordoned.
    Cordoned = "cordoned", FailedPrecondition;
    /// The command that a maintenance run's client has run for a host has failed.
    Exec = "exec", Aborted;
    /// A host cannot download or install its updates, or cannot reboot.
    UpdateFailed = "update_failed", Aborted;
    /// After its maintenance, a host lacks something that it had, or cannot run its VMs.
    HostDegraded = "host_degraded", Aborted;
    /// The controllers must get Drover's new packages before the other hosts.
    UpgradeOrder = "upgrade_order", FailedPrecondition;
    /// No such operation.
    OperationNotFound = "operation_not_found", NotFound;
    /// The operation has ended.
    OperationEnded = "operation_ended", FailedPrecondition;
    /// Another operation needs the same object or host, or the operation can no longer be cancelled.
    OperationConflict = "operation_conflict", FailedPrecondition;
    /// A VM with this name already exists.
    VmExists = "vm_exists", AlreadyExists;
    /// A volume with this name already exists.
    VolumeExists = "volume_exists", AlreadyExists;
    /// A VM or a snapshot needs the volume. It cannot be deleted, and can be shared only if all VMs use it read-only.
    VolumeInUse = "volume_in_use", FailedPrecondition;
    /// A network with this name or VXLAN number already exists.
    NetworkExists = "network_exists", AlreadyExists;
    /// The network cannot be deleted because a VM or a snapshot has a NIC in it.
    NetworkInUse = "network_in_use", FailedPrecondition;
    /// Another NIC has the MAC or IP address, or no address is free.
    AddressInUse = "address_in_use", FailedPrecondition;
    /// The image is not a bootable kernel.
    ImageInvalid = "image_invalid", FailedPrecondition;
    /// No host is suitable for the VM, or the requested host is not. The message gives the reason for each host.
    NoHostFits = "no_host_fits", FailedPrecondition;
    /// The operation is not allowed in the VM's current state.
    VmState = "vm_state", FailedPrecondition;
    /// The migration's target is the VM's current host.
    SameHost = "same_host", FailedPrecondition;
    /// A migration of the VM is in progress.
    MigrationActive = "migration_active", FailedPrecondition;
    /// The migration has ended, or is committed and cannot be undone.
    MigrationEnded = "migration_ended", FailedPrecondition;
    /// The epoch differs from the epoch in the replicated state.
    StaleEpoch = "stale_epoch", FailedPrecondition;
    /// Another machine, or another agent on the same machine, is registered under this host name.
    HostNameTaken = "host_name_taken", AlreadyExists;
    /// The host is declared down.
    HostDown = "host_down", FailedPrecondition;
    /// The leader does not hear the host, but witnesses do, so its guests may still run.
    HeardByWitnesses = "heard_by_witnesses", FailedPrecondition;
    /// The leader does not hear the host, and too few witnesses answer to prove that its guests have stopped.
    WitnessesMissing = "witnesses_missing", FailedPrecondition;
    /// The host is up, but the operation requires a host that is declared down.
    HostUp = "host_up", FailedPrecondition;
    /// The VM is not restarted automatically: hosts were lost soon after it started, or a restored cluster cannot
    /// determine whether it should run.
    Held = "held", FailedPrecondition;
    /// The request id was used for another request.
    RequestIdReused = "request_id_reused", InvalidArgument;
    /// The request cannot be tried out as a dry run. Nothing was changed.
    NoDryRun = "no_dry_run", InvalidArgument;
    /// The leader is unknown or unreachable; retry.
    NoLeader = "no_leader", Unavailable;
    /// The controller has too many requests, and has not executed this one; retry.
    Overloaded = "overloaded", Unavailable;
    /// The agent or the VMM did not answer.
    HostUnreachable = "host_unreachable", Unavailable;
    /// The host's BMC does not respond, or its response shows that it cannot power the host off.
    BmcFailed = "bmc_failed", FailedPrecondition;
    /// The caller's certificate belongs to another cluster, or the caller's role does not allow the operation.
    Denied = "denied", PermissionDenied;
    /// The token or password is missing or invalid.
    Unauthenticated = "unauthenticated", Unauthenticated;
    /// Too many login attempts; retry later.
    TooManyAttempts = "too_many_attempts", ResourceExhausted;
    /// The object has changed since the caller read it; read it again.
    Changed = "changed", Aborted;
    /// No such user.
    UserNotFound = "user_not_found", NotFound;
    /// A user with this name already exists.
    UserExists = "user_exists", AlreadyExists;
    /// The token does not exist or has expired.
    TokenNotFound = "token_not_found", NotFound;
    /// The object is not published, or not to this team.
    PublicationNotFound = "publication_not_found", NotFound;
    /// No notification target has this name.
    NotifyTargetNotFound = "notify_target_not_found", NotFound;
    /// A notification target with this name exists.
    NotifyTargetExists = "notify_target_exists", AlreadyExists;
    /// The notification target cannot be reached, or has refused the test message.
    NotifyFailed = "notify_failed", FailedPrecondition;
    /// The subject has no such silence, or it has expired.
    SilenceNotFound = "silence_not_found", NotFound;
    /// The trash has no entry with this name or ID.
    TrashEntryNotFound = "trash_entry_not_found", NotFound;
    /// The label has no quota.
    QuotaNotFound = "quota_not_found", NotFound;
    /// The request needs more vCPUs, memory or storage than the team's quota has left.
    QuotaExceeded = "quota_exceeded", FailedPrecondition;
    /// An unexpected internal error; see the log for details.
    Internal = "internal", Internal;

    // Reasons of failed VMs and aborted migrations.
    /// A user cancelled the operation.
    Cancelled = "cancelled", Cancelled;
    /// The VMM process exited unexpectedly.
    VmmDied = "vmm_died", Aborted;
    /// The VMM could not be started.
    VmmStartFailed = "vmm_start_failed", Aborted;
    /// The guest triple-faulted.
    GuestTripleFault = "guest_triple_fault", Aborted;
    /// The guest rebooted. The cluster starts the VM again.
    GuestReset = "guest_reset", Aborted;
    /// The kernel of a highly available VM's guest has panicked.
    GuestPanicked = "guest_panicked", Aborted;
    /// The watchdog of a highly available VM's guest has expired.
    GuestHung = "guest_hung", Aborted;
    /// Root has ended the VM on its host, without a shutdown of the guest.
    ForcedOff = "forced_off", Aborted;
    /// The VM is being restarted, and waits for its guest to shut down.
    Restarting = "restarting", Aborted;
    /// KVM could not emulate an instruction.
    GuestEmulationFailure = "guest_emulation_failure", Aborted;
    /// KVM failed in another way while entering or leaving the guest.
    GuestKvmFailure = "guest_kvm_failure", Aborted;
    /// The kernel image could not be loaded.
    KernelInvalid = "kernel_invalid", Aborted;
    /// The VM is configured to boot from its disk, but the disk has nothing bootable.
    BootNotFound = "boot_not_found", Aborted;
    /// The disk or CD of a VM in boot mode AUTO needs UEFI. The cluster records that and starts the VM again.
    UefiNeeded = "uefi_needed", Aborted;
    /// Like `uefi_needed`, but the disk or CD needs a BIOS.
    BiosNeeded = "bios_needed", Aborted;
    /// Like `uefi_needed`, but the disk or CD boots with either firmware.
    FirmwareNeeded = "firmware_needed", Aborted;
    /// The host lacks the VM's firmware, or its files cannot be used.
    FirmwareUnusable = "firmware_unusable", FailedPrecondition;
    /// KVM lacks a capability that the VM requires.
    KvmUnusable = "kvm_unusable", Aborted;
    /// The connection between the two VMMs broke or stalled.
    LinkLost = "link_lost", Aborted;
    /// The operation made no progress within its timeout.
    Stalled = "stalled", Aborted;
    /// The target was not ready to receive the VM in time.
    TargetNotReady = "target_not_ready", Aborted;
    /// The target rejected the state or could not restore it.
    TargetFailed = "target_failed", Aborted;
    /// The switchover was not committed in time.
    SwitchoverTimeout = "switchover_timeout", Aborted;
    /// The guest writes memory faster than the network can transfer it, so the migration cannot meet its options.
    NoConvergence = "no_convergence", Aborted;
    /// The deadline passed.
    DeadlineExceeded = "deadline_exceeded", DeadlineExceeded;
    /// The peers have no protocol version in common.
    ProtocolVersion = "protocol_version", Aborted;
    /// A frame was truncated, was corrupt, or declared a wrong length.
    BadFrame = "bad_frame", Aborted;
    /// The digest or the page counts differ between source and target.
    DigestMismatch = "digest_mismatch", Aborted;
    /// Saved state could not be decoded or restored.
    BadState = "bad_state", Aborted;
    /// The host has no memory left for a guest page.
    MemoryExhausted = "memory_exhausted", Aborted;
    /// The VM was stopped or deleted during the operation.
    VmStopped = "vm_stopped", Aborted;
    /// The target's host was declared down.
    TargetDown = "target_down", Aborted;
    /// The source VM failed during the migration.
    SourceFailed = "source_failed", Aborted;
    /// The source ended during post-copy, or stayed unreachable, so the VM's remaining pages are lost.
    PostCopyLost = "postcopy_lost", Aborted;
    /// The migration needs post-copy and allows it, but one of the hosts does not support it.
    PostCopyUnavailable = "postcopy_unavailable", Aborted;
    /// A disk of the VM cannot be opened or has the wrong size.
    DiskUnusable = "disk_unusable", Aborted;
    /// Another VMM, possibly on a lost host, still holds the lock of a disk.
    DiskLocked = "disk_locked", Aborted;
    /// The host does not offer a network, or its agent cannot create the network interfaces for a NIC.
    NetworkUnavailable = "network_unavailable", Aborted;
    /// The host no longer reaches a pool.
    PoolLost = "pool_lost", Aborted;
    /// Ceph does not answer. Starts and jobs wait, and continue by themselves.
    PoolStalled = "pool_stalled", Aborted;
    /// The host has lost the uplink of a guest network.
    NetworkLost = "network_lost", Aborted;
    /// A TAP device of the VM is missing, cannot be opened, or is open in another process.
    NicUnusable = "nic_unusable", Aborted;
    /// The migration was started with options that do not allow post-copy.
    PostCopyNotAllowed = "postcopy_not_allowed", FailedPrecondition;
    /// The slot, or the device in it, is in use or is being detached.
    DeviceBusy = "device_busy", FailedPrecondition;
    /// The VM was created without the device that the operation requires.
    DeviceMissing = "device_missing", FailedPrecondition;
    /// The guest has no driver for the device, or has not loaded it yet.
    NoDriver = "no_driver", FailedPrecondition;
    /// No program in the guest listens or responds on the port.
    PortClosed = "port_closed", FailedPrecondition;
    /// The guest reset the connection.
    ConnectionReset = "connection_reset", Aborted;
    /// The connection ended because the VM migrated; reconnect.
    VmMoved = "vm_moved", Aborted;
    /// No such snapshot.
    SnapshotNotFound = "snapshot_not_found", NotFound;
    /// The VM already has a snapshot with this name.
    SnapshotExists = "snapshot_exists", AlreadyExists;
    /// The snapshot is still being taken, has failed, or is being deleted.
    SnapshotNotReady = "snapshot_not_ready", FailedPrecondition;
    /// The snapshot cannot be deleted yet because a VM is waiting to be restored from it.
    SnapshotInUse = "snapshot_in_use", FailedPrecondition;
    /// The VM is being restored from a snapshot or a backup.
    RestoreActive = "restore_active", FailedPrecondition;
    /// A note of an operation: the restore changes a setting or a device of the VM.
    SettingChanged = "setting_changed", FailedPrecondition;
    /// A note of an operation: a setting has its current value, not the one in the snapshot or backup.
    SettingKept = "setting_kept", FailedPrecondition;
    /// A note of an operation: the restored or cloned VM lacks a setting of the original.
    SettingOmitted = "setting_omitted", FailedPrecondition;
    /// A read-only volume of the VM, which snapshots do not include, was modified after the snapshot was taken.
    VolumeChanged = "volume_changed", FailedPrecondition;
    /// The import of the volume's image is still in progress or has failed.
    VolumeNotReady = "volume_not_ready", FailedPrecondition;
    /// The volume is being moved to another pool.
    VolumeMoving = "volume_moving", FailedPrecondition;
    /// The VM or volume is protected from deletion and from restores.
    Protected = "protected", FailedPrecondition;
    /// The image cannot be read or used as disk content, or a different image already has its name.
    ImageUnusable = "image_unusable", FailedPrecondition;
    /// A snapshot of the VM is in progress.
    SnapshotActive = "snapshot_active", FailedPrecondition;
    /// The host cannot take snapshots: its kernel lacks the features for saving memory while the guest runs.
    SnapshotUnavailable = "snapshot_unavailable", FailedPrecondition;
    /// The snapshot could not be written: no space left, an I/O error, or an invalid file.
    SnapshotFailed = "snapshot_failed", Aborted;
    /// The snapshot to restore is truncated, was modified, or was never completed.
    SnapshotDamaged = "snapshot_damaged", Aborted;
    /// The cluster is shut down: no VM starts or migrates until the hosts have rebooted, or `ctl cluster start` is run.
    ClusterShutdown = "cluster_shutdown", FailedPrecondition;
    /// The VM waits for VMs of a higher priority, after a power cut or a cluster shutdown.
    StartOrder = "start_order", FailedPrecondition;
    /// The start of the VM did not complete in time, and was cancelled.
    StartTimeout = "start_timeout", Aborted;
    /// Writes to the agent's data folder take several seconds.
    DataFolderSlow = "data_folder_slow", FailedPrecondition;
    /// Writes to the agent's data folder fail or hang.
    DataFolderUnusable = "data_folder_unusable", FailedPrecondition;
    /// The VMM process exists, but does not answer its agent.
    VmmUnresponsive = "vmm_unresponsive", Aborted;
}

impl Code {
    /// Parses a code's wire string; `None` if the code is unknown.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == text)
    }

    /// The HTTP status for errors with this code.
    pub fn http(self) -> StatusCode {
        if self == Self::Changed {
            return StatusCode::PRECONDITION_FAILED;
        }
        match self.grpc() {
            Grpc::InvalidArgument | Grpc::OutOfRange => StatusCode::BAD_REQUEST,
            Grpc::Unauthenticated => StatusCode::UNAUTHORIZED,
            Grpc::PermissionDenied => StatusCode::FORBIDDEN,
            Grpc::NotFound => StatusCode::NOT_FOUND,
            Grpc::AlreadyExists | Grpc::FailedPrecondition | Grpc::Aborted | Grpc::Cancelled => {
                StatusCode::CONFLICT
            }
            Grpc::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Grpc::Unavailable | Grpc::DeadlineExceeded => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An API error, for users and scripts to read.
#[derive(Clone, Debug)]
pub struct ApiError {
    /// The stable code.
    pub code: Code,
    /// One sentence that states the problem, the offending value and the remedy.
    pub message: String,
    /// The request field that caused the error; empty if there is none.
    pub field: String,
    /// Seconds after which a retry can succeed; 0 if that is unknown.
    pub retry_after_s: u16,
    /// The typed arguments of `message`, from [`ApiError::typed`]; `None` if it has none. A `Status` does not carry them.
    pub details: Option<Box<MessageDetails>>,
}

/// Ignores `details`, which clients do not receive, so that an error is equal on both sides.
impl PartialEq for ApiError {
    fn eq(&self, other: &Self) -> bool {
        (self.code, &self.message, &self.field, self.retry_after_s)
            == (other.code, &other.message, &other.field, other.retry_after_s)
    }
}

impl Eq for ApiError {}

impl ApiError {
    /// Creates an error without a field.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            field: String::new(),
            retry_after_s: 0,
            details: None,
        }
    }

    /// Sets the field that caused the error.
    #[must_use]
    pub fn field(mut self, field: impl Into<String>) -> Self {
        self.field = field.into();
        self
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}]", self.message, self.code)
    }
}

impl std::error::Error for ApiError {}

impl From<ApiError> for Status {
    fn from(fault: ApiError) -> Self {
        let mut status = Status::new(fault.code.grpc(), shown_message(&fault.message));
        status
            .metadata_mut()
            .insert(CODE_KEY, MetadataValue::from_static(fault.code.as_str()));
        if let Ok(field) = MetadataValue::try_from(shown_field(&fault.field).as_str())
            && !fault.field.is_empty()
        {
            status.metadata_mut().insert(FIELD_KEY, field);
        }
        if fault.retry_after_s > 0 {
            status
                .metadata_mut()
                .insert(RETRY_AFTER_KEY, fault.retry_after_s.into());
        }
        status
    }
}

/// Converts a status back into an error. A status without a stable code (a transport error) becomes `no_leader` if its
/// gRPC code is `Unavailable`, and `internal` otherwise.
impl From<&Status> for ApiError {
    fn from(status: &Status) -> Self {
        let text = |key| {
            status
                .metadata()
                .get(key)
                .and_then(|v| v.to_str().ok())
                .unwrap_or_default()
        };
        let code = Code::parse(text(CODE_KEY)).unwrap_or(match status.code() {
            Grpc::Unavailable | Grpc::DeadlineExceeded => Code::NoLeader,
            Grpc::PermissionDenied | Grpc::Unauthenticated => Code::Denied,
            Grpc::InvalidArgument => Code::InvalidArgument,
            _ => Code::Internal,
        });
        Self {
            code,
            message: status.message().to_owned(),
            field: text(FIELD_KEY).to_owned(),
            retry_after_s: text(RETRY_AFTER_KEY).parse().unwrap_or(0),
            details: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_error_round_trips_through_status() {
        let fault = ApiError::new(Code::VmNotFound, "no VM is named \"vm9\"").field("name");
        let status = Status::from(fault.clone());
        assert_eq!(status.code(), Grpc::NotFound);
        assert_eq!(ApiError::from(&status), fault);
    }

    #[test]
    fn a_status_is_one_bounded_line() {
        let key = "k".repeat(250_000);
        let fault = ApiError::new(Code::InvalidArgument, format!("unknown key a\n{key}; remove it"));
        let ApiError { message, field, .. } = ApiError::from(&Status::from(fault.field(key)));
        assert!(message.starts_with("unknown key a\\nk") && message.ends_with("k; remove it"));
        assert!(message.len() <= MESSAGE_BYTES_MAX);
        assert!(field.starts_with('k') && field.len() <= FIELD_BYTES_MAX);
    }

    #[test]
    fn codes_are_distinct_and_parse_back() {
        let mut seen = std::collections::BTreeSet::new();
        for &code in Code::ALL {
            assert!(seen.insert(code.as_str()), "{code} stands twice");
            assert_eq!(Code::parse(code.as_str()), Some(code));
        }
    }
}
