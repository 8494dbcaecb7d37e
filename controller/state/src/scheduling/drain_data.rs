//! Chooses the target pools for the volumes and snapshots of a drained host.
//!
//! Local volumes that share a VM form a group, which moves to one host. A snapshot follows its VM's volumes. No target
//! is stored: the host with most of the group wins, so later moves follow the first, even if the leader or the hosts
//! change. If a target fails repeatedly, the volumes already there move on with the rest.
//!
//! All volumes of one VM move in one commit. The VM's host pin is kept, as when a drain migrates a running VM.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use drover_proto::text::Text;
use drover_proto::v1::{
    DrainData, DrainedData, Host, MovedDisk, Reason, Snapshot, SnapshotPhase, Vm, VmSpec, VmState, Volume,
};
use drover_proto::{ApiError, Code, text};

use crate::conflicts::{Intent, check_free};
use crate::fields::listed_texts;
use crate::hosts::{has_pool, host_name};
use crate::limits::{OPERATIONS_ACTIVE_MAX, POOL_DEFAULT, REASON_BYTES_MAX};
use crate::operations::table::OperationBy;
use crate::scheduling::affinity::has_labels;
use crate::scheduling::cordons::is_rebooting;
use crate::scheduling::placement::{check_feasible_on, select_host};
use crate::state::index::VmBy;
use crate::state::{State, host_of, is_importing, occupies, spec_of, specs_of};
use crate::storage::growth::check_fits;
use crate::storage::host_data::{Item, belongs_to, data_on, has_file_work};
use crate::storage::images::check_images;
use crate::storage::local_pools::{dropped_by, local_pools, pool_owner};
use crate::storage::pool_choice::{HostPools, is_open};
use crate::storage::pool_space::room_bytes;
use crate::storage::snapshot_moves::check_snapshot_move;
use crate::storage::snapshots::start_purpose;
use crate::storage::transfers::supports_transfers;
use crate::storage::volume_moves::check_drained_move;
use crate::vms::cpu::check_cpu;
use crate::vms::purpose::Purpose;

/// Number of failed moves of an item to one pool after which that pool is no longer tried.
const POOL_ATTEMPTS_MAX: usize = 3;
/// Number of failed moves after which an item is no longer retried: if two targets fail, the source is likely at fault.
const ATTEMPTS_MAX: usize = 2 * POOL_ATTEMPTS_MAX;
/// Retry delay from the start of a failed move, in ms, multiplied by the number of failures.
const RETRY_BACKOFF_MS: u64 = 2_000;

/// The next drain step for one volume or snapshot.
pub(super) enum Step<'a> {
    /// Move the item into this pool.
    Move(&'a str),
    /// Wait for work in progress to finish.
    Wait,
    /// A VM or another item must move first.
    Follow,
    Stuck(Text),
}

/// The next step for all data of the host.
pub(super) enum Outlook {
    Move(DrainData),
    /// The limit of concurrent moves or operations is reached.
    Full,
    /// No move can begin now. `is_busy` is set if work in progress may unblock a move.
    Idle {
        is_busy: bool,
        obstacle: Option<Reason>,
    },
}

/// The moves that would bring a group of volumes, or a snapshot, to one host.
struct Destination<'a> {
    host: &'a Host,
    moves: Vec<(Item<'a>, &'a str)>,
}

/// Plans the moves of one drained host's volumes and snapshots.
pub(super) struct DataDrain<'a> {
    state: &'a State,
    host: &'a str,
    attempts: &'a [DrainedData],
    now_ms: u64,
}

impl<'a> DataDrain<'a> {
    pub(super) fn new(state: &'a State, host: &'a str, attempts: &'a [DrainedData], now_ms: u64) -> Self {
        Self {
            state,
            host,
            attempts,
            now_ms,
        }
    }

    /// Decides the next step for the host's data, with at most `at_once` concurrent moves.
    pub(super) fn outlook(&self, at_once: usize) -> Outlook {
        let state = self.state;
        let is_active = |entry: &&DrainedData| {
            Item::find(state, &entry.subject).is_some_and(|item| item.is_moved_by(entry.number))
        };
        if self.attempts.iter().filter(is_active).count() >= at_once
            || state.operations.tagged(OperationBy::Active, "").len() >= OPERATIONS_ACTIVE_MAX
        {
            return Outlook::Full;
        }
        let (mut is_busy, mut stuck) = (has_file_work(state, self.host), Vec::new());
        for group in self.groups() {
            let steps = self.steps(&group);
            for (item, step) in &steps {
                match step {
                    Step::Move(pool) => {
                        if let Some(companions) = self.companions(*item, &steps) {
                            return Outlook::Move(DrainData {
                                host: self.host.to_owned(),
                                subject: item.subject(),
                                pool: (*pool).to_owned(),
                                companions,
                            });
                        }
                    }
                    Step::Wait => is_busy = true,
                    Step::Follow => {}
                    Step::Stuck(why) => {
                        stuck.push(text![item.description(), " cannot be moved (", why.clone(), ")"])
                    }
                }
            }
        }
        let obstacle = (!stuck.is_empty()).then(|| {
            let message = listed_texts(&stuck).truncated(REASON_BYTES_MAX);
            message.into_reason(Code::NoHostFits.as_str())
        });
        Outlook::Idle { is_busy, obstacle }
    }

