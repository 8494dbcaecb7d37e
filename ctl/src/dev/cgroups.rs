//! Removes the control groups of a development cluster's VMMs. Usually an agent does that, but here the agents end first.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::daemons::{Kind, daemons};
use super::folder::Folder;
use super::process::{ProcessId, find};

const MOUNT: &str = "/sys/fs/cgroup";
/// The parent group of all VMMs, which an agent creates below its own group or beside it.
const GROUP: &str = "drover";
/// Length of the digest of its data folder with which an agent's groups begin.
const AGENT_CHARS: usize = 8;

/// Where agents in the groups of `/proc/<pid>/cgroup` (cgroups(7)) may have created theirs.
fn parents_in(mount: &Path, text: &str) -> BTreeSet<PathBuf> {
    let mut parents = BTreeSet::new();
    for line in text.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (parts.next(), parts.next()) else {
            continue;
        };
        for controller in controllers.split(',') {
            let own = mount.join(controller).join(group.trim_start_matches('/'));
            parents.insert(own.join(GROUP));
            if let Some(above) = own.parent().filter(|above| above.starts_with(mount)) {
                parents.insert(above.join(GROUP));
            }
        }
    }
    parents
}

/// The parent groups that these agents, or agents started from here, use. To be found before the agents end.
pub fn parents(agents: &[ProcessId]) -> BTreeSet<PathBuf> {
    let pids = agents.iter().map(|agent| agent.pid.to_string());
    pids.chain(["self".to_owned()])
        .filter_map(|pid| fs::read_to_string(format!("/proc/{pid}/cgroup")).ok())
        .flat_map(|text| parents_in(Path::new(MOUNT), &text))
        .filter(|parent| parent.is_dir())
        .collect()
}

/// Removes the groups of this cluster's VMMs, and the parents if no agent is left on this machine. The kernel refuses to remove
/// a group in use.
pub fn remove(folder: &Folder, parents: &BTreeSet<PathBuf>) {
    let prefixes: Vec<String> = daemons(folder)
        .iter()
        .filter(|daemon| daemon.kind == Kind::Agent)
        .map(|agent| {
            let data = folder.member_dir(&agent.node.name).join("data");
            let digest = blake3::hash(data.as_os_str().as_encoded_bytes()).to_hex();
            format!("{}.", &digest[..AGENT_CHARS])
        })
        .collect();
    let no_agent = find("drover-agent", |_| true).is_empty();
    for parent in parents {
        for group in fs::read_dir(parent).into_iter().flatten().flatten() {
            let name = group.file_name();
            let name = name.to_string_lossy();
            if prefixes.iter().any(|prefix| name.starts_with(prefix)) {
                let _ = fs::remove_dir(group.path());
            }
        }
        if no_agent {
            let _ = fs::remove_dir(parent);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_sought_below_an_agents_own_and_beside_it() {
        let text = "8:pids:/\n4:cpu,memory:/a/b\n0::/system.slice/drover-agent.service/agent\nnonsense\n";
        let found = parents_in(Path::new("/m"), text);
        for expected in [
            "/m/pids/drover",
            "/m/memory/a/b/drover",
            "/m/system.slice/drover-agent.service/drover",
        ] {
            assert!(found.contains(Path::new(expected)), "{expected}: {found:?}");
        }
        assert!(found.iter().all(|parent| parent.starts_with("/m")), "{found:?}");
    }
}
