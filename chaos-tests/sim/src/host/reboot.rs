//! A reboot as systemd does it: the host leaves, its controller stops, and the whole machine is off for a moment.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::time::sleep;

use crate::checks;
use crate::cluster::{cluster, until};
use crate::kernel::{MachineId, ProcessId, lock, random};
use crate::server::Server;
use crate::timeline::note;

/// How long systemd waits for the host to leave.
const LEAVE_TIME: Duration = Duration::from_secs(100);
/// How long it waits for the controller to stop.
const STOP_TIME: Duration = Duration::from_secs(10);

/// The ids of the boots whose machines are shutting down, or are not on again yet.
static ENDING: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Whether any machine is rebooting.
pub fn is_any_rebooting() -> bool {
    !lock(&ENDING).is_empty()
}

/// Begins the reboot of a machine, unless it has begun. `order` is absent if a client's command asks for it.
pub(super) fn begin(machine: MachineId, boot_id: &str, order: Option<String>) {
    /// The reboots outlive the processes of their machines.
    static PROCESS: OnceLock<ProcessId> = OnceLock::new();
    let boot_id = boot_id.to_owned();
    if !lock(&ENDING).insert(boot_id.clone()) {
        return;
    }
    let process = PROCESS.get_or_init(|| cluster().admin.start("reboots"));
    process.spawn(async move {
        sleep(random::millis(20, 400)).await;
        match cluster().server_on(machine) {
            Some(server) => reboot(server, &boot_id, order).await,
            // The copy of a host does not return.
            None => machine.power_off(),
        }
        lock(&ENDING).remove(&boot_id);
    });
}

/// Ends early if the machine loses its power.
async fn reboot(server: &Arc<Server>, boot_id: &str, order: Option<String>) {
    let has_ended = || lock(&server.host).boot_id() != Some(boot_id);
    if has_ended() {
        return;
    }
    note!("{} shuts down to reboot", server.name);
    let leaving = lock(&server.host).leave(LEAVE_TIME);
    if let Some(leaving) = leaving {
        // The task is cancelled if the machine loses its power.
        let _ = leaving.await;
    }
    let mut controllers = cluster().controllers();
    controllers.retain(|controller| controller.machine == server.machine && !has_ended());
    let _down: Vec<_> = controllers
        .iter()
        .map(|controller| controller.terminate())
        .collect();
    until(STOP_TIME, || {
        controllers.iter().all(|one| one.process().is_none())
    })
    .await;
    if has_ended() {
        return;
    }
    if let Some(order) = order {
        checks::check_reboot(server.machine, order);
    }
    note!("{} reboots", server.name);
    let _off = server.power_off();
    sleep(random::millis(500, 2_500)).await;
}
