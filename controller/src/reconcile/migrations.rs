//! Starts planned migrations, and aborts those that exceed a limit.
//!
//! | state | limit | action |
//! | --- | --- | --- |
//! | Planned | – | Preparing: the target's agent starts a VMM |
//! | any, uncommitted | target declared down | abort `target_down` |
//! | any, uncommitted | target unreachable | abort `target_down` |
//! | any, source not paused | source unreachable, and a lease without progress | abort `source_failed` |
//! | any, uncommitted, the VM waits to fail over | a lease without progress | abort `source_failed` |
//! | any, source not paused | requested deadline | abort `deadline_exceeded`, unless the next line applies |
//! | PreCopy, source not paused, post-copy allowed and supported | requested deadline | request post-copy, once |
//! | the same, post-copy requested | `switchover_timeout_ms` after the deadline | abort `deadline_exceeded`, unless the next line applies |
//! | the same, the target discards pages | `stall_timeout_ms` without progress | abort `stalled` |
//! | Planned, Preparing | `prepare_timeout_ms` | abort `target_not_ready` |
//! | PreCopy | `stall_timeout_ms` without progress on either side | abort `stalled` |
//! | PreCopy with disks | the same, but at least `DISK_STALL_TIMEOUT_MS` | abort `stalled` |
//! | PreCopy, source paused | `switchover_timeout_ms` | abort `switchover_timeout` |
//! | Committed | `RECEIPT_TIMEOUT` | finish without a receipt |
//! | PostCopy | – | none: ends with the target's receipt or with the run |
//!
//! The source and the target abort earlier if they cannot continue. An abort from here can lose against a commit: the
//! first in the log wins. At the deadline of a migration that allows post-copy, only the source's VMM can switch, and
//! may just be doing so. So this requests the switch, waits as long as a switchover may take, and then aborts, even if
//! the source does not answer. Times are counted from this leader's first check, so a change of the leader only extends
//! them.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AbortMigrationRequest, AdvanceMigration, FinishMigration, Migration, MigrationPhase, RequestPostCopy,
    Settings,
};
use drover_proto::{ApiError, Code};
use drover_state::preflight::post_copy_obstacle;
use drover_state::{State, Topic};

use super::{Clock, Reconciler};
use crate::leader::memory::LeaderMemory;
use crate::leader::progress::PhaseTimes;

/// How long a committed migration waits for its receipt: the target's agent may be restarting.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a migration with disks may make no progress. Ceph needs 20 to 30 s to replace an OSD that does not answer.
const DISK_STALL_TIMEOUT_MS: u64 = 60_000;

pub(super) struct Migrations {
    memory: Arc<LeaderMemory>,
}

impl Migrations {
    pub(super) fn new(memory: Arc<LeaderMemory>) -> Self {
        Self { memory }
    }
}

impl Reconciler for Migrations {
    const NAME: &'static str = "migrations";
    const PERIOD: Duration = Duration::from_millis(100);
    const TOPIC: Option<Topic> = Some(Topic::Migrations);

    fn begin(&mut self, _term: u64) {
        self.memory.progress.clear();
        self.memory.finished.begin();
    }

    fn is_idle(&self, state: &State) -> bool {
        state.active_migrations().next().is_none()
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        self.memory.finished.update(state);
        let progress = &self.memory.progress;
        progress.retain(|id| {
            state
                .migration(id)
                .is_some_and(|migration| !drover_state::is_ended(migration))
        });
        let step = |migration: &Migration| {
            let times = progress.phase_times(migration, now.instant);
            let target = Target {
                up: state.host_is_up(&migration.to),
                obstacle: state.host(&migration.to).and_then(post_copy_obstacle),
                discards: progress.target_discards(migration),
            };
            let next = next(migration, times, target, state.settings(), now.unix_ms);
            on_unreachable_host(state, migration, times)
                .or(next)
                .or_else(|| on_lost_source(state, migration, times))
                .map(|next| match next {
                    Next::Prepare => Kind::AdvanceMigration(AdvanceMigration {
                        id: migration.id.clone(),
                        phase: MigrationPhase::Preparing.into(),
                        target_addr: String::new(),
                    }),
                    Next::Abort(fault) => Kind::AbortMigration(AbortMigrationRequest {
                        host: String::new(),
                        migration: migration.id.clone(),
                        reason: Some(fault.into()),
                        phase: progress.phase(migration).into(),
                    }),
                    Next::RequestPostCopy => Kind::RequestPostCopy(RequestPostCopy {
                        id: migration.id.clone(),
                    }),
                    Next::Finish => Kind::FinishMigration(FinishMigration {
                        id: migration.id.clone(),
                        receipt: None,
                    }),
                })
        };
        state.active_migrations().filter_map(step).collect()
    }
}

