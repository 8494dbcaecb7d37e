//! Faults of the network.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use super::{BEGUN, Fault, HEALED, some_controller, some_server};
use crate::cluster::cluster;
use crate::kernel::net::{Effect, Impairment, LINKS, Scope, impair, impair_only};
use crate::kernel::{self, MachineId, random};
use crate::{checks, users};

/// A flap is judged only if the cluster has been calm for this long.
pub(super) const CALM_TIME: Duration = Duration::from_secs(6);

pub(super) fn hosts() -> Vec<MachineId> {
    cluster().servers.iter().map(|server| server.machine).collect()
}

pub(super) fn everybody() -> Vec<MachineId> {
    let mut all = [cluster().controller_machines(), hosts(), vec![cluster().admin]].concat();
    all.sort();
    all.dedup();
    all
}

pub(super) fn names(machines: &[MachineId]) -> String {
    let names: Vec<_> = machines.iter().map(|machine| machine.name()).collect();
    names.join(",")
}

fn both_ways(one: &[MachineId], other: &[MachineId], effect: Effect) -> [Impairment; 2] {
    [impair(one, other, effect), impair(other, one, effect)]
}

/// Cuts both directions, or only one. TCP needs both to connect, so no call crosses a permanent cut.
pub(super) async fn cut(fault: Fault, one: &[MachineId], other: &[MachineId]) {
    let (arrow, _cuts) = match random::below(6) {
        0 if fault.repair.is_none() => ("->", vec![impair(one, other, Effect::Cut)]),
        1 if fault.repair.is_none() => ("<-", vec![impair(other, one, Effect::Cut)]),
        _ => ("<->", both_ways(one, other, Effect::Cut).into()),
    };
    fault
        .last(&format!("no messages {} {arrow} {}", names(one), names(other)))
        .await;
}

/// Cuts both directions between a host and all other machines.
pub(super) async fn cut_off(fault: &Fault, host: MachineId) {
    let _cuts = both_ways(&[host], &everybody(), Effect::Cut);
    fault
        .last(&format!("no messages to and from {}", host.name()))
        .await;
}

/// One machine or all lose one of their two links. Users keep both.
pub(super) async fn cut_link(fault: &Fault) {
    let mut all = everybody();
    all.retain(|machine| *machine != cluster().admin);
    let victims = match random::below(3) {
        0 => vec![some_server().machine],
        1 => vec![some_controller().machine],
        _ => all.clone(),
    };
    let link = random::one_of(LINKS);
    let _cuts = [(&victims, &all), (&all, &victims)]
        .map(|(from, to)| impair_only(Scope::Link(link), from, to, Effect::Cut));
    fault
        .last(&format!("link {link} of {} is cut", names(&victims)))
        .await;
}

/// Machines learn the controllers' second addresses only over the first link.
pub(super) async fn lost_link(fault: Fault) {
    if cluster().has_two_links && users::has_finished_procedures() && cluster().knows_second_addresses() {
        cut_link(&fault).await;
    }
}

pub(super) async fn isolate_controller(fault: Fault) {
    let victim = some_controller().machine;
    let mut others = if random::chance(50) {
        everybody()
    } else {
        cluster().controller_machines()
    };
    others.retain(|machine| *machine != victim);
    cut(fault, &[victim], &others).await;
}

pub(super) async fn isolate_host(fault: Fault) {
    let server = some_server();

    let mut others = random::one_of([everybody, everybody, || cluster().controller_machines(), hosts])();
    others.retain(|machine| *machine != server.machine);
    cut(fault, &[server.machine], &others).await;
}

/// Between two random groups. Machines in neither reach both.
pub(super) async fn partition(fault: Fault) {
    let taking_part = everybody().into_iter().filter(|_| random::chance(85));
    let (one, other): (Vec<_>, Vec<_>) = taking_part.partition(|_| random::chance(50));
    if !one.is_empty() && !other.is_empty() {
        cut(fault, &one, &other).await;
    }
}

/// The links of one host or of all are congested.
pub(super) async fn slow_host(mut fault: Fault) {
    let servers = if random::chance(50) {
        cluster().servers.clone()
    } else {
        vec![some_server()]
    };

    let slow: Vec<_> = servers.iter().map(|server| server.machine).collect();
    let most = Duration::from_millis(random::one_of([300, 1_500, 2_500, 2_500]));
    let mut paths = Vec::new();
    let how = if random::chance(30) {
        paths.extend(both_ways(&slow, &everybody(), Effect::Delay(most)));
        "both ways"
    } else {
        for host in slow.chunks(1) {
            let (to, from): (Vec<_>, Vec<_>) = everybody().into_iter().partition(|_| random::chance(50));
            paths.extend([
                impair(host, &to, Effect::Stall(most)),
                impair(&from, host, Effect::Stall(most)),
            ]);
        }
        "one way on each path"
    };
    fault.duration += random::millis(0, 6_000);
    fault
        .last(&format!(
            "messages of {} take up to {most:?}, {how},",
            names(&slow)
        ))
        .await;
}

/// Delays or resets between all machines, or between those of one kind.
pub(super) async fn noise(fault: Fault) {
    let among = random::one_of([everybody, || cluster().controller_machines(), hosts])();
    let effect = match random::chance(50) {
        true => Effect::Delay(Duration::from_millis(random::one_of([20, 70, 400, 2_000]))),
        false => Effect::Reset(random::one_of([2, 10, 40])),
    };

    let _noise = impair(&among, &among, effect);
    fault.last(&format!("{effect:?} among {}", names(&among))).await;
}

/// The controllers' switch restarts, or the only one: all hosts are lost for more than a lease, and return within 3 s. By itself
/// that is no reason to give one of them up.
pub(super) async fn flap(mut fault: Fault) {
    let others = || {
        (
            BEGUN.load(Ordering::Relaxed),
            cluster().leader().map(|(_, term)| term),
        )
    };
    let (before, began) = (others(), kernel::now());
    let is_alone = before.0 == HEALED.load(Ordering::Relaxed) + 1 && checks::was_calm(CALM_TIME);
    let (lost, what) = match random::chance(70) {
        true => (
            [cluster().controller_machines(), hosts()].concat(),
            "no machine reaches a host",
        ),
        false => (cluster().controller_machines(), "the controllers reach no host"),
    };
    let mut cuts: Vec<_> = hosts()
        .iter()
        .map(|host| both_ways(&[*host], &lost, Effect::Cut))
        .collect();
    fault.duration = random::millis(6_500, 10_000);
    fault.last(what).await;
    while let Some(healed) = random::take(&mut cuts) {
        drop(healed);
        sleep(random::millis(0, 3_750 / hosts().len() as u64)).await;
    }
    sleep(Duration::from_secs(2)).await;
    if is_alone && others() == before {
        checks::check_no_host_given_up(began);
    }
}
