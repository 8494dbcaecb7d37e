//! The background tasks (reconcilers), one per file or folder; only the leader runs them.
//!
//! ```text
//!   topic changed, or period is over ──> plan(state, now) ──> commands ──> log
//!          ^                                                               │
//!          └───────────────────────────────────────────────────────────────┘
//! ```
//!
//! A task is level-triggered: it compares the state with what it should be and plans commands for the difference,
//! so it needs no history. It does not retry; the next run does. Planning is pure and tested as such. `apply` checks
//! every command again and refuses those that were planned from an old state.

mod backups;
mod balance;
mod clock;
mod cluster_shutdown;
mod drain_pace;
pub mod drains;
mod evacuations;
mod failover;
mod host_problems;
mod lease_changes;
pub mod levels;
mod links;
mod maintenance;
mod members;
pub mod migrations;
mod operations;
mod overdue_starts;
mod pool_space;
pub mod quarantine;
mod recovery;
pub mod restarts;
pub mod shutdowns;
mod starts;
mod trash;
mod witnesses;

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::ApiError;
use drover_proto::v1::command::Kind;
use drover_state::{State, Topic};
use drover_witness::WitnessLinks;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::task::{JoinSet, unconstrained};
use tokio::time::{Interval, MissedTickBehavior, interval, sleep};
use tracing::{debug, info};

use crate::api::reach;
use crate::consensus::Consensus;
use crate::leader::memory::LeaderMemory;
use crate::threads::Threads;

/// Backoff after a refused command, so that a task does not fill the log with refusals.
const REFUSED_BACKOFF: Duration = Duration::from_millis(200);
/// Threshold for a slow run. After a slow run that plans nothing, the task sleeps for the duration of that run.
const SLOW_RUN: Duration = Duration::from_millis(5);
/// Maximum number of commands per run; the next run plans the rest.
const COMMANDS_AT_ONCE_MAX: usize = 256;

/// The current time, as passed to a reconciler.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// Monotonic time, for measuring durations.
    pub instant: Instant,
    /// The cluster's time in Unix milliseconds, for comparisons with times in the state.
    pub unix_ms: u64,
}

