//! Chooses the NUMA node of a new VM. Does no I/O.
//!
//! A VM fits if a node has memory left for it and a CPU for each of its vCPUs. Nodes are not overcommitted: pinned vCPUs would
//! then wait for each other while another node idles, depending on which guests are busy and which stop later.
//!
//! A VM that does not fit is left to the kernel, which runs it on idle CPUs and moves its pages towards them
//! (`kernel.numa_balancing`). Interleaving would turn that off, and make half of the accesses remote even for a small VM.

use std::cmp::Reverse;

use super::topology::{Node, has_choice};

/// One in this many CPUs of a node is reserved for the VMMs' device and migration threads, which are pinned there too.
const CPUS_PER_SPARE_CPU: usize = 8;

#[derive(Clone, Copy, Debug)]
pub(super) struct Guest {
    pub(super) vcpus: u32,
    pub(super) memory_mib: u64,
    pub(super) node: Option<u32>,
}

fn memory_mib_on(guests: &[Guest], node: Option<u32>) -> u64 {
    let on_node = guests.iter().filter(|guest| guest.node == node);
    on_node.map(|guest| guest.memory_mib).fold(0, u64::saturating_add)
}

/// The number of the node's CPUs that are still available for vCPUs.
fn free_cpus(node: &Node, guests: &[Guest]) -> u64 {
    let usable = node.cpus.len() - node.cpus.len().div_ceil(CPUS_PER_SPARE_CPU);
    let on_node = guests.iter().filter(|guest| guest.node == Some(node.id));
    (usable as u64).saturating_sub(on_node.map(|guest| u64::from(guest.vcpus)).sum())
}

/// The node's unassigned memory, in MiB. Unpinned VMs are charged to all nodes in proportion to the node sizes.
fn free_mib(node: &Node, nodes: &[Node], guests: &[Guest]) -> u64 {
    let host_mib: u64 = nodes.iter().map(|node| node.memory_mib).sum();
    let spread_mib = memory_mib_on(guests, None).saturating_mul(node.memory_mib) / host_mib.max(1);
    let own_mib = memory_mib_on(guests, Some(node.id));
    node.memory_mib.saturating_sub(own_mib).saturating_sub(spread_mib)
}

/// Chooses the node with the most free CPUs among those that fit the VM; free memory breaks ties.
pub(super) fn choose<'a>(
    nodes: &'a [Node],
    guests: &[Guest],
    vcpus: u32,
    memory_mib: u64,
) -> Option<&'a Node> {
    if !has_choice(nodes) {
        return None;
    }
    nodes
        .iter()
        .map(|node| (node, free_cpus(node, guests), free_mib(node, nodes, guests)))
        .filter(|&(_, cpus, mib)| cpus >= u64::from(vcpus) && mib >= memory_mib)
        .max_by_key(|&(node, cpus, mib)| (cpus, mib, Reverse(node.id)))
        .map(|(node, ..)| node)
}

#[cfg(test)]
pub(super) mod tests {
    use std::ops::Range;

    use super::*;

    fn node(id: u32, cpus: Range<u32>, memory_mib: u64) -> Node {
        Node {
            id,
            cpus: cpus.collect(),
            memory_mib,
        }
    }

    pub(in crate::host::numa) fn two_nodes() -> [Node; 2] {
        [node(0, 0..8, 8000), node(1, 8..16, 8000)]
    }

    /// Places VMs of these sizes (vCPUs, MiB) in order and returns the node of each.
    fn placed(nodes: &[Node], sizes: &[(u32, u64)]) -> Vec<Option<u32>> {
        let mut guests = Vec::new();
        for &(vcpus, memory_mib) in sizes {
            let node = choose(nodes, &guests, vcpus, memory_mib).map(|node| node.id);
            guests.push(Guest {
                vcpus,
                memory_mib,
                node,
            });
        }
        guests.iter().map(|guest| guest.node).collect()
    }

    #[test]
    fn placement_spreads_vms_over_numa_nodes_with_free_cpus() {
        let nodes = placed(&two_nodes(), &[(4, 100), (2, 100), (4, 100), (4, 100), (3, 100)]);
        assert_eq!(nodes, [Some(0), Some(1), Some(1), None, Some(0)]);
    }

    #[test]
    fn vm_is_placed_on_a_node_with_enough_memory() {
        let nodes = placed(&two_nodes(), &[(1, 7000), (4, 100), (1, 2000)]);
        assert_eq!(nodes, [Some(0), Some(1), Some(1)]);
    }

    #[test]
    fn vm_larger_than_a_node_is_charged_to_all_nodes() {
        assert_eq!(placed(&two_nodes(), &[(8, 100)]), [None]);
        assert_eq!(placed(&two_nodes(), &[(1, 10_000), (1, 3000)]), [None, Some(0)]);
        assert_eq!(placed(&two_nodes(), &[(1, 10_000), (1, 3001)]), [None, None]);
    }

    #[test]
    fn nodes_without_memory_or_cpus_get_no_vms() {
        let nodes = [node(0, 0..32, 0), node(1, 0..0, 64_000), node(2, 32..36, 1000)];
        assert_eq!(placed(&nodes, &[(1, 1000), (1, 1000)]), [Some(2), None]);
    }

    #[test]
    fn nothing_is_pinned_if_only_one_node_has_cpus() {
        assert_eq!(placed(&[node(0, 0..8, 8000)], &[(1, 100)]), [None]);
        assert_eq!(
            placed(&[node(0, 0..8, 8000), node(1, 0..0, 8000)], &[(1, 100)]),
            [None]
        );
    }
}
