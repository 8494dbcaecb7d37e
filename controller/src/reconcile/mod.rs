//! The background tasks (reconcilers), one per file; only the leader runs them.
//!
//! ```text
//!   state changed, or period is over ──> plan(state, now) ──> commands ──> log
//!          ^                                                               │
//!          └───────────────────────────────────────────────────────────────┘
//! ```
//!
//! A task is level-triggered: it compares the whole state with what it should be and plans commands for the difference,
//! so it needs no history. It does not retry; the next run does. Planning is pure and tested as such. `apply` checks
//! every command again and refuses those that were planned from an old state.

mod balance;
mod clock;
pub mod drains;
pub mod failover;
pub mod leases;
pub mod levels;
mod members;
pub mod migrations;
pub mod placement;
pub mod quarantine;
mod recovery;
pub mod restarts;
pub mod shutdowns;
mod starts;

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::{ApiError, Code};
use drover_state::State;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::{debug, info};

use crate::api::memory::leader_memory::LeaderMemory;
use crate::api::reach;
use crate::consensus::Consensus;

/// Backoff after a refused command, so that a task does not fill the log with refusals.
const REFUSED_BACKOFF: Duration = Duration::from_millis(200);
/// Commands of one run; the next run plans the rest.
const COMMANDS_AT_ONCE_MAX: usize = 256;

/// The time for planning.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// For durations: never goes back.
    pub instant: Instant,
    /// For comparisons with the state: the cluster's time, Unix milliseconds.
    pub unix_ms: u64,
}

/// A background task.
trait Reconciler: Send + 'static {
    const NAME: &'static str;
    /// The longest time between two runs.
    const PERIOD: Duration;
    /// Whether it also runs during a recovery: only if it neither starts, moves nor stops VMs.
    const IN_RECOVERY: bool = false;

    /// This controller becomes the leader in `term`.
    fn begin(&mut self, _term: u64) {}
    /// Whether planning is slow and needs a copy of the state, so that it blocks nobody.
    fn needs_copy(&mut self, _state: &State, _now: Clock) -> bool {
        false
    }
    /// Plans the commands that are needed now.
    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind>;
    /// A command of the last run was applied or refused, or its outcome is unknown (`no_leader`).
    fn on_result(&mut self, _kind: &Kind, _outcome: &Result<(), ApiError>) {}
}

/// Starts all tasks. They end with the consensus, or when the set is dropped.
pub fn spawn(consensus: &Consensus, memory: &Arc<LeaderMemory>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(run(consensus.clone(), leases::Leases::new(memory.clone())));
    tasks.spawn(run(consensus.clone(), levels::Levels::new(consensus.clone())));
    tasks.spawn(run(consensus.clone(), members::Members::new(consensus.clone())));
    tasks.spawn(run(consensus.clone(), balance::Balance::default()));
    tasks.spawn(run(consensus.clone(), clock::Clocks(consensus.clone())));
    tasks.spawn(run(consensus.clone(), drains::Drains));
    tasks.spawn(run(consensus.clone(), failover::Failover::new(memory.clone())));
    tasks.spawn(run(consensus.clone(), placement::Placement::new(memory.clone())));
    tasks.spawn(run(consensus.clone(), quarantine::Quarantine));
    tasks.spawn(run(consensus.clone(), recovery::Recovery::new(memory.clone())));
    tasks.spawn(run(consensus.clone(), restarts::Restarts));
    tasks.spawn(run(consensus.clone(), shutdowns::Shutdowns::default()));
    tasks.spawn(run(
        consensus.clone(),
        migrations::Migrations::new(memory.clone()),
    ));
    tasks
}

async fn run<R: Reconciler>(consensus: Consensus, mut task: R) {
    let mut leadership = consensus.leadership();
    let mut changed = consensus.changed();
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
            changed.borrow_and_update();
            if reconcile_once(&consensus, &mut task).await.is_err() {
                sleep(REFUSED_BACKOFF).await;
                continue;
            }
            tokio::select! {
                alive = changed.changed() => if alive.is_err() { return },
                alive = leadership.changed() => if alive.is_err() { return },
                _ = period.tick() => {}
            }
        }
    }
}

/// One run. Fails if a command was not applied.
async fn reconcile_once<R: Reconciler>(consensus: &Consensus, task: &mut R) -> Result<(), ()> {
    if !R::IN_RECOVERY && consensus.read(|state| state.recovery().is_some()) {
        return Ok(());
    }
    let now = |state: &State| Clock {
        instant: Instant::now(),
        unix_ms: consensus.now_ms(state),
    };
    let copy = consensus.read(|state| task.needs_copy(state, now(state)).then(|| state.clone()));
    let commands = match copy {
        Some(copy) => task.plan(&copy, now(&copy)),
        None => consensus.read(|state| task.plan(state, now(state))),
    };
    let mut all_applied = Ok(());
    for kind in commands.into_iter().take(COMMANDS_AT_ONCE_MAX) {
        info!(task = R::NAME, command = ?kind, "proposes");
        if let Some(point) = pause_point(&kind) {
            reach(point).await;
        }
        let outcome = consensus.propose_as_leader(kind.clone()).await;
        task.on_result(&kind, &outcome);
        if let Err(fault) = outcome {
            debug!(task = R::NAME, %fault, "not applied");
            all_applied = Err(());
            if fault.code == Code::NoLeader {
                break;
            }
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

    use drover_proto::v1::{Command, HostCapacity, HostSpec, Image, VmSpec};

    use super::*;

    pub(crate) fn now() -> Clock {
        Clock {
            instant: Instant::now(),
            unix_ms: 0,
        }
    }

    /// The memory of a leader that hears of all hosts.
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

    /// host1, host2 and host3, 1 GiB each.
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