    /// The volume moves that must accompany `item` (same VM); `None` if any cannot begin. Volumes on other hosts move
    /// separately, so that their failures cannot keep this host from being emptied.
    fn companions(&self, item: Item<'a>, steps: &[(Item<'a>, Step<'a>)]) -> Option<Vec<MovedDisk>> {
        let mut companions = Vec::new();
        let Item::Volume(first) = item else {
            return Some(companions);
        };
        let vm = self.state.vms_with_volume(&first.name).next();
        let disks = vm.map_or(&[][..], |vm| &spec_of(vm).disks);
        for (other, step) in steps {
            let Item::Volume(volume) = *other else { continue };
            let is_companion = volume.name != first.name
                && disks.iter().any(|disk| disk.volume == volume.name)
                && self.must_leave(*other) == self.must_leave(item);
            match step {
                _ if !is_companion => {}
                Step::Move(pool) => companions.push(MovedDisk {
                    volume: volume.name.clone(),
                    to_pool: (*pool).to_owned(),
                    ..MovedDisk::default()
                }),
                // A running VM also reads this volume, and its migration will move it.
                Step::Follow => {}
                Step::Wait | Step::Stuck(_) => return None,
            }
        }
        Some(companions)
    }

    fn must_leave(&self, item: Item<'_>) -> bool {
        item.has_data() && belongs_to(self.state, item.final_pool(), self.host)
    }

