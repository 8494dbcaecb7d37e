//! The folder pools of the benchmark's cluster.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use drover_chaos_cluster::Cluster;
use drover_chaos_cluster::cluster::{CLUSTER_ID, host_name};
use drover_proto::pool_mark::{MARK_FILE, Mark, local_pool_name};
use serde_json::json;
use tempfile::NamedTempFile;

use super::await_pool;
use crate::HOSTS;
use crate::xfs::{DEVICE_BYTES, Mount};

/// The pool with reflinks.
pub const XFS: &str = "xfs";

pub fn local_pool(host: usize) -> String {
    local_pool_name(&host_name(host))
}

/// The usual folder of a host's local pool.
pub fn local_folder(cluster: &Cluster, host: usize) -> PathBuf {
    cluster.scratch().join(local_pool(host))
}

/// Makes `folder` the local pool of `host`.
pub fn set_local(cluster: &mut Cluster, host: usize, folder: &Path) -> Result<()> {
    mark(folder, local_pool(host))?;
    cluster.configure_agent(host, "local_pool", json!(folder));
    await_pool(cluster, 1, &local_pool(host));
    cluster.await_ready();
    Ok(())
}

/// Makes [`XFS`] the first host's only pool beside its local one. Drop it before its cluster.
pub fn add_xfs(cluster: &mut Cluster) -> Result<Mount> {
    // It loses its name here, so that its data goes with the mount.
    let device = NamedTempFile::new_in(cluster.scratch())?;
    device.as_file().set_len(DEVICE_BYTES)?;
    let mounted = Mount::xfs(&device.into_temp_path(), &cluster.scratch().join(XFS))?;
    mark(&mounted.0, XFS.to_owned())?;
    cluster.configure_agent(HOSTS[0], "pools", json!({ XFS: mounted.0 }));
    await_pool(cluster, 1, XFS);
    cluster.await_ready();
    Ok(mounted)
}

fn mark(folder: &Path, pool: String) -> Result<()> {
    let cluster_id = CLUSTER_ID.to_owned();
    fs::create_dir_all(folder)?;
    Ok(fs::write(
        folder.join(MARK_FILE),
        Mark { cluster_id, pool }.to_string(),
    )?)
}
