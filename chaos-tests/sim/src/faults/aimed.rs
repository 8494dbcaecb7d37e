//! Faults and commands that are aimed at a moment which chance meets too rarely.
//!
//! Each one prepares a situation, waits for its moment, and gives up if that does not come. It judges nothing: the rules do.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::{RestartPolicy, VmState};
use drover_state::State;
use drover_state::fencing::POWER_CUT_DELAY_MS;
use drover_state::limits::LEASE_WITHOUT_WITNESSES_MS_MIN;
use drover_state::placement::{Purpose, select_host_among};
use tokio::time::sleep;

use super::{Fault, controllers, hosts, keepers, network, power};
use crate::checks;
use crate::cluster::{cluster, until};
use crate::disk::Kind;
use crate::host::Defect;
use crate::kernel::net::{Effect, impair};
use crate::kernel::{self, lock, random};
use crate::pools;
use crate::server::Server;
use crate::timeline::note;
use crate::users::{self, steps};
use crate::vmm;

/// How long a healthy cluster gets to start or stop a VM, or to send a snapshot of its log.
pub(super) const STEP_TIME: Duration = Duration::from_secs(3);
/// Longer than any lease that users set, and than the copy of a volume.
pub(super) const WAIT_TIME: Duration = Duration::from_secs(15);
/// How long an agent takes to report a data folder that hangs.
const PROBE_TIME: Duration = Duration::from_secs(8);
/// The most entries that are written only to let a controller fall behind.
const LAG_MAX: u64 = 64;
const LONG_LEASE_MS: u64 = 12_000;
/// The longest lease that every flap outlasts.
const FLAP_LEASE_MS_MAX: u64 = 5_000;
/// No other VM gets this name.
pub(super) const OWN_VM: &str = "vm9";

/// One of the running guests with or without a lease: its VM and its host.
pub(super) fn some_guest(has_lease: bool) -> Option<(String, Arc<Server>)> {
    let mut vmms = vmm::observe();
    vmms.retain(|vmm| vmm.runs && vmm.without_lease != has_lease);
    let vmm = random::pick(&vmms)?;
    Some((vmm.vm.clone(), cluster().server_on(vmm.machine)?.clone()))
}

pub(super) fn holds(test: impl FnOnce(&State) -> bool) -> bool {
    cluster().look(|state| Some(test(state))) == Some(true)
}

fn is_in_state(vm: &str, wanted: VmState) -> bool {
    holds(|state| state.vm(vm).is_some_and(|vm| vm.state() == wanted))
}

/// Sets how long each sync of every controller takes; `None`: as usual.
fn set_syncs(time: Option<Duration>) {
    for controller in cluster().controllers() {
        controller.disk.set_slow(time.map(|time| time..time));
    }
}

/// A host returns after it was declared down, and its copy boots while the heartbeat waits for a slow log.
pub(super) async fn copy_at_return(mut fault: Fault) {
    const SYNC_TIME: Duration = Duration::from_millis(350);
    let server = cluster().any_server().clone();
    // This VM cannot fail over, so it continues when its host returns.
    if !steps::create_pinned_vm(OWN_VM, server.name, RestartPolicy::OnFailure).await
        || !until(STEP_TIME, || is_in_state(OWN_VM, VmState::Running)).await
    {
        return;
    }
    let Some(agent) = lock(&server.host).agent() else {
        return;
    };
    note!(
        "fault: the agent of {} is paused, and its keeper is muted",
        server.name
    );
    agent.pause(true);
    let muted = keepers::mute(&[server.machine]);
    until(WAIT_TIME, || holds(|state| !state.host_is_up(server.name))).await;
    drop(muted);
    // The other VMs fail over.
    sleep(random::millis(600, 900)).await;
    note!(
        "fault: the agent of {} continues; syncs take {SYNC_TIME:?}",
        server.name
    );
    set_syncs(Some(SYNC_TIME));
    agent.pause(false);
    sleep(random::millis(50, 250)).await;
    kernel::after(SYNC_TIME * 2, || set_syncs(None));
    fault.duration = Duration::ZERO;
    hosts::run_copy(fault, server).await;
}

