//! Creates the pool once Ceph has enough hosts, and grows it with the disks.

use std::collections::BTreeMap;
use std::time::Duration;

use drover_proto::ceph::{COPIES, MONITORS, RBD_POOL};
use drover_proto::v1::{CephCluster, CephClusterStatus, CephDaemon, CephPhase, Host, JoinCephRequest};

use super::maps::{OsdMap, Pool};
use super::state::Setup;
use super::tools;
use crate::client::RetryPolicy;
use crate::failure::{Exit, Result};
use crate::wait::WaitStatus;

/// Placement groups for each OSD, before rounding up. More would spread data better, but peer for longer after a failure.
const GROUPS_PER_OSD: usize = 32;
const GROUPS_MAX: usize = 4096;
/// A host without librbd never offers the pool, so this wait is shorter than the others.
const OFFER_TIMEOUT: Duration = Duration::from_secs(45);

/// Returns the name of the pool if it exists, and a sentence about its state.
pub async fn set_up(setup: &mut Setup, map: &OsdMap) -> Result<(Option<String>, String)> {
    let existing = map.pools.iter().find(|pool| pool.pool_name == RBD_POOL);
    if existing.is_none() && !setup.cluster.is_complete() {
        return Ok((None, shortage(&setup.cluster)));
    }
    setup.out.note("setting up the pool");
    for command in commands(existing, groups(disks_per_host(&setup.cluster))) {
        tools::ceph(&command.split(' ').collect::<Vec<_>>(), "")?;
    }
    let request = JoinCephRequest {
        pool_created: true,
        ..Default::default()
    };
    setup.record(request).await?;
    let name = name(&setup.cluster).unwrap_or(RBD_POOL).to_owned();
    if !await_active(setup, &name).await? {
        let sentence = format!("pool {name} exists, but reads and writes may wait; see `ctl ceph status`");
        return Ok((Some(name), sentence));
    }
    let sentence = match await_offers(setup, &name).await {
        Ok(()) => format!("pool {name} is ready"),
        Err(failure) if failure.exit == Exit::TimedOut => {
            setup.warn(failure.message);
            format!("pool {name} exists, but not all hosts offer it")
        }
        Err(failure) => return Err(failure),
    };
    Ok((Some(name), sentence))
}

/// The managed pool. Administrators may have added others on the same Ceph.
pub fn name(cluster: &CephCluster) -> Option<&str> {
    cluster
        .pools
        .iter()
        .map(String::as_str)
        .min_by_key(|name| (*name != "default", !name.starts_with("ceph")))
}

/// Whether all placement groups become active. Does not wait while another host's disk is down, which may be repaired next.
async fn await_active(setup: &Setup, pool: &str) -> Result<bool> {
    let is_active = |ceph: &CephClusterStatus| {
        ceph.usage
            .is_some_and(|usage| usage.placement_groups > 0 && usage.inactive_groups == 0)
    };
    let status = |ceph: &CephClusterStatus| {
        let is_elsewhere = |daemon: &CephDaemon| daemon.host != setup.host && is_ready(daemon);
        let needs_others = ceph.daemons.iter().any(|found| {
            found.osd.as_ref().is_some_and(|osd| !osd.up) && found.daemon.as_ref().is_some_and(is_elsewhere)
        });
        match is_active(ceph) || needs_others {
            true => WaitStatus::Done,
            false => WaitStatus::Pending(String::new()),
        }
    };
    let wait = setup.wait(&format!("Ceph to activate pool {pool}"), "");
    let ask = async || Ok(setup.status().await?.unwrap_or_default());
    match wait.until(ask, status).await {
        Err(failure) if failure.exit == Exit::TimedOut => Ok(false),
        ceph => Ok(is_active(&ceph?)),
    }
}

