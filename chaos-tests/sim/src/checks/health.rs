//! Which machines can work together at this moment, judged by power, processes, disks and links. The controllers' opinion
//! does not count.

use std::time::Duration;

use crate::cluster::cluster;
use crate::controller::Controller;
use crate::kernel::net::{Quality, quality};
use crate::kernel::{MachineId, ProcessId, lock};
use crate::server::Server;
use crate::witness_process;

/// A disk with syncs of this length still works.
const SYNC_TIME_MAX: Duration = Duration::from_secs(1);

/// The controllers and their links.
#[derive(Default, PartialEq)]
pub struct Quorum {
    all: Vec<MachineId>,
    working: Vec<ProcessId>,
    /// Each majority of working controllers with good links among them.
    majorities: Vec<Vec<MachineId>>,
}

fn working_process(controller: &Controller) -> Option<ProcessId> {
    let disk = &controller.disk;
    let works = controller.is_member() && !disk.is_broken() && disk.sync_time() <= SYNC_TIME_MAX;
    controller
        .process()
        .filter(|process| works && !process.is_paused())
}

fn reaches_all(machine: MachineId, others: &[MachineId]) -> bool {
    others
        .iter()
        .all(|other| quality(machine, *other) >= Quality::Good)
}

/// Whether the host has an agent that is not paused.
pub fn agent_runs(server: &Server) -> bool {
    lock(&server.host).agent().is_some_and(|agent| !agent.is_paused())
}

/// The longest sync of any controller.
pub fn sync_time() -> Duration {
    let controllers = cluster().controllers();
    controllers
        .iter()
        .map(|one| one.disk.sync_time())
        .max()
        .unwrap_or_default()
}

/// The longest sync that every entry has to wait for: the leader's, or that of the slowest controller in the fastest majority.
pub fn commit_sync_time() -> Duration {
    let controllers = cluster().controllers();
    let mut times: Vec<_> = controllers.iter().map(|one| one.disk.sync_time()).collect();
    times.sort_unstable();
    let of_leader = cluster().leader().map(|(leader, _)| leader.disk.sync_time());
    times
        .get(times.len() / 2)
        .copied()
        .max(of_leader)
        .unwrap_or_default()
}

impl Quorum {
    pub fn now() -> Self {
        let (controllers, all) = (cluster().controllers(), cluster().controller_machines());
        let working: Vec<_> = controllers
            .iter()
            .filter_map(|one| working_process(one))
            .collect();
        let members = |set: u32| -> Vec<_> {
            let chosen = working.iter().enumerate().filter(|(at, _)| set & (1 << at) != 0);
            chosen.map(|(_, process)| process.machine()).collect()
        };
        let majorities = (0..1_u32 << working.len())
            .filter(|set| set.count_ones() as usize == all.len() / 2 + 1)
            .map(members)
            .filter(|group| group.iter().all(|member| reaches_all(*member, group)))
            .collect();
        Self {
            all,
            working,
            majorities,
        }
    }

    /// Whether a majority can commit entries once it has a leader.
    pub fn exists(&self) -> bool {
        !self.majorities.is_empty()
    }

    /// Whether all machines of such a majority can also start their witness processes.
    pub fn has_healthy_machines(&self) -> bool {
        self.majorities
            .iter()
            .any(|group| group.iter().copied().all(witness_process::can_start))
    }

    /// Whether the controller on `machine` is part of such a majority.
    pub fn includes(&self, machine: MachineId) -> bool {
        self.majorities.iter().any(|group| group.contains(&machine))
    }

    /// Whether `machine` has a link of this quality to a controller.
    pub fn has_link(&self, machine: MachineId, wanted: Quality) -> bool {
        self.all.iter().any(|other| quality(machine, *other) == wanted)
    }

    /// Whether the host's agent runs and reaches a majority: a working one, if there is any.
    pub fn is_reached_by(&self, server: &Server) -> bool {
        let reaches = |group: &[MachineId]| reaches_all(server.machine, group);
        agent_runs(server)
            && match self.exists() {
                true => self.majorities.iter().any(|group| reaches(group)),
                false => self.all.chunks(1).filter(|one| reaches(one)).count() * 2 > self.all.len(),
            }
    }

    /// Whether no heartbeat of the host can be answered.
    pub fn has_lost(&self, server: &Server) -> bool {
        let is_linked = |one, other| quality(one, other) != Quality::Cut;
        let forwards = |relay: MachineId| {
            relay.is_on()
                && self
                    .majorities
                    .iter()
                    .flatten()
                    .any(|member| is_linked(relay, *member))
        };
        !agent_runs(server)
            || !self
                .all
                .iter()
                .any(|relay| is_linked(server.machine, *relay) && forwards(*relay))
    }
}
