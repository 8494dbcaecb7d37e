//! Collects the sources of the list of problems, and renews it: for each reader, and on the leader also after changes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::{Member, WitnessHealth};
use drover_state::State;
use tokio::time::{sleep, timeout};

use crate::consensus::Consensus;
use crate::leader::availability::{availability, machine_of, name_of};
use crate::leader::memory::LeaderMemory;
use crate::problems::{Controller, ProblemList, Sources, Tracker, ceph};

/// Minimum time between two runs of the task.
const PAUSE: Duration = Duration::from_secs(1);
/// Further time for each host until a run without a log entry. Reports, probes and the clock wake no task.
const IDLE_PAUSE_PER_HOST: Duration = Duration::from_millis(10);

/// Renews the list while this controller leads. Returns only when consensus has stopped.
pub(crate) async fn run(consensus: Consensus, memory: Arc<LeaderMemory>) {
    let mut leadership = consensus.leadership();
    while leadership.wait_for(Option::is_some).await.is_ok() {
        tokio::select! {
            biased;
            alive = leadership.changed() => if alive.is_err() { return },
            () = lead(&consensus, &memory) => {}
        }
        memory.problems.withdraw();
    }
}

async fn lead(consensus: &Consensus, memory: &LeaderMemory) {
    let mut applied = consensus.changed();
    loop {
        applied.mark_unchanged();
        let began = Instant::now();
        renew(consensus, memory);
        sleep(PAUSE).await;
        // A run that got a recent list has not seen the latest entries.
        if memory.problems.tracker.lock().1.has_passed_since(began) {
            let hosts = u32::try_from(consensus.read(State::host_count)).unwrap_or(u32::MAX);
            // An entry and the timeout both lead to the next run.
            let _ = timeout(IDLE_PAUSE_PER_HOST * hosts, applied.changed()).await;
        }
    }
}

/// The current list, and whether it is the leader's. Another controller knows only the replicated state.
pub(super) fn renew(consensus: &Consensus, memory: &LeaderMemory) -> (Arc<ProblemList>, bool) {
    let mut guard = memory.problems.tracker.lock();
    let (tracked_term, tracker) = &mut *guard;
    let has_quorum = consensus.leader().is_some() && consensus.check_fresh().is_ok();
    let term = (*consensus.leadership().borrow()).filter(|_| has_quorum);
    if *tracked_term != term {
        (*tracked_term, *tracker) = (term, Tracker::default());
    }
    let now = Instant::now();
    let list = tracker.recent(now).unwrap_or_else(|| {
        let (applied, state) = consensus.read_at(|applied, state| (applied, state.clone()));
        let sources = Sources {
            applied,
            isolated_controller: (!has_quorum).then(|| consensus.me().name.clone()),
            ..sources(consensus, &state, term.map(|_| memory))
        };
        let list = tracker.pass(&state, &sources, now);
        memory.problems.publish(term.map(|_| list.clone()));
        list
    });
    (list, term.is_some())
}

/// `memory` is `None` on a controller that does not lead.
fn sources(consensus: &Consensus, state: &State, memory: Option<&LeaderMemory>) -> Sources {
    let (members, now_ms) = (consensus.status().members, consensus.now_ms(state));
    let skews_ms = consensus.clock_skews_ms(state);
    let controller = |member: &Member| Controller {
        name: member.name.clone(),
        addr: member.addr.clone(),
        silent_machine: (member.role == "unreachable")
            .then(|| machine_of(state, &members, &member.name, Some(&member.addr))),
        certificate_until_s: member.certificate_until_s,
        is_too_old: memory.is_some() && consensus.is_too_old(member.id),
        disk_space: consensus.disk_space(member.id),
        clock_skew_ms: skews_ms.get(&member.id).copied().unwrap_or(0),
    };
    let silent_witness = |witness: &WitnessHealth| {
        let role = if witness.is_controller {
            "controller"
        } else {
            "host"
        };
        let machine = machine_of(state, &members, &witness.name, witness.addrs.first());
        (format!("{role}/{}", witness.name), machine)
    };
    let availability = availability(state, &members, memory);
    let silent = (availability.witnesses.iter()).filter(|witness| witness.answers == Some(false));
    let silent_witnesses = silent.map(silent_witness).collect();
    let level = consensus.common_feature_level();
    let mut sources = Sources {
        now_ms,
        leads: memory.is_some(),
        controllers: members.iter().map(controller).collect(),
        ca_until_s: consensus.certificates().ca_s,
        withheld_level: (consensus.holds_feature_level() && level > state.feature_level()).then_some(level),
        availability,
        silent_witnesses,
        ..Sources::default()
    };
    if let Some(memory) = memory {
        let names = state.hosts().map(name_of);
        sources.pools = names
            .map(|name| (name.to_owned(), memory.leases.pools(name)))
            .collect();
        sources.connection_tables = (memory.loads.connection_tables(state, Instant::now()).into_iter())
            .map(|(host, table)| (host.to_owned(), table))
            .collect();
        let term = *consensus.leadership().borrow();
        sources.frozen_vms = memory.freezes.frozen_vms(term, state);
        sources.ceph = (memory.ceph.planner.lock()).status(state, Instant::now(), now_ms, ceph::AGE_MAX);
    }
    sources
}
