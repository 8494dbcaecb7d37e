//! The rule `harm-has-a-cause`: a guest freezes, restarts or loses its power only directly after its host or the quorum was
//! out of order for nearly a lease. Only then is a host unreachable, too.
//!
//! Faults do not declare whom they excuse. [`super::health`] is sampled, and only the time counts in which a lease could
//! really not be renewed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use drover_proto::Code;
use drover_proto::v1::{Event, Vm, VmState};
use drover_state::State;

use super::guests::check_is_off;
use super::health::{Quorum, commit_sync_time, sync_time};
use super::room::{is_highly_available, spec_of};
use super::testimony::has_unknown_boot;
use super::witnesses::Witnessing;
use super::{Memory, SAMPLE_INTERVAL};
use crate::cluster::cluster;
use crate::kernel::net::{Quality, quality};
use crate::kernel::{self, lock};
use crate::server::Server;
use crate::timeline::violation;
use crate::vmm::{self, Observed};

const RULE: &str = "harm-has-a-cause";
/// An outage may be this much shorter than the lease: the last heartbeat came up to 1 s before it, and the next attempt
/// comes up to 1 s after it.
const SHORTER_BY: Duration = Duration::from_secs(2);
/// The least outage that explains the end of the shortest lease.
const OUTAGE_MIN: Duration = Duration::from_millis(300);
/// How long the quorum may lack a leader after a fault, without syncs. Too short to excuse a freeze by itself.
const ELECTION_TIME: Duration = Duration::from_millis(2_500);
/// How long an agent that has lost its link to the leader takes to find a controller that forwards its heartbeats.
const DETOUR_TIME: Duration = Duration::from_secs(2);
/// Candidate and voters sync the vote, and then the first entry.
const SYNCS_PER_ELECTION: u32 = 6;
/// Time for the cluster to act on an outage, or on its end, without syncs.
const REACTION_TIME: Duration = Duration::from_secs(3);
/// A reaction takes up to three entries, and each may wait for the one before.
const SYNCS_PER_REACTION: u32 = 12;
/// How long a command may be on its way to a late BMC.
const BMC_DELAY: Duration = Duration::from_secs(8);

/// How long the cluster waits before it ends a guest that may be healthy: one without a lease on a silent host, or one whose
/// pool is lost.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Who was out of order at one moment.
struct Sample {
    at: Duration,
    quorum: bool,
    /// The leader is handing over, which renews no leases for as long as an election takes.
    hand_over: bool,
    hosts: Vec<&'static str>,
    /// Hosts that are down while commits are slow. Their grants wait for the entry that brings them back.
    returning: Vec<String>,
    /// Hosts with a broken part.
    defective: Vec<&'static str>,
    sync_time: Duration,
}

/// The outages of a run.
#[derive(Default)]
pub struct Outages {
    samples: Vec<Sample>,
    pub quorum: Quorum,
    /// When the controllers last got a reason to elect a leader, and the longest sync since then.
    upset: (Duration, Duration),
    /// The time of the run in which entries were committed without delay.
    pub prompt_time: Duration,
    /// The administrator is restoring the cluster.
    pub is_restoring: bool,
    /// Every length that the lease has had.
    leases: BTreeSet<Duration>,
    /// Hosts without a good link to the leader, and since when.
    detours: BTreeMap<&'static str, Duration>,
    /// The boot id of each host in the newest state.
    boots: BTreeMap<String, String>,
    /// Hosts with an order to switch them off, and when that order ended.
    switch_offs: BTreeMap<String, Duration>,
    /// The hosts that the newest state calls down.
    down: Vec<String>,
    /// The hosts that the newest state calls unreachable.
    unreachable: BTreeSet<String>,
    witnessing: Witnessing,
    /// When the administrator last switched an unreachable host off.
    pub intervened: Option<Duration>,
    /// Frozen guests, by VM and epoch.
    frozen: Vec<(String, u64)>,
    /// When the cluster last gave a host up, and how.
    pub given_up: Option<(Duration, String)>,
}

impl Outages {
    pub fn expect_election(&mut self) {
        self.upset = (kernel::now(), sync_time());
    }

