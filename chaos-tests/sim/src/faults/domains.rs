//! Losses of whole racks and rooms, and boots after which only some machines or daemons return.

use std::time::Duration;

use drover_state::State;
use drover_state::terms::has_keeper;
use tokio::time::sleep;

use super::aimed::holds;
use super::network::{self, everybody, hosts, names};
use super::{Fault, some_controller, some_server};
use crate::cluster::{cluster, until};
use crate::controller::{Controller, Down};
use crate::kernel::{MachineId, lock, random};
use crate::server::{Off, Server};
use crate::timeline::note;
use crate::users::steps;
use crate::witness_process;

/// How long a healthy cluster gets to change the witnesses of all hosts.
const CHANGE_TIME: Duration = Duration::from_secs(8);

/// The machines of one of three racks or two rooms, often of the first. Hosts were installed in the order of their names, and
/// each controller is in another domain. Beside two rooms, the third controller is at another site.
fn some_domain() -> Vec<MachineId> {
    let (controllers, mut others) = (cluster().controller_machines(), hosts());
    others.retain(|machine| !controllers.contains(machine));
    let domains = random::one_of([2, 3]);
    let at = random::one_of([0, 0, 1, domains - 1]);
    let size = others.len().div_ceil(domains);
    let members = others.iter().skip(at * size).take(size);
    members.chain(controllers.get(at)).copied().collect()
}

/// Cuts the power of a machine and of its BMC.
fn unplug(machine: MachineId) -> (Option<Off>, Option<Down>) {
    let controllers = cluster().controllers();
    let controller = controllers
        .iter()
        .find(|controller| controller.machine == machine);
    (
        cluster().server_on(machine).map(Server::unplug),
        controller.map(Controller::power_off),
    )
}

/// A rack or room loses its power or its uplink.
pub(super) async fn loss(fault: Fault) {
    let domain = some_domain();
    if random::chance(30) {
        let mut others = everybody();
        others.retain(|machine| !domain.contains(machine));
        return network::cut(fault, &domain, &others).await;
    }
    let _off: Vec<_> = domain.iter().copied().map(unplug).collect();
    fault.last(&format!("no power for {}", names(&domain))).await;
}

/// The administrator names one or three hosts among `machines` as the witnesses.
async fn name_witnesses_among(machines: &[MachineId]) {
    let servers = machines
        .iter()
        .filter_map(|machine| cluster().server_on(*machine));
    let mut named: Vec<_> = servers.map(|server| server.name.to_owned()).collect();
    named.truncate(if named.len() < 3 { 1 } else { 3 });
    let has_changed = |state: &State| {
        state.witnesses().iter().map(|witness| &witness.name).eq(&named)
            && !state
                .hosts()
                .any(|host| has_keeper(host) && state.has_outdated_terms(host))
    };
    if steps::name_witnesses(named.clone()).await {
        until(CHANGE_TIME, || holds(has_changed)).await;
    }
}

/// The whole site loses its power, and one rack or room stays off. Sometimes the administrator has put all witnesses there.
pub(super) async fn partial_return(fault: Fault) {
    let domain = some_domain();
    if fault.repair.is_some() && random::chance(50) {
        name_witnesses_among(&domain).await;
    }
    note!("fault: no machine has power");
    let _late: Vec<_> = domain.iter().copied().map(unplug).collect();
    let mut early: Vec<_> = everybody().into_iter().map(unplug).collect();
    sleep(random::millis(500, 3_000)).await;
    let interval_ms = 4_000 / early.len() as u64;
    while let Some(returning) = random::take(&mut early) {
        drop(returning);
        sleep(random::millis(0, interval_ms)).await;
    }
    fault
        .last(&format!("the power is back, except for {}", names(&domain)))
        .await;
}

/// A machine reboots, and one of its daemons does not start.
pub(super) async fn partial_boot(fault: Fault) {
    let (controller, server) = (some_controller(), some_server());
    let without = |machine: MachineId, daemon| format!("{} reboots, and lacks its {daemon}", machine.name());
    match random::below(4) {
        0 => {
            let _down = controller.kill();
            drop(unplug(controller.machine));
            fault.last(&without(controller.machine, "controller")).await;
        }
        1 => {
            let _crash = witness_process::crash(controller.machine);
            drop(unplug(controller.machine));
            fault.last(&without(controller.machine, "witness process")).await;
        }
        2 => {
            drop(server.power_off());
            let _crash = lock(&server.host).keeper().map(|keeper| keeper.crash());
            fault.last(&without(server.machine, "keeper")).await;
        }
        _ => {
            drop(server.power_off());
            lock(&server.host).kill_agent();
            fault.last(&without(server.machine, "agent")).await;
            lock(&server.host).start_agent();
        }
    }
}
