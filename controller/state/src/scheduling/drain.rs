//! Drain dry run: makes the leader's decisions on a copy of the state. Also tells whether the policy allows the drain.

use std::collections::BTreeMap;

use drover_proto::v1::{
    Cordon, DrainPhase, DrainPlan, Migration, MigrationNeed, MovedDisk, PlannedData, PlannedMove, Vm,
    VolumeMove,
};
use drover_proto::{ApiError, Code};

use crate::fields::quoted;
use crate::limits::{DRAIN_MS, DRAIN_MS_MAX};
use crate::migrations::former_limits::FormerLimits;
use crate::migrations::host_bandwidth::{host_limit, limit_alone};
use crate::migrations::migration_policy::automatic_plan;
use crate::migrations::preflight::preflight;
use crate::scheduling::admission::{enforce, missing_capacity};
use crate::scheduling::drain_data::{DataDrain, Step};
pub use crate::scheduling::leaving::leave_order;
use crate::scheduling::leaving::{assign_to, simulate_drains};
use crate::state::{State, host_of, occupies, spec_of};
use crate::storage::host_data::{Item, allocated_on, bytes_on, data_on};
use crate::storage::local_pools::pool_owner;

/// Number of recent migrations that the estimate is based on.
const RECENT_MIGRATIONS: usize = 8;
/// Bandwidth until a migration has been measured: a link of 1 Gbit/s, as in the forecast of a migration.
const ASSUMED_MIB_PER_S: u64 = 110;
/// Host CPUs per concurrent migration. The page streams must leave most CPUs to the guests.
const CPUS_PER_MIGRATION: u32 = 4;
/// Minimum migration concurrency. A single migration would leave the link idle during its preparation.
pub const AT_ONCE_MIN: usize = 2;
/// Maximum migration concurrency. More migrations would share the same link, and each would converge more slowly.
pub const AT_ONCE_MAX: usize = 8;

/// Maximum number of concurrent drain migrations from a host, and likewise to a host. The leader uses more than
/// [`AT_ONCE_MIN`] only while that is faster.
pub fn migrations_at_once(state: &State, host: &str) -> usize {
    let capacity = state.host(host).and_then(|host| host.spec.as_ref()?.capacity);
    let cpus = capacity.map_or(0, |capacity| capacity.cpus);
    ((cpus / CPUS_PER_MIGRATION) as usize).clamp(AT_ONCE_MIN, AT_ONCE_MAX)
}

struct MigrationSpeed {
    ms: u64,
    memory_mib: u64,
    sent_bytes: u64,
    blackout_us: u64,
}

impl MigrationSpeed {
    fn measured(state: &State, former_limits: &FormerLimits<'_>) -> Option<Self> {
        let (mut ms, mut memory_mib, mut sent_bytes, mut blackouts) = (0, 0, 0_u64, Vec::new());
        let moves = state.migrations_with_receipts(RECENT_MIGRATIONS, |migration| {
            !migration.is_upgrade() && !former_limits.affected(migration)
        });
        for migration in moves {
            let (Some((took_ms, blackout_us)), Some(vm)) = (took(migration), state.vm(&migration.vm)) else {
                continue;
            };
            ms += took_ms;
            memory_mib += spec_of(vm).memory_mib;
            sent_bytes = sent_bytes.saturating_add(sent(migration).unwrap_or_default());
            blackouts.push(blackout_us);
        }
        blackouts.sort_unstable();
        let blackout_us = *blackouts.get(blackouts.len() / 2)?;
        Some(Self {
            ms,
            memory_mib: memory_mib.max(1),
            sent_bytes,
            blackout_us,
        })
    }
}

/// The assumed time to copy disks, in ms.
fn copy_ms(bytes: u64) -> u64 {
    (bytes >> 20) * 1_000 / ASSUMED_MIB_PER_S
}

/// Time to transfer `bytes` at the bandwidth limit, in ms; 0 without a limit.
fn limited_ms(bytes: u64, limit_mib_s: Option<u64>) -> u64 {
    limit_mib_s.map_or(0, |mib_s| (bytes >> 20) * 1_000 / mib_s)
}

/// The default time limit for moving these VMs from or to `host`, in ms.
pub(crate) fn default_limit_ms<'a>(state: &State, host: &str, vms: impl Iterator<Item = &'a Vm>) -> u64 {
    let specs: Vec<_> = vms.map(spec_of).collect();
    let disks = specs.iter().flat_map(|spec| &spec.disks);
    let volumes = disks.filter_map(|disk| state.volume(&disk.volume));
    let local = volumes.filter(|volume| pool_owner(state, &volume.pool).is_some());
    let limit = host_limit(state, host);
    let disks_ms = local.map(|volume| copy_ms(volume.size_bytes).max(limited_ms(volume.size_bytes, limit)));
    let memory_ms = specs.iter().map(|spec| limited_ms(spec.memory_mib << 20, limit));
    (DRAIN_MS + disks_ms.chain(memory_ms).sum::<u64>()).min(DRAIN_MS_MAX)
}

