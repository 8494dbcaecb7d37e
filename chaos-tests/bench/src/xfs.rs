//! XFS with reflinks on a loop device.
//!
//! It is mounted in the benchmark's own mount namespace. So the kernel removes the mount and the device even if
//! the benchmark is killed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, unshare};

/// The size of the device's sparse file, bytes.
pub const DEVICE_BYTES: u64 = 16 << 30;

/// A mount point, which is unmounted when it is dropped.
pub struct Mount(pub PathBuf);

/// Gives the calling thread its own mounts. Call it before the cluster starts, whose daemons inherit them.
pub fn isolate_mounts() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNS).context("making a mount namespace")?;
    run(Command::new("mount").args(["--make-rslave", "/"])).map(drop)
}

impl Mount {
    /// Formats the file `device`, and mounts it at `folder`. Needs [`isolate_mounts`].
    pub fn xfs(device: &Path, folder: &Path) -> Result<Self> {
        run(Command::new("mkfs.xfs")
            .args(["-q", "-m", "reflink=1"])
            .arg(device))?;
        fs::create_dir_all(folder)?;
        run(Command::new("mount").args(["-o", "loop"]).arg(device).arg(folder))?;
        Ok(Self(folder.to_owned()))
    }

    /// Lets its loop device bypass the page cache, and pass on requests in parallel.
    pub fn use_direct_io(&self) -> Result<()> {
        let device = run(Command::new("findmnt").args(["-n", "-o", "SOURCE"]).arg(&self.0))?;
        run(Command::new("losetup").args(["--direct-io=on", device.trim()])).map(drop)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("umount").arg("--lazy").arg(&self.0)) {
            eprintln!("{error:#}");
        }
    }
}

fn run(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("starting {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
