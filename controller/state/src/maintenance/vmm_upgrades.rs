//! At the end of a run, the VMs on its hosts get the installed VMM, one at a time. The first failure pauses the run, because
//! what is wrong with the installed VMM is wrong for the next VM too.

use drover_proto::v1::{MaintenanceRun, MaintenanceStep, MigrationPhase, PlanMigration, VmState};
use drover_proto::{ApiError, Code, text};

use crate::conflicts::{Intent, is_free};
use crate::migrations::preflight::preflight;
use crate::state::{State, is_ended, spec_of};

pub(super) enum Upgrade {
    Begin(PlanMigration),
    InProgress,
    Failed(ApiError),
    Complete,
}

pub(super) fn next_upgrade(state: &State, run: &MaintenanceRun) -> Upgrade {
    let with_drover = run.options.as_ref().is_some_and(|options| options.with_drover);
    let hosts = run.hosts.iter().filter(|entry| match entry.step() {
        MaintenanceStep::UpToDate => with_drover,
        step => step == MaintenanceStep::Done,
    });
    let is_skipped = |name: &String| run.options.iter().any(|options| options.skip.contains(name));
    let hosts = hosts.filter(|entry| !is_skipped(&entry.host));
    for host in hosts.filter_map(|entry| state.host(&entry.host)?.spec.as_ref()) {
        for vm in state.vms_on(&host.name) {
            let name = &spec_of(vm).name;
            let failed = |code, why| {
                let remedy = format!(
                    "; `ctl vm upgrade {name}` tries again, and `--skip {}` leaves out that host's VMs",
                    host.name
                );
                let message = text![format!("the VMM of {name} cannot be upgraded: "), why, remedy];
                Upgrade::Failed(ApiError::typed(code, message))
            };
            let last = state.migration(&vm.last_migration);
            let tried = last.filter(|last| last.is_upgrade() && last.created_ms >= run.resumed_ms);
            if tried.is_some_and(|tried| !is_ended(tried)) {
                return Upgrade::InProgress;
            }
            let is_outdated = host.vmm.is_some() && vm.vmm != host.vmm;
            let is_idle =
                vm.state() == VmState::Running && vm.desired_running && is_free(Intent::Migrate, vm);
            if !is_outdated || !is_idle {
                continue;
            }
            match tried {
                Some(tried) if tried.phase() == MigrationPhase::Aborted => {
                    return failed(
                        Code::UpdateFailed,
                        text![&tried.reason.clone().unwrap_or_default()],
                    );
                }
                Some(_) => continue,
                None => {}
            }
            let plan = PlanMigration {
                vm: name.clone(),
                to: host.name.clone(),
                upgrade: true,
                ..PlanMigration::default()
            };
            return match preflight(state, &plan)
                .ok()
                .and_then(|found| found.refusal().cloned())
            {
                Some(fault) => failed(fault.code, text![&fault]),
                None => Upgrade::Begin(plan),
            };
        }
    }
    Upgrade::Complete
}