/// A follower falls so far behind that it needs the leader's snapshot, and loses its power whenever it stores that.
pub(super) async fn crash_in_catch_up(fault: Fault) {
    let lag = cluster().log_entries_max() + 2;
    let leader = cluster().leader().map(|(leader, _)| leader.machine);
    let mut followers = cluster().controllers();
    followers.retain(|controller| Some(controller.machine) != leader);
    let Some(follower) = random::take(&mut followers).filter(|_| lag <= LAG_MAX) else {
        return;
    };
    let index = || cluster().newest().map_or(0, |log| log.read_at(|index, _| index));
    let (killed, goal) = (follower.kill(), index() + lag);
    fault.begin(&format!("{} is killed, and misses {lag} entries", follower.name));
    for _ in 0..lag * 2 {
        if index() < goal {
            steps::label_host().await;
        }
    }
    // The leader compacts its log.
    sleep(random::millis(500, 1_000)).await;
    drop(killed);
    for _ in 0..3 {
        let kind = random::one_of([Kind::Purge, Kind::Snapshot]);
        let Some(_down) = controllers::cut_power_in_write(&follower, kind, STEP_TIME).await else {
            return;
        };
        note!("fault: {} loses power in a write ({kind:?})", follower.name);
        sleep(random::millis(20, 500)).await;
    }
}

/// Scripts keep the log busy while all its disks are slow, but still work.
pub(super) async fn busy_slow_log(mut fault: Fault) {
    let sync_time = Duration::from_millis(random::one_of([700, 1_000]));
    fault.duration = random::millis(9_000, 14_000);
    let end = kernel::now() + fault.duration;
    // Witnesses would hide an outage of the controllers. The shortest leases rely on that.
    let is_muted = holds(|state| state.settings().lease_ms >= LEASE_WITHOUT_WITNESSES_MS_MIN);
    let _muted = is_muted.then(|| keepers::mute(&network::hosts()));
    let script = move || async move {
        while kernel::now() < end {
            steps::label_host().await;
        }
    };
    let slowness = async move {
        set_syncs(Some(sync_time));
        fault
            .last(&format!(
                "all syncs take {sync_time:?} under load (keepers muted: {is_muted})"
            ))
            .await;
        set_syncs(None);
    };
    tokio::join!(slowness, script(), script(), script(), script());
}

/// A host is cut off right after the lease was shortened, so its guests still have the long one. A host without a keeper is
/// preferred, because it has no terms that record the long lease.
pub(super) async fn cut_at_shorter_lease(mut fault: Fault) {
    let mut vmms = vmm::observe();
    vmms.retain(|vmm| vmm.runs && !vmm.without_lease);
    let first = vmms.iter().min_by_key(|vmm| vmm.keeper.is_some());
    let Some(machine) = first.map(|vmm| vmm.machine) else {
        return;
    };
    if !steps::set_lease(LONG_LEASE_MS).await {
        return;
    }
    // Each host gets a grant.
    sleep(random::millis(1_200, 2_000)).await;
    steps::set_lease(LEASE_WITHOUT_WITNESSES_MS_MIN).await;
    fault.duration = random::millis(7_000, 16_000);
    network::cut_off(&fault, machine).await;
}

/// A host that runs a guest without a lease. Creates such a VM if there is none.
pub(super) async fn host_of_unleased_guest() -> Option<Arc<Server>> {
    if some_guest(false).is_none() {
        steps::create_pinned_vm(OWN_VM, cluster().any_server().name, RestartPolicy::Never).await;
        until(STEP_TIME, || some_guest(false).is_some()).await;
    }
    some_guest(false).map(|(_, server)| server)
}

/// A BMC restarts, and its host is then cut off until the cluster ends its guests that have no lease.
pub(super) async fn cut_with_restarted_bmc(mut fault: Fault) {
    let Some(server) = host_of_unleased_guest().await else {
        return;
    };
    steps::set_bmc(server.name).await;
    note!("fault: the BMC of {} restarts", server.name);
    *lock(&server.bmc_has_lost_track) = true;
    fault.duration = Duration::from_millis(POWER_CUT_DELAY_MS) + random::millis(12_000, 25_000);
    network::cut_off(&fault, server.machine).await;
}

