//! Faults of hosts, their VMMs, their storage and their BMCs.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU8, Ordering};

use super::{Fault, some_server};
use crate::cluster::cluster;
use crate::kernel::{lock, net, random};
use crate::timeline::note;
use crate::{bmc, checks, storage, vmm};

pub(super) async fn power_cut(fault: Fault) {
    let mut victims = vec![some_server()];
    if random::chance(15) {
        victims.extend(cluster().servers.iter().filter(|_| random::chance(70)).cloned());
    }
    victims.iter().for_each(|server| server.note_trouble());
    let _off: Vec<_> = victims.iter().map(|server| server.power_off()).collect();
    let names: Vec<_> = victims.iter().map(|server| server.name).collect();
    fault.last(&format!("no power for {}", names.join(", "))).await;
}

/// The agent may return with a new VMM program, as after an upgrade of its package.
pub(super) async fn agent_crash(fault: Fault) {
    let server = some_server();
    server.note_trouble();
    lock(&server.host).kill_agent();
    fault.last(&format!("the agent of {} is dead", server.name)).await;
    let is_on = server.is_on();
    let mut host = lock(&server.host);
    if random::chance(50) {
        host.install_new_vmm();
    }
    if is_on && host.agent().is_none() {
        host.start_agent();
    }
}

pub(super) async fn pause(fault: Fault) {
    let server = some_server();
    let Some(agent) = lock(&server.host).agent().filter(|agent| !agent.is_paused()) else {
        return;
    };
    server.note_trouble();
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
pub(super) async fn copy(mut fault: Fault) {
    static COPIES: AtomicU8 = AtomicU8::new(1);
    let server = some_server();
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
    // If the copy has taken the name, the original gets it back only with a new boot.
    drop(server.power_off());
    note!("fault: {} reboots", server.name);
}

pub(super) async fn vmm_failure(fault: Fault) {
    let (victim, what) = match random::below(7) {
        0 | 1 => (vmm::kill_one(), "is killed"),
        2 | 3 => (vmm::crash_guest(), "has a guest that crashes"),
        4 => (vmm::power_off_guest(), "has a guest that powers off"),
        _ => {
            if let Some(vm) = vmm::hang_one(fault.duration) {
                fault.last(&format!("a VMM of {vm} hangs")).await;
            }
            return;
        }
    };
    if let Some(vm) = victim {
        fault.begin(&format!("a VMM of {vm} {what}"));
    }
}

pub(super) async fn storage(fault: Fault) {
    match random::below(3) {
        0 => {
            storage::set_slow(true);
            fault.last("the pool is slow").await;
            storage::set_slow(false);
        }
        1 => {
            storage::set_full(true);
            fault.last("the pool is full").await;
            storage::set_full(false);
        }
        _ => {
            let server = some_server();
            server.note_trouble();
            lock(&server.host).set_disk_full(true);
            fault.last(&format!("the disk of {} is full", server.name)).await;
            lock(&server.host).set_disk_full(false);
        }
    }
}

pub(super) async fn late_bmc(mut fault: Fault) {
    let most_ms = random::one_of([2_000, 8_000]);
    bmc::set_latency_ms(most_ms);
    fault.duration += random::millis(5_000, 10_000);
    fault
        .last(&format!("BMCs take up to {most_ms} ms each way"))
        .await;
    bmc::set_latency_ms(bmc::LATENCY_MS_USUAL);
}
