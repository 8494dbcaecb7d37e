//! What the guests do while they are moved. The same words go to the guest under us and under QEMU (docs/internals/probe.md).

use std::time::Duration;

use anyhow::{Context, Result};

use crate::images;

/// Time limits are multiplied by the number of these that a guest has populated, MiB.
const MIB_PER_TIME_LIMIT: u64 = 2048;

/// Memory that a run needs beside that of its guests, MiB.
const OVERHEAD_MIB: u64 = 512;

/// KVM without nested paging keeps 10 bytes for each page of a guest, even if the page is never touched.
const GUEST_MIB_PER_KVM_MIB: u64 = 400;

/// How much a guest writes after its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// Nothing.
    Idle,
    /// A fixed number of pages a second.
    Paced,
    /// As much as it can, so its rate shows how much work a migration costs it.
    FlatOut,
}

/// The link between the two hosts, as far as it differs from the machine's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    /// As fast as the machine.
    Direct,
    /// Both hosts send at most this many Mbit/s.
    Limited(u32),
    /// The second host has this round trip to the first one and to the controllers.
    Delayed(Duration),
}

/// One kind of guest and link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Workload {
    /// How it is called on the command line and in every result.
    pub name: &'static str,
    /// For people.
    pub about: &'static str,
    /// The guest's memory.
    pub memory_mib: u64,
    /// Its processors.
    pub vcpus: u32,
    /// The probe's parameters.
    pub parameters: &'static str,
    /// The memory image that the probe holds instead of random pages. QEMU then does not encrypt, and our total time is
    /// that of `ctl migrate`.
    pub image: Option<&'static str>,
    /// The write rate that `parameters` sets.
    pub activity: Activity,
    /// What the guest has written to of its memory: what a plain copy has to carry.
    pub populated_mib: u64,
    /// The hosts' link.
    pub link: Link,
    /// Whether we may throttle a guest that writes faster than the link carries. QEMU may in every workload.
    pub throttle: bool,
    /// Whether both sides send pages unencrypted. Otherwise both use TLS.
    pub plaintext: bool,
    /// Whether it has a disk, on a file that both hosts have.
    pub disk: bool,
    /// Migrations of each side, unless `--pairs` is given.
    pub pairs: usize,
    /// Moves a guest makes before it is ended: there and back, or only there.
    pub moves: usize,
    /// Whether the guest reads back everything at the end: that takes a while.
    pub sweep: bool,
    /// Whether it is not moved, but its VMM replaced on its own host. There is nothing to copy.
    pub upgrade: bool,
    /// Whether QEMU runs it too.
    pub raced: bool,
    /// Another guest of ours that takes QEMU's turns.
    pub reference: Option<&'static Workload>,
    /// Whether a [`NEIGHBOUR`] runs on each host.
    pub neighbours: bool,
    /// An earlier workload whose configuration of QEMU is used without trials, if that workload has run.
    pub peer_of: Option<&'static str>,
    /// Whether it is run when none is named.
    pub by_default: bool,
}

impl Workload {
    /// A time limit, raised for a large guest.
    pub fn scaled(&self, limit: Duration) -> Duration {
        limit * u32::try_from(self.populated_mib.div_ceil(MIB_PER_TIME_LIMIT)).unwrap_or(1)
    }

    /// The vCPUs that the probe starts. In an idle guest the others keep waiting for their start.
    pub fn started_vcpus(&self) -> u32 {
        if self.activity == Activity::Idle {
            1
        } else {
            self.vcpus
        }
    }

    /// Whether QEMU sends pages unencrypted.
    pub fn is_peer_plaintext(&self) -> bool {
        self.plaintext || self.image.is_some()
    }

    /// Whether the guest's lost work is measured.
    pub fn measures_work(&self) -> bool {
        self.activity == Activity::FlatOut && !self.upgrade
    }

    /// The guest memory that the target allocates, MiB.
    pub fn moved_mib(&self) -> u64 {
        if self.upgrade { 0 } else { self.populated_mib }
    }

