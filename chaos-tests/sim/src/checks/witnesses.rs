//! Rules for keepers and witnesses.
//!
//! - `down-means-expired`: from `HostDown` until `HostUp`, no VMM of the host that needs a lease has a future deadline.
//! - `witnesses-keep-guests`: no guest freezes while its keeper has terms and reaches most of its witnesses.
//! - `heard-host-is-spared`: a host that most of its witnesses hear is neither declared down nor switched off.
//! - `ended-run-is-expired`: a run that the cluster has ended on an unreachable host has no valid lease.
//! - `useless-witnesses-are-dropped`: a host that the leader hears does not keep witnesses that nobody reaches.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use drover_proto::v1::Vm;
use drover_state::levels::WITNESS_CHOICE;
use drover_state::{State, epoch_of, host_of, occupies};

use super::health::{Quorum, agent_runs};
use super::room::spec_of;
use super::testimony::WorkingKeeper;
use super::{Memory, SAMPLE_INTERVAL};
use crate::cluster::cluster;
use crate::kernel::{self, MachineId, ProcessId, net};
use crate::server::Server;
use crate::timeline::{self, violation};
use crate::vmm::{self, Observed};

/// The rule that guests keep running.
pub const KEEPS_GUESTS: &str = "witnesses-keep-guests";
/// How long a keeper may take to learn of a lease, give up an earlier call and extend the lease.
const EXTENSION_TIME: Duration = Duration::from_millis(2_500);
/// How long a keeper may have useless witnesses: 60 s until the leader drops them, 10 s until new terms, and some probes.
pub const DROP_TIME: Duration = Duration::from_secs(90);

/// Since when each condition has held for a host without a break.
#[derive(Default)]
struct Periods {
    keeper: Option<ProcessId>,
    /// That keeper reaches a majority.
    kept: Option<Duration>,
    /// The same, and the agent runs and can tell it of new VMMs.
    informed: Option<Duration>,
    /// The cluster has a quorum, and a majority would tell its leader that they hear the host.
    vouched_for: Option<Duration>,
    /// The keeper's terms are useless, and the leader could replace them.
    useless: Option<Duration>,
    /// The number of those terms, and that leader's term.
    useless_terms: Option<(u64, u64)>,
}

/// What the rules remember.
#[derive(Default)]
pub struct Witnessing {
    hosts: BTreeMap<&'static str, Periods>,
    /// The hosts that were ever fenced. Witnesses obey a fence for a while after it was lifted, and former leaders repeat it.
    fenced: BTreeSet<String>,
}

fn has_lasted(since: Option<Duration>, time: Duration) -> bool {
    since.is_some_and(|since| kernel::now() >= since + time)
}

/// The leader's term, unless the cluster is in a state in which it keeps the host's witnesses.
fn term_that_may_drop(server: &Server) -> Option<u64> {
    let (leader, term) = cluster().leader()?;
    let may_drop = |state: &State| {
        state.feature_level() >= WITNESS_CHOICE
            && state.host_is_up(server.name)
            && state.recovery().is_none()
            && state.shutdown().is_none()
            && state.grace_period().is_none()
    };
    leader.consensus()?.read(may_drop).then_some(term)
}

impl Witnessing {
    /// `leader` is the machine of the leader, if the cluster has a quorum.
    pub fn sample(&mut self, leader: Option<MachineId>, quorum: &Quorum) {
        let extend = |since: Option<Duration>, holds: bool| holds.then(|| since.unwrap_or_else(kernel::now));
        for server in &cluster().servers {
            let Some(keeper) = WorkingKeeper::of(server) else {
                self.hosts.remove(server.name);
                continue;
            };
            let before = self.hosts.remove(server.name);
            let before = before.filter(|before| before.keeper == Some(keeper.process));
            let before = before.unwrap_or_default();
            let is_kept = keeper.reaches_majority();
            let is_vouched_for = leader.is_some_and(|leader| keeper.is_vouched_for(leader));
            let useless_terms = leader
                .filter(|_| !is_kept && quorum.is_reached_by(server))
                .and_then(|leader| Some((keeper.useless_terms(leader)?, term_that_may_drop(server)?)));
            let periods = Periods {
                keeper: Some(keeper.process),
                kept: extend(before.kept, is_kept),
                informed: extend(before.informed, is_kept && agent_runs(server)),
                vouched_for: extend(before.vouched_for, is_vouched_for),
                useless: extend(
                    before.useless.filter(|_| before.useless_terms == useless_terms),
                    useless_terms.is_some(),
                ),
                useless_terms,
            };
            if has_lasted(periods.useless, DROP_TIME) {
                violation(
                    "useless-witnesses-are-dropped",
                    format!("{} has had unreachable witnesses for {DROP_TIME:?}", server.name),
                );
            }
            self.hosts.insert(server.name, periods);
        }
    }