    pub fn sample(&mut self) {
        let (at, quorum, sync_time) = (kernel::now(), Quorum::now(), sync_time());
        let leader = cluster().leader().map(|(leader, _)| leader);
        let consensus = leader.as_ref().and_then(|leader| leader.consensus());
        let hands_over = consensus.is_some_and(|consensus| consensus.is_handing_over());
        let leader = leader.map(|leader| leader.machine);
        let is_led = leader.is_some_and(|leader| quorum.includes(leader));
        let leader_has = |link| leader.is_some_and(|leader| quorum.has_link(leader, link));
        // A leader behind poor links is still heard, so nobody replaces it.
        let is_broken = !quorum.exists() || (!is_led && leader_has(Quality::Poor));
        if quorum != self.quorum || is_broken {
            self.expect_election();
        }
        let may_elect = at < self.upset.0 + ELECTION_TIME + self.upset.1 * SYNCS_PER_ELECTION;
        if may_elect {
            self.upset.1 = self.upset.1.max(sync_time);
        }
        if is_led && !leader_has(Quality::Good) && sync_time < SAMPLE_INTERVAL {
            self.prompt_time += SAMPLE_INTERVAL;
        }
        let lacks_link = |server: &&Arc<Server>| {
            leader.is_some_and(|leader| quality(server.machine, leader) < Quality::Good)
        };
        let detours = cluster().servers.iter().filter(lacks_link);
        self.detours = detours
            .map(|server| (server.name, self.detours.get(server.name).copied().unwrap_or(at)))
            .collect();
        let hosts = cluster().servers.iter().filter(|server| {
            // A new boot waits until the lease of the old one has ended.
            let is_known = lock(&server.host).boot_id() == self.boots.get(server.name).map(String::as_str);
            let is_fenced = self.switch_offs.get(server.name) == Some(&Duration::MAX);
            let seeks_detour = self
                .detours
                .get(server.name)
                .is_some_and(|since| at < *since + DETOUR_TIME);
            self.is_restoring || seeks_detour || is_fenced || !is_known || !quorum.is_reached_by(server)
        });
        let defective = cluster()
            .servers
            .iter()
            .filter(|server| lock(&server.host).defects().any());
        self.samples.push(Sample {
            at,
            quorum: is_broken || (!is_led && may_elect),
            hand_over: hands_over && may_elect,
            hosts: hosts.map(|server| server.name).collect(),
            returning: match commit_sync_time() >= SAMPLE_INTERVAL {
                true => self.down.clone(),
                false => Vec::new(),
            },
            defective: defective.map(|server| server.name).collect(),
            sync_time,
        });
        self.witnessing
            .sample(leader.filter(|_| is_led && !self.is_restoring), &quorum);
        self.quorum = quorum;
    }

    fn last(&self, period: Duration) -> impl Iterator<Item = &Sample> {
        let since = kernel::now().saturating_sub(period);
        self.samples
            .iter()
            .rev()
            .take_while(move |sample| sample.at >= since)
    }

    /// Whether the quorum and all hosts have worked during the last `period`.
    pub fn was_calm(&self, period: Duration) -> bool {
        self.last(period)
            .all(|sample| !sample.quorum && sample.hosts.is_empty())
    }

    /// Whether the administrator has switched a host off after `since`, or has ever fenced one.
    pub fn has_intervention(&self, since: Duration) -> bool {
        self.intervened >= Some(since) || self.witnessing.has_seen_fence()
    }

    /// Whether the host has had a broken part lately. An agent reports a problem for a while after it has healed.
    pub fn was_defective(&self, host: &str) -> bool {
        self.last(PATIENCE).any(|sample| sample.defective.contains(&host))
    }

    fn reaction_time(&self) -> Duration {
        let syncs = self.last(REACTION_TIME * 4).map(|sample| sample.sync_time);
        REACTION_TIME + syncs.max().unwrap_or_default() * SYNCS_PER_REACTION
    }

    /// Whether `host` could not renew its lease for nearly its length, until `delay` ago or later. The samples in which one
    /// guest `got_no_grant` count too.
    fn explain(&self, host: &str, delay: Duration, got_no_grant: impl Fn(&Sample) -> bool) -> bool {
        let is_out = |sample: &&Sample| {
            sample.quorum || sample.hand_over || sample.hosts.contains(&host) || got_no_grant(sample)
        };
        self.leases.iter().any(|lease| {
            let samples = self.last(*lease + SAMPLE_INTERVAL * 3 + delay).filter(is_out);
            samples.map(|_| SAMPLE_INTERVAL).sum::<Duration>()
                >= lease.saturating_sub(SHORTER_BY).max(OUTAGE_MIN)
        })
    }

