//! Preflight checks of a migration. Planning and the dry run share them, so a migration that passes the dry run is
//! accepted, unless something changes in between.
//!
//! A plan is refused with the first failed check; the dry run lists all. Problems that the two VMMs find later are not
//! covered.

use drover_proto::text::Text;
use drover_proto::v1::{Host, MigrationOptions, MovedDisk, PlanMigration, Vm, VmState};
use drover_proto::{ApiError, Code, text};

use crate::conflicts::{Activity, Intent, conflicts};
use crate::fields::quoted;
use crate::hosts::cluster_shutdown::check_not_shut_down;
use crate::hosts::has_pool;
use crate::levels::{KVM_CPUS, QUARANTINED_TARGETS};
use crate::migrations::migration_policy::{options_of, requested_policy};
use crate::migrations::moving_disks::{Selection, moving_disks};
use crate::migrations::recent_times::set_times;
use crate::networks;
use crate::reasons::obstacle_of;
use crate::requests::validate;
use crate::scheduling::placement;
use crate::state::{State, host_of, occupies, spec_of};
use crate::vms::checks::{stays_running, wrong_vm_state};
use crate::vms::purpose::Purpose;

/// The only check whose failure is not fatal: without post-copy support the migration uses only pre-copy.
const POST_COPY: &str = "post_copy";

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreflightCheck {
    /// The stable name: `options`, `migration`, `state`, `target`, `other_host`, `host_up`, `memory`, `vcpus`,
    /// `images`, `cpu`, `device_model`, `post_copy`; `pools` if the VM has disks, `cdrom` if it has a CD, `networks` if
    /// it has NICs, `snapshot` if one is being taken; for upgrades also `installed` and `running`.
    pub check: &'static str,
    /// A description of the passed check, or the error that rejects the migration.
    pub outcome: Result<String, ApiError>,
}

/// The results of all preflight checks, in order. A plan is rejected with the first failure.
#[derive(Clone, Debug, PartialEq)]
pub struct Preflight {
    /// The VM's current host; empty if it never started.
    pub from: String,
    /// The target: the requested one or the best one; empty if there is none.
    pub to: String,
    /// The options merged with the policies of the VM and the cluster; unchanged if they are invalid.
    pub options: MigrationOptions,
    /// The disks that move with the VM.
    pub disks: Vec<MovedDisk>,
    /// The result of each check, in order.
    pub checks: Vec<PreflightCheck>,
    /// Network outage of the guest after the migration, caused by a bridge's spanning tree protocol, in seconds.
    pub network_delay_s: u32,
}

impl Preflight {
    /// The first failed check that refuses the migration.
    pub fn refusal(&self) -> Option<&ApiError> {
        self.checks
            .iter()
            .filter(|finding| finding.check != POST_COPY)
            .find_map(|finding| finding.outcome.as_ref().err())
    }

    /// Why post-copy is not possible, although it is allowed.
    pub fn post_copy_refusal(&self) -> Option<&ApiError> {
        self.checks.iter().find_map(|finding| {
            finding
                .outcome
                .as_ref()
                .err()
                .filter(|_| finding.check == POST_COPY)
        })
    }

    /// Adds the pause, state and commit times expected at `now_ms` to the options. No check depends on them.
    #[must_use]
    pub fn with_recent_times(mut self, state: &State, now_ms: u64) -> Self {
        set_times(state, &self.from, &self.to, now_ms, &mut self.options);
        self
    }

    fn add(&mut self, check: &'static str, outcome: Result<String, ApiError>) {
        self.checks.push(PreflightCheck { check, outcome });
    }
}

/// Runs all checks for `plan`.
///
/// # Errors
/// `vm_not_found`
pub fn preflight(state: &State, plan: &PlanMigration) -> Result<Preflight, ApiError> {
    preflight_with(state, plan, selection_of(plan))
}

