//! Backups, their stores and their policies in tables.

use drover_views::units::bytes;
use drover_views::{BackupPolicyView, BackupStatusView, BackupStoreView, VmBackupView};

use super::cell::{dash, joined, joined_or};
use crate::output::Tabular;
use crate::units::instant;

fn time(unix_ms: Option<u64>) -> String {
    dash(unix_ms.map(instant).as_deref())
}

impl Tabular for BackupStoreView {
    const HEAD: &'static [&'static str] = &["NAME", "URL", "PROTECTION", "KEY-ID", "CLUSTER-BACKUP"];

    fn id(&self) -> &str {
        &self.name
    }

    fn row(&self) -> Vec<String> {
        let mut protection = Vec::from_iter(self.append_only.then(|| "append-only".to_owned()));
        protection.extend(self.object_lock_days.map(|days| format!("object-lock={days}d")));
        vec![
            self.name.clone(),
            dash(self.url.as_deref()),
            joined(&protection, ","),
            dash(self.key_id.as_deref()),
            time(self.cluster_backup_ms),
        ]
    }
}

impl Tabular for BackupPolicyView {
    const HEAD: &'static [&'static str] = &[
        "NAME",
        "STORE",
        "LABELS",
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
    ];

    fn id(&self) -> &str {
        &self.id
    }

    fn row(&self) -> Vec<String> {
        let sizes = self.disks.iter().map(|disk| disk.size_bytes);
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
        let states = [
            (self.last_good.is_none(), "no-backup"),
            (self.overdue, "overdue"),
            (self.failure.is_some(), "failed"),
            (self.maintenance_failure.is_some(), "maintenance-failed"),
            (self.vm_deleted, "vm-deleted"),
        ];
        let states: Vec<&str> = states
            .iter()
            .filter(|(holds, _)| *holds)
            .map(|(_, word)| *word)
            .collect();
        let last = self.last_good.as_ref();
        vec![
            self.vm.clone(),
            dash(self.store.as_deref()),
            joined_or(&states, ",", "ok"),
            time(last.map(|backup| backup.time_ms)),
            dash(last.map(|backup| backup.id.as_str())),
            joined(&self.policies, ","),
            time(self.verified_ms),
            dash(self.operation.as_deref()),
        ]
    }
}
