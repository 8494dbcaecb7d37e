//! Loses hosts and controllers in all ways, one round after the other on one cluster of five hosts. `cargo xtask chaos --hosts` runs it for
//! long, the cluster tests for a few rounds.
//!
//! ```text
//!   every VM runs once ──▶ user requests ──▶ faults, for a while ──▶ healed ──▶ every VM runs once again,
//!      ▲                                                                        with every acknowledged write on its disk
//!      └─────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! [`crate::at_most_one_runner`] checks all the time that no VM executes twice or beyond its lease. Each guest keeps a journal on a volume, and its next
//! run must find every acknowledged record. [`plan`] draws the faults from a seed.

pub mod plan;

use std::collections::BTreeMap;
use std::time::Instant;

use drover_proto::v1::{DrainPhase, OnStuck, RestartPolicy, VmDisk, VmSpec, VmState};

use crate::cluster::{CONTROLLERS, host_name};
use crate::losses::plan::{Fault, HOSTS, Round, UserRequest, VMS};
use crate::nbd::NbdServer;
use crate::{Cluster, Console, await_some, probe_spec};

/// What each guest does: little, for there are several and two processors.
const WORK: &str = "own=4M hot=1M rate=100 disk=journal";
const MEMORY_MIB: u64 = 32;
const VOLUME_BYTES: u64 = 1 << 20;
/// The volume of this VM is on an NBD server, which all hosts reach over the network that is cut.
const ON_EXPORT: usize = VMS - 1;
/// This VM runs without a lease and without restarts: only a user starts it elsewhere.
const WITHOUT_RESTART: usize = VMS - 2;

struct Guest {
    name: String,
    console: Console,
    /// The start time of the run that `console` reads.
    started_ms: u64,
    /// The last sequence of its journal that it is known to have acknowledged.
    acknowledged: u64,
}

/// A cluster with VMs that must survive all faults.
pub struct Losses {
    /// Dropped before the cluster, which waits for all processes that it started.
    _storage: NbdServer,
    cluster: Cluster,
    guests: Vec<Guest>,
    counts: BTreeMap<&'static str, u64>,
    restarts: u64,
}

impl Losses {
    /// Boots the VMs on a cluster of [`HOSTS`] hosts that is up.
    pub fn new(mut cluster: Cluster) -> Self {
        cluster.add_storage_to_last_host();
        cluster.await_witnesses();
        let storage = NbdServer::start(&cluster, &cluster.scratch().join("export.raw"), VOLUME_BYTES);
        let guests = (0..VMS).map(|number| boot(&cluster, number)).collect();
        let mut losses = Self {
            _storage: storage,
            cluster,
            guests,
            counts: BTreeMap::new(),
            restarts: 0,
        };
        losses.all_run();
        losses
    }

    /// The cluster, for its logs.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Runs a round and checks everything that must be true afterwards. Panics if a check fails.
    pub fn round(&mut self, round: &Round) {
        let client = &self.cluster.client;
        for request in &round.requests {
            // The controllers may refuse a request that conflicts with one of an earlier round.
            match *request {
                UserRequest::Migrate(vm, host) => {
                    drop(client.migrate(&self.guests[vm].name, &host_name(host)))
                }
                UserRequest::Restart(vm) => {
                    let _ = client.stop_vm(&self.guests[vm].name);
                    let _ = client.start_vm(&self.guests[vm].name);
                }
                UserRequest::Drain(host) => {
                    let drained = client.drain_host(&host_name(host), OnStuck::Fail);
                    *self.counts.entry("a host is drained meanwhile").or_default() +=
                        u64::from(drained.is_ok());
                }
            }
        }
        let leader = self.cluster.leader();
        for fault in &round.faults {
            self.inject(*fault, leader);
            *self.counts.entry(fault.kind()).or_default() += 1;
        }
        std::thread::sleep(round.lasts);
        for fault in &round.faults {
            self.heal(*fault, leader);
        }
        self.cluster.await_ready();
        self.all_run();
        self.end_drains();
        self.cluster.at_most_one_runner.assert_clean();
    }

    fn inject(&mut self, fault: Fault, leader: usize) {
        let cluster = &mut self.cluster;
        match fault {
            Fault::HostDies(host) => cluster.kill_host(host),
            Fault::HostPauses(host) => cluster.pause_host(host, true),
            Fault::HostCutOff(host) => cluster.network.unplug(CONTROLLERS + host),
            Fault::HostMute(host) => cluster.network.cut_one_way(CONTROLLERS + host, false),
            Fault::HostDeaf(host) => cluster.network.cut_one_way(CONTROLLERS + host, true),
            Fault::AgentDies(host) => cluster.kill_agent(host),
            Fault::KeeperDies(host) => cluster.kill_keeper(host),
            Fault::ControllerDies(index) => cluster.kill_controller_and_witness(index),
            Fault::LeaderCutOff => cluster.unplug_controller(leader),
            Fault::AllControllersDie => (0..CONTROLLERS).for_each(|index| cluster.kill_controller(index)),
        }
    }

