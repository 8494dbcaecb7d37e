//! Control groups of version 2: the limits that an agent sets for a VMM apply to its processes.
//!
//! The machine that runs the tests may have those of version 1 alone; the emulated host has nothing but version 2.

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use anyhow::{Context, Error, Result};
use drover_linux_guest::report::Report;
use drover_node_agent::host::cgroup::Cgroups;
use drover_node_agent::vmm::id::VmmId;

const MOUNT: &str = "/sys/fs/cgroup";
/// The group of a guest without memory allows the VMM's own 256 MiB.
const GUEST_MIB: u64 = 0;
const ALLOWED_MIB: u32 = 64;
const TOO_MUCH_MIB: u32 = 320;

/// A process in the group that uses so much memory.
fn use_memory(group: &Path, mib: u32) -> Result<ExitStatus> {
    Command::new("/bin/sh")
        .args([
            "-c",
            "echo 0 >$0/cgroup.procs && exec dd if=/dev/zero of=/dev/null count=1 bs=$1M",
        ])
        .arg(group)
        .arg(mib.to_string())
        .status()
        .context("starting a process in a control group")
}

fn folders(within: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(within).with_context(|| format!("reading {}", within.display()))?;
    let paths = entries.map(|entry| entry.map(|entry| entry.path()));
    let all: Vec<PathBuf> = paths.collect::<Result<_, _>>()?;
    Ok(all.into_iter().filter(|path| path.is_dir()).collect())
}

/// Makes a VMM's group as an agent does, has a process use what it may and one more than that, and removes it.
pub fn try_out(agent: &Path) -> Result<Report> {
    let groups = Cgroups::find(agent).map_err(Error::msg)?;
    let key = VmmId::start("vm1", 1);
    groups.make(&key, GUEST_MIB).context("making a group")?;
    let all = Path::new(MOUNT).join("drover");
    let made = folders(&all)?;
    let group = made.first().context("no group was made")?;
    let (allowed, beyond) = (use_memory(group, ALLOWED_MIB)?, use_memory(group, TOO_MUCH_MIB)?);
    groups.remove(&key);
    Ok(Report::Grouped {
        allowed: allowed.success(),
        beyond: beyond.signal(),
        left: folders(&all)?.len(),
    })
}
