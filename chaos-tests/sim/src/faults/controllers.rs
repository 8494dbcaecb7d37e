//! Faults of the controllers' machines.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::{Fault, power, some_controller, some_server};
use crate::cluster::cluster;
use crate::controller::{Controller, Down};
use crate::disk::Kind;
use crate::kernel::random;
use crate::server::Off;
use crate::timeline::note;

/// How long a crash waits for its kind of write.
const TRAP_TIME: Duration = Duration::from_secs(12);

pub(super) async fn crash(fault: Fault) {
    let controller = some_controller();
    let name = controller.name;
    let (_down, what) = match random::below(7) {
        0 | 1 => (vec![(None, controller.kill())], format!("{name} is killed")),
        2 | 3 => (
            vec![power::of_controller(&controller)],
            format!("{name} has no power"),
        ),
        4 | 5 => (vec![(None, controller.terminate())], format!("{name} is stopped")),
        _ => {
            let all = cluster().controllers().iter().map(power::of_controller).collect();
            (all, "no controller has power".to_owned())
        }
    };
    fault.last(&what).await;
}

/// Crashes fall into the short time of a sync only if they wait for one.
pub(super) async fn crash_in_write(fault: Fault) {
    let controller = some_controller();
    let kind = random::one_of([
        Kind::Vote,
        Kind::Append,
        Kind::Truncate,
        Kind::Purge,
        Kind::Snapshot,
    ]);
    if let Some(_down) = cut_power_in_write(&controller, kind, TRAP_TIME).await {
        fault
            .last(&format!("{} loses power in a write ({kind:?})", controller.name))
            .await;
    }
}

/// Cuts the controller's power in its next write of this kind, if that comes `within` this time.
pub(super) async fn cut_power_in_write(
    controller: &Arc<Controller>,
    kind: Kind,
    within: Duration,
) -> Option<(Option<Off>, Down)> {
    let (victim, (sprung, crashed)) = (controller.clone(), oneshot::channel());
    // If the fault has ended meanwhile, the controller starts again at once.
    let crash = move || drop(sprung.send(power::of_controller(&victim)));
    controller.disk.set_trap(Some((kind, Box::new(crash))));
    match timeout(within, crashed).await {
        // Without a result, another fault has replaced the trap.
        Ok(down) => down.ok(),
        Err(_) => {
            controller.disk.set_trap(None);
            None
        }
    }
}

pub(super) async fn pause(fault: Fault) {
    let controller = some_controller();
    if let Some(process) = controller.process().filter(|process| !process.is_paused()) {
        process.pause(true);
        fault.last(&format!("{} is paused", controller.name)).await;
        process.pause(false);
    }
}

pub(super) async fn slow_disk(fault: Fault) {
    let slow = if random::chance(50) {
        cluster().controllers()
    } else {
        vec![some_controller()]
    };
    let most = Duration::from_millis(random::one_of([120, 120, 350, 700, 1_000, 2_000]));
    let least = random::one_of([Duration::ZERO, most]);
    slow.iter()
        .for_each(|controller| controller.disk.set_slow(Some(least..most)));
    let names: Vec<_> = slow.iter().map(|controller| controller.name).collect();
    fault
        .last(&format!(
            "syncs of {} take {least:?} to {most:?}",
            names.join(", ")
        ))
        .await;
    slow.iter().for_each(|controller| controller.disk.set_slow(None));
}

pub(super) async fn hung_disk(mut fault: Fault) {
    let controller = some_controller();
    controller.disk.set_hung(true);
    fault.duration += random::millis(0, 12_000);
    fault
        .last(&format!("the disk of {} hangs", controller.name))
        .await;
    controller.disk.set_hung(false);
}

pub(super) async fn full_disk(fault: Fault) {
    let controller = some_controller();
    controller.disk.set_full(true);
    fault
        .last(&format!("the disk of {} is full", controller.name))
        .await;
    controller.disk.set_full(false);
}

/// Of a host's clock, too.
pub(super) async fn clock_step(fault: Fault) {
    let machine = if random::chance(80) {
        some_controller().machine
    } else {
        some_server().machine
    };
    let step_s = random::one_of([3, 90, 7_200, 86_400]) * random::one_of([1, -1]);
    machine.step_wall_clock(step_s * 1_000);
    fault.begin(&format!("the clock of {} steps by {step_s} s", machine.name()));
    if random::chance(70) {
        sleep(fault.duration).await;
        machine.step_wall_clock(-step_s * 1_000);
        note!("fault: the clock of {} steps back", machine.name());
    }
}