/// A background task.
trait Reconciler: Send + 'static {
    const NAME: &'static str;
    /// The longest time between two runs, unless the task [is idle](Self::is_idle).
    const PERIOD: Duration;
    /// Whether the task also runs during a recovery. Must be false if it starts, moves or stops VMs.
    const IN_RECOVERY: bool = false;
    /// Whether the task also runs during a cluster shutdown. Must be false if it migrates VMs.
    const IN_SHUTDOWN: bool = true;
    /// A topic whose changes wake the task, in addition to [`Topic::Cluster`].
    const TOPIC: Option<Topic> = None;
    const THREADS: Threads = Threads::Planning;

    /// Called when this controller becomes the leader in `term`.
    fn begin(&mut self, _term: u64) {}
    /// Plans the commands that are needed now.
    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind>;
    /// Whether the task has no time-dependent work pending. If so, periodic runs pause until the next log entry.
    fn is_idle(&self, _state: &State) -> bool {
        false
    }
    /// Called with the result of each planned command. The error `no_leader` means that the outcome is unknown.
    fn on_result(&mut self, _kind: &Kind, _outcome: &Result<(), ApiError>) {}
    /// Completes when an event outside the replicated state requires a run. Must be cancel-safe.
    fn has_news(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// Starts all tasks. They end with the consensus, or when the set is dropped.
pub fn spawn(consensus: &Consensus, memory: &Arc<LeaderMemory>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let links = Arc::new(WitnessLinks::new(consensus.credentials()));
    let watch = failover::lease_watch::LeaseWatch::new(consensus.clone(), memory.clone(), links.clone());
    start(&mut tasks, consensus, watch);
    let witnesses = witnesses::Witnesses::new(consensus.clone(), memory.clone(), links);
    start(&mut tasks, consensus, witnesses);
    start(&mut tasks, consensus, levels::Levels::new(consensus.clone()));
    start(&mut tasks, consensus, members::Members::new(consensus.clone()));
    start(&mut tasks, consensus, balance::Balance::new(memory.clone()));
    start(&mut tasks, consensus, clock::Clocks(consensus.clone()));
    start(&mut tasks, consensus, drains::Drains::new(memory.clone()));
    start(
        &mut tasks,
        consensus,
        evacuations::Evacuations::new(memory.clone()),
    );
    start(
        &mut tasks,
        consensus,
        cluster_shutdown::ClusterShutdown::new(memory.clone()),
    );
    let maintenance = maintenance::Maintenance::new(consensus.clone(), memory.clone());
    start(&mut tasks, consensus, maintenance);
    start(&mut tasks, consensus, host_problems::HostProblems(memory.clone()));
    start(&mut tasks, consensus, pool_space::PoolSpace(memory.clone()));
    start(&mut tasks, consensus, trash::Trash::new(memory.clone()));
    start(
        &mut tasks,
        consensus,
        links::Links::new(consensus.clone(), memory.clone()),
    );
    start(&mut tasks, consensus, lease_changes::LeaseChanges::default());
    start(
        &mut tasks,
        consensus,
        overdue_starts::OverdueStarts::new(memory.clone()),
    );
    start(&mut tasks, consensus, starts::Starts::new(memory.clone()));
    start(&mut tasks, consensus, operations::Operations::new(memory.clone()));
    start(&mut tasks, consensus, quarantine::Quarantine);
    start(&mut tasks, consensus, recovery::Recovery::new(memory.clone()));
    start(&mut tasks, consensus, restarts::Restarts);
    start(&mut tasks, consensus, shutdowns::Shutdowns::default());
    start(&mut tasks, consensus, migrations::Migrations::new(memory.clone()));
    tasks
}

/// Runs the task `backups`. Unlike the others, it is started only when the cluster has a backup store.
pub(crate) async fn run_backups(consensus: Consensus) {
    run(consensus, backups::Backups::default()).await;
}

fn start<R: Reconciler>(tasks: &mut JoinSet<()>, consensus: &Consensus, task: R) {
    tasks.spawn_on(run(consensus.clone(), task), &R::THREADS.handle());
}

async fn run<R: Reconciler>(consensus: Consensus, mut task: R) {
    let mut leadership = consensus.leadership();
    let mut applied = consensus.changed();
    let mut period = interval(R::PERIOD);
    period.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let Ok(term) = leadership.wait_for(Option::is_some).await.map(|term| *term) else {
            return;
        };
        let Some(term) = term else { continue };
        debug!(task = R::NAME, term, "begins");
        task.begin(term);
        while *leadership.borrow_and_update() == Some(term) {
            let change = consensus.next_change(R::TOPIC.into_iter().chain([Topic::Cluster]));
            applied.mark_unchanged();
            if reconcile_once(&consensus, &mut task).await.is_err() {
                sleep(REFUSED_BACKOFF).await;
                continue;
            }
            let is_idle = consensus.read(|state| task.is_idle(state));
            tokio::select! {
                () = change.wait() => {}
                () = task.has_news() => {}
                alive = leadership.changed() => if alive.is_err() { return },
                () = next_period(&mut period, &mut applied, is_idle) => {}
            }
        }
    }
}

/// Waits for the next period. Any log entry wakes an idle task, so its topic need not cover everything it reads.
async fn next_period(period: &mut Interval, applied: &mut watch::Receiver<u64>, is_idle: bool) {
    if is_idle {
        // Cannot fail, because `Consensus` owns the channel's sender.
        let _ = applied.changed().await;
    }
    period.tick().await;
}

