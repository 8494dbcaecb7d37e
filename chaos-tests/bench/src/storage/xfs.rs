//! A pool with reflinks: XFS on a loop device.
//!
//! It is mounted in the benchmark's own mount namespace, and its file has no name. So the kernel removes the mount, the device
//! and the data even if the benchmark is killed.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use drover_chaos_cluster::Cluster;
use drover_chaos_cluster::cluster::CLUSTER_ID;
use drover_proto::pool_mark::{MARK_FILE, Mark};
use nix::sched::{CloneFlags, unshare};
use serde_json::json;
use tempfile::NamedTempFile;

use super::await_pool;
use crate::HOSTS;

pub const POOL: &str = "xfs";

/// The size of the sparse file, bytes.
const DEVICE_BYTES: u64 = 16 << 30;

/// The mounted pool. Drop it before its cluster.
pub struct Xfs(PathBuf);

/// Gives the calling thread its own mounts. Call it before the cluster starts, whose daemons inherit them.
pub fn isolate_mounts() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNS).context("making a mount namespace")?;
    run(Command::new("mount").args(["--make-rslave", "/"]))
}

impl Xfs {
    /// Makes it the first host's only pool beside its local one. Needs [`isolate_mounts`].
    pub fn add(cluster: &mut Cluster) -> Result<Self> {
        let (device, folder) = (
            NamedTempFile::new_in(cluster.scratch())?,
            cluster.scratch().join(POOL),
        );
        device.as_file().set_len(DEVICE_BYTES)?;
        run(Command::new("mkfs.xfs")
            .args(["-q", "-m", "reflink=1"])
            .arg(device.path()))?;
        fs::create_dir(&folder)?;
        run(Command::new("mount")
            .args(["-o", "loop"])
            .arg(device.path())
            .arg(&folder))?;
        let mounted = Self(folder);
        drop(device);
        let (cluster_id, pool) = (CLUSTER_ID.to_owned(), POOL.to_owned());
        fs::write(mounted.0.join(MARK_FILE), Mark { cluster_id, pool }.to_string())?;
        cluster.configure_agent(HOSTS[0], "pools", json!({ POOL: mounted.0 }));
        await_pool(cluster, 1, POOL);
        cluster.await_ready();
        Ok(mounted)
    }
}

impl Drop for Xfs {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("umount").arg("--lazy").arg(&self.0)) {
            eprintln!("{error:#}");
        }
    }
}

fn run(command: &mut Command) -> Result<()> {
    let output = command
        .output()
        .with_context(|| format!("starting {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
