//! Losses of power.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{Fault, some_server};
use crate::cluster::cluster;
use crate::controller::{Controller, Down};
use crate::kernel::{lock, random};
use crate::server::{Off, Server};
use crate::timeline::note;
use crate::vmm;

/// How long systemd waits for a machine to leave.
const LEAVE_TIME: Duration = Duration::from_secs(20);

/// Cuts the power of a controller, and so of the host that shares its machine.
pub(super) fn of_controller(controller: &Arc<Controller>) -> (Option<Off>, Down) {
    (
        cluster().server_on(controller.machine).map(Server::unplug),
        controller.power_off(),
    )
}

pub(super) async fn of_hosts(fault: Fault, victims: &[Arc<Server>]) {
    let (cut, bmcs): (fn(&Arc<Server>) -> Off, _) = match random::chance(40) {
        true => (Server::unplug, ", BMC included,"),
        false => (Server::power_off, ""),
    };
    let _off: Vec<_> = victims.iter().map(cut).collect();
    let names: Vec<_> = victims.iter().map(|server| server.name).collect();
    fault
        .last(&format!("no power for {}{bmcs}", names.join(", ")))
        .await;
}

pub(super) async fn cut(fault: Fault) {
    let mut victims = vec![some_server()];
    if random::chance(15) {
        victims.extend(cluster().servers.iter().filter(|_| random::chance(70)).cloned());
    }
    of_hosts(fault, &victims).await;
}

/// An administrator switches machines off, one after the other. Each drains itself first. If the first two hosts also run
/// controllers, the second one ends the quorum.
pub(super) async fn shutdown(fault: Fault) {
    let victims = match random::chance(50) {
        true => vec![some_server()],
        false => cluster().servers[..2].to_vec(),
    };
    let mut off = Vec::new();
    for server in &victims {
        off.push(shut_down(server, LEAVE_TIME).await);
    }
    fault.last("the machines that shut down are off").await;
}

/// Lets the host leave, at most for `within`, and switches it off.
pub(super) async fn shut_down(server: &Arc<Server>, within: Duration) -> Off {
    note!("fault: {} shuts down", server.name);
    let leaving = lock(&server.host).leave(within);
    if let Some(leaving) = leaving {
        // A machine that is suspended or loses its power does not finish.
        let _ = timeout(within, leaving).await;
    }
    server.power_off()
}

/// A host dies while it runs a guest with a lease.
pub(super) async fn death(fault: Fault) {
    let mut vmms = vmm::observe();
    vmms.retain(|vmm| vmm.runs && !vmm.without_lease);
    if let Some(victim) = random::pick(&vmms).and_then(|vmm| cluster().server_on(vmm.machine)) {
        of_hosts(fault, std::slice::from_ref(victim)).await;
    }
}

/// The whole site loses its power. Most machines return soon, one after the other; some hosts stay off.
pub(super) async fn blackout(mut fault: Fault) {
    let hosts = cluster()
        .servers
        .iter()
        .map(|server| (server.name, server.unplug()));
    let (late, mut early): (Vec<_>, Vec<_>) = hosts.partition(|_| random::chance(35));
    let controllers: Vec<_> = cluster()
        .controllers()
        .iter()
        .map(Controller::power_off)
        .collect();
    note!("fault: no machine has power");
    sleep(random::millis(500, 3_000)).await;
    drop(controllers);
    let interval_ms = 3_000 / cluster().servers.len() as u64;
    while let Some(returning) = random::take(&mut early) {
        drop(returning);
        sleep(random::millis(0, interval_ms)).await;
    }
    let names: Vec<_> = late.iter().map(|(name, _)| *name).collect();
    fault.duration += random::millis(0, 8_000);
    fault
        .last(&format!("the power is back, except for [{}]", names.join(", ")))
        .await;
}