    /// A new leader gives each host a full lease, so an outage of the quorum alone is no reason to give a host up. It can
    /// delay the entry.
    fn check_given_up(&mut self, host: &str, how: &str) {
        let delay = self.reaction_time();
        let since_own = self
            .samples
            .iter()
            .rev()
            .take_while(|sample| !sample.hosts.contains(&host));
        let healthy: Duration = since_own
            .filter(|sample| !sample.quorum)
            .map(|_| SAMPLE_INTERVAL)
            .sum();
        if healthy > delay || !self.explain(host, delay, |_| false) {
            violation(
                RULE,
                format!("{host} {how} without an outage of nearly a lease; it has worked for {healthy:?}"),
            );
        }
        self.given_up = Some((kernel::now(), format!("{host} {how}")));
    }

    /// A leader without a quorum hears nobody, and its entries may still be committed later. So an outage of the quorum counts.
    /// The entry that ends the state may have to wait for the one that begins it.
    pub fn check_unreachable_hosts(&self) {
        for host in &self.unreachable {
            if !self.explain(host, self.reaction_time() * 2, |_| false) {
                violation(
                    RULE,
                    format!("{host} is unreachable without an outage of nearly a lease"),
                );
            }
        }
    }

    /// The leader's last query may be a timeout old.
    fn check_unheard(&self, state: &State, host: &str, how: &str) {
        let timeout = Duration::from_millis(state.host(host).map_or(0, |host| state.timeout_ms_of(host)));
        self.witnessing
            .check_given_up(host, how, timeout + self.reaction_time());
    }

    /// Whether `is_out` has held for most of [`PATIENCE`]; clocks drift, and entries take time.
    fn has_lasted(&self, is_out: impl Fn(&Sample) -> bool) -> bool {
        let samples = self
            .last(PATIENCE + self.reaction_time())
            .filter(|sample| sample.quorum || is_out(sample));
        samples.map(|_| SAMPLE_INTERVAL).sum::<Duration>() >= PATIENCE * 9 / 10
    }

    pub fn follow(&mut self, state: &State) {
        self.leases
            .extend(Some(Duration::from_millis(state.settings().lease_ms)).filter(|lease| !lease.is_zero()));
        self.witnessing.follow(state);
        let were_unreachable = std::mem::take(&mut self.unreachable);
        self.down.clear();
        for host in state.hosts() {
            let Some(spec) = &host.spec else { continue };
            if !state.host_is_up(&spec.name) {
                self.down.push(spec.name.clone());
            }
            if host.unreachable.is_some() {
                self.unreachable.insert(spec.name.clone());
                if !were_unreachable.contains(&spec.name) {
                    self.witnessing.count_kept_guest(&spec.name);
                }
            }
            if self.boots.get(&spec.name) != Some(&spec.boot_id) {
                self.boots.insert(spec.name.clone(), spec.boot_id.clone());
            }
            if !host.bmc.as_ref().is_some_and(|bmc| bmc.ordered) {
                if let Some(ended) = self.switch_offs.get_mut(&spec.name) {
                    *ended = kernel::now().min(*ended);
                }
            } else if self.switch_offs.insert(spec.name.clone(), Duration::MAX) != Some(Duration::MAX)
                && has_guest(&spec.name, None)
            {
                self.check_given_up(&spec.name, "is to be switched off");
                // Nobody asks the witnesses about a host that is down.
                if state.host_is_up(&spec.name) {
                    self.check_unheard(state, &spec.name, "is to be switched off");
                }
                let is_healthy =
                    |vmm: &Observed| vmm.runs && vmm.without_lease && vmm.machine.name() == spec.name;
                // Once a copy has taken the host's name, such guests count as ended (docs/guides/failover.md).
                let is_replaced =
                    |server: &Arc<Server>| server.was_copied() && has_unknown_boot(state, server);
                if vmm::observe().iter().any(is_healthy)
                    && !cluster().server(&spec.name).is_some_and(is_replaced)
                    && !self.has_lasted(|sample| sample.hosts.contains(&&*spec.name))
                {
                    violation(
                        RULE,
                        format!(
                            "{} is switched off early, although it runs a guest without a lease",
                            spec.name
                        ),
                    );
                }
            }
        }
    }

    pub fn check_switch_off(&self, host: &str) {
        let ended = self.switch_offs.get(host);
        let is_ordered = ended.is_some_and(|ended| kernel::now().saturating_sub(*ended) <= BMC_DELAY);
        if !is_ordered && has_guest(host, None) {
            violation(RULE, format!("{host} loses its power without a current order"));
        }
    }
}

