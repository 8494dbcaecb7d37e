//! Injects faults at random. Each lasts a while and then heals.
//!
//! A run uses only some kinds, and often aims them at the same host and at the leader: rare orders of events come
//! from a few faults that meet again and again, not from all of them at once.

mod controllers;
mod hosts;
mod network;

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::cluster;
use crate::controller::Controller;
use crate::kernel::{self, random};
use crate::server::Server;
use crate::timeline;

type Episode = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A kind of fault: its name, its weight, and the fault from its beginning until it has healed.
type Kind = (&'static str, u64, fn(Fault) -> Episode);

const KINDS: &[Kind] = &[
    ("controller crash", 4, |fault| Box::pin(controllers::crash(fault))),
    ("crash in a write", 3, |fault| {
        Box::pin(controllers::crash_in_write(fault))
    }),
    ("controller pause", 3, |fault| Box::pin(controllers::pause(fault))),
    ("slow log", 3, |fault| Box::pin(controllers::slow_disk(fault))),
    ("full log", 1, |fault| Box::pin(controllers::full_disk(fault))),
    ("clock step", 2, |fault| Box::pin(controllers::clock_step(fault))),
    ("power cut", 3, |fault| Box::pin(hosts::power_cut(fault))),
    ("agent crash", 3, |fault| Box::pin(hosts::agent_crash(fault))),
    ("host pause", 2, |fault| Box::pin(hosts::pause(fault))),
    ("copied host", 3, |fault| Box::pin(hosts::copy(fault))),
    ("VMM failure", 3, |fault| Box::pin(hosts::vmm_failure(fault))),
    ("storage", 2, |fault| Box::pin(hosts::storage(fault))),
    ("late BMC", 1, |fault| Box::pin(hosts::late_bmc(fault))),
    ("isolated controller", 4, |fault| {
        Box::pin(network::isolate_controller(fault))
    }),
    ("isolated host", 4, |fault| Box::pin(network::isolate_host(fault))),
    ("partition", 3, |fault| Box::pin(network::partition(fault))),
    ("slow host link", 5, |fault| Box::pin(network::slow_host(fault))),
    ("noise", 2, |fault| Box::pin(network::noise(fault))),
    ("flap", 2, |fault| Box::pin(network::flap(fault))),
];

/// Faults that have begun, and that have healed.
static BEGUN: AtomicU64 = AtomicU64::new(0);
static HEALED: AtomicU64 = AtomicU64::new(0);

/// One fault of a kind.
struct Fault {
    kind: &'static str,
    /// How long it lasts.
    duration: Duration,
}

impl Fault {
    /// Says what it does.
    fn begin(&self, what: &str) {
        timeline::fault(self.kind, what);
    }

    /// Says what it does, and waits until it heals.
    async fn last(&self, what: &str) {
        self.begin(&format!("{what} for {:.1} s", self.duration.as_secs_f64()));
        sleep(self.duration).await;
    }
}

/// Short, about one lease, or long.
fn duration() -> Duration {
    let (low, high) = random::one_of([
        (20, 1_000),
        (1_000, 4_500),
        (4_500, 7_000),
        (4_500, 7_000),
        (7_000, 15_000),
    ]);
    random::millis(low, high)
}

/// Mostly the same host.
fn some_server() -> Arc<Server> {
    static FAVOURITE: OnceLock<Arc<Server>> = OnceLock::new();
    let any = || random::pick(&cluster().servers).expect("there are hosts").clone();
    if random::chance(60) {
        FAVOURITE.get_or_init(any).clone()
    } else {
        any()
    }
}

/// Often the leader.
fn some_controller() -> Arc<Controller> {
    match cluster().leader() {
        Some((leader, _)) if random::chance(40) => leader,
        _ => cluster().any_controller(),
    }
}

/// Begins faults until `end`, and returns when all have healed.
pub async fn inject(end: Duration) {
    let share = random::one_of([12, 20, 30, 60]);
    let chosen = KINDS.iter().filter(|_| random::chance(share));
    let mut kinds: Vec<_> = chosen.map(|kind| (kind.1, kind)).collect();
    kinds.extend(random::pick(KINDS).map(|kind| (kind.1, kind)));
    let pause_ms = random::one_of([2_000, 4_000, 10_000]);
    let mut episodes = JoinSet::new();
    sleep(random::millis(0, pause_ms / 2)).await;
    while let Some((kind, _, episode)) = random::weighted(&kinds).filter(|_| kernel::now() < end) {
        let episode = episode(Fault {
            kind,
            duration: duration(),
        });
        episodes.spawn(async move {
            BEGUN.fetch_add(1, Ordering::Relaxed);
            episode.await;
            HEALED.fetch_add(1, Ordering::Relaxed);
        });
        sleep(random::millis(0, pause_ms).min(end.saturating_sub(kernel::now()))).await;
    }
    episodes.join_all().await;
}
