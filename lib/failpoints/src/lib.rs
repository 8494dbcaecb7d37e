//! Pause points and seeded bugs, for tests that break things at an exact step.
//!
//! They exist only in builds with the feature `chaos`; otherwise these functions compile to nothing.
//!
//! A process waits at the point `name` while the file `$DROVER_POINTS_DIR/<name>` exists, after it has written its
//! process id to `<name>.reached`. A test creates the file, awaits `.reached`, breaks something, and deletes the file.
//!
//! `DROVER_LIMIT_<NAME>=<number>` limits a resource ([`resource_limit`]).
//!
//! `DROVER_SEEDED_BUG=<name>` enables one seeded bug; `cargo xtask test seeded-bugs` expects each to be caught.

/// All seeded bugs.
pub const SEEDED_BUGS: [&str; 54] = [
    "no-final-dirty-pass",
    "resume-before-commit",
    "resume-on-lost-reply",
    "no-epoch-check",
    "mirror-misses-writes",
    "vote-not-synced",
    "no-blocklist",
    "changed-block-lost",
    "stale-tracking-accepted",
    "no-grace-after-mass-loss",
    "delays-by-wall-clock",
    "restore-revives-vms",
    "older-lease-terms-win",
    "keeper-revives-lease",
    "lease-from-answer",
    "one-silent-witness",
    "no-query-round-trip",
    "own-grants-ignored",
    "old-terms-dropped",
    "witness-restart-is-silence",
    "proposals-wait-forever",
    "purge-before-snapshot",
    "no-lineage-check",
    "no-takeover-check",
    "off-while-stopping",
    "first-off-counts",
    "move-survives-start",
    "move-keeps-original",
    "moved-volume-resumes",
    "removal-ignores-data",
    "slow-syncs-depose-leader",
    "stale-leader-stays-ready",
    "broken-host-attracts-vms",
    "low-priority-takes-room",
    "hung-vmm-ignored",
    "shorter-lease-at-once",
    "witnesses-on-first-hosts",
    "reboot-needs-testimony",
    "ended-runs-ignored",
    "useless-witnesses-stay",
    "no-query-relay",
    "unnamed-run-extended",
    "grant-before-apply",
    "bmc-identity-ignored",
    "ceph-permit-shared",
    "ceph-single-yes",
    "ceph-stays-safe",
    "ceph-flag-forgotten",
    "ceph-permit-kept",
    "maintenance-ignores-others",
    "maintenance-exceeds-parallel",
    "failed-vms-unlisted",
    "successions-forgotten",
    "freezes-never-end",
];

/// Whether the seeded bug `name` is enabled. Always `false` without the feature `chaos`.
#[cfg(not(feature = "chaos"))]
#[inline(always)]
pub const fn seeded_bug(_name: &str) -> bool {
    false
}

/// Waits while a test holds the point `name`. Does nothing without the feature `chaos`.
#[cfg(not(feature = "chaos"))]
#[inline(always)]
pub fn pause_point(_name: &str) {}

/// The limit of the resource `name` that a test has set. Always `None` without the feature `chaos`.
#[cfg(not(feature = "chaos"))]
#[inline(always)]
pub const fn resource_limit(_name: &str) -> Option<u64> {
    None
}

#[cfg(feature = "chaos")]
pub use chaos::{pause_point, resource_limit, seeded_bug};

#[cfg(feature = "chaos")]
mod chaos {
    use std::path::PathBuf;
    use std::sync::OnceLock;
    use std::time::Duration;

    /// Whether the seeded bug `name` is enabled.
    pub fn seeded_bug(name: &str) -> bool {
        debug_assert!(super::SEEDED_BUGS.contains(&name), "unknown seeded bug {name}");
        static BUG: OnceLock<Option<String>> = OnceLock::new();
        BUG.get_or_init(|| std::env::var("DROVER_SEEDED_BUG").ok())
            .as_deref()
            == Some(name)
    }

    /// The limit of the resource `name` that a test has set in `DROVER_LIMIT_<name>`.
    pub fn resource_limit(name: &str) -> Option<u64> {
        std::env::var(format!("DROVER_LIMIT_{name}")).ok()?.parse().ok()
    }

    /// Waits while the file `$DROVER_POINTS_DIR/<name>` exists. Blocks the calling thread: call it where that is allowed
    /// (in async code through `spawn_blocking` or `block_in_place`).
    pub fn pause_point(name: &str) {
        static DIR: OnceLock<Option<PathBuf>> = OnceLock::new();
        let Some(dir) = DIR.get_or_init(|| std::env::var_os("DROVER_POINTS_DIR").map(PathBuf::from)) else {
            return;
        };
        let held = dir.join(name);
        if !held.exists() {
            return;
        }
        let reached = dir.join(format!("{name}.reached"));
        let staged = dir.join(format!("{name}.reached.{}", std::process::id()));
        if std::fs::write(&staged, std::process::id().to_string()).is_ok() {
            let _ = std::fs::rename(&staged, &reached);
        }
        while held.exists() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
