//! Faults that are aimed at a step of a maintenance run. Each gives up if its step does not come. They judge nothing: the rules do.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::{MaintenanceRun, MaintenanceState, MaintenanceStep as Step};
use drover_state::State;
use tokio::time::sleep;

use super::aimed::WAIT_TIME;
use super::{Fault, hosts, power};
use crate::cluster::{cluster, until};
use crate::host::{Defect, Trouble, is_any_rebooting};
use crate::kernel::{self, lock, random};
use crate::server::{Off, Server};
use crate::timeline::note;
use crate::users::ceph::{drain, restore};
use crate::users::maintenance::{abort, unfinished};
use crate::users::{kill_clients, steps};

/// Long enough for two hosts with Ceph.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// Shorter than most steps.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const STEPS: [Step; 7] = [
    Step::Downloading,
    Step::Ready,
    Step::Draining,
    Step::Updating,
    Step::Rebooting,
    Step::Verifying,
    Step::Refilling,
];

type Node = &'static Arc<Server>;

fn running(state: &State) -> Option<&MaintenanceRun> {
    let run = state.unfinished_maintenance();
    run.filter(|run| run.state() == MaintenanceState::Running)
}

/// Waits until a host is in `step` or in a later one that is not final. Sometimes it passes over the run's first host.
async fn await_step(step: Step) -> Option<Node> {
    let (end, passed) = (kernel::now() + STEP_TIMEOUT, usize::from(random::chance(30)));
    while kernel::now() < end {
        let found = cluster().look(|state| {
            let hosts = &running(state)?.hosts;
            let mut due = hosts.iter().skip(passed.min(hosts.len().saturating_sub(1)));
            let entry = due.find(|entry| (step..Step::Done).contains(&entry.step()));
            Some(entry.and_then(|entry| cluster().server(&entry.host)))
        })?;
        if found.is_some() {
            return found;
        }
        sleep(POLL_INTERVAL).await;
    }
    None
}

/// Waits until a host goes down for its reboot, and keeps it off.
async fn catch_reboot() -> Option<(Node, Off)> {
    let server = await_step(Step::Rebooting).await?;
    let is_off = until(WAIT_TIME, || !server.is_on()).await;
    is_off.then(|| (server, server.power_off()))
}

/// Waits until a host is drained, and returns one that the run has not taken out.
async fn await_bystander() -> Option<Node> {
    await_step(random::one_of([Step::Draining, Step::Updating, Step::Rebooting])).await?;
    let run = unfinished()?;
    let mut others: Vec<Node> = cluster().servers.iter().collect();
    others.retain(|server| run.host(server.name).is_none_or(|entry| !entry.step().is_out()));
    random::take(&mut others)
}

/// Some faults outlast the run's time limit.
fn prolong(fault: &mut Fault) {
    if let Some(options) = unfinished()
        .and_then(|run| run.options)
        .filter(|_| random::chance(40))
    {
        fault.duration += Duration::from_millis(options.timeout_ms);
    }
}

async fn trouble(fault: &Fault, servers: &[Arc<Server>], trouble: Trouble) {
    let set = |is_present| {
        for server in servers {
            lock(&server.host).updates().set_trouble(trouble, is_present);
        }
    };
    let names: Vec<_> = servers.iter().map(|server| server.name).collect();
    set(true);
    fault
        .last(&format!("{trouble:?} in the updates of {}", names.join(", ")))
        .await;
    set(false);
}

async fn trouble_in(fault: Fault, step: Step, kind: Trouble) {
    if let Some(server) = await_step(step).await {
        trouble(&fault, std::slice::from_ref(server), kind).await;
    }
}

pub(super) async fn no_mirror(fault: Fault) {
    trouble(&fault, &cluster().servers, Trouble::NoMirror).await;
}

pub(super) async fn locked_dpkg(mut fault: Fault) {
    prolong(&mut fault);
    trouble_in(fault, Step::Draining, Trouble::LockedDpkg).await;
}

pub(super) async fn failing_dpkg(fault: Fault) {
    trouble_in(fault, Step::Updating, Trouble::FailingDpkg).await;
}

