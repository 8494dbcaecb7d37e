//! Moves VMs away from a host that has lost a pool or a guest uplink. Pure: the leader passes the time and the heartbeats.
//!
//! ```text
//!   lost for 10 s ── by most hosts that had it ──> only reported
//!         └──> the VMs that need it migrate ── impossible ──> they stay and say why; the migration is retried
//!                                                  └─ highly available, storage dead for 60 s, room elsewhere ──> restart
//! ```
//!
//! This file tracks the hosts, and `steps` decides for each VM. Timers exist only in the leader's memory, so an
//! election can only lengthen a wait.
//!
//! A stalled Ceph pool starts the timers, but is lost only once its host has withdrawn it.
//!
//! An evacuation cordons no host, because placement already avoids the host for the VMs that it cannot serve. It moves
//! no VM back, so a flapping link moves each VM only once.

mod steps;

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::ApiError;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{Host, HostSpec, NoteOutage, PoolStatus, Reason};

use self::steps::{Attempts, Loss, Steps};
use crate::fields::truncate;
use crate::hosts::host_name;
use crate::hosts::outages::{Problem, Resource, lost_resources};
use crate::levels::EVACUATIONS;
use crate::limits::REASON_BYTES_MAX;
use crate::state::State;

/// Debounce time for a loss or a recovery, in ms. Agents check every 5 s, so by then all affected hosts have reported.
pub const SETTLE_MS: u64 = 10_000;
/// Maximum number of hosts per planner run, chosen round-robin. Each of their VMs may cost a search of all hosts.
const HOSTS_PER_RUN_MAX: usize = 16;
/// Number of commands after which a planner run skips the remaining hosts. The leader limits its proposals.
const COMMANDS_PER_RUN: usize = 64;

/// The evacuation planner. Its state exists only in the current leader's memory.
#[derive(Default)]
pub struct Planner {
    hosts: BTreeMap<String, Outage>,
    /// Evacuation attempts, by VM name.
    attempts: BTreeMap<String, Attempts>,
    runs: u64,
}

/// A host's current or recently ended losses of pools and uplinks.
#[derive(Default)]
struct Outage {
    losses: BTreeMap<Resource, Loss>,
    /// When a loss was last observed, or else when this leader first checked the host.
    seen_ms: u64,
    /// The number of the last planner run that handled the host.
    last_run: u64,
}

impl Planner {
    /// The commands that are due. `now_ms` is monotonic. `pools` returns the pools in a host's last heartbeat, or `None` if
    /// the host is silent.
    pub fn plan(
        &mut self,
        state: &State,
        now_ms: u64,
        pools: impl Fn(&str) -> Option<Vec<PoolStatus>>,
    ) -> Vec<Kind> {
        // Suspend evacuations during a cluster shutdown, recovery or mass host loss, when outage reports are unreliable.
        let is_suspended =
            state.shutdown().is_some() || state.recovery().is_some() || state.grace_period().is_some();
        if is_suspended || state.feature_level() < EVACUATIONS {
            *self = Self::default();
            return Vec::new();
        }
        self.observe(state, now_ms, &pools);
        self.runs += 1;
        let mut commands: Vec<Kind> = (self.hosts.iter())
            .filter_map(|(name, outage)| outage.note(state.host(name)?, now_ms))
            .collect();
        // Commands for VMs require the host's outage to be recorded in the state first.
        let is_due = |name: &str, outage: &Outage| {
            state.host(name).is_some_and(|host| host.outage.is_some())
                && outage.evacuated(now_ms).next().is_some()
        };
        let due = self.hosts.iter().filter(|(name, outage)| is_due(name, outage));
        let mut due: Vec<(u64, String)> = due
            .map(|(name, outage)| (outage.last_run, name.clone()))
            .collect();
        self.update_attempts(state, now_ms);
        if due.is_empty() {
            return commands;
        }
        due.sort_unstable();
        let mut later = steps::with_restarts(state, &self.attempts);
        for (_, host) in due.into_iter().take(HOSTS_PER_RUN_MAX) {
            if commands.len() >= COMMANDS_PER_RUN {
                break;
            }
            let losses: Vec<_> = self.hosts[&host].evacuated(now_ms).collect();
            // Exclude targets by their tracked losses, because heartbeats report a loss before the host's record does.
            let shares_loss = |other: &Outage| losses.iter().any(|(lost, _)| other.losses.contains_key(lost));
            let steps = Steps {
                host: &host,
                losses: &losses,
                now_ms,
                is_target: &|other| !self.hosts.get(other).is_some_and(shares_loss) && pools(other).is_some(),
            };
            commands.extend(steps.plan(state, &mut later, &mut self.attempts));
            self.hosts.entry(host).or_default().last_run = self.runs;
        }
        commands
    }

