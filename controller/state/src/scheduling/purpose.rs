//! Why a host is needed: the question that placement answers.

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
        /// Its id.
        snapshot: &'a str,
        /// Its pool.
        pool: &'a str,
        /// The CPU features that the guest has seen.
        cpu_features: &'a [String],
        /// Those beyond its CPU profile.
        optional_cpu_features: &'a [String],
        /// The device model that its saved state needs.
        device_model: u32,
    },
}
