//! The kind of installation that a run has.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::identities::HOSTS_MAX;
use crate::kernel::random;

const HOSTS_USUAL: u8 = 5;
/// The smallest cluster in which a minority of the hosts can be a majority of five witnesses.
const HOSTS_MANY: u8 = 7;
/// One run in so many has enough hosts for the leader to pace them. It takes as long as twenty others.
const RUNS_PER_LARGE_CLUSTER: u64 = 400;
/// Further memory of each host in a run with Ceph, MiB.
const CEPH_MEMORY_MIB: u64 = 3_072;
/// The seeds from this one on have Ceph on the hosts. Their runs are longer, so a search chooses them or the others.
pub const CEPH_SEEDS: u64 = 9_000_000_000;
/// In both ranges, the seeds before this position have no maintenance runs. The searches for most seeded bugs use them, and
/// need all their aimed faults.
pub const MAINTENANCE_SEEDS: u64 = 10_000;

static SEED: AtomicU64 = AtomicU64::new(0);
static HAS_GUEST_FEATURES: AtomicBool = AtomicBool::new(false);
static HAS_FIREWALL: AtomicBool = AtomicBool::new(false);
static HAS_BACKUPS: AtomicBool = AtomicBool::new(false);

/// Decides what follows from the seed itself, without a random number.
pub fn note_seed(seed: u64) {
    SEED.store(seed, Ordering::Relaxed);
    if has_ceph() {
        return;
    }
    HAS_GUEST_FEATURES.store(seed % 8 == 7, Ordering::Relaxed);
    HAS_FIREWALL.store(seed % 8 == 5, Ordering::Relaxed);
    HAS_BACKUPS.store(is_backup_seed(seed), Ordering::Relaxed);
}

/// One seed in eight has VM backups.
pub fn is_backup_seed(seed: u64) -> bool {
    seed % 8 == 3 && seed < CEPH_SEEDS
}

/// Four seeds in eleven have maintenance runs. That period shares no factor with those of the other features.
pub fn is_maintenance_seed(seed: u64) -> bool {
    let position = seed.checked_sub(CEPH_SEEDS).unwrap_or(seed);
    position >= MAINTENANCE_SEEDS && position % 11 < 4
}

/// Whether this run has maintenance runs. Ask this before drawing a random number for them.
pub fn has_maintenance() -> bool {
    is_maintenance_seed(SEED.load(Ordering::Relaxed))
}

/// One seed in eight ends with a dead host, of which a notification target must hear.
pub fn ends_with_dead_host() -> bool {
    SEED.load(Ordering::Relaxed) % 8 == 1 && !has_ceph()
}

/// One seed in four has dry runs.
pub fn has_dry_runs() -> bool {
    SEED.load(Ordering::Relaxed) % 4 == 2
}

/// In one seed in sixteen the team's user has a password, whose hashes take a tenth of a run. Seeds with a firewall always have
/// that user.
pub fn has_passwords() -> bool {
    has_firewall() && SEED.load(Ordering::Relaxed) % 16 == 5
}

/// The position of this run among those with Ceph.
pub fn ceph_run() -> Option<u64> {
    SEED.load(Ordering::Relaxed).checked_sub(CEPH_SEEDS)
}

/// Whether this run has Ceph on its hosts. Ask this before drawing a random number for it.
pub fn has_ceph() -> bool {
    ceph_run().is_some()
}

/// In three of five runs with Ceph, Drover has set it up.
pub fn has_managed_ceph() -> bool {
    ceph_run().is_some_and(|run| matches!(run % 5, 1 | 2 | 4))
}

/// Whether this run has VM backups. Ask this before drawing a random number for them.
pub fn has_backups() -> bool {
    HAS_BACKUPS.load(Ordering::Relaxed)
}

/// One seed in eight has guests with an agent, added vCPUs, crashes and reboots. Ask this before drawing a random number for them.
pub fn has_guest_features() -> bool {
    HAS_GUEST_FEATURES.load(Ordering::Relaxed)
}

/// One seed in eight has firewall policies, network options and publications. Ask this before drawing a random number for them.
pub fn has_firewall() -> bool {
    HAS_FIREWALL.load(Ordering::Relaxed)
}

/// The machines of a run.
pub struct Shape {
    /// The hosts.
    pub hosts: Vec<HostShape>,
    /// Whether the first hosts also run the controllers. With two hosts, the third controller has its own machine.
    pub shares_machines: bool,
    /// Whether each machine has a second link.
    pub has_two_links: bool,
}

/// One host of a run.
#[derive(Clone, Copy)]
pub struct HostShape {
    /// Its memory, MiB.
    pub memory_mib: u64,
    /// Whether its agent is new enough to start a keeper.
    pub has_keeper: bool,
    /// See [`Shape::has_two_links`].
    pub has_two_links: bool,
}

impl Shape {
    /// Hosts are large, mixed, or so small that VMs compete for them.
    pub fn choose() -> Self {
        let hosts = match random::below(RUNS_PER_LARGE_CLUSTER) {
            _ if has_ceph() => random::one_of([3, 3, HOSTS_USUAL]),
            0 => HOSTS_MAX,
            _ if random::chance(8) => 2,
            _ if random::chance(12) => HOSTS_MANY,
            _ => random::one_of([3, 3, HOSTS_USUAL, HOSTS_USUAL, HOSTS_USUAL]),
        };
        let sizes = random::one_of([[8_192; 3], [1_024, 4_096, 16_384], [640, 1_024, 1_536]]);
        let (keepers_percent, has_two_links) = (random::one_of([100, 100, 65]), random::chance(20));
        let host = |_| HostShape {
            memory_mib: random::one_of(sizes) + if has_ceph() { CEPH_MEMORY_MIB } else { 0 },
            has_keeper: random::chance(keepers_percent),
            has_two_links,
        };
        Self {
            hosts: (0..hosts).map(host).collect(),
            shares_machines: hosts == 2 || random::chance(30),
            has_two_links,
        }
    }

    /// The address of a host, counted from 1.
    pub fn host_ip(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 1, number)
    }

    /// The address of one of the first controllers, counted from 1.
    pub fn controller_ip(&self, number: u8) -> Ipv4Addr {
        if self.shares_machines && usize::from(number) <= self.hosts.len() {
            Self::host_ip(number)
        } else {
            Ipv4Addr::new(10, 0, 0, number)
        }
    }
}