    /// Drops outdated attempts, and starts the restart timers on hosts that stall alone, so that the stall adds no delay.
    fn update_attempts(&mut self, state: &State, now_ms: u64) {
        let mut stalling = BTreeSet::new();
        for (name, outage) in &self.hosts {
            let pools = outage
                .losses
                .iter()
                .filter_map(|(resource, loss)| match resource {
                    Resource::Pool(pool) if !loss.is_widespread && state.ceph_pools.contains_key(pool) => {
                        Some(pool.as_str())
                    }
                    _ => None,
                });
            let pools: Vec<&str> = pools.collect();
            if !pools.is_empty() && state.host(name).is_some_and(|host| host.outage.is_none()) {
                steps::track_disks(state, name, &pools, now_ms, &mut self.attempts);
                stalling.insert(name.as_str());
            }
        }
        self.attempts
            .retain(|vm, attempts| attempts.is_current(state, vm, |host| stalling.contains(host)));
    }

    /// Updates each host's lost pools and uplinks. Reads no VMs, so a healthy cluster costs one pass over the hosts.
    fn observe(&mut self, state: &State, now_ms: u64, pools: impl Fn(&str) -> Option<Vec<PoolStatus>>) {
        let uplinks = state.networks().map(Resource::uplink_of).collect();
        let mut reports: BTreeMap<&str, (&HostSpec, BTreeMap<Resource, Problem>)> = BTreeMap::new();
        let up = state.hosts().filter(|host| host.is_reachable());
        for spec in up.flat_map(|host| &host.spec) {
            if let Some(pools) = pools(&spec.name) {
                reports.insert(&spec.name, (spec, lost_resources(spec, pools, &uplinks)));
            }
        }
        let is_widespread = |resource: &Resource| {
            let (affected, others): (Vec<_>, Vec<_>) = reports
                .values()
                .partition(|(_, lost)| lost.contains_key(resource));
            affected.len()
                > others
                    .iter()
                    .filter(|(spec, _)| resource.is_offered_by(spec))
                    .count()
        };
        let mut widespread = BTreeMap::new();
        let mut before = std::mem::take(&mut self.hosts);
        for host in state.hosts() {
            let name = host_name(host);
            let lost = reports
                .get(name)
                .map(|(_, lost)| lost)
                .filter(|lost| !lost.is_empty());
            if lost.is_none() && host.outage.is_none() {
                continue;
            }
            let mut outage = before.remove(name).unwrap_or_else(|| Outage {
                seen_ms: now_ms,
                ..Outage::default()
            });
            let mut known = std::mem::take(&mut outage.losses);
            for (resource, problem) in lost.into_iter().flatten() {
                let is_widespread = *widespread
                    .entry(resource)
                    .or_insert_with(|| is_widespread(resource));
                let loss = Loss::update(known.remove(resource), problem, is_widespread, now_ms);
                outage.losses.insert(resource.clone(), loss);
                if !problem.stalled {
                    outage.seen_ms = now_ms;
                }
            }
            self.hosts.insert(name.to_owned(), outage);
        }
    }
}

impl Outage {
    fn settled(&self, now_ms: u64) -> impl Iterator<Item = (&Resource, &Loss)> {
        self.losses
            .iter()
            .filter(move |(_, loss)| !loss.is_stall && now_ms >= loss.since_ms + SETTLE_MS)
    }

    /// The lost resources that trigger an evacuation: past the debounce time, and not lost by most hosts.
    fn evacuated(&self, now_ms: u64) -> impl Iterator<Item = (&Resource, &Loss)> {
        self.settled(now_ms).filter(|(_, loss)| !loss.is_widespread)
    }

    /// The command that updates `Host.outage`, if it is stale.
    fn note(&self, host: &Host, now_ms: u64) -> Option<Kind> {
        let name = host_name(host);
        let outage = self.describe(name, now_ms);
        let has_settled = outage.is_some() || now_ms >= self.seen_ms + SETTLE_MS;
        (has_settled && outage != host.outage).then(|| {
            let host = name.to_owned();
            Kind::NoteOutage(NoteOutage { host, outage })
        })
    }

    fn describe(&self, host: &str, now_ms: u64) -> Option<Reason> {
        let code = self.settled(now_ms).next()?.0.code();
        let sentences = self.settled(now_ms).map(|(resource, loss)| {
            let consequence = match loss.is_widespread {
                true => "too few other hosts have it, so no VM is moved",
                false => "VMs that need it move to other hosts",
            };
            format!("{host} has lost {resource} ({}): {consequence}", loss.problem)
        });
        let mut message = sentences.collect::<Vec<_>>().join(". ");
        truncate(&mut message, REASON_BYTES_MAX);
        Some(ApiError::new(code, message).into())
    }
}
