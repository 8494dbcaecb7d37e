//! What an administrator does in several steps, by docs/runbooks: exchange, move and restore controllers.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use drover_proto::v1;
use prost::Message;
use prost::bytes::Bytes;
use tokio::time::sleep;

use super::client::{self, Request};
use super::unreachable::has_interrupted_report;
use super::{LOSSES, OPEN, new_request_id};
use crate::checks;
use crate::cluster::{cluster, until};
use crate::controller::{Controller, Down, PORT};
use crate::identities::CONTROLLERS;
use crate::kernel::net::{Effect, impair};
use crate::kernel::{self, lock, random};
use crate::server::Server;
use crate::timeline::{self, note, violation};

/// The methods that only procedures call.
pub const METHODS: [&str; 6] = [
    "AddController",
    "RemoveController",
    "MoveController",
    "GetBackup",
    "RestoreCluster",
    "EndRecovery",
];

/// Time limit of a step, which must outlast all faults.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// How long new controllers get to form a cluster.
const FORM_TIMEOUT: Duration = Duration::from_secs(12);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The number of the last restore in the cluster's lineage.
static LAST_RESTORE: AtomicU32 = AtomicU32::new(0);

/// Carries out some procedures before `end`, one after the other.
pub async fn administer(end: Duration) {
    let some_time = || sleep(random::part_of(end.saturating_sub(kernel::now()) * 2 / 3));
    let mut backup = None;
    if random::chance(20) {
        sleep(random::millis(0, 4_000)).await;
        backup = Some(take_backup().await);
    }
    if random::chance(20) {
        some_time().await;
        match random::below(3) {
            0 => replace().await,
            1 => add_and_remove().await,
            _ => relocate().await,
        }
    }
    if let Some(backup) = backup {
        some_time().await;
        restore(&backup).await;
        if random::chance(15) {
            some_time().await;
            restore(&backup).await;
        }
    }
}

