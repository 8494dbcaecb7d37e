//! The witness process on a controller's machine: the real service, in a process that outlives the controller. Only a running
//! controller starts it, and replaces it if it exits or hangs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_pki::Credentials;
use drover_witness::WitnessService;
use tokio::time::sleep;
use tonic::service::Routes;

use crate::kernel::{MachineId, ProcessId, lock, net, random};
use crate::timeline::note;

/// Interval at which a controller checks its witness process.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of failed checks in a row after which the controller kills the process.
const FAILED_CHECKS_MAX: u32 = 4;

#[derive(Default)]
struct Life {
    process: Option<ProcessId>,
    /// Number of [`Crash`] guards.
    crashes: u32,
}

fn with<R>(machine: MachineId, change: impl FnOnce(&mut Life) -> R) -> R {
    static LIVES: Mutex<BTreeMap<MachineId, Life>> = Mutex::new(BTreeMap::new());
    change(lock(&LIVES).entry(machine).or_default())
}

/// Keeps a witness process from starting until it is dropped.
#[must_use]
pub struct Crash(MachineId);

impl Drop for Crash {
    fn drop(&mut self) {
        with(self.0, |life| life.crashes -= 1);
    }
}

/// The living witness process of `machine`.
pub fn on(machine: MachineId) -> Option<ProcessId> {
    with(machine, |life| life.process).filter(|process| process.is_alive())
}

/// Kills the process, and lets each further start fail.
pub fn crash(machine: MachineId) -> Crash {
    if let Some(process) = on(machine) {
        process.kill();
    }
    with(machine, |life| life.crashes += 1);
    Crash(machine)
}

/// Whether a start of the process would succeed.
pub fn can_start(machine: MachineId) -> bool {
    with(machine, |life| life.crashes == 0)
}

/// The addresses of the process, one for each link.
pub fn addrs(machine: MachineId, has_two_links: bool) -> Vec<String> {
    let links = net::LINKS.into_iter().filter(|link| *link == 0 || has_two_links);
    links
        .map(|link| format!("{}:{}", net::on_link(machine.ip(), link), net::WITNESS_PORT))
        .collect()
}

/// The controller's task that keeps the process running. Never returns.
pub async fn supervise(machine: MachineId, credentials: Arc<Credentials>) {
    let mut failed_checks = 0;
    loop {
        let hung = on(machine).filter(|process| process.is_paused());
        failed_checks = hung.map_or(0, |_| failed_checks + 1);
        if let Some(process) = hung.filter(|_| failed_checks >= FAILED_CHECKS_MAX) {
            process.kill();
        }
        if on(machine).is_none() && can_start(machine) {
            start(machine, &credentials);
        }
        sleep(CHECK_INTERVAL).await;
    }
}

fn start(machine: MachineId, credentials: &Credentials) {
    note!("the witness process of {} starts", machine.name());
    let credentials = Arc::new(credentials.on_network(Arc::new(net::Simulated)));
    let process = machine.start("witness");
    with(machine, |life| life.process = Some(process));
    process.spawn(async move {
        sleep(random::millis(5, 50)).await;
        net::serve(
            net::WITNESS_PORT,
            Routes::new(WitnessService::server(credentials)),
        );
    });
}