    fn heal(&mut self, fault: Fault, leader: usize) {
        let cluster = &mut self.cluster;
        match fault {
            Fault::HostDies(host) | Fault::AgentDies(host) => cluster.start_agent(host),
            Fault::KeeperDies(_) => {}
            Fault::HostPauses(host) => cluster.pause_host(host, false),
            Fault::HostCutOff(host) => cluster.network.plug(CONTROLLERS + host),
            Fault::HostMute(host) | Fault::HostDeaf(host) => cluster.heal_host(host),
            Fault::ControllerDies(index) => cluster.start_controller(index),
            Fault::LeaderCutOff => cluster.plug_controller(leader),
            Fault::AllControllersDie => (0..CONTROLLERS).for_each(|index| cluster.start_controller(index)),
        }
    }

    /// Waits until every VM runs exactly once and has found its journal. Takes the decisions that the cluster leaves to a user.
    fn all_run(&mut self) {
        let client = &self.cluster.client;
        for host in client.hosts().expect("the controllers answer") {
            if host.quarantined_ms != 0 {
                let name = host.spec.unwrap_or_default().name;
                client.release_host(&name).expect("a host can be released");
            }
        }
        for guest in &mut self.guests {
            await_some(&format!("{} to run exactly once", guest.name), || {
                let vm = client.vm(&guest.name).map_err(|fault| fault.to_string())?;
                // A VM without restarts, or of a quarantined host: only a user starts it again.
                if vm.state() == VmState::Failed && vm.next_start_ms == 0 {
                    let started = client.start_vm(&guest.name);
                    return Err(format!("started again: {started:?}"));
                }
                self.cluster.runs_exactly_once(&guest.name)
            });
            self.restarts += u64::from(guest.await_report(&self.cluster));
        }
    }

    /// Waits until every drain has ended, with any result, and lets its host take VMs again.
    fn end_drains(&self) {
        let client = &self.cluster.client;
        let await_end_of = |name: &str, phase: DrainPhase| {
            await_some(&format!("the end of {phase:?} of {name}"), || {
                let hosts = client.hosts().map_err(|fault| fault.to_string())?;
                let mut named = hosts
                    .into_iter()
                    .filter(|host| host.spec.as_ref().is_some_and(|spec| spec.name == name));
                let drain = named.next().and_then(|host| host.drain).unwrap_or_default();
                if drain.phase() == phase {
                    Err(format!("{drain:?}"))
                } else {
                    Ok(())
                }
            });
        };
        for host in client.hosts().expect("the controllers answer") {
            if host.cordon.is_some() {
                let name = host.spec.unwrap_or_default().name;
                await_end_of(&name, DrainPhase::Moving);
                client.restore_host(&name).expect("it is up");
                await_end_of(&name, DrainPhase::Returning);
            }
        }
    }

    /// How often each kind of fault came.
    pub fn counts(&self) -> &BTreeMap<&'static str, u64> {
        &self.counts
    }

    /// How many faults there were, and how often a guest booted again.
    pub fn totals(&self) -> (u64, u64) {
        (self.counts.values().sum(), self.restarts)
    }
}

impl Guest {
    /// Waits for the guest's next report and compares it with the earlier ones. Returns whether the guest has booted since the last call.
    fn await_report(&mut self, cluster: &Cluster) -> bool {
        let client = &cluster.client;
        let (mut booted, since) = (false, Instant::now());
        let mut wanted = self.console.reports.len() + 1;
        await_some(&format!("the next report of {}", self.name), || {
            let started = || client.vm(&self.name).map(|vm| vm.started_ms);
            let started_ms = started().map_err(|fault| fault.to_string())?;
            if started_ms != self.started_ms {
                (self.console, self.started_ms) = (Console::new(&self.name), started_ms);
                (booted, wanted) = (true, 1);
            }
            let answer = client.read_console(&self.name, self.console.offset(), 200);
            let answer = answer.map_err(|fault| fault.to_string())?;
            if started() != Ok(started_ms) {
                return Err("it was started again".to_owned());
            }
            self.console.accept(&answer);
            match self.console.reports.len() {
                reports if reports >= wanted => Ok(()),
                reports => Err(format!("{reports} reports after {:?}", since.elapsed())),
            }
        });
        if booted {
            self.console.journal_found(self.acknowledged);
        }
        self.acknowledged = self.acknowledged.max(self.console.acknowledged());
        booted
    }
}

fn boot(cluster: &Cluster, number: usize) -> Guest {
    let name = format!("vm{}", number + 1);
    let volume = format!("journal{}", number + 1);
    let client = &cluster.client;
    if number == ON_EXPORT {
        await_some("a volume on the export", || {
            let created = client.create_volume_on(&volume, &NbdServer::uri());
            created.map_err(|fault| fault.to_string())
        });
    } else {
        client
            .create_volume(&volume, VOLUME_BYTES)
            .expect("a volume is created");
    }
    let disk = VmDisk {
        volume,
        ..VmDisk::default()
    };
    let restart = match number {
        WITHOUT_RESTART => RestartPolicy::Never,
        _ => RestartPolicy::OnFailure,
    };
    let spec = VmSpec {
        disks: vec![disk],
        restart: restart.into(),
        ..probe_spec(&name, "", MEMORY_MIB, 1, WORK)
    };
    client.create_vm(&spec, true).expect("the VM is created");
    Guest {
        console: Console::new(&name),
        name,
        started_ms: 0,
        acknowledged: 0,
    }
}

/// The number of hosts that [`Losses::new`] wants.
pub const fn hosts() -> usize {
    HOSTS
}