pub(super) async fn full_disk(fault: Fault) {
    let step = random::one_of([Step::Downloading, Step::Updating, Step::Rebooting]);
    trouble_in(fault, step, Trouble::FullDisk).await;
}

pub(super) async fn no_return(mut fault: Fault) {
    if let Some((server, _off)) = catch_reboot().await {
        prolong(&mut fault);
        fault.last(&format!("{} does not boot", server.name)).await;
    }
}

/// An agent does not start without KVM.
pub(super) async fn return_without_kvm(mut fault: Fault) {
    let Some((server, off)) = catch_reboot().await else {
        return;
    };
    prolong(&mut fault);
    // The reboot must have released the machine, so that it boots now.
    until(WAIT_TIME, || !is_any_rebooting()).await;
    drop(off);
    lock(&server.host).kill_agent();
    fault
        .last(&format!("{} has booted without KVM", server.name))
        .await;
    lock(&server.host).start_agent();
}

pub(super) async fn return_without_pool(mut fault: Fault) {
    if let Some((server, off)) = catch_reboot().await {
        drop(off);
        prolong(&mut fault);
        hosts::break_part(fault, std::slice::from_ref(server), Defect::LostPool).await;
    }
}

pub(super) async fn death_of_bystander(mut fault: Fault) {
    if let Some(server) = await_bystander().await {
        fault.duration += random::millis(0, 10_000);
        power::of_hosts(fault, std::slice::from_ref(server)).await;
    }
}

pub(super) async fn drain_of_bystander(mut fault: Fault) {
    let Some(server) = await_bystander().await else {
        return;
    };
    if drain(server.name).await {
        fault.duration += random::millis(3_000, 6_000);
        fault.last(&format!("a user keeps {} drained", server.name)).await;
        steps::abort_drain(server.name).await;
        restore(server.name).await;
    }
}

pub(super) async fn lost_leader(fault: Fault) {
    let step = random::one_of(STEPS);
    if await_step(step).await.is_some()
        && let Some((leader, _)) = cluster().leader()
    {
        let _down = leader.kill();
        fault
            .last(&format!(
                "the leader {} dies in the step {step:?}, and is dead",
                leader.name
            ))
            .await;
    }
}

/// The agent repeats its request if it gets no answer, or if it restarts.
pub(super) async fn repeated_order(fault: Fault) {
    let step = random::one_of([Step::Updating, Step::Rebooting, Step::Rebooting]);
    if random::chance(50) {
        return trouble_in(fault, step, Trouble::LostAnswers).await;
    }
    if let Some(server) = await_step(step).await {
        sleep(random::millis(0, 300)).await;
        fault.begin(&format!(
            "the agent of {} restarts in the step {step:?}",
            server.name
        ));
        lock(&server.host).restart_agent();
    }
}

/// The order to reboot is held up in the agent or in the service. Meanwhile the host may boot, or get its VMs back.
pub(super) async fn late_order(fault: Fault) {
    let Some(server) = await_step(Step::Rebooting).await else {
        return;
    };
    let delay = async {
        let agent = lock(&server.host).agent();
        match agent.filter(|agent| !agent.is_paused() && random::chance(50)) {
            Some(agent) => {
                agent.pause(true);
                fault
                    .last(&format!("the agent of {} is paused", server.name))
                    .await;
                agent.pause(false);
            }
            None => trouble(&fault, std::slice::from_ref(server), Trouble::SlowService).await,
        }
    };
    let meanwhile = async {
        sleep(random::part_of(fault.duration)).await;
        match random::below(3) {
            0 if abort().await => drop(restore(server.name).await),
            1 => {
                note!("fault: {} is reset", server.name);
                drop(server.power_off());
            }
            _ => {}
        }
    };
    tokio::join!(delay, meanwhile);
}

pub(super) async fn lost_client(fault: Fault) {
    let step = random::one_of([Step::Draining, Step::Updating, Step::Rebooting]);
    if unfinished().is_some_and(|run| run.exec) && await_step(step).await.is_some() {
        fault.begin(&format!("the run's client is killed in the step {step:?}"));
        kill_clients();
    }
}
