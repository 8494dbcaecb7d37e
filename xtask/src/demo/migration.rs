//! The demo's live migration, and its result.

use std::fmt;

use serde_json::Value;

use super::cluster::Cluster;
use crate::Outcome;
use crate::tool::show;

/// A migration that has completed.
pub struct Migration {
    vm: String,
    from: String,
    to: String,
    blackout_us: u64,
}

impl Migration {
    /// Migrates `vm` to the host that the cluster chooses, and shows the receipt.
    pub fn run(cluster: &Cluster, vm: &str) -> Outcome<Self> {
        show(&mut cluster.ctl(&["migrate", vm]))?;
        let list = cluster.json(&["migration", "list", "--vm", vm])?;
        let newest = list[0]["id"].as_str().ok_or("failed: no migration is listed")?;
        let shown = cluster.json(&["migration", "show", newest])?;
        Self::parse(&shown).ok_or_else(|| format!("failed: the migration did not complete: {shown}"))
    }

    /// `None` unless the VM has moved to another host and there is a receipt.
    fn parse(shown: &Value) -> Option<Self> {
        let text = |key: &str| shown[key].as_str().map(str::to_owned);
        let migration = Self {
            vm: text("vm")?,
            from: text("from")?,
            to: text("to")?,
            blackout_us: shown["receipt"]["blackout_us"]["total"].as_u64()?,
        };
        (shown["phase"] == "done" && migration.from != migration.to).then_some(migration)
    }
}

impl fmt::Display for Migration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            vm,
            from,
            to,
            blackout_us,
        } = self;
        write!(f, "{vm} {from} -> {to}, blackout {} ms", millis(*blackout_us))
    }
}

/// Microseconds as milliseconds to the nearest tenth, as the receipt shows them.
pub fn millis(us: u64) -> String {
    let tenths = us.saturating_add(50) / 100;
    format!("{}.{}", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn microseconds_are_shown_as_milliseconds_rounded() {
        assert_eq!(
            [0, 949, 950, 12_149, 12_150].map(millis),
            ["0.0", "0.9", "1.0", "12.1", "12.2"]
        );
    }

    #[test]
    fn only_a_completed_migration_counts() {
        let done = json!({
            "vm": "vm1", "from": "host1", "to": "host2", "phase": "done", "receipt": {"blackout_us": {"total": 9000}},
        });
        let shown = Migration::parse(&done).expect("a migration").to_string();
        assert_eq!(shown, "vm1 host1 -> host2, blackout 9.0 ms");
        for (key, value) in [
            ("phase", json!("aborted")),
            ("to", json!("host1")),
            ("receipt", Value::Null),
        ] {
            let mut other = done.clone();
            other[key] = value;
            assert!(Migration::parse(&other).is_none(), "{key}");
        }
    }
}
