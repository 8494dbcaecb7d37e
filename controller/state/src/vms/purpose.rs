//! The purpose of a placement: start, migration or restore.

/// Why a host is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose<'a> {
    /// A start on any host, or on the pinned one.
    Start,
    /// A live migration: the target must offer everything that the guest sees on its source.
    Migrate {
        /// The source host.
        from: &'a str,
    },
    /// A start from a snapshot: like for a migration, the host must offer everything that the guest has seen.
    Restore {
        /// The snapshot's id.
        snapshot: &'a str,
        /// The snapshot's pool.
        pool: &'a str,
        /// The CPU features that the guest has seen.
        cpu_features: &'a [String],
        /// The guest's CPU features beyond its CPU profile.
        optional_cpu_features: &'a [String],
        /// The device model that the snapshot's saved state needs.
        device_model: u32,
    },
}
