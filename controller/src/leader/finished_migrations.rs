//! Counts the migrations that end while this controller leads. The sum over all controllers counts each migration once;
//! one that ends during a change of the leader may be missed.

use std::collections::BTreeSet;
use std::time::Duration;

use drover_proto::Code;
use drover_proto::v1::{Migration, MigrationPhase};
use drover_state::State;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// Upper bounds of the blackout buckets, seconds; finest around the usual limits of 10 to 300 ms.
const BLACKOUT_BUCKETS: [f64; 15] = [
    0.002, 0.005, 0.01, 0.015, 0.02, 0.03, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.5, 1.0, 5.0,
];
/// Upper bounds of the duration buckets, seconds.
const DURATION_BUCKETS: [f64; 13] = [
    0.25, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 300.0, 900.0, 3600.0,
];

/// The result and error code labels. The number of error codes bounds the number of series.
type OutcomeLabels = [(&'static str, &'static str); 2];

/// Counters and histograms of ended migrations.
#[derive(Debug)]
pub struct MigrationCounters {
    last: Mutex<Option<LastUpdate>>,
    outcomes: Family<OutcomeLabels, Counter>,
    duration: Histogram,
    blackout: Histogram,
    sent: Counter,
}

/// The migrations known at the last update.
#[derive(Debug, Default)]
struct LastUpdate {
    in_progress: BTreeSet<String>,
    /// The number of the newest migration.
    number: u64,
}

impl Default for MigrationCounters {
    fn default() -> Self {
        Self {
            last: Mutex::default(),
            outcomes: Family::default(),
            duration: Histogram::new(DURATION_BUCKETS),
            blackout: Histogram::new(BLACKOUT_BUCKETS),
            sent: Counter::default(),
        }
    }
}

impl MigrationCounters {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "migrations_finished",
            "Migrations that ended while this controller led, by result and by the code of what aborted them",
            self.outcomes.clone(),
        );
        registry.register(
            "migration_duration_seconds",
            "From the source's connect until the guest ran at the target, of migrations that were done",
            self.duration.clone(),
        );
        registry.register(
            "migration_blackout_seconds",
            "How long the guest did not run during the switchover, of migrations that were done",
            self.blackout.clone(),
        );
        registry.register(
            "migration_transferred_bytes",
            "Bytes on the wire, source to target, of migrations that were done",
            self.sent.clone(),
        );
    }

    /// Resets tracking when this controller becomes the leader, because earlier leaders counted earlier migrations.
    pub fn begin(&self) {
        *self.last.lock() = None;
    }

    /// Counts the migrations that have ended since the last update.
    pub fn update(&self, state: &State) {
        let mut last = self.last.lock();
        let newest = state.migrations().next_back().map_or(0, number);
        let Some(last) = last.as_mut() else {
            let in_progress = state
                .migrations()
                .filter(|migration| !drover_state::is_ended(migration));
            *last = Some(LastUpdate {
                in_progress: in_progress.map(|migration| migration.id.clone()).collect(),
                number: newest,
            });
            return;
        };
        let new = state.migrations().rev();
        let new = new.take_while(|migration| number(migration) > last.number);
        last.in_progress.extend(new.map(|migration| migration.id.clone()));
        last.number = newest;
        last.in_progress.retain(|id| {
            let Some(migration) = state.migration(id) else {
                return false;
            };
            let ended = drover_state::is_ended(migration);
            if ended {
                self.count(migration);
            }
            !ended
        });
    }

    fn count(&self, migration: &Migration) {
        // A migration whose VM was lost during post-copy has the phase `Done` but also a failure reason.
        let code = migration.reason.as_ref().map(|reason| reason.code.as_str());
        let code = code.map(|code| Code::parse(code).map_or("other", Code::as_str));
        if migration.phase() != MigrationPhase::Done {
            let code = code.unwrap_or("other");
            self.outcomes
                .get_or_create(&[("result", "aborted"), ("code", code)])
                .inc();
            return;
        }
        self.outcomes
            .get_or_create(&[("result", "done"), ("code", code.unwrap_or(""))])
            .inc();
        // The receipt is missing if the target's agent was unavailable for too long after the commit.
        let Some(receipt) = &migration.receipt else {
            return;
        };
        self.duration
            .observe(Duration::from_millis(receipt.total_ms).as_secs_f64());
        self.sent.inc_by(receipt.bytes);
        if let Some(blackout) = &receipt.blackout_us {
            self.blackout
                .observe(Duration::from_micros(blackout.total).as_secs_f64());
        }
    }
}