/// Runs the task once. Fails if a command was not applied.
async fn reconcile_once<R: Reconciler>(consensus: &Consensus, task: &mut R) -> Result<(), ()> {
    if !R::IN_RECOVERY && consensus.read(|state| state.recovery().is_some()) {
        return Ok(());
    }
    if !R::IN_SHUTDOWN && consensus.read(|state| state.shutdown().is_some()) {
        return Ok(());
    }
    // Read the clock before the state, so that timeouts are never checked against settings older than this instant.
    let began = Instant::now();
    let now = |state: &State| Clock {
        instant: began,
        unix_ms: consensus.now_ms(state),
    };
    let commands = consensus.read(|state| task.plan(state, now(state)));
    if commands.is_empty() && began.elapsed() > SLOW_RUN {
        sleep(began.elapsed().min(R::PERIOD)).await;
    }
    // Propose the commands concurrently, so that they are batched into log entries.
    let proposals = commands
        .into_iter()
        .take(COMMANDS_AT_ONCE_MAX)
        .map(|kind| async move {
            info!(task = R::NAME, command = ?kind, "proposes");
            if let Some(point) = pause_point(&kind) {
                reach(point).await;
            }
            (consensus.propose_as_leader(kind.clone()).await, kind)
        });
    let mut all_applied = Ok(());
    // Use `unconstrained`, because tokio's cooperative scheduling could interrupt and reorder the proposals.
    for (outcome, kind) in unconstrained(join_all(proposals)).await {
        task.on_result(&kind, &outcome);
        if let Err(fault) = outcome {
            debug!(task = R::NAME, %fault, "not applied");
            all_applied = Err(());
        }
    }
    all_applied
}

/// The pause point before this step of a migration, for tests.
fn pause_point(kind: &Kind) -> Option<&'static str> {
    match kind {
        Kind::AdvanceMigration(_) => Some("controller.before_prepare"),
        Kind::AbortMigration(_) => Some("controller.before_abort"),
        Kind::FinishMigration(_) => Some("controller.before_finish"),
        _ => None,
    }
}

#[cfg(test)]
pub(crate) mod tests_support {
    //! A cluster state for tests.

    use drover_proto::v1::{
        AddPoolRequest, Command, HostCapacity, HostSpec, Image, OfferTerms, RaiseFeatureLevel, ReportedTerms,
        SetWitnesses, VmSpec, WitnessRef,
    };

    use super::*;

    pub(crate) fn now() -> Clock {
        Clock {
            instant: Instant::now(),
            unix_ms: 0,
        }
    }

    /// Runs `task` at each given time in seconds, and returns the first time at which a command is planned.
    pub(super) fn seconds_until_command(
        task: &mut impl Reconciler,
        state: &State,
        mut seconds: std::ops::Range<u64>,
    ) -> Option<u64> {
        let start = Instant::now();
        seconds.find(|second| {
            let instant = start + Duration::from_secs(*second);
            !task.plan(state, Clock { instant, unix_ms: 0 }).is_empty()
        })
    }

    /// A `LeaderMemory` with current heartbeats from all hosts.
    pub(crate) fn memory() -> Arc<LeaderMemory> {
        let memory = Arc::new(LeaderMemory::default());
        for host in ["host1", "host2", "host3"] {
            let for_long = Instant::now() + Duration::from_secs(3600);
            memory.leases.note(1, host, for_long);
        }
        memory
    }

    pub(crate) fn apply(state: &mut State, kind: Kind) {
        let command = Command {
            kind: Some(kind),
            ..Command::default()
        };
        drover_state::into_result(drover_state::apply(state, &command).0)
            .expect("the test's command is valid");
    }

    /// A cluster of host1, host2 and host3, each with 1 GiB of memory.
    pub(crate) fn cluster() -> State {
        let mut state = State::default();
        for name in ["host1", "host2", "host3"] {
            let image = Image {
                name: "probe".into(),
                kind: "elf-pvh".into(),
                ..Image::default()
            };
            let spec = HostSpec {
                name: name.into(),
                agent_addr: "127.0.0.1:1".into(),
                migration_ip: "127.0.0.1".into(),
                capacity: Some(HostCapacity {
                    cpus: 2,
                    memory_mib: 1_024,
                }),
                images: vec![image],
                ..HostSpec::default()
            };
            apply(&mut state, Kind::RegisterHost(spec));
        }
        state
    }

    /// A cluster in which `host` offers the Ceph pool `ceph1`, whose daemons are not known.
    pub(crate) fn cluster_with_ceph_pool(host: &str) -> State {
        let mut state = cluster();
        let mut spec = state.host(host).unwrap().spec.clone().unwrap();
        spec.pools.push("ceph1".into());
        let pool = AddPoolRequest {
            name: "ceph1".into(),
            conf: "/ceph.conf".into(),
            rbd_pool: "vms".into(),
            keyring: "/keyring".into(),
            ..AddPoolRequest::default()
        };
        let level = drover_state::levels::CEPH_ON_HOSTS;
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        apply(&mut state, Kind::AddPool(pool));
        apply(&mut state, Kind::RegisterHost(spec));
        state
    }

