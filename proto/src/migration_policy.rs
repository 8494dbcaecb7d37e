//! Combines, changes and prints migration policies.

use std::fmt;

use crate::v1::{MigrationOptions, MigrationPolicy, MigrationPolicyChange};

/// The commands that change the limits of a VM whose migration does not converge.
pub fn convergence_advice(vm: &str) -> String {
    format!(
        "change the migration policy with `ctl vm set {vm}` or `ctl cluster set` (--max-downtime, --migration-throttle, \
         --migration-bandwidth), and a host's bandwidth limit with `ctl host set HOST --migration-bandwidth SIZE`"
    )
}

impl MigrationPolicy {
    /// This policy, with its absent fields taken from `inherited`.
    #[must_use]
    pub fn or(self, inherited: Self) -> Self {
        Self {
            max_downtime_ms: self.max_downtime_ms.or(inherited.max_downtime_ms),
            max_throttle_percent: self.max_throttle_percent.or(inherited.max_throttle_percent),
            allow_postcopy: self.allow_postcopy.or(inherited.allow_postcopy),
            bandwidth_mib_s: self.bandwidth_mib_s.or(inherited.bandwidth_mib_s),
        }
    }
}

/// Builds a policy from the options that are not 0 or false.
impl From<MigrationOptions> for MigrationPolicy {
    fn from(options: MigrationOptions) -> Self {
        Self {
            max_downtime_ms: Some(options.max_downtime_ms).filter(|ms| *ms > 0),
            max_throttle_percent: Some(options.max_throttle_percent).filter(|percent| *percent > 0),
            allow_postcopy: options.allow_postcopy.then_some(true),
            bandwidth_mib_s: Some(options.bandwidth_mib_s).filter(|mib_s| *mib_s > 0),
        }
    }
}

/// The fields that are set, such as `max downtime 500 ms, no throttle`, or else `default`.
impl fmt::Display for MigrationPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            self.max_downtime_ms.map(|ms| format!("max downtime {ms} ms")),
            self.max_throttle_percent.map(|percent| match percent {
                0 => "no throttle".to_owned(),
                _ => format!("throttle up to {percent} %"),
            }),
            self.allow_postcopy.map(|is_allowed| match is_allowed {
                true => "post-copy allowed".to_owned(),
                false => "no post-copy".to_owned(),
            }),
            self.bandwidth_mib_s.map(|mib_s| match mib_s {
                0 => "unlimited bandwidth".to_owned(),
                _ => format!("bandwidth {mib_s} MiB/s"),
            }),
        ];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        match parts.is_empty() {
            true => f.write_str("default"),
            false => f.write_str(&parts.join(", ")),
        }
    }
}

impl MigrationPolicyChange {
    /// The policy after this change. An existing policy stays present when all its fields are reset: absence may also
    /// mean that an older agent has dropped it.
    pub fn applied_to(self, before: Option<MigrationPolicy>) -> Option<MigrationPolicy> {
        let now = before.unwrap_or_default();
        let kept = MigrationPolicy {
            max_downtime_ms: now.max_downtime_ms.filter(|_| !self.reset_downtime),
            max_throttle_percent: now.max_throttle_percent.filter(|_| !self.reset_throttle),
            allow_postcopy: now.allow_postcopy.filter(|_| !self.reset_postcopy),
            bandwidth_mib_s: now.bandwidth_mib_s.filter(|_| !self.reset_bandwidth),
        };
        let after = self.set.unwrap_or_default().or(kept);
        if after == now { before } else { Some(after) }
    }
}
