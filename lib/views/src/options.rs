//! What is asked of a migration, or of its dry run.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
use crate::wire::some;

/// The options of a migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct OptionsView {
    /// Limit of the blackout, in milliseconds; null if the cluster's default applies.
    pub max_downtime_ms: Option<u32>,
    /// Duration after which the migration is aborted, or switches to post-copy if that is allowed, in milliseconds;
    /// null if there is no limit.
    pub deadline_ms: Option<u64>,
    /// Bandwidth limit, in MiB per second; null if there is no limit.
    pub bandwidth_mib_s: Option<u64>,
    /// Number of TCP streams for pages; null if the source chooses it.
    pub streams: Option<u32>,
    /// Whether pages are sent unencrypted.
    pub plaintext: bool,
    /// Compression of the pages.
    pub compression: Compression,
    /// Maximum throttle, in percent of each vCPU's time; null if the vCPUs are not throttled.
    pub max_throttle_percent: Option<u32>,
    /// Whether the VM may run on the target before all of its pages have arrived.
    pub allow_postcopy: bool,
}

view_enum! {
    /// Compression of the pages that a migration sends.
    Compression from Compression {
        /// Chosen from measurements of the network, the CPUs and the pages.
        Auto = "auto",
        /// No compression.
        Off = "off",
        /// LZ4.
        Lz4 = "lz4",
        /// Zstandard.
        Zstd = "zstd",
    }
}

impl Default for Compression {
    fn default() -> Self {
        v1::Compression::default().into()
    }
}

impl From<v1::MigrationOptions> for OptionsView {
    fn from(options: v1::MigrationOptions) -> Self {
        Self {
            max_downtime_ms: some(options.max_downtime_ms),
            deadline_ms: some(options.deadline_ms),
            bandwidth_mib_s: some(options.bandwidth_mib_s),
            streams: some(options.streams),
            plaintext: options.plaintext,
            compression: options.compression().into(),
            max_throttle_percent: some(options.max_throttle_percent),
            allow_postcopy: options.allow_postcopy,
        }
    }
}
