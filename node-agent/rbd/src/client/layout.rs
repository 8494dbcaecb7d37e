//! Namespace and data pool settings, and checks that RBD can use them.

use std::io;

use serde::{Deserialize, Serialize};

use super::{Pool, explained, list_options};

/// Ceph's option for the data pool of new images and clones.
pub(super) const DATA_POOL_OPTION: &str = "rbd_default_data_pool";

/// The optional settings of a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The RBD namespace. Empty: the default one.
    pub namespace: String,
    /// The Ceph pool for the images' data. Empty: as in Ceph's configuration, by default the images' own pool.
    pub data_pool: String,
}

/// The JSON output of `ceph osd pool get POOL all`.
#[derive(Deserialize)]
struct Properties {
    /// Present only for erasure-coded pools.
    allow_ec_overwrites: Option<bool>,
}

impl Pool {
    fn properties(&self, pool: &str) -> io::Result<Properties> {
        let command =
            serde_json::json!({"prefix": "osd pool get", "pool": pool, "var": "all", "format": "json"});
        let output = self.command(&command).map_err(|error| {
            explained(
                &error,
                format!("Ceph pool {pool}: {error}; see `ceph osd pool ls`"),
            )
        })?;
        Ok(serde_json::from_slice(&output)?)
    }

    /// The name of the Ceph pool that gets the data of new images.
    pub(super) fn data_pool(&self) -> io::Result<String> {
        let ceph = self.ceph;
        let options = list_options(
            self.io,
            ceph.rbd_config_pool_list,
            ceph.rbd_config_pool_list_cleanup,
        )?;
        let set = options
            .into_iter()
            .find(|(name, value)| name == DATA_POOL_OPTION && !value.is_empty());
        Ok(set.map_or_else(|| self.settings.rbd_pool.clone(), |(_, value)| value))
    }

    /// Fails if the pool is erasure-coded, because RBD cannot keep its metadata there. Asks only a monitor.
    pub fn check_replicated(&self) -> io::Result<()> {
        let pool = &self.settings.rbd_pool;
        match self.properties(pool)?.allow_ec_overwrites {
            None => Ok(()),
            Some(_) => Err(io::Error::other(format!(
                "the Ceph pool {pool} is erasure-coded; add the pool again with a replicated --rbd-pool and --data-pool {pool}"
            ))),
        }
    }

    /// Fails if the namespace or the data pool cannot hold images.
    pub fn check_layout(&self) -> io::Result<()> {
        let (pool, Layout { namespace, data_pool }) = (&self.settings.rbd_pool, &self.layout);
        let used = self.data_pool()?;
        let problem = if !namespace.is_empty() && self.directory_page("")?.is_none() {
            format!(
                "the RBD namespace {namespace} does not exist; run `rbd namespace create {pool}/{namespace}`"
            )
        } else if !data_pool.is_empty() && used != *data_pool {
            format!(
                "the Ceph pool {pool} keeps data in {used} instead of {data_pool}; run `rbd config pool remove {pool} {DATA_POOL_OPTION}`"
            )
        } else if used != *pool && self.properties(&used)?.allow_ec_overwrites == Some(false) {
            format!(
                "the data pool {used} allows no overwrites; run `ceph osd pool set {used} allow_ec_overwrites true`"
            )
        } else {
            return Ok(());
        };
        Err(io::Error::other(problem))
    }
}