    /// Why `available_mib` of memory are too little for source and target, if they are.
    pub fn lacks_memory(&self, available_mib: u64) -> Option<String> {
        let kvm_mib = 2 * (self.memory_mib / GUEST_MIB_PER_KVM_MIB);
        let needed_mib = self.populated_mib + self.moved_mib() + kvm_mib + OVERHEAD_MIB;
        (needed_mib > available_mib)
            .then(|| format!("needs {needed_mib} MiB of memory, {available_mib} MiB are available"))
    }
}

const IDLE: Workload = Workload {
    name: "idle",
    about: "1 GiB of random pages, not written after the start",
    memory_mib: 1056,
    parameters: "own=1G hot=1M rate=0",
    activity: Activity::Idle,
    populated_mib: 1024,
    // A page that the guest reads for the first time at its new place is mapped there, and KVM's log calls it dirty: the
    // way back would not be that of an idle guest.
    moves: 1,
    ..PLAIN
};

/// The defaults of all workloads.
pub const PLAIN: Workload = Workload {
    name: "",
    about: "",
    memory_mib: 1024,
    vcpus: 1,
    parameters: "",
    image: None,
    activity: Activity::FlatOut,
    populated_mib: 512,
    link: Link::Direct,
    throttle: false,
    plaintext: false,
    disk: false,
    pairs: 5,
    moves: 2,
    sweep: true,
    upgrade: false,
    raced: true,
    reference: None,
    neighbours: false,
    peer_of: None,
    by_default: true,
};

/// A guest that stays on its host while another one migrates.
pub const NEIGHBOUR: Workload = Workload {
    name: "neighbour",
    about: "1 MiB written flat out",
    memory_mib: 64,
    parameters: "own=16M hot=1M rate=max",
    populated_mib: 16,
    ..PLAIN
};

const HANDOVER: Workload = Workload {
    name: "",
    about: "the VMM is replaced on its own host, 64 MiB written flat out",
    upgrade: true,
    raced: false,
    pairs: 3,
    moves: 1,
    // No page is copied, so one size of guest is enough to check them.
    sweep: false,
    ..PLAIN
};

/// The small guest that [`SPARSE`] is compared with.
const SPARSE_REFERENCE: Workload = Workload {
    name: "sparse-1G",
    about: "1 GiB of memory, 256 MiB of it used, 5,000 pages a second written",
    parameters: "own=256M hot=16M rate=5000",
    activity: Activity::Paced,
    populated_mib: 256,
    pairs: 6,
    sweep: false,
    raced: false,
    ..PLAIN
};

/// Shows the part of the blackout that grows with the size of the memory.
const SPARSE: Workload = Workload {
    name: "sparse-1T",
    about: "1 TiB of memory, 256 MiB of it used, in turns with the same guest in 1 GiB",
    memory_mib: 1 << 20,
    sweep: true,
    reference: Some(&SPARSE_REFERENCE),
    ..SPARSE_REFERENCE
};

/// The guest that [`MANY_VCPUS`] is compared with.
const ONE_VCPU: Workload = Workload {
    name: "idle-1vcpu",
    about: "256 MiB of memory and one idle vCPU",
    memory_mib: 256,
    parameters: "own=64M hot=1M rate=0",
    populated_mib: 64,
    pairs: 20,
    sweep: false,
    raced: false,
    ..IDLE
};

/// Shows the part of the blackout that grows with the number of vCPUs.
const MANY_VCPUS: Workload = Workload {
    name: "idle-128vcpu",
    about: "128 idle vCPUs, in turns with the same guest with one",
    vcpus: 128,
    reference: Some(&ONE_VCPU),
    ..ONE_VCPU
};

/// Shows whether migrations over a long link keep converging.
pub const DISTANT: Workload = Workload {
    name: "hot-64M-20ms",
    about: "hot-64M over a round trip of 20 ms, five times in a row; the guest may be throttled",
    parameters: "own=512M hot=64M rate=max",
    link: Link::Delayed(Duration::from_millis(20)),
    throttle: true,
    moves: 5,
    ..PLAIN
};

