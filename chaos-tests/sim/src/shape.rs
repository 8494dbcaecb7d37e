//! The kind of installation that a run has.

use std::net::Ipv4Addr;

use crate::identities::HOSTS_MAX;
use crate::kernel::random;

const HOSTS_USUAL: u8 = 5;
/// One run in so many has enough hosts for the leader to pace them. It takes as long as twenty others.
const RUNS_PER_LARGE_CLUSTER: u64 = 400;

/// The machines of a run.
pub struct Shape {
    /// The memory of each host, MiB.
    pub hosts_mib: Vec<u64>,
    /// Whether the first hosts also run the controllers.
    pub shares_machines: bool,
}

impl Shape {
    /// Hosts are large, mixed, or so small that VMs compete for them.
    pub fn choose() -> Self {
        let hosts = match random::below(RUNS_PER_LARGE_CLUSTER) {
            0 => HOSTS_MAX,
            _ => random::one_of([3, HOSTS_USUAL, HOSTS_USUAL]),
        };
        let sizes = random::one_of([[8_192; 3], [1_024, 4_096, 16_384], [640, 1_024, 1_536]]);
        Self {
            hosts_mib: (0..hosts).map(|_| random::one_of(sizes)).collect(),
            shares_machines: random::chance(35),
        }
    }

    /// The address of a host, counted from 1.
    pub fn host_ip(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 1, number)
    }

    /// The address of one of the first controllers, counted from 1.
    pub fn controller_ip(&self, number: u8) -> Ipv4Addr {
        if self.shares_machines {
            Self::host_ip(number)
        } else {
            Ipv4Addr::new(10, 0, 0, number)
        }
    }
}
