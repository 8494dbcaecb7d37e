//! The request that adds a pool on Ceph.

use drover_proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

/// A new pool on an existing Ceph cluster.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "ceph1", "conf": "/etc/ceph/ceph.conf", "rbd_pool": "vms", "keyring": "/etc/ceph/drover.keyring"}))]
pub struct NewPool {
    /// Name of the pool: 1 to 63 lower-case letters, digits and inner hyphens.
    pub name: String,
    /// Absolute path of Ceph's configuration file on the hosts.
    pub conf: String,
    /// Name of the pool in Ceph.
    pub rbd_pool: String,
    /// Absolute path of the keyring on the hosts.
    pub keyring: String,
    /// Name of the Ceph user. Default: `admin`.
    pub user: Option<String>,
    /// RBD namespace, which must exist. Default: none.
    pub namespace: Option<String>,
    /// Ceph pool for the images' data, such as an erasure-coded one. Default: as in Ceph's configuration, or `rbd_pool`.
    pub data_pool: Option<String>,
}

impl From<NewPool> for v1::AddPoolRequest {
    fn from(new: NewPool) -> Self {
        let NewPool {
            name,
            conf,
            rbd_pool,
            keyring,
            user,
            namespace,
            data_pool,
        } = new;
        Self {
            request_id: String::new(),
            name,
            conf,
            rbd_pool,
            keyring,
            user: user.unwrap_or_default(),
            namespace: namespace.unwrap_or_default(),
            data_pool: data_pool.unwrap_or_default(),
        }
    }
}