/// Whether a guest runs or is frozen on the host: that of `vm`, or any.
fn has_guest(host: &str, vm: Option<&str>) -> bool {
    let is_it = |vmm: &Observed| vmm.machine.name() == host && vm.is_none_or(|vm| vm == vmm.vm);
    vmm::observe()
        .iter()
        .any(|vmm| (vmm.runs || vmm.is_frozen) && is_it(vmm))
}

impl Memory {
    /// A freeze needs a cause when it begins, and must end soon after its cause.
    pub(super) fn check_freezes(&mut self, vmms: &[Observed]) {
        let known = std::mem::take(&mut self.outages.frozen);
        for vmm in vmms.iter().filter(|vmm| vmm.is_frozen) {
            let (run, host) = ((vmm.vm.clone(), vmm.epoch), vmm.machine.name());
            let is_wanted = self
                .wanted
                .get(&vmm.vm)
                .is_some_and(|run| run.epoch == vmm.epoch && run.host == host);
            let (delay, what) = match known.contains(&run) {
                true => (self.outages.reaction_time(), "stays frozen"),
                false => (Duration::ZERO, "freezes"),
            };
            let must_run = is_wanted && !self.ending.contains(&run);
            if must_run && !known.contains(&run) {
                self.outages.witnessing.check_freeze(vmm);
            }
            // A lease counts from its heartbeat, so a late first grant is short. Slow syncs do not excuse a lasting freeze.
            let got_no_grant = |sample: &Sample| {
                vmm.hangs.iter().any(|hang| hang.contains(&sample.at))
                    || (!known.contains(&run) && sample.returning.contains(&host))
            };
            if must_run && !self.outages.explain(&host, delay, got_no_grant) {
                violation(
                    RULE,
                    format!("{} {what} on {host} without an outage of nearly a lease", vmm.vm),
                );
            }
            self.outages.frozen.push(run);
        }
    }

    pub(super) fn check_frozen_guests(&mut self) {
        if !self.outages.frozen.is_empty() {
            self.check_freezes(&vmm::observe());
        }
    }

    pub(super) fn check_cause_of(&mut self, event: &Event, state: &State) {
        let name = event.subject.split_once('/').map_or("", |(_, name)| name);
        let reason = state.vm(name).and_then(|vm| vm.reason.as_ref());
        let is_held = reason.is_some_and(|reason| reason.code == Code::Held.as_str());
        match (event.kind.as_str(), self.wanted.get(name)) {
            ("vm.failover", Some(run)) if has_guest(&run.host, Some(name)) => {
                self.outages
                    .check_given_up(&run.host, &format!("loses {name} to another host"));
            }
            ("vm.failed", Some(run)) if is_held && has_guest(&run.host, Some(name)) => {
                self.outages
                    .check_given_up(&run.host, &format!("is blamed on {name}"));
            }
            ("vm.failed", Some(run)) if !is_held && !self.is_recovering => {
                let boot = state
                    .host(&run.host)
                    .and_then(|host| host.spec.as_ref())
                    .map(|spec| &spec.boot_id);
                let stays_off = |vm: &Vm| {
                    spec_of(vm).autostart
                        && !is_highly_available(vm)
                        && vm.desired_running
                        && vm.state() == VmState::Failed
                        && vm.next_start_ms == 0
                };
                if boot != self.outages.boots.get(&run.host) && state.vm(name).is_some_and(stays_off) {
                    violation(
                        "wanted-vms-run",
                        format!(
                            "{name} has autostart, but stays off after the boot of {}",
                            run.host
                        ),
                    );
                }
            }
            ("vm.evacuating", Some(run))
                if !self
                    .outages
                    .has_lasted(|sample| sample.defective.contains(&&*run.host)) =>
            {
                violation(
                    RULE,
                    format!(
                        "{name} is restarted, but {} has not lost its pool for long",
                        run.host
                    ),
                );
            }
            ("vm.start_cancelled", Some(run))
                if has_guest(&run.host, Some(name)) && !self.outages.was_defective(&run.host) =>
            {
                violation(
                    RULE,
                    format!(
                        "{name} runs on the healthy {}, but its start is cancelled",
                        run.host
                    ),
                );
            }
            // A user's confirmation was true when it was sent, but may arrive after the host has returned.
            ("host.confirmed_off", _) if event.message.starts_with("its BMC") => check_is_off(name),
            // A restored cluster does not know how long the grants of the lost one are.
            ("host.down", _) if !self.is_recovering => {
                self.outages.check_unheard(state, name, "is declared down");
                self.log.down.insert(name.to_owned());
            }
            ("host.quarantined", _) => self.outages.check_given_up(name, "is quarantined"),
            _ => {}
        }
    }
}
