//! Chooses the target host for the volumes of a stopped VM. `apply::storage::vm_moves` handles the log entries.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use drover_proto::v1::{Host, MovedDisk, PlanMigration, Vm, VmSpec, Volume};
use drover_proto::{ApiError, Code, text};

use crate::conflicts::{Intent, check_free};
use crate::fields::{self, quoted};
use crate::hosts::{check_pool, has_pool, host_name};
use crate::levels::FOLLOWING_VOLUMES;
use crate::migrations::following::{bound_volumes, check_moves, moves_to, without};
use crate::migrations::preflight::{Preflight, PreflightCheck};
use crate::reasons::obstacle_of;
use crate::scheduling::affinity::has_labels;
use crate::scheduling::placement::{check_cordon, check_feasible_on, select_host, select_host_among};
use crate::state::{State, occupies, spec_of};
use crate::storage::local_pools::pool_owner;
use crate::storage::pool_choice::{HostPools, shortage_on};
use crate::storage::pool_space::wanted_bytes;
use crate::vms::checks::wrong_vm_state;
use crate::vms::purpose::Purpose;

/// Selects the host that needs the least data copied, among hosts that could start the VM now if they had `volumes`.
/// Hosts whose pools have enough space come first. `moves_to` returns `None` for an excluded host.
///
/// # Errors
/// `no_host_fits` if the volumes are not the obstacle.
pub(super) fn nearest_host(
    state: &State,
    spec: &VmSpec,
    volumes: &[&Volume],
    moves_to: &dyn Fn(&Host) -> Option<Vec<MovedDisk>>,
) -> Result<Option<String>, ApiError> {
    let rest = without(spec, volumes);
    select_host(state, &rest, Purpose::Start)?;
    let mut owners: BTreeMap<&str, u64> = BTreeMap::new();
    for volume in volumes {
        if let Some(owner) = pool_owner(state, &volume.pool) {
            *owners.entry(host_name(owner)).or_default() += wanted_bytes(state, volume);
        }
    }
    let mut owners: Vec<(&str, u64)> = owners.into_iter().collect();
    owners.sort_by_key(|(_, bytes)| Reverse(*bytes));
    for needs_room in [true, false] {
        let is_usable = |host: &Host| {
            let moves = moves_to(host).filter(|moves| !moves.is_empty());
            moves.is_some_and(|moves| !needs_room || shortage_on(state, host, spec, &moves) == 0)
        };
        for only in owners.iter().map(|(owner, _)| Some(*owner)).chain([None]) {
            let allows =
                |name: &str| only.is_none_or(|only| only == name) && state.host(name).is_some_and(is_usable);
            if let Some(host) = select_host_among(state, &rest, Purpose::Start, allows)? {
                return Ok(Some(host));
            }
        }
    }
    Ok(None)
}

/// The target and the checked moves for a user's request. `to` and `pool` may be empty.
pub(crate) fn requested_moves(
    state: &State,
    vm: &Vm,
    to: &str,
    pool: &str,
) -> Result<(String, Vec<MovedDisk>), ApiError> {
    let name = &spec_of(vm).name;
    check_free(Intent::MoveVm, "vm", vm)?;
    if occupies(vm) {
        let right =
            "only a stopped VM can be moved this way; migrate a running one, or wait until it has stopped";
        return Err(wrong_vm_state(name, vm, right));
    }
    let into = Some(pool).filter(|pool| !pool.is_empty());
    if let Some(pool) = into {
        fields::name("pool", pool)?;
        if !state.hosts().any(|host| has_pool(host, pool)) {
            let message = format!("no host has a pool {}; see `ctl pool list`", quoted(pool));
            return Err(ApiError::new(Code::PoolNotFound, message).field("pool"));
        }
    }
    // Ignore the VM's host pin, because the move updates it to the target.
    let spec = VmSpec {
        host: String::new(),
        ..spec_of(vm).clone()
    };
    let to = match to {
        "" => choose_target(state, &spec, into).map_err(|fault| fault.field("to"))?,
        to => to.to_owned(),
    };
    let Some(host) = state.host(&to) else {
        let message = format!("host {} not found", quoted(&to));
        return Err(ApiError::new(Code::HostNotFound, message).field("to"));
    };
    host.check_not_unreachable().map_err(|fault| fault.field("to"))?;
    if !state.host_is_up(&to) {
        return Err(ApiError::new(
            Code::HostDown,
            format!("{to} is down; wait until it is up, or choose another host"),
        )
        .field("to"));
    }
    let moves = check_target(state, &spec, host, into).map_err(|fault| {
        let message = text![&to, " cannot take ", name, ": ", obstacle_of(&fault)];
        ApiError::typed(Code::NoHostFits, message).field("to")
    })?;
    check_moves(state, name, &moves).map_err(|fault| fault.field("vm"))?;
    Ok((to, moves))
}

