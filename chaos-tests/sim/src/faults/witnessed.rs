//! Faults that are aimed at the protocol of keepers and witnesses. Each follows a counterexample that chaos-tests/model has
//! for a weakened rule. The times suit the default lease.
//!
//! All pause the agent of a host with a leased guest, so that only its keeper renews the lease.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::KeeperTerms;
use drover_state::State;
use drover_state::limits::LEASE_WITHOUT_WITNESSES_MS_MIN;
use drover_witness::majority;
use tokio::time::{sleep, timeout};

use super::aimed::{WAIT_TIME, holds};
use super::keepers::mute;
use super::network::everybody;
use super::{Fault, power};
use crate::cluster::{cluster, until};
use crate::host::Keeper;
use crate::kernel::net::{self, Effect, Impairment, Scope, Topic, Witness, impair_only};
use crate::kernel::{self, MachineId, ProcessId, lock, random};
use crate::server::Server;
use crate::timeline::note;
use crate::users::steps;
use crate::{checks, vmm, witness_process};

/// How long a new cluster gets to hand out terms.
const TERMS_TIME: Duration = Duration::from_secs(4);
const LONG_LEASE_MS: u64 = 8_000;
const FENCE_AFTER_MS: u64 = 10_000;

/// A host with a running guest whose lease its keeper can extend.
struct Victim {
    server: Arc<Server>,
    agent: ProcessId,
    keeper: Keeper,
    terms: Arc<KeeperTerms>,
}

/// Keeps an agent paused until it is dropped.
struct Pause(ProcessId);

impl Drop for Pause {
    fn drop(&mut self) {
        self.0.pause(false);
    }
}

impl Victim {
    fn all() -> Vec<Self> {
        let on = |machine: MachineId| {
            let server = cluster().server_on(machine)?.clone();
            let agent = lock(&server.host).agent()?;
            let keeper = lock(&server.host).keeper()?;
            let terms = keeper.terms()?;
            Some(Self {
                server,
                agent,
                keeper,
                terms,
            })
        };
        let mut vmms = vmm::observe();
        vmms.retain(|vmm| vmm.runs && !vmm.without_lease);
        vmms.iter().filter_map(|vmm| on(vmm.machine)).collect()
    }

    async fn choose() -> Option<Self> {
        until(TERMS_TIME, || !Self::all().is_empty()).await;
        random::take(&mut Self::all())
    }

    fn pause_agent(&self, fault: &Fault, what: &str) -> Pause {
        fault.begin(&format!("the agent of {} is paused; {what}", self.server.name));
        self.agent.pause(true);
        Pause(self.agent)
    }

    fn mute(&self) -> Impairment {
        note!("fault: no witness hears {}", self.server.name);
        mute(&[self.server.machine])
    }

    /// Its witnesses on other machines.
    fn other_witnesses(&self) -> Vec<Witness> {
        let all = self.terms.witnesses.iter().filter_map(checks::witness_of);
        all.filter(|witness| witness.process.machine() != self.server.machine)
            .collect()
    }

    /// Its calls to this witness fail at once, so that the keeper soon repeats them.
    fn deafen(&self, witness: Witness) -> Impairment {
        let (from, to) = (self.server.machine, witness.process.machine());
        note!("fault: {} does not hear {}", to.name(), self.server.name);
        impair_only(Scope::Calls(Topic::Hear), &[from], &[to], Effect::Reset(100))
    }
}

/// A host is declared down, and then reaches its witnesses before it reaches the leader.
pub(super) async fn witnesses_return_first(fault: Fault) {
    let Some(victim) = Victim::choose().await else {
        return;
    };
    let _pause = victim.pause_agent(&fault, "its witnesses return first");
    let muted = victim.mute();
    until(WAIT_TIME, || holds(|state| !state.host_is_up(victim.server.name))).await;
    drop(muted);
    sleep(random::millis(1_500, 3_000)).await;
}

/// One witness does not hear the host, but a majority does.
pub(super) async fn deaf_minority(fault: Fault) {
    let Some(victim) = Victim::choose().await else {
        return;
    };
    let _pause = victim.pause_agent(&fault, "one witness is deaf");
    let _deaf = random::take(&mut victim.other_witnesses()).map(|witness| victim.deafen(witness));
    sleep(random::millis(7_000, 9_000)).await;
}

/// The witnesses' last answers take longer than the drift margin, but arrive before the keeper gives up.
pub(super) async fn late_answers(fault: Fault) {
    let Some(victim) = Victim::choose().await else {
        return;
    };
    let delay = Duration::from_millis(victim.terms.lease_ms.min(8_000) * random::between(20, 23) / 100);
    let _pause = victim.pause_agent(&fault, &format!("its witnesses answer after {delay:?}"));
    let host = [victim.server.machine];
    let _late = impair_only(
        Scope::Answers(Topic::Hear),
        &everybody(),
        &host,
        Effect::Hold(delay),
    );
    sleep(random::millis(2_000, 4_000)).await;
    let _muted = victim.mute();
    sleep(Duration::from_millis(victim.terms.lease_ms) + random::millis(1_000, 2_000)).await;
}