/// Extra time that a drain gets to move the host's data, in ms. Disks of running VMs are counted twice, as a margin.
pub(crate) fn data_limit_ms(state: &State, host: &str) -> u64 {
    leaving_ms(state, host, bytes_on(state, host))
}

/// The assumed time to copy data from the host, in ms.
fn leaving_ms(state: &State, host: &str, bytes: u64) -> u64 {
    copy_ms(bytes).max(limited_ms(bytes, host_limit(state, host)))
}

/// The bytes of memory that a migration sent.
fn sent(migration: &Migration) -> Option<u64> {
    Some(migration.receipt.as_ref()?.bytes)
}

/// Expected bytes of memory that the VM's migration sends: as in its last migration, else scaled from recent ones.
fn expected_bytes(vm: &Vm, last: Option<&Migration>, speed: Option<&MigrationSpeed>) -> u64 {
    let per_mib = speed.map_or(1 << 20, |speed| speed.sent_bytes / speed.memory_mib);
    last.and_then(sent)
        .unwrap_or(per_mib.saturating_mul(spec_of(vm).memory_mib))
}

/// Duration of a migration without its disks in ms, and the blackout in µs.
fn took(migration: &Migration) -> Option<(u64, u64)> {
    let receipt = migration.receipt.as_ref()?;
    let copy_ms = receipt.disks.map_or(0, |disks| disks.copy_ms);
    Some((
        receipt.total_ms.saturating_sub(copy_ms).max(1),
        receipt.blackout_us?.total,
    ))
}

/// Plans a drain: target, obstacle and estimated duration of each VM, and the data that stays.
///
/// # Errors
/// `host_not_found`
pub fn plan(state: &State, name: &str) -> Result<DrainPlan, ApiError> {
    plan_as(state, name, false)
}

/// [`plan`] for a drain that may also move the data.
///
/// # Errors
/// `host_not_found`
pub fn plan_as(state: &State, name: &str, with_data: bool) -> Result<DrainPlan, ApiError> {
    if state.host(name).is_none() {
        let message = format!("host {} not found", quoted(name));
        return Err(ApiError::new(Code::HostNotFound, message).field("name"));
    }
    let former_limits = FormerLimits::of(state);
    let speed = MigrationSpeed::measured(state, &former_limits);
    let mut later = state.clone();
    if let Some(host) = later.hosts.get_mut(name) {
        host.cordon.get_or_insert_with(Cordon::default);
    }
    later.hosts.close();
    simulate_drains(&mut later, Some(name));
    let mut plan = DrainPlan {
        host: name.to_owned(),
        ..DrainPlan::default()
    };
    let mut bytes_by_target: BTreeMap<String, u64> = BTreeMap::new();
    let mut disks = Vec::new();
    let allocated = allocated_on(state, name);
    let bytes_of = |subject: &str, size_bytes: u64| allocated.get(subject).copied().unwrap_or(size_bytes);
    for vm in leave_order(state, name) {
        let spec = spec_of(vm);
        let asked = automatic_plan(state, &spec.name, String::new(), MigrationNeed::Required);
        let found = preflight(&later, &asked)?;
        let mut planned = PlannedMove {
            vm: spec.name.clone(),
            ..PlannedMove::default()
        };
        if let Some(refusal) = found.refusal() {
            planned.obstacle = Some(refusal.clone().into());
        } else {
            let last = state
                .migration(&vm.last_migration)
                .filter(|last| !last.is_upgrade());
            let expected = last
                .filter(|last| !former_limits.affected(last))
                .and_then(took)
                .or_else(|| {
                    let speed = speed.as_ref()?;
                    Some((
                        speed.ms.saturating_mul(spec.memory_mib) / speed.memory_mib,
                        speed.blackout_us,
                    ))
                });
            let assumed = (
                spec.memory_mib.saturating_mul(1_000) / ASSUMED_MIB_PER_S,
                u64::from(found.options.max_downtime_ms) * 1_000,
            );
            plan.times_assumed |= expected.is_none();
            (planned.expected_ms, planned.expected_blackout_us) = expected.unwrap_or(assumed);
            planned.disk_bytes = found.disks.iter().map(|disk| disk.size_bytes).sum();
            // Disk copy times are only assumed, because thin volume usage is approximate and pool speed is unknown.
            plan.times_assumed |= planned.disk_bytes > 0;
            let copied = (found.disks.iter())
                .map(|disk| bytes_of(&format!("volume/{}", disk.volume), disk.size_bytes));
            let copied_bytes = copied.fold(0, u64::saturating_add);
            planned.expected_ms += copy_ms(copied_bytes);
            let bytes = expected_bytes(vm, last, speed.as_ref()).saturating_add(copied_bytes);
            planned.expected_ms = planned
                .expected_ms
                .max(limited_ms(bytes, limit_alone(state, &found)));
            let arriving = bytes_by_target.entry(found.to.clone()).or_default();
            *arriving = arriving.saturating_add(bytes);
            assign_to(&mut later, &spec.name, &found.to);
            planned.to = found.to;
            disks.extend(found.disks);
        }
        plan.moves.push(planned);
    }
    plan.expected_ms = total_ms(&plan).max(host_limits_ms(state, name, &bytes_by_target));
    plan.no_spare = missing_capacity(&later);
    plan.data = data_left(&mut later, name, disks);
    if with_data && !plan.data.is_empty() {
        let copied = plan
            .data
            .iter()
            .map(|data| bytes_of(&data.subject, data.size_bytes));
        let copied_bytes = copied.fold(0, u64::saturating_add);
        plan.expected_ms += leaving_ms(state, name, copied_bytes);
        plan.times_assumed = true;
        choose_pools(&mut later, name, &mut plan.data);
    }
    Ok(plan)
}