/// Adapts a migration's dry run to a stopped VM. The failed `state` check is kept. The other checks do not apply, and
/// are replaced by the check `move`, which describes what `MoveVm` would do. If the request is refused for another
/// reason first, only that refusal is kept.
pub fn preview_vm_move(state: &State, plan: &PlanMigration, found: &mut Preflight) {
    let Some(vm) = state.vm(&plan.vm).filter(|vm| !plan.upgrade && !occupies(vm)) else {
        return;
    };
    (found.to, found.disks, found.network_delay_s) = (plan.to.clone(), Vec::new(), 0);
    let would_move = state.feature_level() >= FOLLOWING_VOLUMES
        && found
            .refusal()
            .is_some_and(|refusal| refusal.code == Code::VmState);
    if !would_move {
        found.checks.retain(|check| check.outcome.is_err());
        found.checks.truncate(1);
        return;
    }
    found
        .checks
        .retain(|check| check.check == "state" && check.outcome.is_err());
    let outcome = requested_moves(state, vm, &plan.to, &plan.pool).map(|(to, moves)| {
        let steps = describe_moves(state, spec_of(vm), &to, &moves);
        (found.to, found.disks) = (to, moves);
        format!("{} does not run, so only its volumes move: {steps}", plan.vm)
    });
    found.checks.push(PreflightCheck {
        check: "move",
        outcome,
    });
}

fn describe_moves(state: &State, spec: &VmSpec, to: &str, moves: &[MovedDisk]) -> String {
    let copy = |disk: &MovedDisk| format!("{} is copied into pool {}", disk.volume, disk.to_pool);
    let mut steps: Vec<String> = moves.iter().map(copy).collect();
    let placed = state.host(to).map(|host| HostPools::new(state, host).place(spec));
    for (volume, _) in placed.unwrap_or_default() {
        if moves.iter().all(|disk| disk.volume != volume) {
            steps.push(format!("{volume} is empty, and needs no copy"));
        }
    }
    match steps.is_empty() {
        true => format!("{to} reaches all of them already"),
        false => steps.join("; "),
    }
}

fn choose_target(state: &State, spec: &VmSpec, into: Option<&str>) -> Result<String, ApiError> {
    let volumes = bound_volumes(state, spec);
    let moves = |host: &Host| moves_to(state, spec, host, into).ok();
    nearest_host(state, spec, &volumes, &moves)?.ok_or_else(|| {
        let message = match into {
            Some(pool) => format!("no suitable host has pool {pool}, or the volumes are there already"),
            None if volumes.is_empty() => {
                format!(
                    "{} has no local volumes, so there is nothing to move: start it",
                    spec.name
                )
            }
            None => format!(
                "no other host is suitable for {}; name a host to see why",
                spec.name
            ),
        };
        ApiError::new(Code::NoHostFits, message)
    })
}

/// The moves to `host`, if it could run the VM, ignoring current memory use. Error messages omit the host's name.
fn check_target(
    state: &State,
    spec: &VmSpec,
    host: &Host,
    into: Option<&str>,
) -> Result<Vec<MovedDisk>, ApiError> {
    check_cordon(host)?;
    has_labels(spec, host)?;
    into.map_or(Ok(()), |pool| check_pool(host, pool))?;
    let moves = moves_to(state, spec, host, into)?;
    let moved: Vec<&Volume> = moves
        .iter()
        .filter_map(|disk| state.volume(&disk.volume))
        .collect();
    check_feasible_on(state, &without(spec, &moved), Purpose::Start, host)?;
    Ok(moves)
}