#[derive(Debug, PartialEq)]
enum Next {
    Prepare,
    Abort(ApiError),
    RequestPostCopy,
    Finish,
}

/// The state of the target host.
#[derive(Clone, Copy)]
struct Target<'a> {
    up: bool,
    /// Why the target does not support post-copy; `None` if it does.
    obstacle: Option<&'a str>,
    /// Whether the target is discarding pages for the switch to post-copy. The work is finite but has no time limit.
    discards: bool,
}

fn next(
    migration: &Migration,
    times: PhaseTimes,
    target: Target<'_>,
    settings: &Settings,
    unix_ms: u64,
) -> Option<Next> {
    let abort = |code, message: String| Some(Next::Abort(ApiError::new(code, message)));
    let beyond = |length: Duration, limit_ms: u64| length > Duration::from_millis(limit_ms);
    let phase = migration.phase();
    if phase >= MigrationPhase::Committed {
        return (phase == MigrationPhase::Committed && times.in_phase > RECEIPT_TIMEOUT)
            .then_some(Next::Finish);
    }
    if !target.up {
        return abort(Code::TargetDown, format!("{} is down", migration.to));
    }
    if times.paused.is_none()
        && let Some(next) = on_deadline(migration, target, settings, unix_ms)
    {
        return Some(next);
    }
    let (stall_timeout_ms, advice) = match migration.disks.is_empty() {
        true => (settings.stall_timeout_ms, ""),
        false => (
            settings.stall_timeout_ms.max(DISK_STALL_TIMEOUT_MS),
            "; check the network and the storage of both pools",
        ),
    };
    match (phase, times.paused) {
        (MigrationPhase::Planned, _) => Some(Next::Prepare),
        (MigrationPhase::Preparing, _) if beyond(times.in_phase, settings.prepare_timeout_ms) => {
            let message = format!(
                "{} was not ready within {} ms",
                migration.to, settings.prepare_timeout_ms
            );
            abort(Code::TargetNotReady, message)
        }
        (MigrationPhase::PreCopy, Some(paused)) if beyond(paused, settings.switchover_timeout_ms) => {
            let message = format!(
                "paused for {} ms without a commit",
                settings.switchover_timeout_ms
            );
            abort(Code::SwitchoverTimeout, message)
        }
        (MigrationPhase::PreCopy, None) if beyond(times.without_progress, stall_timeout_ms) => abort(
            Code::Stalled,
            format!("no progress for {stall_timeout_ms} ms{advice}"),
        ),
        _ => None,
    }
}

/// Aborts a stalled migration from a down host. Failover waits while the migration progresses, as it may save the guest.
fn on_lost_source(state: &State, migration: &Migration, times: PhaseTimes) -> Option<Next> {
    let delays_failover = !drover_state::is_committed(migration)
        && !state.host_is_up(&migration.from)
        && state.grace_period().is_none()
        && state.vm(&migration.vm).is_some_and(drover_state::fails_over);
    (delays_failover && !advances(state, migration, times)).then(|| {
        let message = format!("{} is down, and the migration makes no progress", migration.from);
        Next::Abort(ApiError::new(Code::SourceFailed, message))
    })
}

/// Aborts if the target is unreachable, or the source is unreachable and stalled. A paused source keeps its full
/// switchover timeout, because only the commit lets the guest run without the source's agent.
fn on_unreachable_host(state: &State, migration: &Migration, times: PhaseTimes) -> Option<Next> {
    if drover_state::is_committed(migration) {
        return None;
    }
    if let Err(fault) = state.check_not_unreachable(&migration.to) {
        return Some(Next::Abort(ApiError::new(Code::TargetDown, fault.message)));
    }
    let fault = state.check_not_unreachable(&migration.from).err()?;
    (times.paused.is_none() && !advances(state, migration, times))
        .then(|| Next::Abort(ApiError::new(Code::SourceFailed, fault.message)))
}

fn advances(state: &State, migration: &Migration, times: PhaseTimes) -> bool {
    migration.phase() == MigrationPhase::PreCopy
        && times.without_progress <= Duration::from_millis(state.settings().lease_ms)
}

