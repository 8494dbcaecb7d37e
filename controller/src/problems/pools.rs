//! Problems of pools, from the reports of all hosts that have them.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{CephHealth, CephStatus, PoolStatus};
use drover_state::State;

use super::causes::Causes;
use super::finding::{Finding, Origin, Sources, has_outage, host_subject, listed, reference};
use super::kinds;

/// Free space below which a pool is nearly full, and below which that is critical, in percent.
const FREE_PERCENT_MIN: u128 = 10;
const FREE_PERCENT_CRITICAL: u128 = 3;

/// The aggregated host reports for one pool.
#[derive(Debug, Default)]
pub(crate) struct PoolSpace {
    /// Size and free space in bytes, from the host that reports the least free space. `None` if no host knows them.
    pub(crate) space: Option<(u64, u64)>,
    pub(crate) unusable_hosts: u64,
}

impl PoolSpace {
    /// Adds the report of one host.
    pub(crate) fn add(&mut self, status: &PoolStatus) {
        if !status.problem.is_empty() {
            self.unusable_hosts += 1;
            return;
        }
        let space = (status.size_bytes, status.free_bytes);
        let has_less = self.space.is_none_or(|(_, free)| space.1 < free);
        // Hosts report the size 0 for a Ceph pool whose space they do not know.
        if has_less && status.size_bytes > 0 {
            self.space = Some(space);
        }
    }
}

/// The problems, and the subjects of the pools whose space is unknown: no host can use them, or only lost hosts have them, and
/// never reported them to this controller.
pub(super) fn find(
    state: &State,
    sources: &Sources,
    causes: &Causes<'_>,
) -> (Vec<Finding>, BTreeSet<String>) {
    let mut reports: BTreeMap<&str, Vec<(&str, &PoolStatus)>> = BTreeMap::new();
    for (host, pools) in &sources.pools {
        for pool in pools {
            reports.entry(&pool.name).or_default().push((host.as_str(), pool));
        }
    }
    let (mut found, mut unknown) = (Vec::new(), BTreeSet::new());
    for (pool, reports) in &reports {
        if reports.iter().all(|(_, status)| !status.problem.is_empty()) {
            unknown.insert(subject(pool));
        }
        found.extend(nearly_full(pool, reports, causes));
        found.extend(unusable(state, &sources.ceph, pool, reports));
    }
    let specs = causes.losses.values().filter_map(|loss| loss.host.spec.as_ref());
    let pools = specs.flat_map(|spec| spec.pools.iter().chain(&spec.configured_pools));
    let unreported = pools.filter(|pool| !reports.contains_key(pool.as_str()));
    unknown.extend(unreported.map(|pool| subject(pool)));
    (found, unknown)
}

fn subject(pool: &str) -> String {
    format!("pool/{pool}")
}

fn nearly_full(pool: &str, reports: &[(&str, &PoolStatus)], causes: &Causes<'_>) -> Option<Finding> {
    let (mut current, mut outdated) = (PoolSpace::default(), PoolSpace::default());
    for (host, status) in reports {
        match causes.losses.contains_key(*host) {
            true => outdated.add(status),
            false => current.add(status),
        }
    }
    let (size, free) = current.space.or(outdated.space)?;
    let free_percent = u128::from(free) * 100 / u128::from(size);
    (free_percent < FREE_PERCENT_MIN).then(|| {
        let title = format!("Pool {pool} is over {} % full", 99 - free_percent);
        let hosts = reports.iter().map(|(host, _)| (*host).to_owned());
        Finding::new(&kinds::POOL_NEARLY_FULL, &subject(pool), title)
            .detail("guests that need more space will wait")
            .critical_if(free_percent < FREE_PERCENT_CRITICAL)
            .origin(Origin::Hosts(hosts.collect()))
    })
}

fn unusable(
    state: &State,
    cephs: &CephStatus,
    pool: &str,
    reports: &[(&str, &PoolStatus)],
) -> Option<Finding> {
    let failing = || reports.iter().filter(|(_, status)| !status.problem.is_empty());
    let (first, status) = failing().next()?;
    let hosts: Vec<String> = failing().map(|(host, _)| (*host).to_owned()).collect();
    let title = format!("Pool {pool} is unusable on {}", listed(&hosts));
    let mut finding = Finding::new(&kinds::POOL_UNUSABLE, &subject(pool), title);
    let mut working = (cephs.clusters.iter())
        .filter(|ceph| ceph.managed && matches!(ceph.health(), CephHealth::Ok | CephHealth::Warning));
    let ceph = working.find(|ceph| ceph.pools.iter().any(|name| name == pool));
    // While other hosts use the pool, the cause is not in Ceph.
    if let Some(ceph) = ceph.filter(|_| hosts.len() < reports.len()) {
        let network = match ceph.network.as_str() {
            "" => "the storage hosts".to_owned(),
            network => format!("Ceph's network {network}"),
        };
        finding = finding.remedy(format!(
            "check that {} can reach {network} at TCP ports 3300 and 6800 to 7300, and has the package librbd1",
            listed(&hosts)
        ));
    }
    let origin = match hosts.iter().all(|host| has_outage(state, host)) {
        true => Origin::Problem(reference(&kinds::HOST_OUTAGE, &host_subject(first))),
        false => Origin::Hosts(hosts),
    };
    Some(
        finding
            .detail(format!("{first}: {}", status.problem))
            .origin(origin),
    )
}
