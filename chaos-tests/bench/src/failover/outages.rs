//! Failures that must neither freeze nor restart a guest, and the memory of the keepers meanwhile.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use drover_chaos_cluster::cluster::{CONTROLLERS, HOSTS};
use drover_chaos_cluster::network::Link;
use drover_chaos_cluster::{Cluster, VmmSample, await_some};
use drover_proto::v1::RestartPolicy;
use serde_json::{Value, json};

use super::{Arguments, median, scene};
use crate::many::{millis, to_error, vm_name};

/// How often the leader is killed.
const LEADERS: usize = 20;
/// The hosts of the guests: one on each.
const SPREAD: [usize; HOSTS] = [0, 1, 2];
/// Time after an outage in which its end could still freeze a guest or declare a host down.
const AFTERMATH: Duration = Duration::from_millis(2 * scene::LEASE_MS);

#[derive(Clone, Copy)]
pub enum Outage {
    /// All controllers are killed.
    Controllers,
    /// The same, with many guests for one keeper.
    ControllersOfFullHost,
    /// An agent is stopped.
    Agent,
    /// The leader's machine loses this link.
    Link(Link),
    /// One leader after the other is killed.
    Leaders { has_short_lease: bool },
}

/// Runs the outage on a new cluster.
pub fn measure(arguments: &Arguments, outage: Outage) -> Result<Value> {
    let setup = scene::setup(&arguments.cluster, matches!(outage, Outage::Link(_)));
    let mut cluster = Cluster::without_hosts(&setup)?;
    use_default_elections(&mut cluster);
    cluster.start_agents();
    cluster.await_witnesses();
    let hosts: &[usize] = match outage {
        Outage::ControllersOfFullHost => &scene::FULL_HOST,
        _ => &SPREAD,
    };
    let guests = scene::boot(&cluster, &setup.binaries, hosts)?;
    if matches!(
        outage,
        Outage::Leaders {
            has_short_lease: true
        }
    ) {
        scene::shorten_lease(&cluster, &setup.binaries)?;
    }
    let mut figures =
        json!({"guests": guests.len(), "keeper_private_kib_before": keeper_private_kib(&cluster)?});
    let (before, began) = (freezes(&cluster, &guests), Instant::now());
    let wait = |seconds: u64| sleep(Duration::from_secs(arguments.seconds.unwrap_or(seconds)));
    match outage {
        Outage::Controllers | Outage::ControllersOfFullHost => {
            (0..CONTROLLERS).for_each(|index| cluster.kill_controller(index));
            wait(if matches!(outage, Outage::Controllers) {
                600
            } else {
                30
            });
            figures["keeper_private_kib_extending"] = keeper_private_kib(&cluster)?.into();
            (0..CONTROLLERS).for_each(|index| cluster.start_controller(index));
        }
        Outage::Agent => {
            cluster.pause_agent(0, true);
            wait(60);
            cluster.pause_agent(0, false);
        }
        Outage::Link(link) => {
            let machine = cluster.leader();
            cluster.network.set_link(machine, link, false);
            wait(60);
            cluster.network.set_link(machine, link, true);
        }
        Outage::Leaders { .. } => {
            let times: Result<Vec<u64>> = (0..LEADERS).map(|_| lose_leader(&mut cluster)).collect();
            figures["leaders_killed"] = LEADERS.into();
            figures["median_next_write_ms"] = median(times?.into_iter()).into();
        }
    }
    figures["seconds"] = began.elapsed().as_secs().into();
    cluster.await_ready();
    sleep(AFTERMATH);
    figures["freezes"] = freezes(&cluster, &guests).saturating_sub(before).into();
    let restarted = restarts(&cluster, &guests)?;
    figures["restarts"] = restarted.into();
    if restarted == 0 {
        check_evidence(&cluster, &guests[..1]);
    }
    Ok(figures)
}

/// The harness shortens the elections, which would flatter a short lease.
fn use_default_elections(cluster: &mut Cluster) {
    cluster.leader();
    for index in 0..CONTROLLERS {
        cluster.configure_controller(index, |config| {
            config.as_object_mut().expect("it is an object").remove("raft");
        });
    }
}

/// How often the guests' VMMs have logged that their lease expired.
fn freezes(cluster: &Cluster, guests: &[VmmSample]) -> usize {
    guests.iter().map(|guest| cluster.freezes(&guest.info.vm)).sum()
}

/// Guests that have a new epoch, or whose first VMM is gone or has had no output since their boot.
fn restarts(cluster: &Cluster, guests: &[VmmSample]) -> Result<usize> {
    let mut count = 0;
    for guest in guests {
        let placement = cluster.client.vm(&guest.info.vm).map_err(to_error)?.placement;
        let goes_on =
            |vmm: &VmmSample| vmm.dir == guest.dir && vmm.info.console_next > guest.info.console_next;
        let is_same = placement.is_some_and(|placement| placement.epoch == guest.info.epoch);
        count += usize::from(!is_same || !cluster.vmms(&guest.info.vm).iter().any(goes_on));
    }
    Ok(count)
}

/// Stops the agent and the keeper of a guest on the first host. Panics unless both counts then show it.
fn check_evidence(cluster: &Cluster, guest: &[VmmSample]) {
    let before = freezes(cluster, guest);
    cluster.pause_agent(0, true);
    cluster.pause_keeper(0, true);
    await_some("a provoked freeze and restart to be counted", || {
        let restarted = restarts(cluster, guest).map_err(|error| error.to_string())?;
        match (freezes(cluster, guest).saturating_sub(before), restarted) {
            (1.., 1..) => Ok(()),
            counts => Err(format!("{counts:?}")),
        }
    });
}

/// The private memory of the first host's keeper, clean and dirty (proc_pid_smaps(5)).
fn keeper_private_kib(cluster: &Cluster) -> Result<u64> {
    let keepers = cluster.keepers(0);
    let pid = keepers.first().context("the first host has no keeper")?;
    let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    let private = rollup.lines().filter(|line| line.starts_with("Private_"));
    let kib: u64 = private
        .filter_map(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok())
        .sum();
    ensure!(kib > 0, "the keeper's smaps_rollup shows no private memory");
    Ok(kib)
}

/// From the leader's death until the next write is answered.
fn lose_leader(cluster: &mut Cluster) -> Result<u64> {
    let leader = cluster.leader();
    cluster.kill_controller(leader);
    let died = Instant::now();
    let changed = cluster.client.set_restart(&vm_name(0), RestartPolicy::OnFailure);
    let took = millis(died.elapsed());
    changed.map_err(to_error)?;
    cluster.start_controller(leader);
    cluster.await_controllers();
    Ok(took)
}