async fn await_offers(setup: &Setup, pool: &str) -> Result<()> {
    let status = |hosts: &Vec<Host>| {
        let specs = hosts
            .iter()
            .filter(|host| host.is_reachable())
            .filter_map(|host| host.spec.as_ref());
        let missing: Vec<&str> = specs
            .filter(|spec| !spec.pools.iter().any(|name| name == pool))
            .map(|spec| spec.name.as_str())
            .collect();
        match missing.is_empty() {
            true => WaitStatus::Done,
            false => WaitStatus::Pending(missing.join(", ")),
        }
    };
    let mut wait = setup.wait(
        &format!("hosts to offer pool {pool}"),
        "`ctl host show HOST` names the cause",
    );
    wait.deadline = wait.deadline.within(OFFER_TIMEOUT);
    wait.until(async || setup.client.hosts(RetryPolicy::default()).await, status)
        .await
        .map(drop)
}

/// The commands that are still needed. A new pool takes its other settings from `daemons.conf`.
fn commands(existing: Option<&Pool>, groups: usize) -> Vec<String> {
    let enable = format!("osd pool application enable {RBD_POOL} rbd");
    let Some(pool) = existing else {
        return vec![
            format!("osd pool create {RBD_POOL} {groups} {groups} replicated --size {COPIES}"),
            enable,
        ];
    };
    let settings = [
        ("size", pool.size, COPIES),
        ("min_size", pool.min_size, COPIES - 1),
        ("pg_num", pool.pg_num_target, groups),
    ];
    let too_low = settings.into_iter().filter(|(_, value, least)| value < least);
    let raises = too_low.map(|(name, _, least)| format!("osd pool set {RBD_POOL} {name} {least}"));
    raises
        .chain(pool.application_metadata.is_empty().then_some(enable))
        .collect()
}

fn is_ready(daemon: &CephDaemon) -> bool {
    daemon.phase() == CephPhase::Ready && !daemon.host.is_empty()
}

fn disks_per_host(cluster: &CephCluster) -> Vec<usize> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for osd in cluster.osds().filter(|osd| is_ready(osd)) {
        *counts.entry(osd.host.as_str()).or_default() += 1;
    }
    counts.into_values().collect()
}

/// The number of placement groups. Each has a copy outside the two largest hosts, and must not overload the OSDs there.
fn groups(mut disks: Vec<usize>) -> usize {
    disks.sort_unstable();
    let outside: usize = disks.iter().rev().skip(COPIES - 1).sum();
    let usable = disks.iter().sum::<usize>().min(outside * COPIES);
    (usable * GROUPS_PER_OSD / COPIES)
        .next_power_of_two()
        .clamp(GROUPS_PER_OSD, GROUPS_MAX)
}

fn shortage(cluster: &CephCluster) -> String {
    let monitors = cluster.monitors().filter(|monitor| is_ready(monitor)).count();
    let (count, what, argument) = match COPIES.saturating_sub(disks_per_host(cluster).len()) {
        0 => (MONITORS.saturating_sub(monitors), "monitor", "--monitor"),
        hosts => (hosts, "disk", "DISK"),
    };
    let hosts = if count == 1 { "host" } else { "hosts" };
    format!("the pool needs {count} more {hosts} with a {what}; run `ctl ceph join {argument}` there")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placement_groups_grow_with_the_disks_that_can_hold_them() {
        let clusters = [
            vec![],
            vec![1; 3],
            vec![20, 1, 1],
            vec![1; 4],
            vec![4; 3],
            vec![10; 100],
        ];
        assert_eq!(clusters.map(groups), [32, 32, 32, 64, 128, 4096]);
    }

    #[test]
    fn an_existing_pool_is_completed_and_never_reduced() {
        let pool = Pool {
            pool_name: RBD_POOL.to_owned(),
            size: 4,
            min_size: 1,
            pg_num_target: 64,
            application_metadata: BTreeMap::new(),
        };
        assert_eq!(
            commands(Some(&pool), 32),
            [
                "osd pool set drover min_size 2",
                "osd pool application enable drover rbd"
            ]
        );
        assert_eq!(commands(Some(&pool), 128)[1], "osd pool set drover pg_num 128");
    }
}