const CACHE: Workload = Workload {
    name: "cache",
    about: "Debian with a full page cache, 500 pages a second written",
    parameters: "content=initrd hot=64M rate=500 pattern=zipf",
    image: Some("cache"),
    activity: Activity::Paced,
    // A VMM needs the memory for its initrd twice while it starts.
    memory_mib: 2 * images::MEMORY_MIB + 256,
    populated_mib: images::MEMORY_MIB,
    pairs: 3,
    ..IDLE
};

const DATABASE: Workload = Workload {
    name: "database",
    about: "Debian with PostgreSQL, 5,000 pages a second written",
    parameters: "content=initrd hot=64M rate=5000 pattern=zipf",
    image: Some("database"),
    ..CACHE
};

const SMOKE: Workload = Workload {
    name: "smoke",
    about: "a small guest that shows in seconds that the benchmark itself works",
    memory_mib: 64,
    parameters: "own=16M hot=4M rate=2000",
    activity: Activity::Paced,
    populated_mib: 16,
    moves: 1,
    sweep: false,
    by_default: false,
    ..PLAIN
};

/// `workload` under another name over links of this many Mbit/s.
const fn limited(name: &'static str, mbit_s: u32, workload: Workload) -> Workload {
    Workload {
        name,
        link: Link::Limited(mbit_s),
        sweep: false,
        ..workload
    }
}

/// All of them, in the order in which they are run.
pub const ALL: [Workload; 25] = [
    IDLE,
    Workload {
        name: "idle-plaintext",
        about: "idle, unencrypted on both sides",
        plaintext: true,
        ..IDLE
    },
    Workload {
        name: "idle-8G",
        about: "idle with eight times the memory",
        memory_mib: 8256,
        parameters: "own=8G hot=1M rate=0",
        populated_mib: 8192,
        pairs: 3,
        // It is compared with our own `idle`. QEMU's trials and runs would take longer than those of three other workloads.
        raced: false,
        by_default: false,
        ..IDLE
    },
    Workload {
        name: "hot-64M",
        about: "512 MiB of random pages, 64 MiB of them written flat out",
        parameters: "own=512M hot=64M rate=max",
        ..PLAIN
    },
    Workload {
        name: "hot-64M-plaintext",
        about: "hot-64M, unencrypted on both sides",
        parameters: "own=512M hot=64M rate=max",
        plaintext: true,
        by_default: false,
        ..PLAIN
    },
    Workload {
        name: "link-1g",
        about: "hot-64M over links of 1 Gbit/s, the guest may be held back",
        parameters: "own=512M hot=64M rate=max",
        link: Link::Limited(1000),
        throttle: true,
        pairs: 3,
        by_default: false,
        ..PLAIN
    },
    Workload {
        about: "Debian after its boot, 100 pages a second written",
        parameters: "content=initrd hot=16M rate=100 pattern=zipf",
        image: Some("idle"),
        ..limited("booted-1g", 1000, CACHE)
    },
    limited("cache-1g", 1000, CACHE),
    limited("database-1g", 1000, DATABASE),
    Workload {
        about: "Debian with a full page cache, 1 MiB written flat out",
        parameters: "content=initrd hot=1M rate=max",
        activity: Activity::FlatOut,
        ..limited("busy-1g", 1000, CACHE)
    },
    Workload {
        about: "cache-1g beside a guest on each host that writes flat out",
        neighbours: true,
        peer_of: Some("cache-1g"),
        ..limited("neighbours-1g", 1000, CACHE)
    },
    limited("cache-2500m", 2500, CACHE),
    limited("database-2500m", 2500, DATABASE),
    CACHE,
    DATABASE,
    Workload {
        name: "disk",
        about: "hot-64M that also writes its disk flat out",
        parameters: "own=512M hot=64M rate=max disk=bench depth=32 writes=100",
        disk: true,
        by_default: false,
        ..PLAIN
    },
    Workload {
        name: "handover-256M",
        memory_mib: 256,
        parameters: "own=240M hot=64M rate=max",
        populated_mib: 240,
        sweep: true,
        ..HANDOVER
    },
    Workload {
        name: "handover-4G",
        memory_mib: 4096,
        parameters: "own=4000M hot=64M rate=max",
        populated_mib: 4000,
        ..HANDOVER
    },
    // These come last, because later migrations between the hosts would expect their long pauses and commits.
    MANY_VCPUS,
    Workload {
        name: "sparse-256G",
        about: "sparse-1T in 256 GiB, for a machine with less memory",
        memory_mib: 256 << 10,
        by_default: false,
        ..SPARSE
    },
    SPARSE,
    DISTANT,
    SMOKE,
    Workload {
        name: "smoke-hot",
        about: "smoke with a guest that writes flat out, unencrypted on both sides",
        memory_mib: 64,
        parameters: "own=16M hot=1M rate=max",
        populated_mib: 16,
        plaintext: true,
        sweep: false,
        by_default: false,
        ..PLAIN
    },
    Workload {
        name: "smoke-neighbours",
        about: "smoke beside a guest on each host that writes flat out",
        neighbours: true,
        ..SMOKE
    },
];

