//! The machine under the tests: what it lacks to run a cluster, and what killed tests have left on it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use drover_capabilities::{Capability, require};

/// Marks a folder that is kept after the test.
pub(crate) const KEPT: &str = "kept";

/// How the name of a cluster's folder begins; the pid of its maker and a random part follow.
pub const FOLDER: &str = "drover-chaos-";

/// What every cluster needs. A cluster with guests also needs KVM.
pub const CLUSTER_NEEDS: [Capability; 3] = [Capability::Namespaces, Capability::Ip, Capability::Nft];

/// The target folder this test was built into.
pub fn target_dir() -> Result<PathBuf> {
    let test = std::env::current_exe().context("finding the test's own program")?;
    // <target>/debug/deps/<test>
    test.ancestors()
        .nth(3)
        .map(Path::to_owned)
        .context("the test's program is not in a target folder")
}

/// Whether this machine can run a cluster with guests; otherwise the test is skipped.
pub fn can_run_guests() -> bool {
    require(&[Capability::Kvm]) && require(&CLUSTER_NEEDS)
}

/// What this machine lacks to run a cluster of these programs; `None` if nothing. `made_by` is the command that builds them.
pub fn missing_requirement(binaries: &Path, probe: &Path, made_by: &str) -> Option<String> {
    let mut needed = CLUSTER_NEEDS.into_iter().chain([Capability::Kvm]);
    needed
        .find_map(Capability::missing)
        .or_else(|| missing_program(binaries, probe, made_by))
}

/// Fails the test if a program of a cluster has not been built. `made_by` is the command that builds them.
pub fn assert_built(binaries: &Path, probe: &Path, made_by: &str) {
    if let Some(why) = missing_program(binaries, probe, made_by) {
        panic!("{why}");
    }
}

fn missing_program(binaries: &Path, probe: &Path, made_by: &str) -> Option<String> {
    ["drover-controller", "drover-agent", "drover-vmm"]
        .map(|name| binaries.join(name))
        .iter()
        .map(PathBuf::as_path)
        .chain([probe])
        .find(|file| !file.exists())
        .map(|file| format!("{} is missing: run `{made_by}`", file.display()))
}

/// Where control groups of version 2 are mounted.
pub fn groups() -> Option<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
    let is_v2 = |line: &&str| line.contains(" - cgroup2 ");
    let line = mounts.lines().find(is_v2)?;
    line.split_whitespace().nth(4).map(PathBuf::from)
}

/// Removes the folders and control groups of tests that were killed. Nothing else of them is left: see [`crate::process`].
pub(crate) fn sweep() {
    let Ok(entries) = fs::read_dir(std::env::temp_dir()) else {
        return;
    };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let maker = name
            .to_str()
            .and_then(|name| name.strip_prefix(FOLDER))
            .and_then(|rest| rest.split_once('-'));
        let Some(maker) = maker.and_then(|(pid, _)| pid.parse::<u32>().ok()) else {
            continue;
        };
        if !Path::new(&format!("/proc/{maker}")).exists() && !entry.path().join(KEPT).exists() {
            let _ = fs::remove_dir_all(entry.path());
            if let Some(group) = groups().map(|groups| groups.join(&name)) {
                remove_group(&group);
            }
        }
    }
}

/// Removes a control group with those below it, if no process is in them.
pub fn remove_group(group: &Path) {
    for entry in fs::read_dir(group).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_group(&entry.path());
        }
    }
    let _ = fs::remove_dir(group);
}
