//! Faults of keepers and witnesses, and long outages that only they can bridge.

use std::time::Duration;

use drover_state::State;
use drover_state::levels::WITNESS_CHOICE;
use drover_state::terms::has_witnesses;
use tokio::time::sleep;

use super::aimed::holds;
use super::network::{everybody, names};
use super::{Fault, power, some_controller, some_server};
use crate::cluster::{cluster, until};
use crate::controller::Controller;
use crate::kernel::net::{Effect, Impairment, Scope, Topic, impair_only};
use crate::kernel::{MachineId, lock, random};
use crate::timeline::note;
use crate::{checks, witness_process};

/// No witness gets a call `Hear` from these machines.
pub(super) fn mute(machines: &[MachineId]) -> Impairment {
    impair_only(Scope::Calls(Topic::Hear), machines, &everybody(), Effect::Cut)
}

/// The agent may start another keeper at once, or only when the fault has healed.
pub(super) async fn crash(fault: Fault) {
    let server = some_server();
    let keeper = lock(&server.host).keeper();
    let Some(keeper) = keeper.filter(|keeper| keeper.process().is_some()) else {
        return;
    };
    if fault.repair.is_none() && random::chance(50) {
        keeper.end_process();
        return fault.begin(&format!("the keeper of {} is killed", server.name));
    }
    let _crash = keeper.crash();
    fault
        .last(&format!("the keeper of {} is dead", server.name))
        .await;
}

pub(super) async fn pause(fault: Fault) {
    let server = some_server();
    let keeper = lock(&server.host).keeper().and_then(|keeper| keeper.process());
    if let Some(process) = keeper.filter(|process| !process.is_paused()) {
        process.pause(true);
        fault
            .last(&format!("the keeper of {} is paused", server.name))
            .await;
        process.pause(false);
    }
}

pub(super) async fn long_agent_pause(mut fault: Fault) {
    let server = some_server();
    let agent = lock(&server.host).agent();
    if let Some(agent) = agent.filter(|agent| !agent.is_paused()) {
        fault.duration += random::millis(6_000, 15_000);
        agent.pause(true);
        fault
            .last(&format!("the agent of {} is paused", server.name))
            .await;
        agent.pause(false);
    }
}

/// Their machines keep running.
pub(super) async fn no_controllers(mut fault: Fault) {
    let _down: Vec<_> = cluster().controllers().iter().map(Controller::kill).collect();
    fault.duration += random::millis(6_000, 15_000);
    fault.last("all controllers are killed").await;
}

/// Cuts the messages of `scope` in both directions.
async fn firewall(fault: Fault, scope: Scope, one: &[MachineId], other: &[MachineId]) {
    let _cuts = [(one, other), (other, one)].map(|(from, to)| impair_only(scope, from, to, Effect::Cut));
    fault
        .last(&format!(
            "no messages ({scope:?}) {} <-> {}",
            names(one),
            names(other)
        ))
        .await;
}

/// A host still reaches its witnesses, also those on the controllers' machines.
pub(super) async fn cut_from_controllers(mut fault: Fault) {
    fault.duration += random::millis(0, 8_000);
    let controllers = cluster().controller_machines();
    firewall(fault, Scope::OtherPorts, &[some_server().machine], &controllers).await;
}

/// A host, or the controllers, lose some of the witnesses.
pub(super) async fn cut_from_witnesses(mut fault: Fault) {
    let victims = match random::chance(70) {
        true => vec![some_server().machine],
        false => cluster().controller_machines(),
    };
    let mut others = everybody();
    others.retain(|_| random::chance(50));
    fault.duration += random::millis(0, 8_000);
    firewall(fault, Scope::WitnessPorts, &victims, &others).await;
}

pub(super) async fn slow_witnesses(mut fault: Fault) {
    let topic = random::one_of([Topic::Hear, Topic::Query]);
    let (all, mut slow) = (everybody(), everybody());
    slow.retain(|_| random::chance(70));
    let effect = Effect::Stall(Duration::from_millis(random::one_of([400, 1_200, 3_000])));
    let (scope, from, to) = match random::chance(50) {
        true => (Scope::Calls(topic), &all, &slow),
        false => (Scope::Answers(topic), &slow, &all),
    };
    let _delay = impair_only(scope, from, to, effect);
    fault.duration += random::millis(0, 8_000);
    fault
        .last(&format!(
            "{effect:?} for {scope:?} of the witnesses on {}",
            names(&slow)
        ))
        .await;
}

/// A controller's witness process is killed, hangs, or cannot start.
pub(super) async fn witness_failure(fault: Fault) {
    let machine = some_controller().machine;
    let Some(process) = witness_process::on(machine) else {
        return;
    };
    let name = process.name();
    match random::below(3) {
        0 => {
            process.kill();
            fault.begin(&format!("{name} is killed"));
        }
        1 => {
            process.pause(true);
            fault.last(&format!("{name} hangs")).await;
            process.pause(false);
        }
        _ => {
            let _crash = witness_process::crash(machine);
            fault.last(&format!("{name} is dead")).await;
        }
    }
}

fn close_ports(machines: &[MachineId]) -> Impairment {
    impair_only(Scope::WitnessPorts, &everybody(), machines, Effect::CutCalls)
}

/// The firewalls of most machines close the witnesses' ports.
pub(super) async fn closed_ports(fault: Fault) {
    let mut machines = everybody();
    machines.retain(|_| random::chance(80));
    let _closed = close_ports(&machines);
    fault
        .last(&format!("the witness ports of {} are closed", names(&machines)))
        .await;
}

/// All firewalls close the witnesses' ports. A host dies soon, or when the cluster has had time to drop its witnesses.
pub(super) async fn death_behind_closed_ports(fault: Fault) {
    note!("fault: all witness ports are closed for good");
    let _closed = close_ports(&everybody());
    if random::chance(35) && holds(|state| state.feature_level() >= WITNESS_CHOICE) {
        let are_dropped = |state: &State| {
            !state
                .hosts()
                .any(|host| host.is_reachable() && has_witnesses(host))
        };
        until(checks::DROP_TIME, || holds(are_dropped)).await;
    }
    sleep(random::millis(500, 3_000)).await;
    power::death(fault).await;
}
