//! Control groups that limit the memory and threads of each VMM, if the agent may create them.
//!
//! ```text
//!   version 1   memory:<agent's group>/drover/<agent>.<vm>.<folder>    pids:<agent's group>/drover/<agent>.<vm>.<folder>
//!   version 2   <the group above the agent's>/drover/<agent>.<vm>.<folder>
//! ```
//!
//! The limits keep a guest or a compromised VMM from using more than the VM's memory plus a fixed overhead, and from
//! starting too many threads. The groups get no swap, so the page cache of a VM's disks cannot push its memory out.
//! The VMM joins its group before exec. The group is removed when the VMM exits; the next
//! agent removes empty groups that were left behind. The kernel refuses to remove a group in use.
//!
//! In version 2, a group that enables controllers for its children cannot contain processes. So the agent must be alone in a
//! subgroup of the group that is delegated to it (systemd: `Delegate=yes`, `DelegateSubgroup=agent`), or in the root group.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::util::files::{unless_exists, unless_missing};
use crate::vmm::id::VmmId;

/// Mount point of the control groups.
const MOUNT: &str = "/sys/fs/cgroup";
/// The parent group of all VMMs.
const GROUP: &str = "drover";
/// The agent's subgroup below the delegated group.
const OWN: &str = "agent";
/// Fixed overhead of a VMM, MiB: the process, a migration (docs/internals/migration.md), page cache of its disks, of which the VMM
/// keeps at most 64 MiB dirty.
const REST_MIB: u64 = 256;
/// Guest memory per additional MiB of overhead, for page tables of the process and KVM.
const MIB_A_MIB: u64 = 16;
/// Length of the digest that tells the agents of one machine apart.
const AGENT_CHARS: usize = 8;
/// Thread limit. A VMM with 128 vCPUs, 31 devices, 32 migration streams and all socket threads uses about 770.
const THREADS_MAX: u64 = 1024;

/// The groups of one controller (version 1) or of all controllers (version 2).
#[derive(Clone, Debug, PartialEq, Eq)]
struct Hierarchy {
    /// The parent of the VMMs' groups.
    parent: PathBuf,
    /// The files that set the limits, if this hierarchy has them.
    memory: Option<&'static str>,
    threads: Option<&'static str>,
    /// The name of the cgroup file to which 0 is written to disable swapping.
    swap: Option<&'static str>,
    /// Whether controllers must be enabled for child groups first (cgroup version 2).
    passes_on: bool,
}

/// The cgroup hierarchies in which the VMMs' groups are created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cgroups {
    /// A short digest of the agent's data folder.
    agent: String,
    hierarchies: Vec<Hierarchy>,
}

/// The agent's group for `controller` in the text of `/proc/self/cgroup` (cgroups(7)); "" for version 2.
fn own_group<'a>(text: &'a str, controller: &str) -> Option<&'a str> {
    text.lines().find_map(|line| {
        let mut parts = line.splitn(3, ':');
        let (controllers, path) = (parts.nth(1)?, parts.next()?);
        controllers
            .split(',')
            .any(|name| name == controller)
            .then_some(path)
    })
}

fn below(mount: &Path, group: &str) -> PathBuf {
    mount.join(group.trim_start_matches('/'))
}

/// The hierarchies to use. `own`: the text of `/proc/self/cgroup`; `unified`: version 2 is mounted.
fn plan(mount: &Path, unified: bool, own: &str) -> Result<Vec<Hierarchy>, String> {
    if unified {
        let group = own_group(own, "").ok_or("the agent is not in a control group")?;
        let base = match group.trim_start_matches('/') {
            "" => mount.to_owned(),
            nested if nested.ends_with(&format!("/{OWN}")) => below(mount, nested.trim_end_matches(OWN)),
            other => {
                return Err(format!(
                    "no groups can be created beside the agent's control group /{other}; set Delegate=yes and DelegateSubgroup={OWN} in its unit"
                ));
            }
        };
        return Ok(vec![Hierarchy {
            parent: base.join(GROUP),
            memory: Some("memory.max"),
            threads: Some("pids.max"),
            swap: Some("memory.swap.max"),
            passes_on: true,
        }]);
    }
    let one = |controller: &str, memory: Option<&'static str>, threads| {
        let group = own_group(own, controller);
        let group = group.ok_or_else(|| format!("no control groups for {controller} on this host"))?;
        Ok::<_, String>(Hierarchy {
            parent: below(&mount.join(controller), group).join(GROUP),
            memory,
            threads,
            swap: memory.and(Some("memory.swappiness")),
            passes_on: false,
        })
    };
    Ok(vec![
        one("memory", Some("memory.limit_in_bytes"), None)?,
        one("pids", None, Some("pids.max"))?,
    ])
}