/// The sequence number in a migration's id, such as 7 for "m7". It increases with each planned migration.
fn number(migration: &Migration) -> u64 {
    let digits = migration.id.strip_prefix('m');
    digits.and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::command::Kind;
    use drover_proto::v1::{
        AbortMigrationRequest, CreateVm, PlaceVm, PlanMigration, Reason, ReportVmRequest, VmState,
    };

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, vm_spec};

    fn plan(state: &mut State, vm: &str) {
        apply(
            state,
            Kind::PlanMigration(PlanMigration {
                vm: vm.into(),
                to: "host2".into(),
                ..PlanMigration::default()
            }),
        );
    }

    fn abort(state: &mut State, id: &str, code: &str) {
        let reason = Reason {
            code: code.into(),
            message: "because".into(),
            details: Vec::new(),
        };
        apply(
            state,
            Kind::AbortMigration(AbortMigrationRequest {
                migration: id.into(),
                reason: Some(reason),
                ..AbortMigrationRequest::default()
            }),
        );
    }

    #[test]
    fn leader_counts_each_finished_migration_exactly_once() {
        let (mut state, finished) = (state_with_vm(), MigrationCounters::default());
        plan(&mut state, "vm1");
        abort(&mut state, "m1", "cancelled");
        finished.update(&state);
        let count = |code| {
            finished
                .outcomes
                .get_or_create(&[("result", "aborted"), ("code", code)])
                .get()
        };
        assert_eq!(count("cancelled"), 0, "it ended before this controller led");
        plan(&mut state, "vm1");
        finished.update(&state);
        abort(&mut state, "m2", "cancelled");
        finished.update(&state);
        finished.update(&state);
        assert_eq!(count("cancelled"), 1);
        plan(&mut state, "vm1");
        abort(&mut state, "m3", "link_lost");
        finished.update(&state);
        assert_eq!((count("cancelled"), count("link_lost")), (1, 1));
        finished.begin();
        finished.update(&state);
        assert_eq!((count("cancelled"), count("link_lost")), (1, 1));
    }

    fn state_with_vm() -> State {
        let mut state = cluster();
        let create = CreateVm {
            spec: Some(vm_spec("vm1", 256)),
            start: true,
        };
        apply(&mut state, Kind::CreateVm(create));
        let place = PlaceVm {
            vm: "vm1".into(),
            host: "host1".into(),
            expected_epoch: 0,
        };
        apply(&mut state, Kind::PlaceVm(place));
        let mut runs = ReportVmRequest {
            host: "host1".into(),
            vm: "vm1".into(),
            epoch: 1,
            ..ReportVmRequest::default()
        };
        runs.set_state(VmState::Running);
        apply(&mut state, Kind::ReportVm(runs));
        state
    }

    #[test]
    fn finished_migration_is_recorded_in_the_histograms() {
        let finished = MigrationCounters::default();
        let mut done = Migration {
            receipt: Some(drover_proto::v1::Receipt {
                total_ms: 1_500,
                bytes: 7,
                blackout_us: Some(drover_proto::v1::Blackout {
                    total: 12_000,
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Migration::default()
        };
        done.set_phase(MigrationPhase::Done);
        finished.count(&done);
        let mut registry = Registry::with_prefix("drover");
        finished.register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for line in [
            "drover_migrations_finished_total{result=\"done\",code=\"\"} 1",
            "drover_migration_duration_seconds_bucket{le=\"2.0\"} 1",
            "drover_migration_blackout_seconds_bucket{le=\"0.01\"} 0",
            "drover_migration_blackout_seconds_bucket{le=\"0.015\"} 1",
            "drover_migration_transferred_bytes_total 7",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in {text}");
        }
    }
}
