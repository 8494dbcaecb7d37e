//! The further faults of runs with Ceph.
//!
//! A quiet period is about as long as all random faults together. So each run opens with a maintenance that is disturbed at a
//! chosen moment. Most openings leave a drain in progress for the random faults. They judge nothing: the rules do.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::{DrainPhase, ShutdownPhase};
use drover_state::{drain_phase, occupies};
use tokio::time::sleep;

use super::aimed::{WAIT_TIME, holds};
use super::{Fault, power};
use crate::ceph::{Trouble, WrongClock, ceph};
use crate::checks::GATE_TIME;
use crate::cluster::{cluster, until};
use crate::kernel::{lock, random};
use crate::server::Server;
use crate::shape::has_managed_ceph;
use crate::timeline::note;
use crate::users::ceph::{add_disk, drain, remove_disk, restore};
use crate::users::steps;

/// How long an opening waits for the gate: until Ceph has recovered and the rules have had their say.
const STEP_TIMEOUT: Duration = GATE_TIME.saturating_add(WAIT_TIME);
/// Enough for a drain that waits for no other to take the permit and end.
const HEAD_START: Duration = Duration::from_secs(7);
/// How long systemd waits for a machine to leave. Its drain gets half of it.
const LEAVE_TIME: Duration = Duration::from_secs(100);

type Node = &'static Arc<Server>;

/// A dead disk of an OSD, or a dead monitor.
pub(super) async fn dead_daemon(mut fault: Fault) {
    let mut daemons: Vec<_> = {
        let model = ceph();
        let all = model.osds().chain(model.monitors());
        all.map(|daemon| (daemon.id.clone(), daemon.describe())).collect()
    };
    if let Some((id, name)) = random::take(&mut daemons) {
        let _trouble = Trouble::dead_daemon(&id);
        fault.duration += random::millis(0, 8_000);
        fault.last(&format!("{name} is dead")).await;
    }
}

/// Drover checks the clocks only in the managed Ceph, whose timers it knows.
pub(super) async fn wrong_clock(mut fault: Fault) {
    let mut monitors: Vec<_> = ceph().monitors().map(|monitor| monitor.id.clone()).collect();
    if has_managed_ceph()
        && let Some(name) = random::take(&mut monitors)
        && let Some(_clock) = WrongClock::begin(&name)
    {
        fault.duration += random::millis(0, 8_000);
        fault.last(&format!("the clock of mon.{name} is wrong")).await;
    }
}

pub(super) async fn delay(fault: Fault) {
    let _trouble = Trouble::delay();
    fault.last("Ceph is slow").await;
}

/// Three storage hosts. The first two have no VMs, so their drains wait only for Ceph.
fn three_hosts() -> [Node; 3] {
    let mut all: Vec<Node> = cluster().servers.iter().collect();
    all.retain(|server| ceph().runs_on(server.name));
    let mut chosen = [(); 3].map(|()| random::take(&mut all).expect("a new Ceph has three hosts"));
    chosen.sort_by_key(|server| holds(|state| state.vms_on(server.name).any(occupies)));
    chosen
}

fn disk_of(server: Node) -> String {
    let uuid = ceph()
        .osds()
        .find(|osd| osd.host == server.name)
        .map(|osd| osd.id.clone());
    uuid.expect("each host of a new Ceph has a disk")
}

fn kill_disk(fault: &Fault, server: Node) -> Trouble {
    fault.begin(&format!("a disk of {} dies", server.name));
    Trouble::dead_daemon(&disk_of(server))
}

fn is_in(server: Node, phase: DrainPhase) -> bool {
    holds(|state| state.host(server.name).map(drain_phase) == Some(phase))
}

async fn await_end_of(server: Node, phase: DrainPhase) {
    until(STEP_TIMEOUT, || !is_in(server, phase)).await;
}

/// Waits until the cluster knows the host's current boot.
async fn await_return(server: Node) {
    let is_back = || {
        let boot_id = lock(&server.host).boot_id().map(str::to_owned);
        holds(|state| {
            let host = state.host(server.name).filter(|host| host.is_reachable());
            host.and_then(|host| host.spec.as_ref())
                .is_some_and(|spec| boot_id.as_ref() == Some(&spec.boot_id))
        })
    };
    until(WAIT_TIME, is_back).await;
}

async fn reboot(servers: &[Arc<Server>]) {
    let names: Vec<_> = servers.iter().map(|server| server.name).collect();
    note!("admin: reboots {}", names.join(", "));
    let _off: Vec<_> = servers.iter().map(Server::power_off).collect();
    sleep(random::millis(1_000, 6_000)).await;
}