/// Sends a request until `is_done`, or until it is accepted if there is no such test. After a refusal it is a new request.
async fn insist(method: &str, make: impl Fn(String) -> Request, is_done: impl Fn() -> Option<bool>) -> Bytes {
    let (end, mut id) = (kernel::now() + STEP_TIMEOUT, new_request_id());
    loop {
        cluster().switch_on_forgotten_hosts();
        let outcome = client::call(method, &make(id.clone()), 1).await;
        if is_done().unwrap_or(outcome.is_ok()) {
            return outcome.unwrap_or_default();
        }
        if kernel::now() >= end {
            violation(
                "operation-ends",
                format!("{method} does not succeed: {outcome:?}"),
            );
        }
        if !outcome.as_ref().is_err_and(client::is_unknown) {
            id = new_request_id();
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// The members as `ctl cluster status` shows them, if the leader has a majority.
async fn members() -> Option<Vec<v1::Member>> {
    // Such a host may share its machine with a controller.
    cluster().switch_on_forgotten_hosts();
    let answer = client::call("GetCluster", &Request::new(v1::GetClusterRequest::default()), 1).await;
    Some(v1::Cluster::decode(answer.ok()?).ok()?.members)
}

/// Waits until the cluster has exactly the controllers that it should have, and all vote.
async fn await_members() {
    let end = kernel::now() + STEP_TIMEOUT;
    loop {
        let members = members().await.unwrap_or_default();
        let is_member = |controller: &Arc<Controller>| {
            let id = controller.consensus().map(|consensus| consensus.me().id);
            let is_it =
                |member: &&v1::Member| Some(member.id) == id && member.addr == controller.addr().to_string();
            members
                .iter()
                .find(is_it)
                .is_some_and(|member| ["leader", "follower"].contains(&member.role.as_str()))
        };
        let controllers = cluster().controllers();
        let is_settled = cluster().look(|state| Some(state.awaited_controllers().count() == 0));
        if members.len() == controllers.len() && controllers.iter().all(is_member) && is_settled == Some(true)
        {
            return;
        }
        if kernel::now() >= end {
            violation(
                "operation-ends",
                format!("the change of the controllers does not end: {members:?}"),
            );
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// The machine never returns.
fn scrap(down: Down) {
    std::mem::forget(down);
}

/// Switches on the controllers' machines that a BMC has switched off.
fn switch_on_controller_machines() {
    for machine in cluster().controller_machines() {
        let off = cluster()
            .server_on(machine)
            .and_then(|server| lock(&server.switched_off).take());
        drop(off);
    }
}

/// A controller without its disk or address and a machine that is switched off leave no majority. Only a leader would
/// switch that machine on again, so the administrator does it after waiting for some time.
fn restore_majority(step_began: Duration) {
    if kernel::now() >= step_began + STEP_TIMEOUT / 4 && cluster().leader().is_none() {
        switch_on_controller_machines();
    }
}

fn has_entries(controller: &Controller) -> bool {
    let consensus = controller.consensus();
    consensus.is_some_and(|consensus| consensus.read_at(|index, _| index > 0))
}

async fn admit(new: &Controller, replaces: &str) {
    new.set_joining(true);
    let request = |request_id| {
        Request::new(v1::AddControllerRequest {
            request_id,
            name: new.name.to_owned(),
            addr: new.addr().to_string(),
            replaces: replaces.to_owned(),
            ..Default::default()
        })
    };
    let began = kernel::now();
    let is_done = || {
        if !replaces.is_empty() {
            restore_majority(began);
        }
        // The repetition of a request that has succeeded is refused once the controller is a member.
        has_entries(new).then_some(true)
    };
    insist("AddController", request, is_done).await;
    await_members().await;
    new.set_joining(false);
}

/// A controller loses its disk.
async fn replace() {
    let (lost, members) = (cluster().any_controller(), cluster().members());
    timeline::fault("lost disk", &format!("{} loses its disk", lost.name));
    scrap(lost.power_off());
    cluster().forget_controller(lost.machine);
    admit(&cluster().add_controller(lost.name, &members, false), lost.name).await;
}

async fn add_and_remove() {
    let mut members = cluster().members();
    members.push((CONTROLLERS[3], Ipv4Addr::new(10, 0, 0, 4)));
    note!("admin: adds {}", CONTROLLERS[3]);
    admit(&cluster().add_controller(CONTROLLERS[3], &members, true), "").await;
    let removed = cluster().any_controller();
    note!("admin: removes {}", removed.name);
    removed.expect_exit();
    let name = removed.name.to_owned();
    let request = |request_id| {
        Request::new(v1::RemoveControllerRequest {
            request_id,
            name: name.clone(),
        })
    };
    let end = kernel::now() + STEP_TIMEOUT;
    while self::members()
        .await
        .is_none_or(|members| members.iter().any(|member| member.name == name))
    {
        if let Err(fault) = client::call("RemoveController", &request(new_request_id()), 1).await
            && kernel::now() >= end
        {
            violation("operation-ends", format!("{name} cannot be removed: {fault}"));
        }
        sleep(RETRY_INTERVAL).await;
    }
    cluster().forget_controller(removed.machine);
    await_members().await;
    scrap(removed.power_off());
}

async fn relocate() {
    let (moved, ip) = (cluster().any_controller(), Ipv4Addr::new(10, 0, 0, 9));
    if moved.shares_machine {
        return;
    }
    moved.set_joining(true);
    note!("admin: moves {} to {ip}", moved.name);
    let down = moved.power_off();
    moved.move_to(ip);
    sleep(random::millis(2_000, 6_000)).await;
    drop(down);
    let request = |request_id| {
        let (name, addr) = (moved.name.to_owned(), SocketAddr::from((ip, PORT)).to_string());
        Request::new(v1::MoveControllerRequest {
            name,
            addr,
            request_id,
        })
    };
    let began = kernel::now();
    let is_done = || {
        restore_majority(began);
        None
    };
    insist("MoveController", request, is_done).await;
    await_members().await;
    moved.set_joining(false);
}

/// The state in a new backup of the cluster.
pub async fn take_backup() -> Vec<u8> {
    let answer = insist(
        "GetBackup",
        |_| Request::new(v1::GetBackupRequest::default()),
        || None,
    )
    .await;
    note!("admin: has a backup");
    v1::Backup::decode(answer)
        .map(|backup| backup.state)
        .unwrap_or_default()
}

/// All controllers are lost. New ones get their addresses and the backup; some old ones power up again.
pub async fn restore(backup: &[u8]) {
    let closed = OPEN.write().await;
    LOSSES.fetch_add(1, Ordering::Relaxed);
    timeline::fault("lost controllers", "all controllers are lost");
    checks::note_loss_of_controllers();
    let mut lost = start_new_controllers();
    // A new controller has taken the place of one that shared its machine.
    lost.extract_if(.., |(_, down)| down.controller().shares_machine)
        .for_each(|(_, down)| scrap(down));
    // A controller that restarts before it has an entry cannot know that it has forgotten nothing, and waits to be admitted.
    let end = kernel::now() + STEP_TIMEOUT;
    let has_formed = || {
        cluster().look(|state| Some(state.feature_level() > 0)) == Some(true)
            && cluster().controllers().iter().all(|new| has_entries(new))
    };
    while !until(FORM_TIMEOUT, has_formed).await {
        if kernel::now() >= end {
            violation("operation-ends", "the new controllers form no cluster".to_owned());
        }
        note!("admin: empties the new controllers again");
        // The lost controllers may have switched off a machine that a new one needs.
        switch_on_controller_machines();
        checks::note_loss_of_controllers();
        start_new_controllers()
            .into_iter()
            .for_each(|(_, down)| scrap(down));
    }
    let (total, half) = (backup.len() as u64, backup.len().div_ceil(2).min(200 << 10));
    for (offset, data) in (0..).step_by(half).zip(backup.chunks(half)) {
        let piece = |request_id| {
            Request::new(v1::RestoreClusterRequest {
                request_id,
                data: data.to_vec(),
                offset,
                total,
            })
        };
        let is_restored = || cluster().look(|state| (state.lineage().restores > 0).then_some(true));
        insist("RestoreCluster", piece, is_restored).await;
    }
    // The number comes from the clocks. If it has not risen, the hosts take the new controllers for outdated ones.
    let number = cluster().look(|state| Some(state.lineage().restores).filter(|number| *number > 0));
    if number.is_some_and(|number| LAST_RESTORE.swap(number, Ordering::Relaxed) >= number) {
        note!("admin: erases the old controllers, and deletes cluster.json on each host");
        lost.drain(..).for_each(|(_, down)| scrap(down));
        for server in &cluster().servers {
            lock(&server.host).forget_cluster();
        }
    }
    drop(closed);
    // An old majority is a cluster of its own, and a host that has not heard of the new one rightly obeys it.
    let mut returned = Vec::new();
    if random::chance(50) {
        sleep(random::millis(0, 3_000)).await;
        returned.extend(random::take(&mut lost).map(power_up));
    }
    if end_recovery().await && random::chance(40) {
        returned.extend(lost.drain(..).map(power_up));
    }
    lost.into_iter().for_each(|(_, down)| scrap(down));
    if !returned.is_empty() {
        sleep(random::millis(2_000, 8_000)).await;
        returned.iter().for_each(|old| scrap(old.power_off()));
    }
    checks::note_restored();
}

/// Puts empty controllers in the place of the present ones, and returns those.
fn start_new_controllers() -> Vec<(&'static str, Down)> {
    let members = cluster().members();
    let replace = |old: &Arc<Controller>| {
        let down = old.power_off();
        cluster().forget_controller(old.machine);
        cluster().add_controller(old.name, &members, false);
        (old.name, down)
    };
    cluster().controllers().iter().map(replace).collect()
}

fn power_up((name, down): (&str, Down)) -> Arc<Controller> {
    timeline::fault("returning controller", &format!("the old {name} powers up"));
    let old = down.controller();
    // What users tell an old majority is lost. They use the new machines.
    std::mem::forget(impair(&[cluster().admin], &[old.machine], Effect::Cut));
    old
}

/// Gives the final confirmation if the cluster needs it, once it is true that all machines without a report are off.
async fn confirm_restore() {
    let end = kernel::now() + STEP_TIMEOUT;
    let awaits =
        || cluster().look(|state| (state.lineage().restores > 0).then(|| state.awaits_confirmation()));
    while awaits() != Some(false) {
        cluster().switch_on_forgotten_hosts();
        let servers = &cluster().servers;
        // A removed host has no VMs and never reports again, because no simulated one gets a new certificate.
        let is_accounted_for = |name| {
            cluster().look(|state| Some(!state.awaits_report_of(name) || state.removed_ms(name).is_some()))
                == Some(true)
        };
        let missing: Vec<_> = servers
            .iter()
            .filter(|server| !is_accounted_for(server.name))
            .collect();
        // Either a copy or its original has not reported. The original reboots when its copy is switched off.
        let cannot_report = |server: &&Arc<Server>| !server.is_on() || has_interrupted_report(server);
        if missing.iter().all(cannot_report) && servers.iter().all(|server| !server.has_copy_on()) {
            let request = Request::new(v1::EndRecoveryRequest {
                request_id: new_request_id(),
                machines_off: true,
            });
            let request = request.while_off(missing.iter().map(|server| server.power_off()).collect());
            let _ = client::call("EndRecovery", &request, 1).await;
        }
        if kernel::now() >= end {
            violation("operation-ends", "the restore cannot be confirmed".to_owned());
        }
        sleep(RETRY_INTERVAL / 5).await;
    }
}

/// Waits for the end of the recovery, and confirms the restore. Returns whether all hosts have reported.
async fn end_recovery() -> bool {
    let missing = || cluster().look(|state| Some(state.recovery().map(|recovery| recovery.hosts.clone())));
    sleep(random::millis(1_000, 4_000)).await;
    let hosts = missing().flatten().unwrap_or_default();
    let servers: Vec<_> = hosts.iter().filter_map(|host| cluster().server(host)).collect();
    let choice = servers
        .iter()
        .all(|server| !server.is_on())
        .then(|| random::below(100));
    if cluster().look(|state| Some(state.awaits_confirmation())) == Some(true) {
        if random::chance(50) {
            confirm_restore().await;
        }
    } else if let Some(choice @ ..60) = choice {
        let request = Request::new(v1::EndRecoveryRequest {
            request_id: new_request_id(),
            machines_off: false,
        });
        let off = servers.iter().map(|server| server.power_off()).collect();
        let request = request.while_off(off);
        // It is refused until the old leases have expired. Most administrators then let the recovery end by itself.
        let end = kernel::now() + if choice < 10 { STEP_TIMEOUT } else { Duration::ZERO };
        while client::call("EndRecovery", &request, 1).await.is_err()
            && kernel::now() < end
            && missing() != Some(None)
        {
            sleep(RETRY_INTERVAL / 5).await;
        }
    }
    if !until(STEP_TIMEOUT, || {
        cluster().switch_on_forgotten_hosts();
        missing() == Some(None)
            || cluster()
                .servers
                .iter()
                .any(|server| has_interrupted_report(server))
    })
    .await
    {
        violation(
            "operation-ends",
            format!(
                "the recovery does not end; it waits for {:?}",
                missing().flatten()
            ),
        );
    }
    // Meanwhile users try to start the VMs that wait.
    sleep(random::millis(0, 3_000)).await;
    confirm_restore().await;
    let has_reported = |state: &drover_state::State| {
        Some(
            cluster()
                .servers
                .iter()
                .all(|server| !state.awaits_report_of(server.name)),
        )
    };
    cluster().look(has_reported) == Some(true) && cluster().servers.iter().all(|server| !server.was_copied())
}
