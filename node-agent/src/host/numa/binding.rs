//! Keeps a new process on a NUMA node, without privileges.
//!
//! The CPU affinity and the memory policy of a thread survive exec and pass to its threads (`sched_setaffinity`(2),
//! `set_mempolicy`(2)). Shared memory without a policy of its own follows that of the thread that allocates a page, so this
//! also covers the pages that a migration or a restore writes. The node is only preferred: when it is full, the kernel takes
//! memory from another one. Existing pages do not move.
#![allow(unsafe_code, reason = "no crate of the workspace wraps the memory policy")]

use std::ptr::null_mut;

use libc::{c_int, c_long, c_ulong};

use super::topology::Node;

/// From linux/mempolicy.h.
const MPOL_DEFAULT: c_int = 0;
const MPOL_PREFERRED: c_long = 1;

/// The CPUs and the memory of one node, as the kernel's bit masks.
pub(crate) struct Binding {
    cpus: Vec<c_ulong>,
    nodes: Vec<c_ulong>,
}

fn mask(bits: impl IntoIterator<Item = u32>) -> Vec<c_ulong> {
    let mut words: Vec<c_ulong> = Vec::new();
    for bit in bits {
        let index = (bit / c_ulong::BITS) as usize;
        words.resize(words.len().max(index + 1), 0);
        words[index] |= 1 << (bit % c_ulong::BITS);
    }
    words
}

impl Binding {
    pub(super) fn to(node: &Node) -> Self {
        Self {
            cpus: mask(node.cpus.iter().copied()),
            nodes: mask([node.id]),
        }
    }

    /// Binds the calling thread. May run between fork and exec. Errors are ignored, because the VM also runs without a node.
    pub(crate) fn apply(&self) {
        let (cpus, nodes) = (self.cpus.as_slice(), self.nodes.as_slice());
        // The kernel reads only `maxnode - 1` bits of the mask.
        let node_bits = size_of_val(nodes) * 8 + 1;
        // SAFETY: the calls only read the masks, within their lengths.
        unsafe {
            if libc::syscall(
                libc::SYS_sched_setaffinity,
                0_usize,
                size_of_val(cpus),
                cpus.as_ptr(),
            ) == 0
            {
                libc::syscall(libc::SYS_set_mempolicy, MPOL_PREFERRED, nodes.as_ptr(), node_bits);
            }
        }
    }
}

/// Whether the agent was started with a memory policy, such as systemd's `NUMAPolicy=`. VMMs inherit it.
pub(crate) fn has_memory_policy() -> bool {
    let mut mode = MPOL_DEFAULT;
    // SAFETY: without a mask, an address and flags, the call only writes `mode`. If it fails, `mode` is unchanged.
    unsafe {
        libc::syscall(
            libc::SYS_get_mempolicy,
            &raw mut mode,
            null_mut::<c_ulong>(),
            0_usize,
            0_usize,
            0_usize,
        );
    }
    mode != MPOL_DEFAULT
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::host::cgroup::CgroupFiles;
    use crate::host::numa::host_nodes;
    use crate::host::process::spawn_on;

    #[test]
    fn bit_mask_spans_multiple_machine_words() {
        assert_eq!(mask([129, 0, 63]), [(1_u64 << 63) | 1, 0, 2]);
    }

    #[tokio::test]
    async fn spawned_process_is_bound_to_its_numa_node() {
        let mut node = host_nodes()
            .into_iter()
            .find(Node::is_usable)
            .expect("the kernel supports NUMA");
        let cpu = node.cpus.pop_last().unwrap();
        node.cpus = [cpu].into();
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("vmm");
        fs::write(
            &program,
            "#!/bin/sh\ncat /proc/self/status /proc/self/numa_maps\n",
        )
        .unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
        let mut child = loop {
            match spawn_on(
                &program,
                folder.path(),
                CgroupFiles::default(),
                Some(Binding::to(&node)),
            ) {
                // Retry: another test's child process holds the file open until it calls exec.
                Err(error) if error.raw_os_error() == Some(libc::ETXTBSY) => std::thread::yield_now(),
                spawned => break spawned.unwrap(),
            }
        };
        assert!(child.wait().await.unwrap().success());
        let log = fs::read_to_string(folder.path().join("vmm.log")).unwrap();
        assert!(log.contains(&format!("Cpus_allowed_list:\t{cpu}\n")), "{log}");
        assert!(log.contains(&format!(" prefer:{} ", node.id)), "{log}");
    }

    #[test]
    fn a_memory_policy_of_the_agent_is_noticed() {
        let node = host_nodes()
            .into_iter()
            .find(Node::is_usable)
            .expect("the kernel supports NUMA");
        let bound = std::thread::spawn(move || {
            Binding::to(&node).apply();
            has_memory_policy()
        });
        assert!(bound.join().unwrap());
        assert!(!has_memory_policy());
    }
}
