//! Lets the threads of a cluster's VMMs compete for processors as they do on a packaged host.
//!
//! There all VMMs are in the CPU control group of the agent's unit, so each thread has the same weight. Outside of such a group
//! the kernel may give each session the same weight instead (sched(7), "The autogroup feature"). All workers of a migration
//! would then take no more from a guest than one thread does.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use drover_chaos_cluster::Cluster;
use drover_chaos_cluster::process::find;

/// The root of the CPU controller of version 1. With version 2, systemd has usually put the benchmark into a CPU group.
const ROOT: &str = "/sys/fs/cgroup/cpu";
const PROCESSES: &str = "cgroup.procs";

/// The agents, and the VMMs that they start, are in one CPU control group while this lives.
pub struct CpuGroup(PathBuf);

impl CpuGroup {
    /// Moves the cluster's agents into a new group. `None` unless they are in the root group of version 1.
    pub fn enter(cluster: &Cluster) -> Result<Option<Self>> {
        let own = std::process::id().to_string();
        let in_root = fs::read_to_string(Path::new(ROOT).join(PROCESSES)).unwrap_or_default();
        if !in_root.lines().any(|pid| pid == own) {
            return Ok(None);
        }
        let agents = find("drover-agent", cluster.scratch());
        ensure!(!agents.is_empty(), "the cluster's agents were not found");
        let group = Self(Path::new(ROOT).join(format!("drover-bench-{}", agents[0])));
        fs::create_dir(&group.0).with_context(|| format!("making {}", group.0.display()))?;
        for agent in agents {
            fs::write(group.0.join(PROCESSES), agent.to_string())
                .with_context(|| format!("moving an agent into {}", group.0.display()))?;
        }
        Ok(Some(group))
    }
}

impl Drop for CpuGroup {
    fn drop(&mut self) {
        let members = fs::read_to_string(self.0.join(PROCESSES)).unwrap_or_default();
        for pid in members.lines() {
            // The process may have ended meanwhile.
            let _ = fs::write(Path::new(ROOT).join(PROCESSES), pid);
        }
        if let Err(error) = fs::remove_dir(&self.0) {
            eprintln!("removing {}: {error}", self.0.display());
        }
    }
}