/// The witnesses extend a lease and restart before the leader asks them.
pub(super) async fn restarted_witnesses(fault: Fault) {
    let Some(victim) = Victim::choose().await else {
        return;
    };
    let _pause = victim.pause_agent(&fault, "its witnesses will restart");
    sleep(random::millis(2_200, 4_000)).await;
    let _muted = victim.mute();
    for witness in victim.other_witnesses() {
        note!("fault: {} is killed", witness.process.name());
        let machine = witness.process.machine();
        if witness_process::on(machine) == Some(witness.process) {
            witness.process.kill();
        } else if let Some(controller) = cluster().controller_in(witness.process) {
            drop(controller.kill());
        } else if let Some(keeper) = cluster()
            .server_on(machine)
            .and_then(|server| lock(&server.host).keeper())
        {
            keeper.end_process();
        }
    }
    sleep(random::millis(4_000, 8_000)).await;
}

/// The host returns and gets grants while the answers that prove its silence are on their way.
pub(super) async fn heartbeat_in_query(fault: Fault) {
    let Some(victim) = Victim::choose().await else {
        return;
    };
    let delay = random::millis(300, 800);
    let pause = victim.pause_agent(&fault, &format!("it continues in a query of {delay:?}"));
    let _muted = victim.mute();
    let _late = impair_only(
        Scope::Answers(Topic::Query),
        &everybody(),
        &everybody(),
        Effect::Hold(delay),
    );
    // Without a query the agent continues all the same.
    let _ = timeout(WAIT_TIME, net::next_query()).await;
    drop(pause);
    sleep(delay * 2).await;
}

/// A majority is silent for a timeout, but not for the same one. A query reaches the `early` witnesses at once, and the `late`
/// one nearly 2 s later. In between, the early ones begin to extend the lease that the late one has last extended.
pub(super) async fn changing_majority(fault: Fault) {
    const QUERY_DELAY: Duration = Duration::from_millis(1_800);
    let Some(victim) = Victim::choose().await else {
        return;
    };
    let (host, mut others) = (victim.server.machine, victim.other_witnesses());
    let Some(late) = random::take(&mut others) else {
        return;
    };
    let _pause = victim.pause_agent(&fault, "its majority changes during a query");
    others.truncate(majority(victim.terms.witnesses.len()) - 1);
    let early: Vec<_> = others.into_iter().map(|witness| victim.deafen(witness)).collect();
    let slow = [late.process.machine()];
    let _slow = impair_only(
        Scope::Calls(Topic::Query),
        &everybody(),
        &slow,
        Effect::Hold(QUERY_DELAY),
    );
    let before = late.last_heard(host);
    until(WAIT_TIME, || late.last_heard(host) > before).await;
    let _deaf = victim.deafen(late);
    let heard = late.last_heard(host).unwrap_or_default();
    let nearly_expired = heard + Duration::from_millis(victim.terms.lease_ms * 92 / 100);
    sleep(nearly_expired.saturating_sub(kernel::now())).await;
    note!("fault: the other witnesses hear {} again", victim.server.name);
    drop(early);
    sleep(QUERY_DELAY + random::millis(200, 1_500)).await;
}

/// The lease is shortened, and a keeper misses its new terms. It is cut off when all longer grants have expired.
pub(super) async fn missed_terms(fault: Fault) {
    let Some(victim) = Victim::choose().await else {
        return;
    };
    let has_one_set = |state: &State| {
        state
            .host(victim.server.name)
            .is_some_and(|host| host.terms.len() == 1)
    };
    let has_switched = || {
        let terms = victim.keeper.terms();
        terms.is_some_and(|terms| terms.lease_ms == LONG_LEASE_MS) && holds(has_one_set)
    };
    if !steps::set_lease(LONG_LEASE_MS).await || !until(WAIT_TIME, has_switched).await {
        return;
    }
    let _pause = victim.pause_agent(&fault, "the lease is shortened");
    steps::set_lease(LEASE_WITHOUT_WITNESSES_MS_MIN).await;
    until(WAIT_TIME, || {
        holds(|state| state.host_timeout_ms() < LONG_LEASE_MS)
    })
    .await;
    let _muted = victim.mute();
    sleep(random::millis(4_500, 10_000)).await;
}

/// An agent dies for good, and the administrator fences its host or sets a timed fence.
pub(super) async fn fenced_host(fault: Fault) {
    let Some(Victim { server, .. }) = random::take(&mut Victim::all()) else {
        return power::death(fault).await;
    };
    note!("fault: the agent of {} is killed", server.name);
    lock(&server.host).kill_agent();
    let is_lost = |state: &State| state.host(server.name).is_some_and(|host| !host.is_reachable());
    until(WAIT_TIME, || holds(is_lost)).await;
    let is_timed = random::chance(40) && steps::set_fence_after(FENCE_AFTER_MS).await;
    if !is_timed {
        steps::fence_host(server.name).await;
    }
    fault.last(&format!("the agent of {} is dead", server.name)).await;
    lock(&server.host).start_agent();
}
