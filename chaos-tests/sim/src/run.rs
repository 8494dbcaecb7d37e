//! One run: the cluster starts, users work while faults strike, the faults heal, and the cluster must come to rest.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use crate::cluster::{self, cluster, until};
use crate::identities::{HOSTS, Identities};
use crate::kernel::{self, net, random};
use crate::timeline::{self, note, violation};
use crate::{checks, faults, storage, users};

/// How long a new cluster may take until all hosts have registered.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long faults begin and users work, ms.
const STORM_MS: (u64, u64) = (10_000, 30_000);

/// Runs `seed` with the machines' disks in `folder`, and ends the process with its outcome.
pub fn run(seed: u64, identities: &'static Identities, folder: PathBuf) -> ! {
    random::seed(seed);
    kernel::simulate_clocks(true);
    std::panic::set_hook(Box::new(|panic| violation("no-panic", panic.to_string())));
    net::set_latency(Duration::from_micros(random::one_of([200, 1_000, 8_000])));
    storage::set_locking(random::chance(40));
    let admin = kernel::add_machine("admin", Ipv4Addr::new(10, 0, 8, 1));
    cluster::start(identities, admin, folder);
    admin.start("users").spawn(direct());
    loop {
        if let Some(process) = kernel::step() {
            checks::after_step(process);
        }
    }
}

async fn direct() {
    let is_ready = |state: &drover_state::State| {
        Some(
            state.hosts().count() == HOSTS.len()
                && state.feature_level() == drover_state::levels::FEATURE_LEVEL,
        )
    };
    if !until(START_TIMEOUT, || cluster().look(is_ready) == Some(true)).await {
        violation("operation-ends", "the cluster does not form".to_owned());
    }
    users::populate().await;
    let end = kernel::now() + random::millis(STORM_MS.0, STORM_MS.1);
    tokio::join!(faults::inject(end), users::work(end));
    note!("all faults have healed");
    checks::settle().await;
    timeline::end(None);
}