    /// The groups of items with data that must leave the host: volume groups first, then one group per snapshot.
    pub(super) fn groups(&self) -> Vec<Vec<Item<'a>>> {
        let state = self.state;
        let (mut groups, mut seen) = (Vec::new(), BTreeSet::new());
        for first in data_on(state, self.host) {
            if !self.must_leave(first) || !seen.insert(first.subject()) {
                continue;
            }
            let (mut group, mut next) = (vec![first], 0);
            while let Some(&Item::Volume(volume)) = group.get(next) {
                let specs = state.vms_with_volume(&volume.name).flat_map(specs_of);
                let others = specs.flat_map(|spec| &spec.disks);
                for other in others.filter_map(|disk| state.volume(&disk.volume).map(Item::Volume)) {
                    let is_local = other.has_data() && pool_owner(state, other.final_pool()).is_some();
                    if is_local && seen.insert(other.subject()) {
                        group.push(other);
                    }
                }
                next += 1;
            }
            groups.push(group);
        }
        groups
    }

    /// The steps for the items of a group, in order. An item is left out if it need not move, or waits for other items.
    pub(super) fn steps(&self, group: &[Item<'a>]) -> Vec<(Item<'a>, Step<'a>)> {
        let leaving = || group.iter().copied().filter(|item| self.must_leave(*item));
        let hindered: Vec<(Item<'a>, Step<'a>)> = leaving()
            .filter_map(|item| Some((item, self.hindrance(item)?)))
            .collect();
        let is_held = hindered.iter().any(|(_, step)| !matches!(step, Step::Follow));
        if is_held || hindered.len() == group.len() {
            return hindered;
        }
        let Some(Destination { mut moves, .. }) = self.destination(group) else {
            let why = "no other host that takes VMs has a pool; add one, or run `ctl host uncordon HOST`";
            return leaving().map(|item| (item, Step::Stuck(why.into()))).collect();
        };
        // Move items on other hosts first, because the drain forgets the group once this host's items have left.
        moves.sort_by_key(|(item, _)| self.must_leave(*item));
        let mut steps = Vec::new();
        for (item, pool) in moves {
            let step = self.hindrance(item).unwrap_or_else(|| self.attempt(item, pool));
            match step {
                _ if self.must_leave(item) => steps.push((item, step)),
                Step::Move(_) => steps.push((item, step)),
                Step::Wait => return vec![(item, step)],
                // An item that is stuck on another host must not block the drain of this host.
                Step::Follow | Step::Stuck(_) => {}
            }
        }
        steps
    }

    /// The step for an item that cannot move to any target now. `None` if it can move.
    fn hindrance(&self, item: Item<'a>) -> Option<Step<'a>> {
        match item {
            _ if item.moving().is_some() => Some(Step::Wait),
            Item::Volume(volume) => self.hindrance_of_volume(volume),
            Item::Snapshot(snapshot) if snapshot.phase() != SnapshotPhase::Ready => Some(Step::Wait),
            Item::Snapshot(snapshot) => {
                let stays = |vm: &Vm| {
                    let mut volumes = self.volumes_of(spec_of(vm)).into_iter();
                    occupies(vm) && host_of(vm) == self.host
                        || volumes.any(|volume| self.must_leave(Item::Volume(volume)))
                };
                self.owners(snapshot)
                    .into_iter()
                    .any(stays)
                    .then_some(Step::Follow)
            }
        }
    }

    fn hindrance_of_volume(&self, volume: &Volume) -> Option<Step<'a>> {
        let state = self.state;
        if is_importing(volume) && dropped_by(state, &volume.pool).is_none() {
            return Some(Step::Wait);
        }
        for vm in state.vms_with_volume(&volume.name).filter(|vm| !occupies(vm)) {
            if is_rebooting(state, vm, self.host) {
                return Some(Step::Wait);
            }
            if let Err(fault) = check_free(Intent::MoveDisk, "name", vm) {
                return Some(match restore_advances(state, vm) {
                    true => Step::Wait,
                    false => Step::Stuck(Text::from(&fault)),
                });
            }
        }
        state
            .vms_with_volume(&volume.name)
            .any(occupies)
            .then_some(Step::Follow)
    }

    /// The VMs that need the snapshot near their volumes, the most urgent one first.
    fn owners(&self, snapshot: &Snapshot) -> Vec<&'a Vm> {
        let state = self.state;
        let restoring = state.vms.find(VmBy::Restore, &snapshot.id);
        restoring.chain(state.vm_of_snapshot(snapshot)).collect()
    }

    /// The VM's volumes that have files in pools, the writable ones first.
    fn volumes_of(&self, spec: &VmSpec) -> Vec<&'a Volume> {
        let state = self.state;
        let mut disks: Vec<_> = spec.disks.iter().collect();
        disks.sort_by_key(|disk| disk.read_only);
        let volumes = disks.into_iter().filter_map(|disk| state.volume(&disk.volume));
        volumes
            .filter(|volume| !volume.unplaced && !volume.is_on_export())
            .collect()
    }

    /// The drain's record of attempts to move `item`. `None` if the last attempt succeeded.
    fn tried(&self, item: Item<'_>) -> Option<&'a DrainedData> {
        let subject = item.subject();
        let entry = self.attempts.iter().find(|entry| entry.subject == subject)?;
        (!item.was_moved_by(entry.number)).then_some(entry)
    }

    fn has_given_up(&self, item: Item<'_>, pool: &str) -> bool {
        let pools = self.tried(item).into_iter().flat_map(|entry| &entry.pools);
        pools.filter(|tried| *tried == pool).count() >= POOL_ATTEMPTS_MAX
    }

    /// Decides the step for moving `item` to `pool`. The item must have no [`Self::hindrance`].
    fn attempt(&self, item: Item<'a>, pool: &'a str) -> Step<'a> {
        if let Some(owner) = dropped_by(self.state, item.pool()) {
            let why = format!(
                "pool {} was removed from the configuration of the agent on {owner}: add it again, delete its data, or give that up with `ctl host remove {owner} --abandon-data`",
                item.pool()
            );
            return Step::Stuck(Text::from(why));
        }
        if let Some(entry) = self.tried(item) {
            let count = entry.pools.len();
            if count >= ATTEMPTS_MAX || self.has_given_up(item, pool) {
                let why = item.move_failure().map_or_else(Text::default, Text::from);
                return Step::Stuck(text![format!("{count} attempts have failed: "), why]);
            }
            if self.now_ms.saturating_sub(entry.started_ms) < RETRY_BACKOFF_MS * count as u64 {
                return Step::Wait;
            }
        }
        let checked = match item {
            Item::Volume(volume) => check_drained_move(self.state, volume, pool),
            Item::Snapshot(snapshot) => check_snapshot_move(self.state, snapshot, pool),
        };
        match checked {
            Ok(()) => Step::Move(pool),
            Err(fault) if matches!(fault.code, Code::SnapshotActive | Code::SnapshotInUse) => Step::Wait,
            Err(fault) => Step::Stuck(Text::from(&fault)),
        }
    }

    /// The best target host for the group. The data moves even if no host could start the group's VMs.
    fn destination(&self, group: &[Item<'a>]) -> Option<Destination<'a>> {
        let state = self.state;
        let (specs, near) = (self.specs_without(group), self.pool_of_owner(group));
        let hosts = state
            .hosts()
            .filter(|host| host.is_reachable() && is_open(host) && host_name(host) != self.host);
        let candidates = hosts.filter_map(|host| self.moves_to(group, host, near));
        candidates.min_by_key(|Destination { host, moves }| {
            let is_used_elsewhere =
                |item: Item<'a>| !self.must_leave(item) && matches!(self.hindrance(item), Some(Step::Follow));
            let unsuitable = specs
                .iter()
                .filter(|spec| check_start(state, spec, host).is_err());
            let unreachable = moves.iter().filter(|(item, _)| is_used_elsewhere(*item));
            let sizes = moves.iter().map(|(item, _)| item.size_bytes());
            let rooms = local_pools(host).map(|pool| room_bytes(state, host, pool));
            (
                unsuitable.count() + unreachable.count(),
                !supports_transfers(host),
                moves.iter().any(|(item, pool)| self.has_given_up(*item, pool)),
                near.is_some_and(|pool| !has_pool(host, pool)),
                sizes.fold(0, u64::saturating_add),
                Reverse(rooms.fold(0, u64::saturating_add)),
            )
        })
    }

    /// The specifications of the group's VMs, without the group's volumes and without a pin to the drained host.
    fn specs_without(&self, group: &[Item<'a>]) -> Vec<VmSpec> {
        let mut names = BTreeSet::new();
        let mut specs: BTreeMap<&str, &VmSpec> = BTreeMap::new();
        for item in group {
            if let Item::Volume(volume) = *item {
                names.insert(volume.name.as_str());
                let users = self.state.vms_with_volume(&volume.name).map(spec_of);
                specs.extend(users.map(|spec| (spec.name.as_str(), spec)));
            }
        }
        let mut specs: Vec<VmSpec> = specs.into_values().cloned().collect();
        for spec in &mut specs {
            spec.disks.retain(|disk| !names.contains(disk.volume.as_str()));
            if spec.host == self.host {
                spec.host.clear();
            }
        }
        specs
    }

    /// If `group` is a single snapshot, the pool of the first volume of the snapshot's VM.
    fn pool_of_owner(&self, group: &[Item<'a>]) -> Option<&'a str> {
        let &[Item::Snapshot(snapshot)] = group else {
            return None;
        };
        let owners = self.owners(snapshot).into_iter();
        let mut volumes = owners.flat_map(|vm| self.volumes_of(spec_of(vm)));
        volumes.next().map(|volume| Item::Volume(volume).final_pool())
    }

    /// Picks a pool for each item that the host cannot access: `near`, else a local one with space, a shared one, or any.
    fn moves_to(&self, group: &[Item<'a>], host: &'a Host, near: Option<&'a str>) -> Option<Destination<'a>> {
        let state = self.state;
        let offered: &'a [String] = &host.spec.as_ref()?.pools;
        let (mut pools, mut moves) = (HostPools::new(state, host), Vec::new());
        for item in group
            .iter()
            .copied()
            .filter(|item| !has_pool(host, item.final_pool()))
        {
            let (bytes, file_bytes) = item.needs(state);
            let takes = |pool: &str| {
                has_pool(host, pool)
                    && !self.has_given_up(item, pool)
                    && check_fits(state, "", pool, file_bytes).is_ok()
            };
            let local = pools.best(bytes, file_bytes, item.pool());
            let shared = (offered.iter().map(String::as_str))
                .filter(|pool| pool_owner(state, pool).is_none() && takes(pool))
                .min_by_key(|pool| *pool != POOL_DEFAULT);
            let pool = (near.filter(|pool| takes(pool)))
                .or(local.filter(|pool| takes(pool) && bytes <= room_bytes(state, host, pool)))
                .or(shared)
                .or(local)
                .or(offered.first().map(String::as_str))?;
            pools.take(pool, bytes);
            moves.push((item, pool));
        }
        Some(Destination { host, moves })
    }
}

/// Whether the restore of a VM without a run is progressing: a host is working on it, or can start the VM.
fn restore_advances(state: &State, vm: &Vm) -> bool {
    let operation = state.stored_operation(&state.operation_of_vm(vm));
    operation.is_some_and(|operation| !state.current_work(operation).host.is_empty())
        || vm.state() == VmState::Pending && select_host(state, spec_of(vm), start_purpose(state, vm)).is_ok()
}

/// Whether the VM could start on the host if the host were empty.
fn check_start(state: &State, spec: &VmSpec, host: &Host) -> Result<(), ApiError> {
    has_labels(spec, host)?;
    check_feasible_on(state, spec, Purpose::Start, host)?;
    check_images(state, spec, host)?;
    check_cpu(state, spec, Purpose::Start, host)
}
