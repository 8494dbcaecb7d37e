//! Backups, their stores and their policies in tables.

use drover_proto::backups::problem;
use drover_views::units::bytes;
use drover_views::{BackupPolicyView, BackupStatusView, BackupStoreView, VmBackupView};

use super::cell::{dash, joined, joined_or};
use crate::output::Tabular;
use crate::units::instant;

fn time(unix_ms: Option<u64>) -> String {
    dash(unix_ms.map(instant).as_deref())
}

/// The words whose condition holds.
fn words(all: &[(bool, &'static str)]) -> Vec<&'static str> {
    all.iter()
        .filter_map(|&(holds, word)| holds.then_some(word))
        .collect()
}

/// Each kind of the status's problems once.
pub fn problem_kinds(status: &BackupStatusView) -> Vec<&str> {
    let mut kinds: Vec<&str> = status.problems.iter().map(|found| found.kind.as_str()).collect();
    kinds.dedup();
    kinds
}

impl Tabular for BackupStoreView {
    const HEAD: &'static [&'static str] = &[
        "NAME",
        "URL",
        "PROTECTION",
        "KEY-ID",
        "CLUSTER-BACKUP",
        "USED",
        "STATE",
    ];

    fn id(&self) -> &str {
        &self.name
    }

    fn row(&self) -> Vec<String> {
        let mut protection = Vec::from_iter(self.append_only.then(|| "append-only".to_owned()));
        protection.extend(self.object_lock_days.map(|days| format!("object-lock={days}d")));
        let states = words(&[
            (self.failure.is_some(), "failed"),
            (self.cluster_backup_failure.is_some(), "cluster-backup-failed"),
            (self.read_only, "read-only"),
        ]);
        vec![
            self.name.clone(),
            dash(self.url.as_deref()),
            joined(&protection, ","),
            dash(self.key_id.as_deref()),
            time(self.cluster_backup_ms),
            dash(self.usage.map(|usage| bytes(usage.stored_bytes)).as_deref()),
            // A team sees neither the URL nor the failures.
            joined_or(&states, ",", if self.url.is_some() { "ok" } else { "-" }),
        ]
    }
}

impl Tabular for BackupPolicyView {
    const HEAD: &'static [&'static str] = &[
        "NAME",
        "STORE",
        "LABELS",
        "VMS",
        "AT",
        "DAYS",
        "TIME-ZONE",
        "KEEP",
        "NEXT",
    ];

    fn id(&self) -> &str {
        &self.name
    }

    fn row(&self) -> Vec<String> {
        let counts = [
            ("last", self.keep.last),
            ("hourly", self.keep.hourly),
            ("daily", self.keep.daily),
            ("weekly", self.keep.weekly),
            ("monthly", self.keep.monthly),
            ("yearly", self.keep.yearly),
        ];
        let counts = counts.into_iter().filter(|(_, count)| *count > 0);
        let keep: Vec<_> = counts
            .map(|(period, count)| format!("{period}={count}"))
            .collect();
        vec![
            self.name.clone(),
            self.store.clone(),
            joined_or(&self.labels, ",", "all"),
            self.vm_count
                .map_or_else(|| "-".to_owned(), |count| count.to_string()),
            joined(&self.times, ","),
            joined_or(&self.days, ",", "all"),
            self.time_zone.clone(),
            joined_or(&keep, ",", "all"),
            match self.paused {
                true => "paused".to_owned(),
                false => time(self.next_run_ms),
            },
        ]
    }
}

impl Tabular for VmBackupView {
    const HEAD: &'static [&'static str] = &[
        "VM",
        "ID",
        "TIME",
        "STORE",
        "POLICY",
        "CONSISTENCY",
        "SIZE",
        "ADDED",
        "UUID",
        "NOTES",
    ];

    fn id(&self) -> &str {
        &self.id
    }

    fn row(&self) -> Vec<String> {
        let sizes = self.disks.iter().map(|disk| disk.size_bytes);
        let notes = words(&[
            (self.damage.is_some(), problem::DAMAGED),
            (self.protected, "protected"),
            (!self.warnings.is_empty(), problem::DEGRADED),
            (!self.excluded.is_empty(), "partial"),
        ]);
        vec![
            self.vm.clone(),
            self.id.clone(),
            instant(self.time_ms),
            self.store.clone(),
            dash(self.policy.as_deref()),
            self.consistency.to_string(),
            bytes(sizes.fold(0, u64::saturating_add)),
            bytes(self.bytes_stored),
            self.uuid.clone(),
            joined(&notes, ","),
        ]
    }
}

impl Tabular for BackupStatusView {
    const HEAD: &'static [&'static str] = &[
        "VM",
        "STORE",
        "STATE",
        "LAST-GOOD",
        "ID",
        "POLICIES",
        "VERIFIED",
        "OPERATION",
    ];

    fn id(&self) -> &str {
        &self.vm
    }

    fn row(&self) -> Vec<String> {
        let mut states = Vec::from_iter(self.last_good.is_none().then_some("no-backup"));
        states.extend(problem_kinds(self));
        states.extend(self.vm_deleted.then_some("vm-deleted"));
        // Nothing renews a backup without a policy, however old it is.
        let healthy = if self.policies.is_empty() { "manual" } else { "ok" };
        let last = self.last_good.as_ref();
        vec![
            self.vm.clone(),
            dash(self.store.as_deref()),
            joined_or(&states, ",", healthy),
            time(last.map(|backup| backup.time_ms)),
            dash(last.map(|backup| backup.id.as_str())),
            joined(&self.policies, ","),
            time(self.verified_ms),
            dash(self.operation.as_deref()),
        ]
    }
}
