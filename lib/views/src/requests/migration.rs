//! The request that starts a migration or a VMM upgrade.

use drover_proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::Compression;
use crate::wire::some;

/// A new migration. Downtime, bandwidth, throttle and post-copy default to the migration policy of the VM, and then to
/// that of the cluster.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[schema(as = NewMigration)]
#[schema(example = json!({"vm": "web", "to": "host2"}))]
pub struct MigrationRequest {
    /// Name of the VM to migrate.
    #[schema(required = true)]
    pub vm: String,
    /// Name of the target host. Default: chosen by placement.
    pub to: Option<String>,
    /// Name of the pool into which the VM's volumes move. Default: only those move that the target cannot reach.
    pub pool: Option<String>,
    /// Upgrade the VM to the VMM installed on its own host, instead of migrating it to another host.
    pub upgrade: bool,
    /// Limit of the blackout, in milliseconds. Default: the migration policy.
    pub max_downtime_ms: Option<u32>,
    /// Duration after which the migration is aborted, or switches to post-copy if that is allowed, in milliseconds.
    /// Default: no limit.
    pub deadline_ms: Option<u64>,
    /// Bandwidth limit, in MiB per second; 0 means no limit. Default: the migration policy.
    pub bandwidth_mib_s: Option<u64>,
    /// Number of TCP streams for pages, at most 16. Default: chosen by the source.
    pub streams: Option<u32>,
    /// Send pages unencrypted. Requires the cluster's setting `allow_plaintext`.
    pub plaintext: bool,
    /// Compression of the pages.
    pub compression: Compression,
    /// Maximum throttle if the migration does not converge, in percent of each vCPU's time; at most 99. 0 forbids
    /// throttling. Default: the migration policy.
    pub max_throttle_percent: Option<u32>,
    /// If the migration does not converge, run the VM on the target before all of its pages have arrived. The VM fails
    /// if either host fails during post-copy, or the network for 15 minutes. Default: the migration policy.
    pub allow_postcopy: Option<bool>,
    /// Whether the migration only balances the load. The cluster's policy then allows neither throttling nor post-copy.
    pub balancing: bool,
}

impl From<MigrationRequest> for v1::MigrateVmRequest {
    fn from(new: MigrationRequest) -> Self {
        let MigrationRequest {
            vm,
            to,
            pool,
            upgrade,
            max_downtime_ms,
            deadline_ms,
            bandwidth_mib_s,
            streams,
            plaintext,
            compression,
            max_throttle_percent,
            allow_postcopy,
            balancing,
        } = new;
        // Older controllers read only `options`, where 0 and false mean "not given".
        let turned_off = v1::MigrationPolicy {
            max_downtime_ms: None,
            max_throttle_percent: max_throttle_percent.filter(|percent| *percent == 0),
            allow_postcopy: allow_postcopy.filter(|is_allowed| !is_allowed),
            bandwidth_mib_s: bandwidth_mib_s.filter(|mib_s| *mib_s == 0),
        };
        let options = v1::MigrationOptions {
            max_downtime_ms: max_downtime_ms.unwrap_or_default(),
            deadline_ms: deadline_ms.unwrap_or_default(),
            bandwidth_mib_s: bandwidth_mib_s.unwrap_or_default(),
            streams: streams.unwrap_or_default(),
            plaintext,
            compression: v1::Compression::from(compression).into(),
            max_throttle_percent: max_throttle_percent.unwrap_or_default(),
            allow_postcopy: allow_postcopy.unwrap_or_default(),
            // Set by the cluster.
            commit_us: 0,
            pause_us: 0,
            state_us: 0,
            link_bytes_per_s: 0,
        };
        Self {
            request_id: String::new(),
            vm,
            to: to.unwrap_or_default(),
            pool: pool.unwrap_or_default(),
            options: Some(options),
            overrides: some(turned_off),
            balancing,
            upgrade,
        }
    }
}