/// Memory limit of a VMM whose guest has `guest_mib`, bytes.
fn memory_max(guest_mib: u64) -> u64 {
    let rest = REST_MIB.saturating_add(guest_mib / MIB_A_MIB);
    guest_mib.saturating_add(rest).saturating_mul(1 << 20)
}

fn make(folder: &Path) -> io::Result<()> {
    unless_exists(fs::create_dir(folder))
}

impl Hierarchy {
    /// Creates the group `name`, and its parent with the controllers enabled.
    fn create(&self, name: &str) -> io::Result<PathBuf> {
        let pass_on = |folder: &Path| {
            if !self.passes_on {
                return Ok(());
            }
            fs::write(folder.join("cgroup.subtree_control"), "+memory +pids")
        };
        pass_on(self.parent.parent().unwrap_or(&self.parent))?;
        let folder = self.parent.join(name);
        // Retry once, because another agent on this machine may remove the shared parent group while it is empty.
        let create = || make(&self.parent).and_then(|()| make(&folder));
        create().or_else(|_| create())?;
        pass_on(&self.parent)?;
        Ok(folder)
    }

    /// Removes the empty groups of `agent`. Returns whether none of its groups is left.
    fn remove_empty(&self, agent: &str) -> bool {
        let prefix = format!("{agent}.");
        let groups = fs::read_dir(&self.parent).into_iter().flatten().flatten();
        let own = groups.filter(|group| group.file_name().to_string_lossy().starts_with(&prefix));
        // Trying every group is safe, because the kernel refuses to remove a group in use.
        own.filter(|group| fs::remove_dir(group.path()).is_err()).count() == 0
    }

    fn group(&self, name: &str, guest_mib: u64) -> io::Result<File> {
        let folder = self.create(name)?;
        let limits = [(self.memory, memory_max(guest_mib)), (self.threads, THREADS_MAX)];
        for (file, value) in limits {
            if let Some(file) = file {
                fs::write(folder.join(file), value.to_string())?;
            }
        }
        // Skip the swap limit if its file is missing, as on a kernel without swap accounting.
        if let Some(swap) = self
            .swap
            .map(|file| folder.join(file))
            .filter(|path| path.exists())
        {
            fs::write(swap, "0")?;
        }
        OpenOptions::new().write(true).open(folder.join("cgroup.procs"))
    }
}

/// The `cgroup.procs` files of a VMM's groups, open for the new process to join.
#[derive(Debug, Default)]
pub struct CgroupFiles(Vec<File>);

impl CgroupFiles {
    /// Moves the calling process into the cgroups. Only calls write(2), so it is safe between fork and exec.
    ///
    /// # Errors
    /// The error of the kernel.
    pub fn join(&mut self) -> io::Result<()> {
        // "0" stands for the writing process (cgroups(7)).
        self.0.iter_mut().try_for_each(|procs| procs.write_all(b"0"))
    }
}

impl Cgroups {
    /// Finds out where the agent with this data folder can create groups.
    ///
    /// # Errors
    /// The reason why the agent cannot create groups.
    pub fn find(data_dir: &Path) -> Result<Self, String> {
        let digest = blake3::hash(data_dir.as_os_str().as_encoded_bytes()).to_hex();
        let mount = Path::new(MOUNT);
        let own = fs::read_to_string("/proc/self/cgroup").map_err(|error| error.to_string())?;
        let unified = mount.join("cgroup.controllers").exists();
        let found = Self {
            agent: digest[..AGENT_CHARS].to_owned(),
            hierarchies: plan(mount, unified, &own)?,
        };
        for hierarchy in &found.hierarchies {
            // Create a test group to check permissions: the parent group may exist but belong to another user.
            let probe = hierarchy.create(&format!("{}.probe", found.agent));
            hierarchy.remove_empty(&found.agent);
            probe.map_err(|error| format!("{}: {error}", hierarchy.parent.display()))?;
        }
        Ok(found)
    }

