//! What a host's witnesses know and who reaches them, judged by processes, links and the calls that they have accepted.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::{KeeperTerms, WitnessRef};
use drover_state::State;
use drover_witness::majority;

use crate::cluster::cluster;
use crate::kernel::net::{self, Topic, Witness};
use crate::kernel::{self, MachineId, ProcessId, lock};
use crate::server::Server;

/// The living process of a witness.
pub fn witness_of(witness: &WitnessRef) -> Option<Witness> {
    net::witness_at(witness.addrs.first()?.parse().ok()?)
}

/// The witnesses that answer `caller` promptly; without a caller, those that run.
fn answering(terms: &KeeperTerms, topic: Topic, caller: Option<MachineId>) -> impl Iterator<Item = Witness> {
    terms.witnesses.iter().filter_map(move |named| {
        let witness = witness_of(named).filter(|witness| !witness.process.is_paused())?;
        let reaches = |caller| net::reaches(topic, caller, witness.process.machine(), &named.addrs);
        caller.is_none_or(reaches).then_some(witness)
    })
}

/// A keeper that runs and has witnesses.
pub struct WorkingKeeper {
    pub process: ProcessId,
    terms: Arc<KeeperTerms>,
}

impl WorkingKeeper {
    pub fn of(server: &Server) -> Option<Self> {
        let keeper = lock(&server.host).keeper()?;
        Some(Self {
            process: keeper.process().filter(|process| !process.is_paused())?,
            terms: keeper.terms()?,
        })
    }

    /// Whether a majority of its witnesses answers it promptly.
    pub fn reaches_majority(&self) -> bool {
        let reached = answering(&self.terms, Topic::Hear, Some(self.process.machine()));
        reached.count() >= majority(self.terms.witnesses.len())
    }

    /// The number of its terms, if neither `leader` nor most hosts can reach a majority of their witnesses.
    pub fn useless_terms(&self, leader: MachineId) -> Option<u64> {
        let misses = |caller| {
            answering(&self.terms, Topic::Probe, Some(caller)).count() < majority(self.terms.witnesses.len())
        };
        let servers = &cluster().servers;
        let is_useless = misses(leader)
            && servers.iter().filter(|server| misses(server.machine)).count() * 2 > servers.len();
        is_useless.then_some(self.terms.number)
    }

    /// Whether a majority of its witnesses has heard it lately, and would tell `leader` so.
    pub fn is_vouched_for(&self, leader: MachineId) -> bool {
        // The witnesses' clocks may be fast.
        let since = kernel::now().saturating_sub(Duration::from_millis(self.terms.lease_ms * 9 / 10));
        let machine = self.process.machine();
        let has_heard = |witness: &Witness| witness.last_heard(machine).is_some_and(|at| at > since);
        let vouching = answering(&self.terms, Topic::Query, Some(leader)).filter(has_heard);
        vouching.count() >= majority(self.terms.witnesses.len())
    }
}

/// The longest silence of the host that the leader can learn from a majority of each of its terms. `None`: it reaches no
/// such majority. A host that is down or has no witnesses needs no testimony.
pub fn proven_silence(state: &State, server: &Server) -> Option<Duration> {
    let host = state.host(server.name).filter(|_| state.host_is_up(server.name));
    let leader = cluster().leader().map(|(leader, _)| leader.machine);
    let silence = |witness: Witness| {
        let heard = witness.last_heard(server.machine).unwrap_or_default();
        kernel::now() - heard.max(witness.since)
    };
    let mut shortest = Duration::MAX;
    for terms in host.into_iter().flat_map(|host| &host.terms) {
        if !terms.witnesses.is_empty() {
            let mut silences: Vec<_> = answering(terms, Topic::Query, leader).map(silence).collect();
            silences.sort_by_key(|silence| std::cmp::Reverse(*silence));
            shortest = shortest.min(*silences.get(majority(terms.witnesses.len()) - 1)?);
        }
    }
    Some(shortest)
}

/// Whether the cluster knows another boot of the host. A new boot is refused until the host was declared down.
pub fn has_unknown_boot(state: &State, server: &Server) -> bool {
    let spec = state.host(server.name).and_then(|host| host.spec.as_ref());
    lock(&server.host).boot_id() != spec.map(|spec| spec.boot_id.as_str())
}
