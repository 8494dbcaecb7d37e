//! The form of a migration request from before migration policies, for programs that use it.

use drover_proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

use super::MigrationRequest;
use crate::Compression;

/// A new migration. Unlike [`MigrationRequest`] it cannot forbid post-copy if a policy allows it.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[schema(example = json!({"vm": "web", "to": "host2"}))]
pub struct NewMigration {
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
    /// Bandwidth limit, in MiB per second. Default: the migration policy.
    pub bandwidth_mib_s: Option<u64>,
    /// Number of TCP streams for pages, at most 16. Default: chosen by the source.
    pub streams: Option<u32>,
    /// Send pages unencrypted. Requires the cluster's setting `allow_plaintext`.
    pub plaintext: bool,
    /// Compression of the pages.
    pub compression: Compression,
    /// Maximum throttle if the migration does not converge, in percent of each vCPU's time; at most 99. Default: the
    /// migration policy.
    pub max_throttle_percent: Option<u32>,
    /// If the migration does not converge, run the VM on the target before all of its pages have arrived. The VM fails
    /// if either host or the network fails during post-copy.
    pub allow_postcopy: bool,
}

impl From<NewMigration> for v1::MigrateVmRequest {
    fn from(new: NewMigration) -> Self {
        Self::from(MigrationRequest {
            vm: new.vm,
            to: new.to,
            pool: new.pool,
            upgrade: new.upgrade,
            max_downtime_ms: new.max_downtime_ms,
            deadline_ms: new.deadline_ms,
            bandwidth_mib_s: new.bandwidth_mib_s,
            streams: new.streams,
            plaintext: new.plaintext,
            compression: new.compression,
            max_throttle_percent: new.max_throttle_percent,
            allow_postcopy: new.allow_postcopy.then_some(true),
            balancing: false,
        })
    }
}