    /// A test instance in which creating a group always fails.
    #[cfg(test)]
    pub(crate) fn broken() -> Self {
        Self {
            agent: "0".repeat(AGENT_CHARS),
            hierarchies: vec![Hierarchy {
                parent: "/proc/no-group".into(),
                memory: None,
                threads: None,
                swap: None,
                passes_on: false,
            }],
        }
    }

    fn name_of(&self, id: &VmmId) -> String {
        format!("{}.{}.{}", self.agent, id.vm, id.folder_name())
    }

    /// Creates the groups of a new VMM whose guest has `guest_mib`.
    ///
    /// # Errors
    /// The error of the kernel.
    pub fn make(&self, id: &VmmId, guest_mib: u64) -> io::Result<CgroupFiles> {
        let name = self.name_of(id);
        let groups = self
            .hierarchies
            .iter()
            .map(|hierarchy| hierarchy.group(&name, guest_mib));
        Ok(CgroupFiles(groups.collect::<Result<_, _>>()?))
    }

    /// Removes the empty groups of an agent that has ended, and their parents if unused. Returns whether none of its groups is left.
    pub fn remove_all(&self) -> bool {
        self.hierarchies.iter().all(|hierarchy| {
            let is_clean = hierarchy.remove_empty(&self.agent);
            let _ = fs::remove_dir(&hierarchy.parent);
            is_clean
        })
    }

    /// Removes the groups of a VMM that has exited.
    pub fn remove(&self, id: &VmmId) {
        for hierarchy in &self.hierarchies {
            let folder = hierarchy.parent.join(self.name_of(id));
            if let Err(error) = unless_missing(fs::remove_dir(&folder)) {
                tracing::warn!("{}: {error}", folder.display());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_selects_the_parent_cgroup_for_v1_and_v2() {
        let mount = Path::new("/m");
        let parents = |unified, own| {
            let planned = plan(mount, unified, own)?;
            Ok::<_, String>(planned.into_iter().map(|one| one.parent).collect::<Vec<_>>())
        };
        let old = "8:pids:/\n4:cpu,memory:/system.slice/a.service\n0::/\n";
        assert_eq!(
            parents(false, old).unwrap(),
            [
                Path::new("/m/memory/system.slice/a.service/drover"),
                Path::new("/m/pids/drover")
            ]
        );
        assert!(parents(false, "8:pids:/\n").unwrap_err().contains("memory"));
        assert_eq!(parents(true, "0::/\n").unwrap(), [Path::new("/m/drover")]);
        let delegated = "0::/system.slice/drover-agent.service/agent\n";
        assert_eq!(
            parents(true, delegated).unwrap(),
            [Path::new("/m/system.slice/drover-agent.service/drover")]
        );
        let plain = "0::/system.slice/drover-agent.service\n";
        assert!(parents(true, plain).unwrap_err().contains("Delegate=yes"));
    }

    #[test]
    fn empty_parent_cgroup_is_removed_and_recreated() {
        let (mount, mut groups) = (tempfile::tempdir().unwrap(), Cgroups::broken());
        groups.hierarchies[0].parent = mount.path().join(GROUP);
        let hierarchy = &groups.hierarchies[0];
        let own = hierarchy
            .create(&groups.name_of(&VmmId::start("vm1", 1)))
            .unwrap();
        let foreign = hierarchy.create("11111111.vm1").unwrap();
        assert!(groups.remove_all() && !own.exists());
        fs::remove_dir(foreign).unwrap();
        assert!(groups.remove_all() && !hierarchy.parent.exists());
        assert!(hierarchy.create("11111111.vm2").unwrap().exists());
    }

    #[test]
    fn memory_limit_is_guest_memory_plus_overhead() {
        assert_eq!(memory_max(64), (64 + 4 + 256) << 20);
        assert_eq!(memory_max(1 << 20), ((1 << 20) + (1 << 16) + 256) << 20);
        assert_eq!(memory_max(u64::MAX), u64::MAX);
    }
}
