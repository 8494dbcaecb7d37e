//! Injects faults at random. Most heal after a while; permanent ones last until the cluster has coped with them.
//!
//! A run uses only some kinds, and often aims them at the same host and at the leader: rare orders of events come
//! from a few faults that meet again and again, not from all of them at once.

mod aimed;
mod backups;
mod ceph;
mod controllers;
mod domains;
mod hosts;
mod keepers;
mod maintenance;
mod network;
mod power;
mod unreliable_bmc;
mod witnessed;
mod wrong_bmc;

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::cluster;
use crate::controller::Controller;
use crate::kernel::{self, lock, random};
use crate::server::Server;
use crate::shape::{ceph_run, has_backups, has_ceph, has_maintenance};
use crate::{checks, timeline, users};

type Episode = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A kind of fault: its name, its weight, how many of 100 are permanent in a run that allows it, and the fault from its
/// beginning until it has healed.
type Kind = (&'static str, u64, u64, fn(Fault) -> Episode);

#[rustfmt::skip]
const KINDS: &[Kind] = &[
    ("controller crash", 4, 10, |fault| Box::pin(controllers::crash(fault))),
    ("crash in a write", 3, 0, |fault| Box::pin(controllers::crash_in_write(fault))),
    ("controller pause", 3, 5, |fault| Box::pin(controllers::pause(fault))),
    ("slow log", 3, 0, |fault| Box::pin(controllers::slow_disk(fault))),
    ("hung log", 2, 30, |fault| Box::pin(controllers::hung_disk(fault))),
    ("full log", 1, 20, |fault| Box::pin(controllers::full_disk(fault))),
    ("clock step", 2, 0, |fault| Box::pin(controllers::clock_step(fault))),
    ("power cut", 3, 25, |fault| Box::pin(power::cut(fault))),
    ("blackout", 1, 60, |fault| Box::pin(power::blackout(fault))),
    ("shutdown", 1, 0, |fault| Box::pin(power::shutdown(fault))),
    ("agent crash", 3, 15, |fault| Box::pin(hosts::agent_crash(fault))),
    ("host pause", 2, 10, |fault| Box::pin(hosts::pause(fault))),
    ("copied host", 3, 0, |fault| Box::pin(hosts::copy(fault))),
    ("VMM failure", 2, 0, |fault| Box::pin(hosts::vmm_failure(fault))),
    ("hung VMM", 1, 40, |fault| Box::pin(hosts::hung_vmm(fault))),
    ("storage", 2, 0, |fault| Box::pin(hosts::storage(fault))),
    ("data folder", 2, 70, |fault| Box::pin(hosts::data_folder(fault))),
    ("lost access", 1, 60, |fault| Box::pin(hosts::lost_access(fault))),
    ("late BMC", 1, 0, |fault| Box::pin(hosts::late_bmc(fault))),
    ("isolated controller", 4, 10, |fault| Box::pin(network::isolate_controller(fault))),
    ("isolated host", 4, 15, |fault| Box::pin(network::isolate_host(fault))),
    ("partition", 3, 10, |fault| Box::pin(network::partition(fault))),
    ("slow host link", 5, 0, |fault| Box::pin(network::slow_host(fault))),
    ("noise", 2, 0, |fault| Box::pin(network::noise(fault))),
    ("flap", 2, 0, |fault| Box::pin(network::flap(fault))),
    ("lost link", 4, 15, |fault| Box::pin(network::lost_link(fault))),
    ("keeper crash", 2, 15, |fault| Box::pin(keepers::crash(fault))),
    ("keeper pause", 1, 10, |fault| Box::pin(keepers::pause(fault))),
    ("long agent pause", 1, 0, |fault| Box::pin(keepers::long_agent_pause(fault))),
    ("no controllers", 1, 0, |fault| Box::pin(keepers::no_controllers(fault))),
    ("cut from controllers", 2, 15, |fault| Box::pin(keepers::cut_from_controllers(fault))),
    ("cut from witnesses", 2, 15, |fault| Box::pin(keepers::cut_from_witnesses(fault))),
    ("slow witnesses", 2, 0, |fault| Box::pin(keepers::slow_witnesses(fault))),
    ("witness failure", 2, 15, |fault| Box::pin(keepers::witness_failure(fault))),
    ("closed ports", 1, 50, |fault| Box::pin(keepers::closed_ports(fault))),
    ("dead agent, then VMM", 2, 25, |fault| Box::pin(hosts::agent_then_vmm(fault))),
    ("lost rack or room", 1, 25, |fault| Box::pin(domains::loss(fault))),
    ("partial return", 1, 40, |fault| Box::pin(domains::partial_return(fault))),
    ("partial boot", 2, 30, |fault| Box::pin(domains::partial_boot(fault))),
];
/// Every run with VM backups has these too.
#[rustfmt::skip]
const BACKUP_KINDS: &[Kind] = &[
    ("store outage", 2, 15, |fault| Box::pin(backups::outage(fault))),
    ("hung store", 2, 15, |fault| Box::pin(backups::hang(fault))),
    ("step of all clocks", 3, 0, |fault| Box::pin(backups::time_step(fault))),
];
/// Every run with Ceph has these too.
#[rustfmt::skip]
const CEPH_KINDS: &[Kind] = &[
    ("dead Ceph daemon", 6, 15, |fault| Box::pin(ceph::dead_daemon(fault))),
    ("slow Ceph", 3, 0, |fault| Box::pin(ceph::delay(fault))),
    ("wrong clock of a monitor", 2, 0, |fault| Box::pin(ceph::wrong_clock(fault))),
    ("controller crash", 3, 10, |fault| Box::pin(controllers::crash(fault))),
];
/// Runs with Ceph open with these in turn.
#[rustfmt::skip]
const CEPH_FIRST_KINDS: &[Kind] = &[
    ("failure in the gate", 1, 0, |fault| Box::pin(ceph::failure_in_gate(fault))),
    ("failure before the gate", 1, 0, |fault| Box::pin(ceph::failure_before_gate(fault))),
    ("failure after the gate", 1, 0, |fault| Box::pin(ceph::failure_after_gate(fault))),
    ("lost leader in the gate", 1, 0, |fault| Box::pin(ceph::lost_leader(fault))),
    ("two storage hosts reboot", 1, 0, |fault| Box::pin(ceph::two_reboots(fault))),
    ("cold start of Ceph", 1, 0, |fault| Box::pin(ceph::cold_start(fault))),
];
/// Every run with maintenance runs has these too, and mostly opens with one of them.
#[rustfmt::skip]
const MAINTENANCE_KINDS: &[Kind] = &[
    ("no mirror", 1, 10, |fault| Box::pin(maintenance::no_mirror(fault))),
    ("locked dpkg", 1, 10, |fault| Box::pin(maintenance::locked_dpkg(fault))),
    ("failing dpkg", 1, 10, |fault| Box::pin(maintenance::failing_dpkg(fault))),
    ("full system disk", 1, 10, |fault| Box::pin(maintenance::full_disk(fault))),
    ("no return from a reboot", 1, 40, |fault| Box::pin(maintenance::no_return(fault))),
    ("return without KVM", 1, 20, |fault| Box::pin(maintenance::return_without_kvm(fault))),
    ("return without a pool", 1, 20, |fault| Box::pin(maintenance::return_without_pool(fault))),
    ("dead host in a maintenance", 2, 20, |fault| Box::pin(maintenance::death_of_bystander(fault))),
    ("drain in a maintenance", 1, 0, |fault| Box::pin(maintenance::drain_of_bystander(fault))),
    ("lost leader in a maintenance", 3, 0, |fault| Box::pin(maintenance::lost_leader(fault))),
    ("repeated update order", 2, 0, |fault| Box::pin(maintenance::repeated_order(fault))),
    ("late reboot order", 2, 0, |fault| Box::pin(maintenance::late_order(fault))),
    ("lost maintenance client", 1, 0, |fault| Box::pin(maintenance::lost_client(fault))),
];
/// Kinds that meet in races for a host's lease or for the leadership. Some runs use only one such set.
const THEMES: [&[&str]; 5] = [
    &["copied host", "flap", "slow log"],
    &["isolated host", "slow host link"],
    &["isolated controller", "controller pause"],
    &["flap"],
    &[
        "cut from controllers",
        "cut from witnesses",
        "slow witnesses",
        "keeper crash",
        "witness failure",
    ],
];
/// One of these may open a run, while nothing else disturbs its timing. The weights are runs in a thousand.
#[rustfmt::skip]
const FIRST_KINDS: &[Kind] = &[
    ("copy at a host's return", 30, 0, |fault| Box::pin(aimed::copy_at_return(fault))),
    ("crash in a catch-up", 40, 0, |fault| Box::pin(aimed::crash_in_catch_up(fault))),
    ("busy slow log", 25, 0, |fault| Box::pin(aimed::busy_slow_log(fault))),
    ("cut at a shorter lease", 40, 0, |fault| Box::pin(aimed::cut_at_shorter_lease(fault))),
    ("cut with a restarted BMC", 25, 0, |fault| Box::pin(aimed::cut_with_restarted_bmc(fault))),
    ("start in a move", 25, 0, |fault| Box::pin(aimed::start_in_move(fault))),
];
/// The same, for runs that have none of those. A kind that is appended here changes only the runs that get it.
#[rustfmt::skip]
const FURTHER_FIRST_KINDS: &[Kind] = &[
    ("flap in a calm cluster", 50, 0, |fault| Box::pin(aimed::flap_when_calm(fault))),
    ("crossed heartbeats", 40, 0, |fault| Box::pin(aimed::crossed_heartbeats(fault))),
    ("lost link in a calm cluster", 60, 0, |fault| Box::pin(aimed::lost_link_when_calm(fault))),
    ("witnesses return first", 25, 0, |fault| Box::pin(witnessed::witnesses_return_first(fault))),
    ("deaf minority", 25, 0, |fault| Box::pin(witnessed::deaf_minority(fault))),
    ("late answers of witnesses", 40, 0, |fault| Box::pin(witnessed::late_answers(fault))),
    ("restarted witnesses", 40, 0, |fault| Box::pin(witnessed::restarted_witnesses(fault))),
    ("heartbeat in a query", 40, 0, |fault| Box::pin(witnessed::heartbeat_in_query(fault))),
    ("changing majority in a query", 60, 0, |fault| Box::pin(witnessed::changing_majority(fault))),
    ("missed terms", 35, 0, |fault| Box::pin(witnessed::missed_terms(fault))),
    ("cut with a wrong BMC", 30, 0, |fault| Box::pin(wrong_bmc::cut(fault))),
    ("restore after an unheard move", 30, 0, |fault| Box::pin(aimed::restore_after_unheard_move(fault))),
    ("cut in a move between local and shared", 80, 0, |fault| Box::pin(aimed::cut_in_pool_change(fault))),
    ("cut with an unreliable BMC", 25, 0, |fault| Box::pin(unreliable_bmc::cut(fault))),
];
/// Time for the first VMs to start, and for the first election to excuse nothing any more.
const WARM_UP_TIME: Duration = Duration::from_secs(2);
/// One of these ends each run that allows permanent faults among the random ones.
#[rustfmt::skip]
const LAST_KINDS: &[Kind] = &[
    ("dead host", 9, 100, |fault| Box::pin(power::death(fault))),
    ("dead host, broken successor", 3, 100, |fault| Box::pin(aimed::death_with_broken_successor(fault))),
    ("dead agent, fenced host", 2, 100, |fault| Box::pin(witnessed::fenced_host(fault))),
    ("blackout", 5, 100, |fault| Box::pin(power::blackout(fault))),
    ("hung VMM", 1, 100, |fault| Box::pin(hosts::hung_vmm(fault))),
    ("lost access", 2, 100, |fault| Box::pin(hosts::lost_access(fault))),
];

/// One of these may end any other run. A badly placed or unreachable set of witnesses would prevent its failovers. The weights
/// are runs in a hundred.
#[rustfmt::skip]
const SOLE_LAST_KINDS: &[Kind] = &[
    ("lost rack or room", 10, 100, |fault| Box::pin(domains::loss(fault))),
    ("partial return", 22, 100, |fault| Box::pin(domains::partial_return(fault))),
    ("dead agent, then VMM", 18, 100, |fault| Box::pin(hosts::agent_then_vmm(fault))),
    ("dead host, closed ports", 20, 100, |fault| Box::pin(keepers::death_behind_closed_ports(fault))),
];

/// Faults that have begun, and that have healed.
static BEGUN: AtomicU64 = AtomicU64::new(0);
static HEALED: AtomicU64 = AtomicU64::new(0);

/// One fault of a kind.
struct Fault {
    kind: &'static str,
    /// How long it lasts.
    duration: Duration,
    /// For a permanent fault: closed at the repair.
    repair: Option<watch::Receiver<()>>,
    /// Held until the fault has healed, or has become permanent.
    changing: Mutex<Option<mpsc::Sender<()>>>,
}

impl Fault {
    /// Says what it does.
    fn begin(&self, what: &str) {
        timeline::fault(self.kind, what);
    }

    /// Says what it does, and waits until it heals.
    async fn last(&self, what: &str) {
        if let Some(mut repair) = self.repair.clone() {
            self.begin(&format!("{what} for good"));
            *lock(&self.changing) = None;
            // Nothing is ever sent.
            let _ = repair.changed().await;
            return;
        }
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
    let any = || cluster().any_server().clone();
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

/// The faults of a run.
pub struct Faults {
    allows_permanent: bool,
    episodes: JoinSet<()>,
    repair: watch::Sender<()>,
}

impl Faults {
    /// No faults yet.
    pub fn new() -> Self {
        Self {
            allows_permanent: random::chance(50),
            episodes: JoinSet::new(),
            repair: watch::Sender::new(()),
        }
    }

    fn begin(&mut self, (kind, _, permanent, episode): &Kind, may_last: bool, changing: mpsc::Sender<()>) {
        let is_permanent = may_last && random::chance(*permanent);
        let episode = episode(Fault {
            kind,
            duration: duration(),
            repair: is_permanent.then(|| self.repair.subscribe()),
            changing: Mutex::new(Some(changing)),
        });
        self.episodes.spawn(async move {
            BEGUN.fetch_add(1, Ordering::Relaxed);
            episode.await;
            HEALED.fetch_add(1, Ordering::Relaxed);
        });
    }

    /// In some runs, lets one aimed fault strike the healthy cluster. Returns when it has healed.
    pub async fn strike_first(&mut self) {
        let kinds: Vec<_> = FIRST_KINDS.iter().map(|kind| (kind.1, kind)).collect();
        let runs_per_mille: u64 = FIRST_KINDS.iter().map(|kind| kind.1).sum();
        let further: Vec<_> = FURTHER_FIRST_KINDS.iter().map(|kind| (kind.1, kind)).collect();
        let drawn = random::weighted(&kinds);
        let chosen = match random::below(1_000).checked_sub(runs_per_mille) {
            Some(position) => random::at_weight(&further, position),
            None => drawn,
        };
        let for_ceph = ceph_run().map(|run| &CEPH_FIRST_KINDS[run as usize % CEPH_FIRST_KINDS.len()]);
        if let Some(kind) = for_ceph.or(chosen.copied()) {
            sleep(WARM_UP_TIME).await;
            self.strike(kind, false).await;
            cluster().switch_on_forgotten_hosts();
        }
    }

    /// Maintains the healthy cluster, mostly with one aimed fault. Returns when the maintenance run has ended.
    pub async fn strike_first_maintenance(&mut self) {
        let kinds: Vec<_> = MAINTENANCE_KINDS.iter().map(|kind| (kind.1, kind)).collect();
        let chosen = random::weighted(&kinds).filter(|_| random::chance(75));
        users::maintenance::start_first_run(chosen.is_some()).await;
        match chosen {
            Some(kind) => {
                self.strike(kind, false).await;
                users::maintenance::finish_first_run().await;
            }
            None => checks::expect_calm(users::maintenance::finish_first_run()).await,
        }
    }

    /// Begins a fault, and waits until it has healed or has become permanent.
    async fn strike(&mut self, kind: &Kind, may_last: bool) {
        let (changing, mut ended) = mpsc::channel(1);
        self.begin(kind, may_last, changing);
        ended.recv().await;
    }

    /// Begins faults until `end`, and returns when only permanent ones are left. Those begin only while `may_last`.
    pub async fn inject(&mut self, end: Duration, may_last: impl Fn() -> bool) {
        let share = random::one_of([12, 20, 30, 60]);
        let theme = random::chance(20).then(|| random::one_of(THEMES));
        let chosen = KINDS
            .iter()
            .filter(|kind| theme.map_or_else(|| random::chance(share), |theme| theme.contains(&kind.0)));
        let chosen = chosen.chain(BACKUP_KINDS.iter().filter(|_| has_backups()));
        let chosen = chosen.chain(CEPH_KINDS.iter().filter(|_| has_ceph()));
        let chosen = chosen.chain(MAINTENANCE_KINDS.iter().filter(|_| has_maintenance()));
        let mut kinds: Vec<_> = chosen.map(|kind| (kind.1, kind)).collect();
        kinds.extend(random::pick(KINDS).map(|kind| (kind.1, kind)));
        let pause_ms = random::one_of([2_000, 4_000, 10_000]);
        let (changing, mut ended) = mpsc::channel(1);
        sleep(random::millis(0, pause_ms / 2)).await;
        while let Some(kind) = random::weighted(&kinds).filter(|_| kernel::now() < end) {
            self.begin(kind, self.allows_permanent && may_last(), changing.clone());
            sleep(random::millis(0, pause_ms).min(end.saturating_sub(kernel::now()))).await;
        }
        drop(changing);
        ended.recv().await;
    }

    /// In most runs, begins one more permanent fault.
    pub async fn strike_last(&mut self) {
        // Priorities decide only if many VMs start at once, and not all fit.
        let favour = |kind: &Kind| {
            if kind.0 == "blackout" && cluster().is_small() {
                10
            } else {
                1
            }
        };
        let kinds: Vec<_> = LAST_KINDS
            .iter()
            .map(|kind| (kind.1 * favour(kind), kind))
            .collect();
        let sole: Vec<_> = SOLE_LAST_KINDS.iter().map(|kind| (kind.1, kind)).collect();
        let chosen = match self.allows_permanent {
            true => random::weighted(&kinds),
            false => random::at_weight(&sole, random::below(100)),
        };
        if let Some(kind) = chosen {
            self.strike(kind, true).await;
        }
    }

    /// Ends the permanent faults.
    pub async fn repair(self) {
        drop(self.repair);
        self.episodes.join_all().await;
    }
}