/// The workload with this name.
pub fn named(name: &str) -> Result<Workload> {
    ALL.into_iter()
        .find(|workload| workload.name == name)
        .with_context(|| {
            let known = ALL.map(|workload| workload.name);
            format!("there is no workload {name:?}: there are {}", known.join(", "))
        })
}

/// The workloads of these names, in our order; the default ones if there is no name, and none for the name `none`.
pub fn chosen(names: &[String]) -> Result<Vec<Workload>> {
    for name in names.iter().filter(|name| *name != "none") {
        named(name)?;
    }
    let wanted = |workload: &Workload| match names {
        [] => workload.by_default,
        names => names.iter().any(|name| name == workload.name),
    };
    Ok(ALL.into_iter().filter(wanted).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workloads_are_chosen_by_name_and_a_wrong_name_is_answered_with_the_right_ones() {
        let names = |only: &[&str]| -> Result<Vec<&str>> {
            let only: Vec<String> = only.iter().map(|&name| name.to_owned()).collect();
            Ok(chosen(&only)?.iter().map(|workload| workload.name).collect())
        };
        let all = names(&[]).unwrap();
        assert_eq!(
            all,
            [
                "idle",
                "idle-plaintext",
                "hot-64M",
                "booted-1g",
                "cache-1g",
                "database-1g",
                "busy-1g",
                "neighbours-1g",
                "cache-2500m",
                "database-2500m",
                "cache",
                "database",
                "handover-256M",
                "handover-4G",
                "idle-128vcpu",
                "sparse-1T",
                "hot-64M-20ms"
            ]
        );
        assert_eq!(names(&["disk", "idle"]).unwrap(), ["idle", "disk"]);
        assert_eq!(names(&["smoke"]).unwrap(), ["smoke"]);
        assert!(names(&["none"]).unwrap().is_empty());
        let wrong = names(&["idel"]).unwrap_err().to_string();
        assert!(
            wrong.contains("\"idel\"") && wrong.contains("idle, idle-plaintext"),
            "{wrong}"
        );
    }

    #[test]
    fn activity_matches_the_rate_parameter() {
        for workload in ALL {
            let rate = workload
                .parameters
                .split(' ')
                .find_map(|word| word.strip_prefix("rate="));
            let expected = match rate.unwrap() {
                "0" => Activity::Idle,
                "max" => Activity::FlatOut,
                _ => Activity::Paced,
            };
            assert_eq!(workload.activity, expected, "{}", workload.name);
        }
    }

    #[test]
    fn large_guest_needs_its_memory_twice_and_more_time() {
        let (small, large) = (named("idle").unwrap(), named("idle-8G").unwrap());
        assert!(large.lacks_memory(16_000).unwrap().contains("16936 MiB"));
        assert_eq!(large.lacks_memory(17_000), None);
        let minute = Duration::from_secs(60);
        assert_eq!((small.scaled(minute), large.scaled(minute)), (minute, minute * 4));
    }

    #[test]
    fn every_guest_has_room_for_what_it_owns() {
        for workload in ALL {
            let record_mib = workload.populated_mib.div_ceil(512);
            assert!(
                workload.memory_mib >= workload.populated_mib + record_mib + 4,
                "{}",
                workload.name
            );
        }
    }
}
