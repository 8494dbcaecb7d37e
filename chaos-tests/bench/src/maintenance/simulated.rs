//! A run with `--rotate` by the real planners, on a cluster that exists only as a state. Hosts and migrations succeed at once.

use anyhow::{Result, bail};
use drover_chaos_cluster::cluster::host_name;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdvanceMigration, Command, CommitHandoverRequest, FinishMigration, HostUpdates, MaintenanceOptions,
    MaintenanceState, Migration, MigrationPhase, RaiseFeatureLevel, Receipt, ReportUpdatesRequest,
    ReportVmRequest, StartMaintenance, StartMaintenanceRequest, UpdateAction, UpdateResult, VmState,
};
use drover_state::levels::FEATURE_LEVEL;
use drover_state::maintenance::{self, Facts};
use drover_state::{State, drain_steps};

use crate::many::to_error;
use crate::records::{place_vm, register_host};

/// The size of the cluster.
pub const HOSTS: usize = 10;
const VMS: usize = 20 * HOSTS;
/// More steps than a run needs.
const STEPS_MAX: usize = 100 * VMS;

#[derive(Default)]
struct Simulation {
    state: State,
    now_ms: u64,
}

/// The mean number of migrations of a VM.
pub fn migrations_per_vm() -> Result<f64> {
    let mut cluster = Simulation::default();
    cluster.apply([Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: FEATURE_LEVEL,
    })])?;
    cluster.apply((0..HOSTS).map(register_host))?;
    for number in 0..VMS {
        let (vm, host) = (format!("vm{number}"), number % HOSTS);
        cluster.apply(place_vm(&vm, host))?;
        cluster.apply([Kind::ReportVm(ReportVmRequest {
            host: host_name(host),
            vm,
            epoch: 1,
            state: VmState::Running.into(),
            ..ReportVmRequest::default()
        })])?;
    }
    let options = MaintenanceOptions {
        rotate: true,
        ..MaintenanceOptions::default()
    };
    cluster.apply([Kind::StartMaintenance(StartMaintenance {
        asked: Some(StartMaintenanceRequest {
            options: Some(options),
            ..StartMaintenanceRequest::default()
        }),
        ..StartMaintenance::default()
    })])?;
    for _ in 0..STEPS_MAX {
        let commands = cluster.next_commands();
        if commands.is_empty() {
            break;
        }
        cluster.apply(commands)?;
    }
    match cluster.state.maintenance_runs().next_back() {
        Some(run) if run.state() == MaintenanceState::Done => {
            Ok(cluster.state.migrations().count() as f64 / VMS as f64)
        }
        run => bail!("the simulated run has not ended: {run:?}"),
    }
}

impl Simulation {
    fn apply(&mut self, kinds: impl IntoIterator<Item = Kind>) -> Result<()> {
        for kind in kinds {
            self.now_ms += 1;
            let command = Command {
                now_ms: self.now_ms,
                kind: Some(kind),
                ..Command::default()
            };
            drover_state::into_result(drover_state::apply(&mut self.state, &command).0).map_err(to_error)?;
        }
        Ok(())
    }

    /// The leader's next command, or else the hosts' next commands.
    fn next_commands(&self) -> Vec<Kind> {
        let facts = Facts {
            now_ms: self.now_ms,
            leading_ms: self.now_ms,
            missing_controllers: Vec::new(),
            controller_hosts: Vec::new(),
            vital_hosts: Vec::new(),
            client_silence_ms: 0,
            has_heard: &|_, _| true,
        };
        let state = &self.state;
        let planned = maintenance::plan(state, &facts);
        if let Some(command) = planned.or_else(|| drain_steps::plan(state, self.now_ms).into_iter().next()) {
            return vec![command];
        }
        let migrations = state.active_migrations().flat_map(complete);
        let reports = (0..HOSTS).filter_map(|host| report(state, host_name(host)));
        migrations.chain(reports).collect()
    }
}

/// The commands that take a planned migration to its end.
fn complete(migration: &Migration) -> [Kind; 4] {
    let advance = |phase: MigrationPhase, target_addr: &str| {
        Kind::AdvanceMigration(AdvanceMigration {
            id: migration.id.clone(),
            phase: phase.into(),
            target_addr: target_addr.to_owned(),
        })
    };
    [
        advance(MigrationPhase::Preparing, ""),
        advance(MigrationPhase::PreCopy, "127.0.0.1:1"),
        Kind::CommitHandover(CommitHandoverRequest {
            host: migration.to.clone(),
            migration: migration.id.clone(),
            vm: migration.vm.clone(),
            epoch: migration.epoch,
            ..CommitHandoverRequest::default()
        }),
        Kind::FinishMigration(FinishMigration {
            id: migration.id.clone(),
            receipt: Some(Receipt::default()),
        }),
    ]
}

/// The host's answer to its order, if it has one. It has one package to install, which needs no reboot.
fn report(state: &State, host: String) -> Option<Kind> {
    let order = drover_state::desired(state, &host).update_order?;
    Some(Kind::ReportUpdates(ReportUpdatesRequest {
        host,
        updates: Some(HostUpdates {
            packages: u32::from(order.action() == UpdateAction::Download),
            ..HostUpdates::default()
        }),
        result: Some(UpdateResult {
            order: order.id,
            ..UpdateResult::default()
        }),
        ..ReportUpdatesRequest::default()
    }))
}