/// The disks that the plan allows to move.
pub(crate) fn selection_of(plan: &PlanMigration) -> Selection<'_> {
    match plan.pool.as_str() {
        "" if plan.move_disks && !plan.to.is_empty() => Selection::Unreachable,
        "" => Selection::Local,
        pool => Selection::Into(pool),
    }
}

/// Like [`preflight`], with an explicit selection of the disks to move.
pub(crate) fn preflight_with(
    state: &State,
    plan: &PlanMigration,
    disks: Selection<'_>,
) -> Result<Preflight, ApiError> {
    let vm = state.vm(&plan.vm).ok_or_else(|| {
        ApiError::new(Code::VmNotFound, format!("VM {} not found", quoted(&plan.vm))).field("vm")
    })?;
    let validated = if plan.upgrade {
        validate::upgrade_options
    } else {
        validate::options
    };
    let options = validated(Some(&options_of(state, plan)), &state.settings);
    let mut found = Preflight {
        from: host_of(vm).to_owned(),
        to: plan.to.clone(),
        options: match &options {
            Ok(options) => *options,
            Err(_) => plan.options.unwrap_or_default(),
        },
        disks: Vec::new(),
        checks: Vec::new(),
        network_delay_s: 0,
    };
    let within = "valid".to_owned();
    found.add("options", options.map(|_| within));
    let busy = conflicts(Intent::Migrate, "vm", vm);
    if busy.iter().all(|(activity, _)| *activity != Activity::Migration) {
        found.add("migration", Ok(format!("{} is not being migrated", plan.vm)));
    }
    for (activity, refusal) in busy {
        let check = match activity {
            Activity::Migration => "migration",
            Activity::Snapshot => "snapshot",
            _ => "state",
        };
        found.add(check, Err(refusal));
    }
    found.add(
        "state",
        check_not_shut_down(state).and_then(|()| check_running(state, vm, plan)),
    );
    if let Selection::Into(pool) = disks
        && !state.hosts().any(|host| has_pool(host, pool))
    {
        let message = format!("no host has a pool {}; see `ctl pool list`", quoted(pool));
        found.add(
            "pools",
            Err(ApiError::new(Code::PoolNotFound, message).field("pool")),
        );
    } else if plan.upgrade {
        check_upgrade(state, vm, &plan.vm, &mut found);
        check_disks_of_upgrade(state, vm, disks, &mut found);
    } else if plan.to.is_empty() {
        select_target(state, vm, disks, &mut found);
    } else {
        check_target(state, vm, &plan.vm, disks, &mut found);
    }
    check_post_copy(state, plan, &mut found);
    if !plan.upgrade {
        found.network_delay_s = networks::forward_delay_s(state, spec_of(vm), &found.to);
    }
    Ok(found)
}

/// Checks that the target supports post-copy, if post-copy is allowed. If only a policy allows it, the check passes on
/// a target without support, and the migration uses only pre-copy.
fn check_post_copy(state: &State, plan: &PlanMigration, found: &mut Preflight) {
    let Some(host) = state.host(&found.to).filter(|_| found.options.allow_postcopy) else {
        return;
    };
    let to = &found.to;
    let outcome = match post_copy_obstacle(host) {
        None => Ok(format!("{to} supports post-copy")),
        Some(why) if requested_policy(plan).allow_postcopy.is_none() => {
            found.options.allow_postcopy = false;
            Ok(format!("{to} gets the VM by pre-copy only: {why}"))
        }
        Some(why) => Err(ApiError::new(
            Code::PostCopyUnavailable,
            format!("{to} does not support post-copy, so the migration uses only pre-copy: {why}"),
        )
        .field("to")),
    };
    found.add(POST_COPY, outcome);
}

/// The reported reason why the host lacks post-copy. Older agents report none, and detect it during the migration.
pub fn post_copy_obstacle(host: &Host) -> Option<&str> {
    let status = host.spec.as_ref().map_or("", |spec| spec.post_copy.as_str());
    Some(status).filter(|status| !matches!(*status, "" | "ok"))
}