/// A calm cluster loses all its hosts at once, and a VM could fail over to the first one that returns.
pub(super) async fn flap_when_calm(fault: Fault) {
    if !holds(|state| state.settings().lease_ms <= FLAP_LEASE_MS_MAX) {
        return;
    }
    steps::create_unpinned_vm(OWN_VM).await;
    until(STEP_TIME, || is_in_state(OWN_VM, VmState::Running)).await;
    if until(WAIT_TIME, || checks::was_calm(network::CALM_TIME)).await {
        network::flap(fault).await;
    }
}

/// A calm cluster loses one of two links, and must keep its leader.
pub(super) async fn lost_link_when_calm(mut fault: Fault) {
    if !cluster().has_two_links || !until(WAIT_TIME, || checks::was_calm(STEP_TIME)).await {
        return;
    }
    if let Some((_, term)) = cluster().leader() {
        fault.duration = random::millis(7_000, 10_000);
        network::cut_link(&fault).await;
        checks::check_same_leader(term);
    }
}

/// The leader answers two heartbeats of a host in reverse order, and a VM gets a lease in between. The host receives the
/// answers in the order of its requests, so the last one has the older terms.
pub(super) async fn crossed_heartbeats(fault: Fault) {
    const STALL: Effect = Effect::Stall(Duration::from_secs(3));
    /// With the default settings, the agent has by then sent a heartbeat and repeated it through a follower.
    const REPEAT_TIME: Duration = Duration::from_millis(2_100);
    let mut controllers = cluster().controller_machines();
    let mut servers = cluster().servers.clone();
    servers.retain(|server| !controllers.contains(&server.machine));
    let Some(server) = random::take(&mut servers) else {
        return;
    };
    if !steps::create_pinned_vm(OWN_VM, server.name, RestartPolicy::Never).await
        || !until(STEP_TIME, || is_in_state(OWN_VM, VmState::Running)).await
    {
        return;
    }
    let Some(leader) = cluster().leader().map(|(leader, _)| leader.machine) else {
        return;
    };
    controllers.retain(|machine| *machine != leader);
    fault.begin(&format!("two heartbeats of {} cross", server.name));
    let _calls = impair(&[server.machine], &[leader], STALL);
    let _forwarded_answers = impair(&controllers, &[server.machine], STALL);
    sleep(REPEAT_TIME).await;
    steps::set_restart_policy(OWN_VM, RestartPolicy::OnFailure).await;
    // The next heartbeat must not overtake the delayed answer.
    sleep(REPEAT_TIME).await;
}

/// A running VM, a volume in a pool that it writes to, and another pool.
fn movable_disk(state: &State) -> Option<(String, String, &'static str)> {
    let running = state.vms().filter(|vm| vm.state() == VmState::Running);
    let mut found = Vec::new();
    for spec in running.filter_map(|vm| vm.spec.as_ref()) {
        let written = spec.disks.iter().filter(|disk| !disk.read_only);
        for volume in written.filter_map(|disk| state.volume(&disk.volume)) {
            let pool = pools::other_than(&volume.pool)?;
            if !volume.is_on_export() {
                found.push((spec.name.clone(), volume.name.clone(), pool));
            }
        }
    }
    random::take(&mut found)
}

/// A user starts a VM while its volume is being copied, and restarts it when the move has ended.
pub(super) async fn start_in_move(fault: Fault) {
    let Some((vm, volume, pool)) = cluster().look(movable_disk) else {
        return;
    };
    steps::stop_vm(&vm).await;
    until(STEP_TIME, || is_in_state(&vm, VmState::Stopped)).await;
    if steps::move_volume(&volume, pool).await {
        sleep(random::millis(50, 500)).await;
        fault.begin(&format!("{vm} is started while {volume} moves"));
    }
    steps::start_vm(&vm).await;
    let has_ended = |state: &State| state.volume(&volume).is_none_or(|volume| volume.moving.is_none());
    until(WAIT_TIME, || holds(has_ended)).await;
    until(STEP_TIME, || is_in_state(&vm, VmState::Running)).await;
    steps::restart_vm(&vm).await;
}

