//! One run: the cluster starts, users work while faults strike, and the cluster must cope with the permanent ones.
//! After their repair it must come to rest, and let the administrator remove a host.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use drover_state::levels::FEATURE_LEVEL;
use drover_state::limits::LEASE_MS_MIN;
use drover_state::terms::has_witnesses;

use crate::cluster::{self, cluster, until};
use crate::faults::Faults;
use crate::identities::Identities;
use crate::kernel::{self, net, random};
use crate::levels::{self, Levels};
use crate::timeline::{self, note, violation};
use crate::{checks, shape, storage, users};

/// How long a new cluster may take until all hosts have registered.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a new cluster gets to name its witnesses, if it can have any.
const WITNESS_TIME: Duration = Duration::from_secs(8);
/// How long faults begin and users work, ms.
const STORM_MS: (u64, u64) = (10_000, 30_000);
/// The time of day at which a run with backups or maintenance runs begins: shortly before the first time of a schedule.
const SCHEDULED_START: Duration = Duration::from_secs(50);

/// Runs `seed` with the machines' disks in `folder`, and ends the process with its outcome.
pub fn run(seed: u64, identities: &'static Identities, folder: PathBuf) -> ! {
    random::seed(seed);
    shape::note_seed(seed);
    if shape::has_backups() || shape::has_maintenance() {
        kernel::set_time_of_day(SCHEDULED_START);
    }
    kernel::simulate_clocks(true);
    std::panic::set_hook(Box::new(|panic| violation("no-panic", panic.to_string())));
    net::set_latency(Duration::from_micros(random::one_of([200, 1_000, 8_000])));
    storage::set_locking(random::chance(40));
    let admin = kernel::add_machine("admin", Ipv4Addr::new(10, 0, 8, 1));
    cluster::start(identities, admin, folder);
    checks::watch();
    admin.start("users").spawn(direct());
    loop {
        if let Some(process) = kernel::step() {
            checks::after_step(process);
        }
    }
}

async fn direct() {
    let levels = Levels::choose();
    levels::raise(levels.first).await;
    let is_ready = |state: &drover_state::State| Some(state.host_count() == cluster().servers.len());
    if !until(START_TIMEOUT, || cluster().look(is_ready) == Some(true)).await {
        violation("operation-ends", "the cluster does not form".to_owned());
    }
    if shape::has_ceph() {
        users::ceph::set_up().await;
    } else if !shape::has_maintenance() {
        users::populate().await;
    }
    if levels.with_faults < FEATURE_LEVEL {
        levels::raise(levels.with_faults).await;
        // Some runs end before the upgrade.
        let upgrade = random::millis(0, STORM_MS.1 * 2);
        let is_held = random::chance(40) && users::hold_level(upgrade).await;
        kernel::after(if is_held { Duration::ZERO } else { upgrade }, || {
            levels::support(FEATURE_LEVEL);
        });
    }
    let all_have_witnesses = || cluster().look(|state| Some(state.hosts().all(has_witnesses))) == Some(true);
    if levels.first == FEATURE_LEVEL && random::chance(15) && until(WITNESS_TIME, all_have_witnesses).await {
        users::steps::set_lease(LEASE_MS_MIN).await;
    }
    let mut faults = Faults::new();
    if shape::has_maintenance() {
        faults.strike_first_maintenance().await;
    } else {
        faults.strike_first().await;
    }
    if shape::has_ceph() || shape::has_maintenance() {
        // VMs that cannot migrate would have held up the drains of the opening.
        users::populate().await;
    }
    let end = kernel::now() + random::millis(STORM_MS.0, STORM_MS.1);
    // The administrator's procedures wait for all machines.
    tokio::join!(
        faults.inject(end, users::has_finished_procedures),
        users::work(end)
    );
    note!("only permanent faults are left");
    faults.strike_last().await;
    checks::await_recovery().await;
    faults.repair().await;
    note!("all faults have healed");
    tokio::spawn(users::end_shutdowns());
    tokio::spawn(users::rescue_hosts());
    if shape::has_maintenance() {
        tokio::spawn(users::maintenance::end_runs());
        users::maintenance::await_end_of_runs().await;
    }
    if shape::has_ceph() {
        users::ceph::end_maintenance().await;
    }
    checks::settle(users::list_operations).await;
    if shape::has_ceph() {
        // A controller may have proposed a user's drain only after the repair.
        users::ceph::end_maintenance().await;
        checks::await_open_gate().await;
        checks::await_rest(users::list_operations).await;
    }
    // The first maintenance run has taken the time for this.
    if !shape::has_maintenance() {
        users::retire_host().await;
    }
    checks::await_all_clear().await;
    if shape::ends_with_dead_host() {
        users::expect_dead_host_report().await;
    }
    timeline::end(None);
}