    pub fn follow(&mut self, state: &State) {
        let fenced = state.hosts().filter(|host| host.fenced_ms != 0);
        self.fenced
            .extend(fenced.filter_map(|host| Some(host.spec.as_ref()?.name.clone())));
    }

    /// Whether a witness has refused the host since then, and a fence explains that.
    fn was_fenced(&self, server: &Server, since: Duration) -> bool {
        self.fenced.contains(server.name) && net::last_refusal(server.machine) >= Some(since)
    }

    pub fn has_seen_fence(&self) -> bool {
        !self.fenced.is_empty()
    }

    /// The periods of the host, unless its keeper has stopped since the last sample.
    fn periods(&self, server: &Server) -> Option<&Periods> {
        let process = WorkingKeeper::of(server)?.process;
        self.hosts
            .get(server.name)
            .filter(|periods| periods.keeper == Some(process))
    }

    /// Whether the VMM's keeper has had time to extend its lease.
    fn is_kept(&self, vmm: &Observed) -> bool {
        let since = kernel::now().saturating_sub(EXTENSION_TIME);
        let server = cluster()
            .server_on(vmm.machine)
            .filter(|server| !self.was_fenced(server, since));
        server
            .and_then(|server| self.periods(server))
            .is_some_and(|periods| {
                let is_known = vmm.keeper == periods.keeper || has_lasted(periods.informed, EXTENSION_TIME);
                is_known
                    && has_lasted(periods.kept, EXTENSION_TIME)
                    && has_lasted(Some(vmm.leased_since), EXTENSION_TIME)
                    && vmm.hangs.iter().all(|hang| hang.end <= since)
            })
    }

    /// The VMM's guest has just frozen. Its lease may have expired earlier, while it was paused for a hand-over.
    pub fn check_freeze(&self, vmm: &Observed) {
        if vmm.expired_for.is_some_and(|time| time < SAMPLE_INTERVAL) && self.is_kept(vmm) {
            let (vm, host) = (&vmm.vm, vmm.machine.name());
            violation(
                KEEPS_GUESTS,
                format!("{vm} freezes on {host}, although its keeper reaches most of its witnesses"),
            );
        }
    }

    /// Counts a guest that only witnesses can have kept running, because its host is unreachable.
    pub fn count_kept_guest(&self, host: &str) {
        let is_it = |vmm: &Observed| vmm.runs && !vmm.without_lease && vmm.machine.name() == host;
        if vmm::observe().iter().any(|vmm| is_it(vmm) && self.is_kept(vmm)) {
            timeline::met(KEEPS_GUESTS);
        }
    }

    /// The cluster gives the host up, for a reason that is at most `age` old. The witnesses cannot tell a host from its copy.
    pub fn check_given_up(&self, host: &str, how: &str, age: Duration) {
        let server = cluster().server(host).filter(|server| !server.was_copied());
        let periods = server.and_then(|server| self.periods(server));
        if periods.is_some_and(|periods| has_lasted(periods.vouched_for, age)) {
            violation(
                "heard-host-is-spared",
                format!("{host} {how}, although most of its witnesses have heard it for {age:?}"),
            );
        }
    }
}

impl Memory {
    pub(super) fn follow_expired_runs(&mut self, state: &State) {
        let has_ended = |(name, epoch): &(String, u64)| {
            state
                .vm(name)
                .is_none_or(|vm| !occupies(vm) || epoch_of(vm) != *epoch)
        };
        let is_unreachable = |vm: &&Vm| {
            occupies(vm)
                && state
                    .host(host_of(vm))
                    .is_some_and(|host| host.unreachable.is_some())
        };
        let runs = state
            .vms()
            .filter(is_unreachable)
            .map(|vm| (spec_of(vm).name.clone(), epoch_of(vm)));
        let before = std::mem::replace(&mut self.log.unreachable_runs, runs.collect());
        self.log.expired_runs.extend(before.into_iter().filter(has_ended));
    }

    pub(super) fn check_expired_runs(&self, vmms: &[Observed]) {
        for (vm, epoch) in &self.log.expired_runs {
            let is_leased =
                |vmm: &&Observed| vmm.runs && !vmm.without_lease && vmm.vm == *vm && vmm.epoch == *epoch;
            if let Some(vmm) = vmms.iter().find(is_leased) {
                let host = vmm.machine.name();
                violation(
                    "ended-run-is-expired",
                    format!("{vm} with epoch {epoch} counts as ended, but has a valid lease on {host}"),
                );
            }
        }
    }

    pub(super) fn check_hosts_down(&self, vmms: &[Observed]) {
        let is_leased = |vmm: &&Observed| vmm.expired_for.is_none() && !vmm.without_lease;
        for host in &self.log.down {
            if let Some(vmm) = vmms
                .iter()
                .filter(is_leased)
                .find(|vmm| vmm.machine.name() == *host)
            {
                violation(
                    "down-means-expired",
                    format!(
                        "{host} is down, but {} with epoch {} has a valid lease there",
                        vmm.vm, vmm.epoch
                    ),
                );
            }
        }
    }
}
