//! Keeps a VM that fits into one NUMA node on that node.
//!
//! ```text
//!   topology: the nodes ──┐
//!                         ├──► choice ──► the file `numa_node` ──► binding, between fork and exec
//!   the VMMs of the host ─┘
//! ```
//!
//! The VMM is not involved, so this works with every VMM version and any sandbox. A VMM keeps its node for
//! its whole life, and the next agent reads the node from the VMM's folder.

mod binding;
mod choice;
mod topology;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use parking_lot::Mutex;
use serde::Deserialize;

pub(crate) use self::binding::{Binding, has_memory_policy};
use self::choice::{Guest, choose};
pub(crate) use self::topology::{Node, has_choice, host_nodes};
use super::store::write_private;
use crate::vmm::id::VmmId;

/// File in a VMM's folder with its NUMA node number; missing if the VMM is not pinned.
const NODE_FILE: &str = "numa_node";

/// The VM's size, read from the VMM's configuration. Every release writes the required keys.
#[derive(Clone, Copy, Deserialize)]
pub(crate) struct Size {
    pub(crate) vcpus: u32,
    pub(crate) max_vcpus: Option<u32>,
    pub(crate) memory_mib: u64,
}

impl Size {
    /// The maximum vCPU count after hot-plug. The NUMA node must fit this count, because a VMM never changes its node.
    fn possible_vcpus(self) -> u32 {
        self.max_vcpus.unwrap_or(self.vcpus)
    }
}

/// The sizes and nodes of the VMMs that run on this host.
#[derive(Default)]
pub(crate) struct Placements(Mutex<BTreeMap<VmmId, Guest>>);

impl Placements {
    /// Chooses one of `nodes` for a VMM that is about to start in `folder`, or none.
    pub(crate) fn place(&self, nodes: &[Node], id: &VmmId, folder: &Path, size: Size) -> Option<Binding> {
        let node = self.reserve(nodes, id, size)?;
        tracing::info!(vmm = %id, node = node.id, "placed on a NUMA node");
        if let Err(error) = write_private(&folder.join(NODE_FILE), node.id.to_string().as_bytes()) {
            tracing::warn!(vmm = %id, "cannot record its NUMA node: {error}");
        }
        Some(Binding::to(node))
    }

    fn reserve<'a>(&self, nodes: &'a [Node], id: &VmmId, size: Size) -> Option<&'a Node> {
        let mut guests = self.0.lock();
        // Both VMMs of an upgrade share the guest memory, so they count once, and the new VMM uses the old one's node.
        let by_vm: BTreeMap<&str, Guest> = guests
            .iter()
            .map(|(id, guest)| (id.vm.as_str(), *guest))
            .collect();
        let node = match by_vm.get(id.vm.as_str()) {
            Some(source) => nodes
                .iter()
                .find(|node| Some(node.id) == source.node && node.is_usable()),
            None => choose(
                nodes,
                &by_vm.values().copied().collect::<Vec<_>>(),
                size.possible_vcpus(),
                size.memory_mib,
            ),
        };
        guests.insert(id.clone(), guest(size, node.map(|node| node.id)));
        node
    }

    /// Records the size and node of a running VMM that an earlier agent started.
    pub(crate) fn adopt(&self, id: &VmmId, folder: &Path) {
        let read = |file| fs::read_to_string(folder.join(file)).unwrap_or_default();
        match serde_json::from_str::<Size>(&read("config.json")) {
            Ok(size) => {
                let node = read(NODE_FILE).parse().ok();
                self.0.lock().insert(id.clone(), guest(size, node));
            }
            Err(error) => tracing::warn!(vmm = %id, "its size is unknown for NUMA placement: {error}"),
        }
    }

    /// Releases the reservation of a VMM that has exited or could not be started.
    pub(crate) fn remove(&self, id: &VmmId) {
        self.0.lock().remove(id);
    }
}

fn guest(size: Size, node: Option<u32>) -> Guest {
    Guest {
        vcpus: size.possible_vcpus(),
        memory_mib: size.memory_mib,
        node,
    }
}

#[cfg(test)]
mod tests {
    use super::choice::tests::two_nodes;
    use super::*;

    const SIZE: Size = Size {
        vcpus: 7,
        max_vcpus: None,
        memory_mib: 1000,
    };

    /// Places a VMM as a real start would, and returns the node recorded in its folder.
    fn start(placements: &Placements, data: &Path, id: &VmmId) -> Option<String> {
        let folder = data.join(format!("{}-{}", id.vm, id.epoch));
        fs::create_dir(&folder).unwrap();
        fs::write(
            folder.join("config.json"),
            r#"{"vm": "x", "vcpus": 7, "memory_mib": 1000}"#,
        )
        .unwrap();
        let binding = placements.place(&two_nodes(), id, &folder, SIZE);
        let recorded = fs::read_to_string(folder.join(NODE_FILE)).ok();
        assert_eq!(binding.is_some(), recorded.is_some());
        recorded
    }

    #[test]
    fn numa_placements_survive_an_agent_restart() {
        let (data, first, next) = (
            tempfile::tempdir().unwrap(),
            Placements::default(),
            Placements::default(),
        );
        let [a, b, c, d] = ["a", "b", "c", "d"].map(|vm| VmmId::start(vm, 1));
        assert_eq!(start(&first, data.path(), &a).as_deref(), Some("0"));
        next.adopt(&a, &data.path().join("a-1"));
        assert_eq!(start(&next, data.path(), &b).as_deref(), Some("1"));
        assert_eq!(start(&next, data.path(), &c), None);
        next.remove(&a);
        assert_eq!(start(&next, data.path(), &d).as_deref(), Some("0"));
    }

    #[test]
    fn upgraded_vmm_keeps_its_numa_node() {
        let (data, placements) = (tempfile::tempdir().unwrap(), Placements::default());
        let [a, b, c] = ["a", "b", "c"].map(|vm| VmmId::start(vm, 1));
        for id in [&a, &b, &c] {
            start(&placements, data.path(), id);
        }
        placements.remove(&a);
        let upgrade = |vm| start(&placements, data.path(), &VmmId::incoming(vm, 2, "m1"));
        assert_eq!(upgrade("b").as_deref(), Some("1"));
        assert_eq!(upgrade("c"), None);
    }
}
