//! Finds the loss or the maintenance that explains a problem.
//!
//! Maintenance explains only what began after it, and only if no unplanned loss has a part in it.

use std::collections::BTreeMap;

use drover_proto::v1::Host;
use drover_state::State;

use super::finding::{Finding, Origin, host_subject, reference};
use super::kinds::{self, ProblemKind};
use crate::host_facts::name_of;
use crate::status::hosts::Hosts;

/// How long after the loss or the cordon of a host a new lack of capacity counts as its effect. It covers a drain.
const CAPACITY_EFFECT_MS: u64 = 3_600_000;

/// The effects of stopping the guests and switching the machines off.
const EFFECTS_OF_SHUTDOWN: &[ProblemKind] = &[
    kinds::NO_QUORUM,
    kinds::CONTROLLER_UNREACHABLE,
    kinds::WITNESS_MISSING,
    kinds::WITNESSES_UNREACHED,
    kinds::NO_WITNESSES,
    kinds::KEEPER_MISSING,
    kinds::LEASE_TOO_SHORT,
    kinds::FAILOVER_IMPOSSIBLE,
    kinds::FAILOVER_AT_RISK,
    kinds::HOST_REBOOTED,
    kinds::LINK_LOST,
    kinds::HOST_OUTAGE,
    kinds::BMC_UNUSABLE,
    kinds::POOL_UNUSABLE,
    kinds::CEPH_NO_ANSWER,
    kinds::CEPH_ERROR,
    kinds::CEPH_DISK_DOWN,
    kinds::CEPH_MONITOR_DOWN,
    kinds::CEPH_DEGRADED,
    kinds::CEPH_WARNING,
    kinds::BACKUP_STORE_FAILED,
    kinds::BACKUP_OVERDUE,
    kinds::BACKUP_FAILED,
    kinds::CLUSTER_BACKUP_OLD,
];

/// A host that is down or unreachable.
pub(super) struct Loss<'a> {
    pub(super) host: &'a Host,
    /// Start of the maintenance or the shutdown for which it was switched off.
    pub(super) planned_ms: Option<u64>,
}

impl Loss<'_> {
    pub(super) fn kind(&self) -> &'static ProblemKind {
        match self.host.unreachable {
            Some(_) => &kinds::HOST_UNREACHABLE,
            None => &kinds::HOST_DOWN,
        }
    }

    fn reference(&self) -> String {
        reference(self.kind(), &host_subject(name_of(self.host)))
    }
}

/// The values of `Problem.caused_by` and `Problem.planned`.
#[derive(Default)]
pub(super) struct Explanation {
    pub(super) caused_by: String,
    pub(super) planned: bool,
}

/// The lost hosts, and the maintenance in progress.
pub(super) struct Causes<'a> {
    pub(super) losses: BTreeMap<&'a str, Loss<'a>>,
    /// Start of each cordon.
    cordons_ms: Vec<u64>,
    shutdown_ms: Option<u64>,
}

impl<'a> Causes<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        let shutdown_ms = state.shutdown().map(|shutdown| shutdown.started_ms);
        let hosts = Hosts::new(state);
        let (mut losses, mut cordons_ms) = (BTreeMap::new(), Vec::new());
        for host in state.hosts() {
            cordons_ms.extend(host.cordon.as_ref().map(|cordon| cordon.since_ms));
            if !host.is_reachable() {
                let planned_ms = hosts.planned_ms(host);
                losses.insert(name_of(host), Loss { host, planned_ms });
            }
        }
        Self {
            losses,
            cordons_ms,
            shutdown_ms,
        }
    }

    pub(super) fn explain(&self, finding: &Finding, since_ms: u64) -> Explanation {
        let mut found = match &finding.origin {
            Origin::Own => Explanation::default(),
            Origin::Planned => Explanation {
                caused_by: String::new(),
                planned: true,
            },
            Origin::Problem(cause) => Explanation {
                caused_by: cause.clone(),
                planned: false,
            },
            Origin::Hosts(hosts) => self.by_hosts(hosts, since_ms).unwrap_or_default(),
            Origin::FewerHosts => self.by_fewer_hosts(since_ms),
        };
        found.planned |= self
            .shutdown_ms
            .is_some_and(|shutdown_ms| shutdown_ms <= since_ms)
            && (EFFECTS_OF_SHUTDOWN.iter()).any(|effect| effect.name == finding.kind.name);
        found
    }

    fn by_hosts(&self, hosts: &[String], since_ms: u64) -> Option<Explanation> {
        let losses = hosts.iter().map(|host| self.losses.get(host.as_str()));
        let losses: Vec<&Loss<'a>> = losses.collect::<Option<_>>()?;
        // `None` sorts first, so an unplanned loss is preferred.
        let cause = losses.into_iter().min_by_key(|loss| loss.planned_ms)?;
        let is_later = cause.planned_ms.is_none_or(|planned_ms| planned_ms <= since_ms);
        is_later.then(|| Explanation {
            caused_by: cause.reference(),
            planned: cause.planned_ms.is_some(),
        })
    }

    fn by_fewer_hosts(&self, since_ms: u64) -> Explanation {
        let is_recent = |time_ms: u64| {
            since_ms
                .checked_sub(time_ms)
                .is_some_and(|ms| ms < CAPACITY_EFFECT_MS)
        };
        let unplanned = || self.losses.values().filter(|loss| loss.planned_ms.is_none());
        let cause = unplanned().find(|loss| is_recent(loss.host.changed_ms));
        Explanation {
            caused_by: cause.map(Loss::reference).unwrap_or_default(),
            planned: unplanned().next().is_none() && self.cordons_ms.iter().copied().any(is_recent),
        }
    }
}