/// Moves the disks of migrations in a simulated state, and returns the data that the host still has then.
fn data_left(later: &mut State, host: &str, disks: Vec<MovedDisk>) -> Vec<PlannedData> {
    for disk in disks {
        // A volume leaves the host only after all VMs that read it have left.
        let have_left = (later.vms_with_volume(&disk.volume)).all(|vm| occupies(vm) && host_of(vm) != host);
        if let Some(volume) = later.volumes.get_mut(&disk.volume).filter(|_| have_left) {
            volume.pool = disk.to_pool;
        }
    }
    later.volumes.close();
    let planned = |item: Item<'_>| PlannedData {
        subject: item.subject(),
        description: item.description(),
        pool: item.pool().to_owned(),
        size_bytes: item.size_bytes(),
        to_pool: item.moving().map_or("", |(pool, _)| pool).to_owned(),
        obstacle: None,
    };
    data_on(later, host).into_iter().map(planned).collect()
}

/// Fills in the target pool or the obstacle of each item. Each group's volume moves are started in the simulated state,
/// so that they use pool space and their snapshots follow them.
fn choose_pools(later: &mut State, host: &str, data: &mut [PlannedData]) {
    if let Some(drained) = later.hosts.get_mut(host) {
        let drain = drained.drain.get_or_insert_default();
        drain.set_phase(DrainPhase::Moving);
        drain.with_data = true;
    }
    later.hosts.close();
    let start = later.clone();
    for group in DataDrain::new(&start, host, &[], 0).groups() {
        let now = later.clone();
        let group: Vec<Item<'_>> = group
            .iter()
            .filter_map(|item| Item::find(&now, &item.subject()))
            .collect();
        for (item, step) in DataDrain::new(&now, host, &[], 0).steps(&group) {
            let subject = item.subject();
            let Some(planned) = data.iter_mut().find(|planned| planned.subject == subject) else {
                continue;
            };
            match step {
                Step::Move(pool) => pool.clone_into(&mut planned.to_pool),
                Step::Stuck(why) => planned.obstacle = Some(why.into_reason(Code::NoHostFits.as_str())),
                Step::Wait | Step::Follow => {}
            }
            if let Item::Volume(volume) = item
                && !planned.to_pool.is_empty()
            {
                let mut volume = volume.clone();
                volume.moving = Some(VolumeMove {
                    pool: planned.to_pool.clone(),
                    ..VolumeMove::default()
                });
                later.volumes.insert(volume.name.clone(), volume);
            }
        }
    }
}

/// Minimum time to transfer all bytes under the bandwidth limits of the source and the targets, in ms.
fn host_limits_ms(state: &State, source: &str, bytes_by_target: &BTreeMap<String, u64>) -> u64 {
    let leaving = bytes_by_target.values().copied().fold(0, u64::saturating_add);
    bytes_by_target
        .iter()
        .map(|(target, bytes)| limited_ms(*bytes, host_limit(state, target)))
        .fold(limited_ms(leaving, host_limit(state, source)), u64::max)
}

/// Estimated duration of all moves in ms, at the concurrency with which a drain begins.
fn total_ms(plan: &DrainPlan) -> u64 {
    let moves = || plan.moves.iter().filter(|planned| planned.obstacle.is_none());
    // Assumed times already take the whole link. A drain runs more migrations only if it measures a gain.
    let at_once = if plan.times_assumed { 1 } else { AT_ONCE_MIN };
    let mut ends_ms = vec![0_u64; at_once];
    for planned in moves() {
        if let Some(first) = ends_ms.iter_mut().min() {
            *first = first.saturating_add(planned.expected_ms);
        }
    }
    ends_ms.into_iter().max().unwrap_or_default()
}

/// Whether the policy allows draining a host. Slow with many VMs, so not for [`crate::apply`].
///
/// # Errors
/// `no_host_fits`, describing the missing capacity.
pub fn admit(state: &State, host: &str) -> Result<(), ApiError> {
    if !state.policy().enforce {
        return Ok(());
    }
    let no_spare = plan(state, host)?.no_spare;
    enforce(state, no_spare, &format!("cannot drain {host}")).map_err(|fault| fault.field("name"))
}