fn check_running(state: &State, vm: &Vm, plan: &PlanMigration) -> Result<String, ApiError> {
    let name = &plan.vm;
    if vm.state() == VmState::Running && stays_running(state, vm) && !vm.deleting {
        (state.check_not_unreachable(host_of(vm))).map_err(|fault| fault.field("vm"))?;
        return Ok(format!("{name} is running on {}", host_of(vm)));
    }
    let mut right = "only a running VM can be migrated".to_owned();
    if !plan.upgrade && !occupies(vm) {
        right += &format!(
            " live; move its volumes instead, with `ctl migrate {name} HOST` (REST: `POST /vms/{name}/move`)"
        );
    }
    Err(wrong_vm_state(name, vm, &right))
}

/// Selects the best target host for a plan that names no target.
fn select_target(state: &State, vm: &Vm, disks: Selection<'_>, found: &mut Preflight) {
    let from = found.from.clone();
    let has_wanted_pool = |name: &str| match disks {
        Selection::Into(pool) => state.host(name).is_some_and(|host| has_pool(host, pool)),
        _ => true,
    };
    let purpose = Purpose::Migrate { from: &from };
    let selected =
        placement::select_host_among(state, spec_of(vm), purpose, has_wanted_pool).and_then(|to| {
            let message = "no suitable host has the requested pool; see `ctl pool list`, or name a host";
            to.ok_or_else(|| ApiError::new(Code::NoHostFits, message))
        });
    match selected {
        Ok(to) => {
            found.add("target", Ok(format!("{to} is the best suitable host")));
            if let Some(host) = state.host(&to) {
                for (check, outcome) in target_checks(state, vm, host, disks, found) {
                    found.add(check, outcome.map(|good| format!("{to}: {good}")));
                }
            }
            found.to = to;
        }
        Err(fault) => found.add("target", Err(fault.field("to"))),
    }
}

/// Runs [`placement::target_checks`], and records the disks that move in `found`.
fn target_checks(
    state: &State,
    vm: &Vm,
    host: &Host,
    disks: Selection<'_>,
    found: &mut Preflight,
) -> Vec<(&'static str, Result<String, ApiError>)> {
    let route = (host_of(vm), host);
    let disks = moving_disks(state, spec_of(vm), route, disks);
    let checks = placement::target_checks(state, spec_of(vm), route, &disks);
    found.disks = disks.unwrap_or_default();
    checks
}

/// Checks the disk moves of a VMM upgrade, which moves disks only on explicit request.
fn check_disks_of_upgrade(state: &State, vm: &Vm, disks: Selection<'_>, found: &mut Preflight) {
    let (from, is_requested) = (
        host_of(vm),
        matches!(disks, Selection::Into(_) | Selection::Volume(..)),
    );
    let Some(host) = state.host(from).filter(|_| is_requested) else {
        return;
    };
    match moving_disks(state, spec_of(vm), (from, host), disks) {
        Ok(disks) => found.disks = disks,
        Err(fault) => {
            let message = text![&spec_of(vm).name, " runs on ", from, ": ", &fault];
            found.add("pools", Err(ApiError::typed(fault.code, message).field("pool")));
        }
    }
}