    /// A cluster in which host N is named `hostN`, has the address 10.0.0.N and runs a keeper.
    pub(crate) fn cluster_with_keepers(hosts: usize) -> State {
        let mut state = State::default();
        let level = drover_state::levels::WITNESSES;
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        let model = cluster().host("host1").unwrap().spec.clone().unwrap();
        for number in 1..=hosts {
            let spec = HostSpec {
                name: format!("host{number}"),
                witness_addrs: vec![format!("10.0.0.{number}:7102")],
                ..model.clone()
            };
            apply(&mut state, Kind::RegisterHost(spec));
        }
        state
    }

    /// A cluster of three hosts with keepers, in which every host uses all three as witnesses.
    pub(crate) fn cluster_with_witnesses() -> State {
        let mut state = cluster_with_keepers(3);
        let witness = |number: u8| WitnessRef {
            name: format!("host{number}"),
            is_controller: false,
            addrs: vec![format!("10.0.0.{number}:7102")],
        };
        let witnesses = (1..=3).map(witness).collect();
        apply(
            &mut state,
            Kind::SetWitnesses(SetWitnesses {
                witnesses,
                is_default: false,
            }),
        );
        let without_terms = |number: u8| ReportedTerms {
            host: format!("host{number}"),
            number: 0,
        };
        let hosts = (1..=3).map(without_terms).collect();
        apply(&mut state, Kind::OfferTerms(OfferTerms { hosts }));
        state
    }

    /// Gives host1 the pool, lets a VM use a new volume in it, and moves that volume to the trash.
    pub(crate) fn trash_used_volume(state: &mut State, name: &str, pool: &str, size_bytes: u64) {
        use drover_proto::v1;

        let mut host = state.host("host1").unwrap().spec.clone().unwrap();
        host.pools = vec![pool.into()];
        apply(state, Kind::RegisterHost(host));
        let volume = Some(v1::Volume {
            name: name.into(),
            pool: pool.into(),
            size_bytes,
            ..Default::default()
        });
        apply(state, Kind::CreateVolume(v1::CreateVolume { volume }));
        let disks = vec![v1::VmDisk {
            volume: name.into(),
            ..Default::default()
        }];
        let spec = Some(VmSpec {
            disks,
            ..vm_spec(name, 64)
        });
        apply(state, Kind::CreateVm(v1::CreateVm { spec, start: true }));
        let epoch = |state: &State| drover_state::epoch_of(state.vm(name).unwrap());
        let place = v1::PlaceVm {
            vm: name.into(),
            host: "host1".into(),
            expected_epoch: epoch(state),
        };
        apply(state, Kind::PlaceVm(place));
        let epoch = epoch(state);
        let report = |reported: v1::VmState| {
            Kind::ReportVm(v1::ReportVmRequest {
                host: "host1".into(),
                vm: name.into(),
                epoch,
                state: reported.into(),
                ..Default::default()
            })
        };
        for kind in [
            report(v1::VmState::Running),
            Kind::DeleteVm(v1::DeleteVm {
                name: name.into(),
                purge: true,
            }),
            report(v1::VmState::Stopped),
            Kind::DeleteVolume(v1::DeleteVolume {
                name: name.into(),
                remove_content: true,
                purge: false,
            }),
        ] {
            apply(state, kind);
        }
    }

    pub(crate) fn vm_spec(name: &str, memory_mib: u64) -> VmSpec {
        VmSpec {
            name: name.into(),
            vcpus: 1,
            memory_mib,
            kernel: "probe".into(),
            ..VmSpec::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn an_idle_task_runs_only_after_a_log_entry() {
        let (entries, mut applied) = watch::channel(0);
        let mut period = interval(Duration::from_millis(1));
        for _ in 0..3 {
            next_period(&mut period, &mut applied, false).await;
            sleep(2 * period.period()).await;
            assert_eq!(next_period(&mut period, &mut applied, true).now_or_never(), None);
        }
        entries.send_replace(1);
        next_period(&mut period, &mut applied, true).await;
    }
}