/// A drain begins while Ceph has not noticed a dead disk or a monitor's wrong clock. The host with that fault is drained later,
/// and must go first.
pub(super) async fn failure_before_gate(fault: Fault) {
    let [healthy, broken, _] = three_hosts();
    let has_monitor = |server: Node| ceph().monitors().any(|monitor| monitor.host == server.name);
    let trouble = if has_managed_ceph() && has_monitor(healthy) && has_monitor(broken) && random::chance(30) {
        fault.begin(&format!("the clock of mon.{} is wrong", broken.name));
        (None, WrongClock::begin(broken.name))
    } else {
        (Some(kill_disk(&fault, broken)), None)
    };
    drain(healthy.name).await;
    sleep(HEAD_START).await;
    drain(broken.name).await;
    await_end_of(broken, DrainPhase::Moving).await;
    drop(trouble);
    restore(broken.name).await;
    await_end_of(healthy, DrainPhase::Moving).await;
}

/// One host is safe to reboot and a second one waits, when a third one fails.
pub(super) async fn failure_after_gate(fault: Fault) {
    let [first, second, third] = three_hosts();
    drain(first.name).await;
    sleep(HEAD_START).await;
    drain(second.name).await;
    await_end_of(first, DrainPhase::Moving).await;
    sleep(HEAD_START).await;
    let failure = if random::chance(50) {
        (Some(kill_disk(&fault, third)), None)
    } else {
        fault.begin(&format!("{} loses its power", third.name));
        (None, Some(third.power_off()))
    };
    await_end_of(first, DrainPhase::Empty).await;
    drop(failure);
    await_end_of(first, DrainPhase::Failed).await;
    restore(first.name).await;
}

/// Two drains begin together. The leader is lost when one has the permit, and its changes reach Ceph late.
pub(super) async fn lost_leader(fault: Fault) {
    let [first, _, second] = three_hosts();
    tokio::join!(drain(first.name), drain(second.name));
    let holder = || cluster().look(|state| cluster().server(&state.ceph().permit.as_ref()?.host));
    until(STEP_TIMEOUT, || holder().is_some()).await;
    let (Some(holder), Some((leader, _))) = (holder(), cluster().leader()) else {
        return;
    };
    let trouble = Trouble::delay();
    sleep(random::millis(0, 500)).await;
    fault.begin(&format!("the leader {} is lost, and Ceph is slow", leader.name));
    let absence = random::millis(3_000, 7_000);
    if let Some(process) = leader.process().filter(|_| random::chance(50)) {
        process.pause(true);
        sleep(absence).await;
        process.pause(false);
    } else {
        let _down = leader.kill();
        sleep(absence).await;
    }
    drop(trouble);
    await_end_of(holder, DrainPhase::Moving).await;
    if is_in(holder, DrainPhase::Empty) {
        reboot(std::slice::from_ref(holder)).await;
        await_return(holder).await;
        restore(holder.name).await;
    }
}

/// Two hosts are told to reboot at the same time.
pub(super) async fn two_reboots(fault: Fault) {
    let [first, _, second] = three_hosts();
    fault.begin(&format!("{} and {} reboot", first.name, second.name));
    tokio::join!(leave_and_boot(first), leave_and_boot(second));
}

async fn leave_and_boot(server: Node) {
    let _off = power::shut_down(server, LEAVE_TIME).await;
    sleep(random::millis(1_000, 3_000)).await;
}

/// The cluster shuts down, and all hosts boot again. A drain begins while Ceph recovers.
pub(super) async fn cold_start(fault: Fault) {
    let [first, ..] = three_hosts();
    let has_stopped = || {
        holds(|state| {
            state
                .shutdown()
                .is_some_and(|it| it.phase() == ShutdownPhase::Stopped)
        })
    };
    if steps::shut_down_cluster().await && until(STEP_TIMEOUT, has_stopped).await {
        fault.begin("the cluster has shut down");
        reboot(&cluster().servers).await;
        await_return(first).await;
        until(WAIT_TIME, || holds(|state| state.shutdown().is_none())).await;
        drain(first.name).await;
    }
}

/// A disk dies in another host's quiet period. In a managed Ceph it is replaced.
pub(super) async fn failure_in_gate(fault: Fault) {
    let [drained, broken, _] = three_hosts();
    drain(drained.name).await;
    sleep(random::millis(1_000, 14_000)).await;
    let (uuid, _trouble) = (disk_of(broken), kill_disk(&fault, broken));
    sleep(random::millis(5_000, 12_000)).await;
    if has_managed_ceph() && remove_disk(broken.name, &uuid, true).await {
        add_disk(broken).await;
        until(STEP_TIMEOUT, || ceph().osds().all(|osd| osd.id != uuid)).await;
    }
}
