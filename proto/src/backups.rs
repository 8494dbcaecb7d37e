//! The rules for backups of VMs on which controllers, agents and `drover-backup` must agree.

use crate::v1::{
    AuditSlice, BackedUpVm, BackupStore, MaintainBackups, StoreAccess, WorkerRequest, backup_job,
    worker_request,
};

/// Maximum length of each list of a `BackupHealth`.
pub const HEALTH_IDS_MAX: usize = 400;
/// Maximum number of ranges in `BackupJobResult.zeroed`.
pub const ZEROED_RANGES_MAX: usize = 64;
/// Maximum number of warnings of a backup.
pub const WARNINGS_MAX: usize = 4;
/// The parts of an [`AuditSlice`] take turns after this many bytes. It is a multiple of every block size.
pub const AUDIT_STRIPE_BYTES: u64 = 16 << 20;

/// The values of `BackupProblem.kind`, the worst first.
pub mod problem {
    /// A backup does not restore, or may not.
    pub const DAMAGED: &str = "damaged";
    /// A backup has disappeared from its store.
    pub const MISSING: &str = "missing";
    /// The store cannot be opened.
    pub const STORE_FAILED: &str = "store-failed";
    /// The last backup of a policy, or the last manual one, has failed.
    pub const FAILED: &str = "failed";
    /// Two runs of a policy have passed without a good backup.
    pub const OVERDUE: &str = "overdue";
    /// No active policy selects the VM, although it has a disk or had scheduled backups, and has not opted out.
    pub const UNSCHEDULED: &str = "unscheduled";
    /// The last backup is weaker than was asked for.
    pub const DEGRADED: &str = "degraded";
    /// The last verification or pruning has failed.
    pub const MAINTENANCE_FAILED: &str = "maintenance-failed";
}

/// A `VmBackup.id` as `BackupHealth` stores it; `None` unless it has eight hexadecimal digits.
pub fn id_number(id: &str) -> Option<u32> {
    let is_valid = id.len() == 8 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    u32::from_str_radix(id, 16).ok().filter(|_| is_valid)
}

/// The inverse of [`id_number`].
pub fn id_text(number: u32) -> String {
    format!("{number:08x}")
}

impl AuditSlice {
    /// Whether the slice contains the byte at `offset` of a disk.
    pub fn contains(self, offset: u64) -> bool {
        let parts = u64::from(self.parts.max(1));
        (offset / AUDIT_STRIPE_BYTES + parts - u64::from(self.first) % parts) % parts < u64::from(self.count)
    }
}

impl StoreAccess {
    /// The lower of the job's own bandwidth limit and its share of the store's, in KiB/s; `None` without a limit.
    pub fn limit_kib_s(&self) -> Option<u64> {
        let share = |store: &BackupStore| {
            store
                .total_bandwidth_kib_s()
                .div_ceil(u64::from(store.concurrency.max(1)))
        };
        let limits = [
            self.bandwidth_mib_s.saturating_mul(1024),
            self.store.as_ref().map_or(0, share),
        ];
        limits.into_iter().filter(|limit| *limit > 0).min()
    }
}

impl BackupStore {
    fn needs_options(&self) -> bool {
        self.read_only() || self.total_bandwidth_kib_s() > 0
    }
}

impl BackedUpVm {
    fn needs_options(&self) -> bool {
        !self.excluded.is_empty()
    }
}

impl MaintainBackups {
    fn needs_options(&self) -> bool {
        self.has_protected
            || self.prune
            || self.delete_damaged
            || !self.protect.is_empty()
            || !self.unprotect.is_empty()
            || !self.expire_through.is_empty()
    }
}

impl backup_job::Work {
    /// Whether only a host with `HostSpec.supports_backup_options` may do this work in `store`.
    pub fn needs_options(&self, store: &BackupStore) -> bool {
        match self {
            Self::Take(take) => store.needs_options() || take.vm.iter().any(BackedUpVm::needs_options),
            Self::Read(read) => store.read_only() || read.allow_damage,
            Self::Maintain(work) => store.needs_options() || work.needs_options(),
        }
    }
}

impl WorkerRequest {
    /// Whether the request has an option that an older worker must not ignore.
    pub fn needs_options(&self) -> bool {
        use worker_request::Work;
        let of_work = match &self.work {
            Some(Work::Backup(backup)) => backup.vm.iter().any(BackedUpVm::needs_options),
            Some(Work::Restore(restore)) => restore.allow_damage || restore.start_offset > 0,
            Some(Work::Maintain(maintain)) => maintain.work.iter().any(MaintainBackups::needs_options),
            _ => false,
        };
        let store = self.store.as_ref().and_then(|access| access.store.as_ref());
        of_work || store.is_some_and(BackupStore::needs_options)
    }
}
