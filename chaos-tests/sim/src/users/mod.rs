//! The workload: users who send random commands, and an administrator who changes and restores the controllers.

mod adoption;
mod backups;
pub mod ceph;
mod choices;
mod client;
mod commands;
mod dead_host;
mod dry_runs;
mod exec_client;
mod firewall;
mod hold;
pub mod maintenance;
mod operations;
mod procedures;
mod retirement;
mod shutdown;
pub mod steps;
mod teams;
mod unreachable;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::RwLock;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::choices::Choices;
use self::commands::{
    ADD_VCPU, CHOOSE_WITNESSES, COMMANDS, Command, FREEZE, LIMIT_IO, SET_GUEST_AGENT, command_for,
};
pub use self::dead_host::expect_dead_host_report;
pub use self::exec_client::kill_clients;
pub use self::hold::hold_level;
pub use self::operations::list_operations;
pub use self::procedures::{restore, take_backup};
pub use self::retirement::retire_host;
pub use self::shutdown::end_shutdowns;
pub use self::unreachable::rescue_hosts;
use crate::checks;
use crate::cluster::cluster;
use crate::kernel::{self, random};
use crate::shape::{
    has_backups, has_ceph, has_dry_runs, has_firewall, has_guest_features, has_maintenance, has_passwords,
};

/// Users that work at the same time.
const USERS: usize = 2;
/// How often a user sends a command whose outcome is unknown.
const ATTEMPTS: u32 = 2;

/// Users hold it for a command. The administrator holds it while new controllers wait for the backup.
static OPEN: RwLock<()> = RwLock::const_new(());

/// How often all controllers were lost. It changes only while the administrator holds [`OPEN`].
static LOSSES: AtomicU64 = AtomicU64::new(0);

static HAS_FINISHED_PROCEDURES: AtomicBool = AtomicBool::new(false);

/// Whether the administrator will not change or restore the controllers any more.
pub fn has_finished_procedures() -> bool {
    HAS_FINISHED_PROCEDURES.load(Ordering::Relaxed)
}

/// The methods of the service `Controller` that the workload calls.
pub fn methods() -> impl Iterator<Item = &'static str> {
    COMMANDS
        .iter()
        .chain(backups::COMMANDS)
        .chain(firewall::COMMANDS)
        .chain(teams::COMMANDS)
        .chain(teams::PASSWORD_COMMANDS)
        .map(|command| command.method)
        .chain([dry_runs::METHOD])
        .chain(procedures::METHODS)
        .chain(operations::METHODS)
        .chain(adoption::METHODS)
        .chain(ceph::METHODS)
        .chain(maintenance::methods())
}

fn new_request_id() -> String {
    static REQUESTS: AtomicU64 = AtomicU64::new(1);
    format!("r{}", REQUESTS.fetch_add(1, Ordering::Relaxed))
}

/// Sends the command, if the cluster has something that it can be about.
async fn send(command: &Command) {
    let _open = OPEN.read().await;
    let id = new_request_id();
    let Some(request) = cluster().look(|state| (command.make)(&Choices(state), id.clone())) else {
        return;
    };
    let token = cluster().look(teams::token).filter(|_| random::chance(35));
    let request = request.with_token(token);
    if command.method == "StepDown" {
        checks::expect_election();
    }
    let accepted = client::call(command.method, &request, ATTEMPTS).await.is_ok();
    if accepted && command.keeps_id() {
        checks::note_acknowledged(id, command.method);
    }
}

/// Gives a new cluster volumes, networks, VMs and BMCs.
pub async fn populate() {
    let invites = u64::from(random::chance(10));
    // Priorities matter only in a cluster that is nearly full.
    let is_small = cluster().is_small();
    let counts = [
        ("CreateVolume", random::between(2, 4)),
        ("CreateNetwork", random::below(3)),
        ("SetHostBmc", random::one_of([0, 0, 3, 10])),
        ("SetAuthority", invites),
        ("CreateJoinToken", invites),
        ("CreateVm", if is_small { 8 } else { random::between(3, 7) }),
        ("UpdateSettings", u64::from(random::chance(10))),
    ];
    for (method, count) in counts {
        for _ in 0..count {
            send(command_for(method)).await;
        }
    }
    if random::chance(20) {
        send(&CHOOSE_WITNESSES).await;
    }
    if has_backups() {
        for command in &backups::COMMANDS[..3] {
            send(command).await;
        }
    }
    if random::chance(25) || has_firewall() {
        teams::create_user().await;
        teams::publish_boot_images().await;
        if random::chance(50) {
            send(command_for("SetQuota")).await;
        }
    }
}

