//! Faults of hosts, their VMMs, their storage and their BMCs.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use drover_proto::v1::RestartPolicy;
use drover_state::{host_of, occupies};
use tokio::time::sleep;

use super::aimed::OWN_VM;
use super::{Fault, some_server};
use crate::cluster::cluster;
use crate::host::Defect;
use crate::kernel::{MachineId, lock, net, random};
use crate::server::Server;
use crate::shape::has_guest_features;
use crate::timeline::note;
use crate::users::steps;
use crate::vmm::Observed;
use crate::{bmc, checks, storage, vmm};

/// The agent may return with new programs, as after an upgrade of its package.
pub(super) async fn agent_crash(fault: Fault) {
    let server = some_server();

    lock(&server.host).kill_agent();
    fault.last(&format!("the agent of {} is dead", server.name)).await;
    let is_on = server.is_on();
    let mut host = lock(&server.host);
    if random::chance(50) {
        host.upgrade();
    }
    if is_on && host.agent().is_none() {
        host.start_agent();
    }
}

/// An agent dies, and later one of its guests stops. The host with most guests is chosen, so that others still run.
pub(super) async fn agent_then_vmm(fault: Fault) {
    let mut vmms = vmm::observe();
    vmms.retain(|vmm| vmm.runs);
    let guests_on = |machine: &MachineId| vmms.iter().filter(|vmm| vmm.machine == *machine).count();
    let machines = vmms
        .iter()
        .filter(|vmm| !vmm.without_lease)
        .map(|vmm| vmm.machine);
    let Some(machine) = machines.max_by_key(guests_on) else {
        return;
    };
    let Some(server) = cluster().server_on(machine) else {
        return;
    };
    if guests_on(&machine) == 1 && fault.repair.is_some() {
        let restart = random::one_of([RestartPolicy::OnFailure, RestartPolicy::Never]);
        steps::create_pinned_vm(OWN_VM, server.name, restart).await;
        sleep(random::millis(500, 2_000)).await;
    }
    note!("fault: the agent of {} is killed", server.name);
    lock(&server.host).kill_agent();
    sleep(random::millis(0, 9_000)).await;
    let fits = |vmm: &Observed| vmm.machine == machine && vmm.vm != OWN_VM;
    let ((vm, _hang), what) = match random::below(4) {
        0 => (vmm::hang_one(fits).unzip(), "hangs"),
        1 => ((vmm::crash_guest(fits), None), "has a guest that crashes"),
        _ => ((vmm::kill_one(fits), None), "is killed"),
    };
    if let Some(vm) = vm {
        note!("fault: a VMM of {vm} {what}");
    }
    fault.last(&format!("the agent of {} is dead", server.name)).await;
    lock(&server.host).start_agent();
}

pub(super) async fn pause(fault: Fault) {
    let server = some_server();
    let Some(agent) = lock(&server.host).agent().filter(|agent| !agent.is_paused()) else {
        return;
    };

    if random::chance(50) {
        agent.pause(true);
        fault
            .last(&format!("the agent of {} is paused", server.name))
            .await;
        agent.pause(false);
    } else {
        server.machine.pause(true);
        fault.last(&format!("{} is suspended", server.name)).await;
        server.machine.pause(false);
        checks::check_vmms();
    }
}

/// A clone of a host's disk boots on another machine.
pub(super) async fn copy(fault: Fault) {
    run_copy(fault, some_server()).await;
}

pub(super) async fn run_copy(mut fault: Fault, server: Arc<Server>) {
    static COPIES: AtomicU8 = AtomicU8::new(1);
    server.note_copy();
    let ip = Ipv4Addr::new(10, 0, 3, COPIES.fetch_add(1, Ordering::Relaxed));
    let (machine, folder) = cluster().new_machine(&format!("{}-copy", server.name), ip);
    let mut copy = lock(&server.host).copy_to(machine, folder, cluster().identities.of(server.name));
    if random::chance(75) {
        net::share_port(machine, server.machine);
    }
    copy.power_on();
    fault.duration += random::millis(4_000, 10_000);
    fault.last(&format!("a copy of {} runs", server.name)).await;
    copy.power_off();
    server.note_copy_off();
    // If the copy has taken the name, the original gets it back only with a new boot.
    drop(server.power_off());
    note!("fault: {} reboots", server.name);
}

pub(super) async fn vmm_failure(fault: Fault) {
    let (victim, what) = match random::below(5) {
        1 | 4 if has_guest_features() && random::chance(70) => {
            (vmm::reboot_guest(), "has a guest that reboots")
        }
        0 | 1 => (vmm::kill_one(|_| true), "is killed"),
        2 if has_guest_features() => (vmm::panic_guest(), "has a guest that panics"),
        3 if has_guest_features() && random::chance(70) => (vmm::hang_guest(), "has a guest that hangs"),
        2 | 3 => (vmm::crash_guest(|_| true), "has a guest that crashes"),
        _ => (vmm::power_off_guest(), "has a guest that powers off"),
    };
    if let Some(vm) = victim {
        fault.begin(&format!("a VMM of {vm} {what}"));
    }
}

pub(super) async fn hung_vmm(fault: Fault) {
    if let Some((vm, _hang)) = vmm::hang_one(|_| true) {
        fault.last(&format!("a VMM of {vm} hangs")).await;
    }
}

pub(super) async fn storage(fault: Fault) {
    let (set, what): (fn(bool), _) = match random::chance(50) {
        true => (storage::set_slow, "the pool is slow"),
        false => (storage::set_full, "the pool is full"),
    };
    set(true);
    fault.last(what).await;
    set(false);
}

pub(super) async fn break_part(fault: Fault, servers: &[Arc<Server>], defect: Defect) {
    let set = |is_present| {
        servers
            .iter()
            .for_each(|server| lock(&server.host).set_defect(defect, is_present))
    };
    let names: Vec<_> = servers.iter().map(|server| server.name).collect();
    set(true);
    fault.last(&format!("{defect:?} on {}", names.join(", "))).await;
    set(false);
}

pub(super) async fn data_folder(fault: Fault) {
    break_part(
        fault,
        &[some_server()],
        random::one_of([Defect::FullDisk, Defect::HungDisk]),
    )
    .await;
}

/// A host loses a pool or the uplink that one of its VMs uses. Sometimes all hosts do.
pub(super) async fn lost_access(fault: Fault) {
    let defect = random::one_of([Defect::LostPool, Defect::LostUplink]);
    let user = cluster().look(|state| {
        let users: Vec<_> = state
            .vms()
            .filter(|vm| occupies(vm) && defect.affects(state, vm))
            .collect();
        cluster().server(host_of(random::pick(&users)?)).cloned()
    });
    let servers = if random::chance(15) {
        cluster().servers.clone()
    } else {
        vec![user.unwrap_or_else(some_server)]
    };
    break_part(fault, &servers, defect).await;
}

pub(super) async fn late_bmc(mut fault: Fault) {
    let most_ms = random::one_of([2_000, 8_000, 25_000]);
    bmc::set_latency_ms(most_ms);
    fault.duration += random::millis(5_000, 10_000);
    if random::chance(30) {
        note!("fault: BMCs refuse logins for {:?}", fault.duration);
        bmc::refuse_logins_for(fault.duration);
    }
    fault
        .last(&format!("BMCs take up to {most_ms} ms each way"))
        .await;
    bmc::set_latency_ms(bmc::LATENCY_MS_USUAL);
}