/// An upgrade: the target is the VM's own host with its installed VMM. Capacity is not checked, because the two VMMs
/// share the memory and never run at the same time.
fn check_upgrade(state: &State, vm: &Vm, name: &str, found: &mut Preflight) {
    let (from, to) = (found.from.clone(), found.to.clone());
    let refused = |code, field, message: String| Err(ApiError::new(code, message).field(field));
    if to != from {
        let message = format!(
            "to is {}, but an upgrade keeps {name} on its host {from:?}",
            quoted(&to)
        );
        return found.add("target", refused(Code::InvalidArgument, "to", message));
    }
    let Some(host) = state.host(&from) else {
        let message = format!("{name} has no VMM to upgrade, because it never ran");
        return found.add("target", refused(Code::VmState, "vm", message));
    };
    found.add("target", Ok(format!("{name} stays on {from}")));
    found.add(
        "host_up",
        if state.host_is_up(&from) {
            Ok(format!("{from} is up"))
        } else {
            let message = format!("{name} is on {from}, which is down");
            refused(Code::HostDown, "vm", message)
        },
    );
    let installed = host.spec.as_ref().and_then(|spec| spec.vmm.as_ref());
    found.add(
        "installed",
        match installed {
            Some(build) => Ok(format!("{from} has VMM {build} installed")),
            None => {
                let message = format!(
                    "the agent on {from} reports no installed VMM: the VMM does not support --version, or the agent is too old"
                );
                refused(Code::VmmStartFailed, "vm", message)
            }
        },
    );
    found.add(
        "running",
        match &vm.vmm {
            Some(build) if Some(build) == installed => {
                Ok(format!("{name} already runs in the installed VMM {build}"))
            }
            Some(build) => Ok(format!("{name} runs in VMM {build}, which can be upgraded")),
            None => {
                let message =
                    format!("the VMM of {name} is too old for an upgrade; migrate the VM to another host");
                refused(Code::ProtocolVersion, "vm", message)
            }
        },
    );
    // Check the device model, because the installed VMM may be older than the running VMM.
    if state.feature_level() >= KVM_CPUS
        && let Err(fault) =
            placement::check_device_model(state, spec_of(vm), Purpose::Migrate { from: &from }, host)
    {
        let message = text![
            format!("the VMM installed on {from} cannot take {name}: "),
            &fault
        ];
        found.add(
            "device_model",
            Err(ApiError::typed(fault.code, message).field("vm")),
        );
    }
}

/// Runs all checks on an explicitly requested target.
fn check_target(state: &State, vm: &Vm, name: &str, disks: Selection<'_>, found: &mut Preflight) {
    let (from, to) = (found.from.clone(), found.to.clone());
    let refused = |code, message: String| Err(ApiError::new(code, message).field("to"));
    let unsuitable = |message: Text| Err(ApiError::typed(Code::NoHostFits, message).field("to"));
    let of_target =
        |obstacle: Text| obstacle_of(&ApiError::typed(Code::NoHostFits, text![&to, ": ", obstacle]));
    let Some(host) = state.host(&to) else {
        let message = format!("host {} not found", quoted(&to));
        return found.add("target", refused(Code::HostNotFound, message));
    };
    found.add("target", Ok(format!("{to} is registered")));
    if to == from {
        let message = format!(
            "{name} is already on {to}; to replace its VMM there, use `ctl vm upgrade {name}`; for another pool, `ctl volume move`"
        );
        return found.add("other_host", refused(Code::SameHost, message));
    }
    found.add("other_host", Ok(format!("{to} is not {from}")));
    found.add(
        "host_up",
        if state.host_is_up(&to) {
            (host.check_not_unreachable())
                .map(|()| format!("{to} is up"))
                .map_err(|fault| fault.field("to"))
        } else {
            refused(Code::HostDown, format!("{to} is down"))
        },
    );
    if let Some(cordon) = &host.cordon {
        let message = of_target(placement::cordon_message(&to, cordon));
        found.add("host_up", unsuitable(message));
    }
    if let Err(fault) = placement::check_data_folder(host) {
        found.add("host_up", unsuitable(of_target(obstacle_of(&fault))));
    }
    if host.quarantined_ms != 0 && state.feature_level() >= QUARANTINED_TARGETS {
        let message = of_target(placement::quarantine_message(&to));
        found.add("host_up", unsuitable(message));
    }
    for (check, outcome) in target_checks(state, vm, host, disks, found) {
        let outcome = match outcome {
            Ok(good) => Ok(format!("{to}: {good}")),
            Err(fault) => unsuitable(text![&to, " cannot take ", name, ": ", obstacle_of(&fault)]),
        };
        found.add(check, outcome);
    }
}
