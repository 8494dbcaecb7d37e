//! What a drain is doing, besides the waits that `drover_state::shown_drain` derives.

use drover_proto::Code;
use drover_proto::text::Text;
use drover_proto::v1::{DrainPhase, Host, Migration, MigrationPhase, Reason};
use drover_state::{State, host_of, occupies};

use crate::host_facts::name_of;

/// Maximum number of migrations that a drain's waits name.
const DELAYS_MAX: usize = 16;

/// Marks the VMs that have not left the host, whatever the drain has asked of them, and omits those that a user has stopped.
/// A drain that has ended waits for no VM, and only a failed one still names the VMs that are stuck on the host.
pub(crate) fn mark_remaining_vms(state: &State, host: &mut Host) {
    let name = name_of(host).to_owned();
    let Some(drain) = &mut host.drain else { return };
    let phase = drain.phase();
    if phase == DrainPhase::Returning {
        return;
    }
    let is_moving = phase == DrainPhase::Moving;
    drain.vms.retain_mut(|entry| {
        let here = state.vm(&entry.vm).filter(|vm| host_of(vm) == name);
        entry.still_here = is_moving && here.is_some_and(occupies);
        // A user's start has withdrawn the drain's shutdown.
        entry.stopped &= !here.is_some_and(|vm| occupies(vm) && vm.desired_running);
        let is_named = is_moving || (phase == DrainPhase::Failed && entry.reason.is_some());
        let remains = is_named && here.is_some_and(|vm| occupies(vm) || vm.desired_running);
        remains || !entry.to.is_empty() || entry.stopped || entry.was_stopped
    });
}

/// Adds the migrations that hold the drain up to its waits. `with_progress` adds the leader's knowledge to a migration.
pub(crate) fn add_delays(state: &State, host: &mut Host, with_progress: impl Fn(Migration) -> Migration) {
    let name = name_of(host).to_owned();
    let Some(drain) = (host.drain.as_mut()).filter(|drain| drain.phase() == DrainPhase::Moving) else {
        return;
    };
    let deadline_ms = drain.deadline_ms;
    let leaving = state
        .active_migrations()
        .filter(|migration| migration.from == name);
    let delays = leaving.filter_map(|migration| delay(&with_progress(migration.clone()), deadline_ms));
    drain.waits.extend(delays.take(DELAYS_MAX));
}

pub(super) fn delay(migration: &Migration, deadline_ms: u64) -> Option<Reason> {
    let Migration { id, vm, from, to, .. } = migration;
    let reason = |text: String| Text::from(text).into_reason(Code::MigrationActive.as_str());
    if migration.phase() == MigrationPhase::PostCopy {
        return Some(reason(format!(
            "{vm} runs on {to}, but post-copy {id} still sends its memory; the VM would be lost without {from}"
        )));
    }
    let progress = migration.progress.as_ref()?;
    let mib_s = migration.options?.bandwidth_mib_s;
    let mib = progress.bytes_sent.saturating_add(progress.bytes_remaining) >> 20;
    let end_ms = migration
        .created_ms
        .saturating_add((mib * 1_000).checked_div(mib_s)?);
    (migration.phase() == MigrationPhase::PreCopy && end_ms > deadline_ms).then(|| {
        reason(format!(
            "migration {id} of {vm} is limited to {mib_s} MiB/s and may miss the deadline; to start it again without that \
             limit, run `ctl vm set {vm} --migration-bandwidth unlimited`, then `ctl migration cancel {id}`"
        ))
    })
}