/// The controllers commit the move of a running VM's volume, and are lost before its host has heard of that.
pub(super) async fn restore_after_unheard_move(fault: Fault) {
    const VOLUME: &str = "d9";
    /// Shorter than the time from the guest's pause to the commit.
    const LOOK_INTERVAL: Duration = Duration::from_micros(500);
    let controllers = cluster().controller_machines();
    let mut servers = cluster().servers.clone();
    servers.retain(|server| !controllers.contains(&server.machine));
    let has_shared_pools = pools::all().any(|pool| pool == pools::FAST);
    // The first host gets the job of removing the old file.
    let Some(server) = servers.pop().filter(|_| has_shared_pools) else {
        return;
    };
    if !steps::create_vm_in_pool(OWN_VM, server.name, VOLUME, pools::DEFAULT).await
        || !until(STEP_TIME, || is_in_state(OWN_VM, VmState::Running)).await
    {
        return;
    }
    let backup = users::take_backup().await;
    if !steps::move_volume(VOLUME, pools::FAST).await {
        return;
    }
    let end = kernel::now() + STEP_TIME;
    while vmm::observe().iter().any(|vmm| vmm.vm == OWN_VM && vmm.runs) {
        if kernel::now() >= end {
            return;
        }
        sleep(LOOK_INTERVAL).await;
    }
    fault.begin(&format!("{} gets no answers while {VOLUME} moves", server.name));
    let cut = impair(&controllers, &[server.machine], Effect::Cut);
    let has_moved = |state: &State| {
        state
            .volume(VOLUME)
            .is_some_and(|volume| volume.pool == pools::FAST)
    };
    until(WAIT_TIME, || holds(has_moved)).await;
    // Another host may remove the old file meanwhile.
    sleep(random::millis(0, 9_000)).await;
    kernel::after(LOOK_INTERVAL, move || drop(cut));
    users::restore(&backup).await;
}

/// A running VM's disk moves between a local and a shared pool, and its host is cut off while the VM gains or loses its lease.
pub(super) async fn cut_in_pool_change(mut fault: Fault) {
    const VOLUME: &str = "d9";
    const LOOK_INTERVAL: Duration = Duration::from_millis(1);
    let server = cluster().any_server().clone();
    let own = pools::all().find(|pool| pools::owner(pool) == Some(server.name));
    let shared = pools::all().find(|pool| *pool == pools::FAST);
    let (Some(own), Some(shared)) = (own, shared) else {
        return;
    };
    if !steps::create_vm_in_pool(OWN_VM, "", VOLUME, own).await
        || !until(STEP_TIME, || is_in_state(OWN_VM, VmState::Running)).await
    {
        return;
    }
    // Quick changes of direction let reports about earlier leases arrive late.
    for pool in [shared, own, shared]
        .into_iter()
        .take(random::one_of([1, 1, 2, 3]))
    {
        sleep(random::millis(0, 1_500)).await;
        if !steps::move_volume(VOLUME, pool).await {
            return;
        }
        let end = kernel::now() + WAIT_TIME;
        let is_moving = |state: &State| state.volume(VOLUME).is_some_and(|volume| volume.pool != pool);
        while holds(is_moving) && kernel::now() < end {
            sleep(LOOK_INTERVAL).await;
        }
    }
    sleep(random::millis(0, random::one_of([1, 100, 2_500]))).await;
    fault.duration = random::millis(7_000, 20_000);
    network::cut_off(&fault, server.machine).await;
}

/// A host with a guest that may fail over, and the host that is the best for that guest now.
fn host_and_successor() -> Option<(Arc<Server>, Arc<Server>)> {
    let (vm, server) = some_guest(true)?;
    let successor = cluster().look(|state| {
        let spec = state.vm(&vm)?.spec.as_ref()?;
        select_host_among(state, spec, Purpose::Start, |host| host != server.name).ok()?
    })?;
    Some((server, cluster().server(&successor)?.clone()))
}

/// A host dies after the data folder has failed on the host that would have got its VM.
pub(super) async fn death_with_broken_successor(fault: Fault) {
    let Some((server, successor)) = host_and_successor() else {
        return power::death(fault).await;
    };
    let defect = random::one_of([Defect::FullDisk, Defect::HungDisk]);
    note!("fault: {defect:?} on {} for good", successor.name);
    lock(&successor.host).set_defect(defect, true);
    sleep(PROBE_TIME).await;
    power::of_hosts(fault, &[server]).await;
    lock(&successor.host).set_defect(defect, false);
}