/// Sends commands until `end`, and returns when the administrator has finished. Like faults, a run uses only some kinds
/// of commands, and a few of them often.
pub async fn work(end: Duration) {
    let share = random::one_of([15, 40, 80]);
    let chosen = COMMANDS
        .iter()
        .filter(|command| random::chance(share + command.weight * 3));
    let weighted = |command: &'static Command| (command.weight * random::one_of([1, 1, 1, 8]), command);
    let commands: Vec<_> = chosen.map(weighted).collect();
    let pause_ms = random::one_of([700, 2_000, 4_000]);
    let mut users = JoinSet::new();
    for _ in 0..USERS {
        users.spawn(keep_sending(commands.clone(), pause_ms, end));
    }
    // A script that repeats one command.
    if let Some(command) = random::weighted(&commands).filter(|_| random::chance(40)) {
        users.spawn(keep_sending(vec![(1, *command)], 800, end));
    }
    if random::chance(20) {
        users.spawn(operations::keep_cancelling(end));
    }
    if random::chance(20) {
        users.spawn(operations::keep_driving(end));
    }
    if random::chance(20) {
        users.spawn(adoption::keep_adopting(end));
    }
    if random::chance(30) {
        users.spawn(unreachable::keep_intervening(end));
    }
    if has_guest_features() {
        users.spawn(keep_sending(vec![(1, ADD_VCPU)], 3_000, end));
        users.spawn(keep_sending(vec![(1, SET_GUEST_AGENT), (2, FREEZE)], 5_000, end));
        users.spawn(keep_sending(vec![(1, LIMIT_IO)], 5_000, end));
    }
    if has_backups() {
        let commands: Vec<_> = backups::COMMANDS
            .iter()
            .map(|command| (command.weight, command))
            .collect();
        for _ in 0..USERS {
            users.spawn(keep_sending(commands.clone(), 1_500, end));
        }
    }
    if has_firewall() {
        let commands = firewall::COMMANDS.iter().map(|command| (command.weight, command));
        users.spawn(keep_sending(commands.collect(), 1_500, end));
        let commands = teams::COMMANDS.iter().map(|command| (command.weight, command));
        users.spawn(keep_sending(commands.collect(), 3_000, end));
    }
    if has_passwords() {
        users.spawn(teams::change_password(end));
    }
    if has_dry_runs() {
        users.spawn(dry_runs::keep_asking(end));
    }
    if has_ceph() {
        let commands = ceph::COMMANDS.iter().map(|command| (command.weight, command));
        users.spawn(keep_sending(commands.collect(), 4_000, end));
        users.spawn(ceph::grow(end));
    }
    if has_maintenance() {
        let commands = maintenance::COMMANDS
            .iter()
            .map(|command| (command.weight, command));
        users.spawn(keep_sending(commands.collect(), 3_000, end));
        users.spawn(maintenance::keep_updating(end));
    }
    procedures::administer(end).await;
    HAS_FINISHED_PROCEDURES.store(true, Ordering::Relaxed);
    users.join_all().await;
}

async fn keep_sending(commands: Vec<(u64, &'static Command)>, pause_ms: u64, end: Duration) {
    while let Some(command) = random::weighted(&commands).filter(|_| kernel::now() < end) {
        send(command).await;
        sleep(random::millis(0, pause_ms)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Not changes themselves, but dry runs, and parts of a restore, of a join and of the work with operations.
    const STEPS: [&str; 6] = [
        "DryRun",
        "GetBackup",
        "JoinCluster",
        "ListOperations",
        "WatchOperation",
        "RenewOperation",
    ];

    #[test]
    fn every_method_that_changes_the_cluster_is_generated() {
        let changes = drover_proto::rpc::METHODS
            .iter()
            .filter(|method| method.is_change);
        let changing: BTreeSet<_> = changes.map(|method| method.name).chain(STEPS).collect();
        assert_eq!(
            methods().collect::<BTreeSet<_>>(),
            changing,
            "add the command to users/commands.rs"
        );
    }
}