/// The action at the deadline, if it has passed: post-copy if possible, else an abort.
fn on_deadline(migration: &Migration, target: Target<'_>, settings: &Settings, unix_ms: u64) -> Option<Next> {
    let options = migration.options.unwrap_or_default();
    let deadline_ms = options.deadline_ms;
    let over_by = unix_ms
        .saturating_sub(migration.created_ms)
        .saturating_sub(deadline_ms);
    if deadline_ms == 0 || over_by == 0 {
        return None;
    }
    let can_switch = options.allow_postcopy && migration.phase() == MigrationPhase::PreCopy;
    let message = format!("not complete within {deadline_ms} ms, the requested deadline");
    let fault = match target.obstacle {
        Some(why) if can_switch => ApiError::new(
            Code::PostCopyUnavailable,
            format!(
                "post-copy is allowed, but {} does not support it: {why}; {message}",
                migration.to
            ),
        ),
        None if can_switch && !migration.post_copy_wanted => return Some(Next::RequestPostCopy),
        None if can_switch && (target.discards || over_by <= settings.switchover_timeout_ms) => return None,
        None if can_switch => ApiError::new(
            Code::DeadlineExceeded,
            format!(
                "{message}, and the source did not switch to post-copy within {} ms after it",
                settings.switchover_timeout_ms
            ),
        ),
        _ => ApiError::new(Code::DeadlineExceeded, message),
    };
    Some(Next::Abort(fault))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::MigrationOptions;
    use drover_state::default_settings;

    use super::*;

    fn migration(phase: MigrationPhase) -> Migration {
        let mut migration = Migration {
            id: "m1".into(),
            to: "host2".into(),
            created_ms: 1_000,
            ..Migration::default()
        };
        migration.set_phase(phase);
        migration
    }

    fn times(in_phase_ms: u64, without_progress_ms: u64, paused_ms: Option<u64>) -> PhaseTimes {
        PhaseTimes {
            in_phase: Duration::from_millis(in_phase_ms),
            without_progress: Duration::from_millis(without_progress_ms),
            paused: paused_ms.map(Duration::from_millis),
        }
    }

    const UP: Target<'_> = Target {
        up: true,
        obstacle: None,
        discards: false,
    };

    fn code(migration: &Migration, times: PhaseTimes, up: bool) -> Option<Code> {
        let target = Target { up, ..UP };
        match next(migration, times, target, &default_settings(), 2_000) {
            Some(Next::Abort(fault)) => Some(fault.code),
            None => None,
            other => panic!("not an abort: {other:?}"),
        }
    }

    #[test]
    fn a_planned_migration_is_prepared() {
        let planned = migration(MigrationPhase::Planned);
        assert_eq!(
            next(&planned, times(0, 0, None), UP, &default_settings(), 0),
            Some(Next::Prepare)
        );
    }

    #[test]
    fn each_timeout_aborts_with_its_own_code_only_after_expiry() {
        use MigrationPhase::{PreCopy, Preparing};
        let copying = migration(PreCopy);
        assert_eq!(code(&migration(Preparing), times(20_000, 0, None), true), None);
        assert_eq!(
            code(&migration(Preparing), times(20_001, 0, None), true),
            Some(Code::TargetNotReady)
        );
        assert_eq!(code(&copying, times(99_000, 15_000, None), true), None);
        assert_eq!(
            code(&copying, times(99_000, 15_001, None), true),
            Some(Code::Stalled)
        );
        assert_eq!(code(&copying, times(99_000, 99_000, Some(10_000)), true), None);
        assert_eq!(
            code(&copying, times(99_000, 99_000, Some(10_001)), true),
            Some(Code::SwitchoverTimeout)
        );
        assert_eq!(code(&copying, times(0, 0, None), false), Some(Code::TargetDown));
    }

    #[test]
    fn disk_copy_may_stall_for_a_minute_unless_the_guest_is_paused() {
        let mut copying = migration(MigrationPhase::PreCopy);
        copying.disks.push(Default::default());
        let after = |stalled_ms, paused_ms| code(&copying, times(99_000, stalled_ms, paused_ms), true);
        assert_eq!(after(60_000, None), None);
        assert_eq!(after(60_001, None), Some(Code::Stalled));
        assert_eq!(after(10_001, Some(10_001)), Some(Code::SwitchoverTimeout));
    }

    #[test]
    fn a_deadline_aborts_only_while_the_guest_still_runs_at_the_source() {
        let mut copying = migration(MigrationPhase::PreCopy);
        copying.options = Some(MigrationOptions {
            deadline_ms: 900,
            ..MigrationOptions::default()
        });
        assert_eq!(
            code(&copying, times(0, 0, None), true),
            Some(Code::DeadlineExceeded)
        );
        assert_eq!(code(&copying, times(0, 0, Some(1)), true), None);
    }

    #[test]
    fn unreachable_host_aborts_only_migrations_that_cannot_continue() {
        let outcome = |host: &str, phase: MigrationPhase, times: PhaseTimes| {
            let mut state = crate::reconcile::tests_support::cluster();
            let note = drover_proto::v1::NoteUnreachable {
                host: host.into(),
                reason: Some(ApiError::new(Code::HeardByWitnesses, "for the test").into()),
            };
            crate::reconcile::tests_support::apply(&mut state, Kind::NoteUnreachable(note));
            let leaving = Migration {
                from: "host1".into(),
                ..migration(phase)
            };
            match on_unreachable_host(&state, &leaving, times)? {
                Next::Abort(fault) => Some(fault.code),
                other => panic!("not an abort: {other:?}"),
            }
        };
        let (copying, committed) = (MigrationPhase::PreCopy, MigrationPhase::Committed);
        assert_eq!(
            outcome("host2", copying, times(0, 0, None)),
            Some(Code::TargetDown)
        );
        assert_eq!(outcome("host2", committed, times(0, 0, None)), None);
        assert_eq!(outcome("host1", copying, times(0, 0, None)), None);
        assert_eq!(outcome("host1", copying, times(0, 9_000, Some(9_000))), None);
        assert_eq!(
            outcome("host1", copying, times(0, 9_000, None)),
            Some(Code::SourceFailed)
        );
    }

    #[test]
    fn committed_migration_is_never_aborted() {
        let committed = migration(MigrationPhase::Committed);
        let settings = default_settings();
        let down = Target { up: false, ..UP };
        assert_eq!(
            next(&committed, times(30_000, 99_000, None), down, &settings, 0),
            None
        );
        assert_eq!(
            next(&committed, times(30_001, 0, None), down, &settings, 0),
            Some(Next::Finish)
        );
        let lacking = migration(MigrationPhase::PostCopy);
        let long = times(3_600_000, 3_600_000, None);
        assert_eq!(next(&lacking, long, down, &settings, 3_600_000), None);
    }

    #[test]
    fn deadline_requests_post_copy_and_aborts_after_switchover_timeout() {
        let settings = default_settings();
        let mut copying = migration(MigrationPhase::PreCopy);
        copying.options = Some(MigrationOptions {
            deadline_ms: 1_000,
            allow_postcopy: true,
            ..MigrationOptions::default()
        });
        let at = |migration: &Migration, paused, target, unix_ms| {
            next(migration, times(0, 0, paused), target, &settings, unix_ms)
        };
        let code = |next: Option<Next>| match next {
            Some(Next::Abort(fault)) => fault.code,
            other => panic!("not an abort: {other:?}"),
        };
        assert_eq!(at(&copying, None, UP, 2_000), None);
        assert_eq!(at(&copying, None, UP, 2_001), Some(Next::RequestPostCopy));
        assert_eq!(at(&copying, Some(1), UP, 2_001), None, "it is switching");
        let asked = Migration {
            post_copy_wanted: true,
            ..copying.clone()
        };
        let latest = 2_000 + settings.switchover_timeout_ms;
        assert_eq!(at(&asked, None, UP, latest), None);
        assert_eq!(code(at(&asked, None, UP, latest + 1)), Code::DeadlineExceeded);
        let cannot = Target {
            obstacle: Some("userfaultfd is denied"),
            ..UP
        };
        assert_eq!(code(at(&copying, None, cannot, 2_001)), Code::PostCopyUnavailable);
        // Post-copy is impossible in the phase Preparing, because the target is not listening yet.
        let preparing = Migration {
            phase: MigrationPhase::Preparing.into(),
            ..copying
        };
        assert_eq!(code(at(&preparing, None, UP, 2_001)), Code::DeadlineExceeded);
    }

    #[test]
    fn page_discards_may_exceed_the_deadline_while_making_progress() {
        use crate::leader::progress::{ProgressTable, Side};

        let mut asked = migration(MigrationPhase::PreCopy);
        asked.post_copy_wanted = true;
        asked.options = Some(MigrationOptions {
            deadline_ms: 1_000,
            allow_postcopy: true,
            ..MigrationOptions::default()
        });
        let abort = |side, without_progress_ms| {
            let (table, now) = (ProgressTable::default(), std::time::Instant::now());
            let reported = drover_proto::v1::Progress {
                bytes_remaining: 4096,
                ..Default::default()
            };
            table.report(&asked, side, &reported, now);
            let discards = table.target_discards(&asked);
            let times = times(0, without_progress_ms, None);
            match next(
                &asked,
                times,
                Target { discards, ..UP },
                &default_settings(),
                600_000,
            )? {
                Next::Abort(fault) => Some(fault.code),
                other => panic!("not an abort: {other:?}"),
            }
        };
        assert_eq!(abort(Side::Target, 15_000), None);
        assert_eq!(abort(Side::Target, 15_001), Some(Code::Stalled));
        assert_eq!(abort(Side::Source, 0), Some(Code::DeadlineExceeded));
    }
}
