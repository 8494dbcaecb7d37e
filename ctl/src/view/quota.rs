//! Quotas in tables.

use drover_views::{QuotaView, units};

use crate::output::Tabular;

impl Tabular for QuotaView {
    const HEAD: &'static [&'static str] = &["LABEL", "VCPUS", "MEMORY", "STORAGE"];

    fn id(&self) -> &str {
        &self.label
    }

    fn row(&self) -> Vec<String> {
        let size = |mib: u64| units::bytes(mib.saturating_mul(1 << 20));
        vec![
            self.label.clone(),
            usage(self.used_vcpus, self.vcpus, |count| count.to_string()),
            usage(self.used_memory_mib, self.memory_mib, size),
            usage(self.used_storage_mib, self.storage_mib, size),
        ]
    }
}

/// `3 of 8`
fn usage(used: u64, limit: Option<u64>, shown: impl Fn(u64) -> String) -> String {
    match limit {
        Some(limit) => format!("{} of {}", shown(used), shown(limit)),
        None => format!("{} (no limit)", shown(used)),
    }
}
