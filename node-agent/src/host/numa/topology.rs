//! Reads the NUMA nodes, as far as the agent's cpuset and CPU affinity allow their use.
//!
//! Formats: Documentation/ABI/stable/sysfs-devices-node of Linux, `proc_pid_status`(5) and cpuset(7).

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) id: u32,
    /// The online CPUs that VMMs may use.
    pub(crate) cpus: BTreeSet<u32>,
    /// The node's memory in MiB; 0 if VMMs may not use it.
    pub(crate) memory_mib: u64,
}

impl Node {
    /// Whether a VM could run on this node alone.
    pub(super) fn is_usable(&self) -> bool {
        !self.cpus.is_empty() && self.memory_mib > 0
    }
}

/// Whether a VM could run on more than one node.
pub(crate) fn has_choice(nodes: &[Node]) -> bool {
    nodes.iter().filter(|node| !node.cpus.is_empty()).count() > 1
}

/// The current nodes of this host; none if the kernel lacks NUMA.
pub(crate) fn host_nodes() -> Vec<Node> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    read_nodes(Path::new("/sys/devices/system/node"), &status)
}

/// Reads the nodes from sysfs. `status` is the text of `/proc/self/status`; a missing allowed list means no restriction.
fn read_nodes(folder: &Path, status: &str) -> Vec<Node> {
    let read = |file: &str| fs::read_to_string(folder.join(file)).unwrap_or_default();
    let [allowed_cpus, allowed_memory] =
        ["Cpus_allowed_list:", "Mems_allowed_list:"].map(|key| word_after(status, key).map(parse_list));
    let node = |id: u32| {
        let mut cpus = parse_list(&read(&format!("node{id}/cpulist")));
        cpus.retain(|cpu| allowed_cpus.as_ref().is_none_or(|allowed| allowed.contains(cpu)));
        let meminfo = read(&format!("node{id}/meminfo"));
        let memory_kib = word_after(&meminfo, "MemTotal:").and_then(|kib| kib.parse::<u64>().ok());
        let is_allowed = allowed_memory
            .as_ref()
            .is_none_or(|allowed| allowed.contains(&id));
        Node {
            id,
            cpus,
            memory_mib: memory_kib.filter(|_| is_allowed).unwrap_or(0) / 1024,
        }
    };
    parse_list(&read("online")).into_iter().map(node).collect()
}

fn word_after<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.split_once(key)?.1.split_whitespace().next()
}

/// The numbers of a list such as `0-3,8`.
fn parse_list(text: &str) -> BTreeSet<u32> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse::<u16>().ok()?..=last.parse::<u16>().ok()?)
    };
    text.trim()
        .split(',')
        .filter_map(range)
        .flatten()
        .map(u32::from)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The id, CPUs and MiB of each node of a host with two sockets, a node without memory and one without CPUs.
    fn nodes_with(status: &str) -> Vec<(u32, Vec<u32>, u64)> {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("online"), "0-2,4\n").unwrap();
        for (id, cpus, kib) in [
            (0, "0-1,6", 2048),
            (1, "2-3,7", 4096),
            (2, "4-5", 0),
            (4, "", 8192),
        ] {
            let node = folder.path().join(format!("node{id}"));
            fs::create_dir(&node).unwrap();
            fs::write(node.join("cpulist"), format!("{cpus}\n")).unwrap();
            let meminfo = format!("Node {id} MemTotal:       {kib} kB\nNode {id} MemFree:        0 kB\n");
            fs::write(node.join("meminfo"), meminfo).unwrap();
        }
        let nodes = read_nodes(folder.path(), status).into_iter();
        nodes
            .map(|node| (node.id, node.cpus.into_iter().collect(), node.memory_mib))
            .collect()
    }

    #[test]
    fn all_online_nodes_are_read() {
        let expected = [
            (0, vec![0, 1, 6], 2),
            (1, vec![2, 3, 7], 4),
            (2, vec![4, 5], 0),
            (4, vec![], 8),
        ];
        assert_eq!(nodes_with(""), expected);
    }

    #[test]
    fn a_cpuset_hides_cpus_and_memory() {
        let status = "Cpus_allowed:\t0e\nCpus_allowed_list:\t1-3\nMems_allowed:\t02\nMems_allowed_list:\t1\n";
        let expected = [
            (0, vec![1], 0),
            (1, vec![2, 3], 4),
            (2, vec![], 0),
            (4, vec![], 0),
        ];
        assert_eq!(nodes_with(status), expected);
    }

    #[test]
    fn a_kernel_without_numa_has_no_nodes() {
        let folder = tempfile::tempdir().unwrap();
        assert!(read_nodes(folder.path(), "").is_empty());
    }
}
