//! The log entries of a migration.
//!
//! ```text
//!   PLANNED ──> PREPARING ──> PRE_COPY ──commit──> COMMITTED ──> DONE
//!      └────────────┴────────────┴──abort──> ABORTED
//!                                └──commit, pages missing──> POST_COPY ──> DONE (with a reason if the run ended before all pages arrived)
//! ```
//!
//! An upgrade, between two VMMs on one host, takes the same steps; its PRE_COPY copies nothing.
//!
//! The first of commit and abort in the log wins; the other gets the outcome as its answer. The commit raises the VM's
//! epoch and moves its placement in one step, so two epochs are never valid together. SWITCHOVER and READY are not
//! entries: the commit is the only disk write during the blackout. Disks that move with the VM change their pool in the
//! same step.

use drover_proto::text::Text;
use drover_proto::v1::{
    AbortMigrationRequest, AdvanceMigration, CommandResponse, CommitHandoverRequest, FinishMigration,
    Forecast, Migration, MigrationPhase, Placement, PlanMigration, Reason, Receipt, RequestPostCopy, VmState,
};
use drover_proto::{ApiError, Code, LOCAL_ADDR, text};

use crate::apply::{Applied, Effect, Tx, bounded, reason};
use crate::event_kind;
use crate::fields::quoted;
use crate::levels::{
    CORDONED_SOURCES, ENDED_SOURCES, FAILOVER, FLUSHES, GUEST_DEVICES, IGNORED_SHUTDOWNS, INDEXED_HISTORY,
    OPTIONAL_CPU_FEATURES,
};
use crate::limits::{MIGRATIONS_ENDED_MAX, RECENT_MOVES_MAX};
use crate::migrations::moving_disks::Selection;
use crate::migrations::own_copies::moving_volume;
use crate::migrations::preflight::{Preflight, post_copy_obstacle, preflight_with, selection_of};
use crate::notifications::EventKind;
use crate::reasons::{stored, with_code};
use crate::requests::validate;
use crate::state::index::VmBy;
use crate::state::{epoch_of, forbids_return, host_of, is_committed, is_ended, migration_number};
use crate::vms::cloud::without_secrets;
use crate::vms::cpu;
use crate::vms::uuid::uuid_of;

impl Tx<'_> {
    pub(crate) fn plan_migration(&mut self, plan: &PlanMigration) -> Applied {
        self.plan_migration_with(plan, selection_of(plan))
    }

    pub(crate) fn plan_migration_with(&mut self, plan: &PlanMigration, disks: Selection<'_>) -> Applied {
        let found = preflight_with(self.state, plan, disks)?;
        if let Some(fault) = found.refusal() {
            return Err(fault.clone());
        }
        let Preflight {
            from,
            to,
            options,
            disks,
            ..
        } = found.with_recent_times(self.state, self.now_ms);
        let vm = self.known_vm("vm", &plan.vm)?;
        let (epoch, vm_uuid) = (epoch_of(vm) + 1, uuid_of(vm).to_owned());
        let number = self.state.next_migration;
        let id = format!("m{number}");
        let mut migration = Migration {
            id: id.clone(),
            vm: plan.vm.clone(),
            vm_uuid,
            from: from.clone(),
            to: to.clone(),
            epoch,
            options: Some(options),
            created_ms: self.now_ms,
            changed_ms: self.now_ms,
            requested_by: self.caller.to_owned(),
            forecast: plan
                .forecast
                .as_ref()
                .map(|forecast| bounded_forecast(self.state.feature_level, forecast)),
            disks: disks.clone(),
            lost_link: self
                .state
                .lost_migration_link(&from, &to)
                .unwrap_or_default()
                .into(),
            source_cordoned: self.state.feature_level >= CORDONED_SOURCES
                && self.state.host(&from).is_some_and(|host| host.cordon.is_some()),
            ..Migration::default()
        };
        migration.set_phase(MigrationPhase::Planned);
        self.state.next_migration += 1;
        self.state.migrations.insert(number, migration);
        let vm = self.vm_mut(&plan.vm);
        vm.migration.clone_from(&id);
        vm.last_migration.clone_from(&id);
        let caller = self.caller;
        let way = route(&from, &to);
        self.migration_event(
            event_kind!("migration.planned"),
            &id,
            format!("{}: {way}, requested by {caller}", plan.vm),
        );
        for disk in &disks {
            if disk.copy.is_empty() {
                self.begin_move(&disk.volume, &disk.to_pool, &id);
            } else {
                self.begin_own_copy(&plan.vm, disk, &id);
            }
        }
        Ok(self.migration_response(&id, true))
    }

    pub(crate) fn advance_migration(&mut self, advance: &AdvanceMigration) -> Applied {
        let migration = self.known_migration(&advance.id)?;
        let (from, to) = (migration.phase(), advance.phase());
        if is_ended(migration) || is_committed(migration) {
            return Err(ended(migration));
        }
        if from == to && (advance.target_addr.is_empty() || advance.target_addr == migration.target_addr) {
            return Ok(self.migration_response(&advance.id, true));
        }
        let (next, kind) = match from {
            MigrationPhase::Planned => (MigrationPhase::Preparing, event_kind!("migration.preparing")),
            _ => (MigrationPhase::PreCopy, event_kind!("migration.pre_copy")),
        };
        if to != next || from == to {
            let message = format!(
                "{} is {} and cannot change to {}",
                advance.id,
                phase_name(from),
                phase_name(to)
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("phase"));
        }
        let addr = &advance.target_addr;
        let (is_addr, right) = if migration.is_upgrade() {
            (addr == LOCAL_ADDR, "\"local\" for an upgrade")
        } else {
            let parsed = addr.parse::<std::net::SocketAddr>();
            (parsed.is_ok(), "the ip:port at which the target listens")
        };
        if to == MigrationPhase::PreCopy && !is_addr {
            let message = format!("target_addr is {}, expected {right}", quoted(addr));
            return Err(ApiError::new(Code::InvalidArgument, message).field("target_addr"));
        }
        let now_ms = self.now_ms;
        let migration = self.migration_mut(&advance.id);
        migration.set_phase(to);
        migration.target_addr.clone_from(addr);
        migration.changed_ms = now_ms;
        self.migration_event(kind, &advance.id, format!("{} is {}", advance.id, phase_name(to)));
        Ok(self.migration_response(&advance.id, true))
    }

    /// Requests post-copy. The source VMM switches when its agent forwards the request; until the commit, the state
    /// records only the request.
    pub(crate) fn request_post_copy(&mut self, want: &RequestPostCopy) -> Applied {
        self.note_post_copy(want).map_err(|fault| fault.field("id"))
    }

    fn note_post_copy(&mut self, want: &RequestPostCopy) -> Applied {
        let migration = self.known_migration(&want.id)?;
        let id = &want.id;
        if !migration.options.is_some_and(|options| options.allow_postcopy) {
            let message = format!(
                "migration {id} was started without --allow-postcopy; cancel it and start it again with that option"
            );
            return Err(ApiError::new(Code::PostCopyNotAllowed, message));
        }
        if migration.phase() == MigrationPhase::PostCopy || migration.post_copy_wanted && !is_ended(migration)
        {
            return Ok(self.migration_response(id, true));
        }
        if is_ended(migration) || is_committed(migration) {
            return Err(ended(migration));
        }
        if let Some(why) = self.state.host(&migration.to).and_then(post_copy_obstacle) {
            let message = format!("{} does not support post-copy: {why}", migration.to);
            return Err(ApiError::new(Code::PostCopyUnavailable, message));
        }
        let (now_ms, caller) = (self.now_ms, self.caller);
        let message = format!("{caller} requested post-copy for {}", migration.vm);
        let migration = self.migration_mut(id);
        migration.post_copy_wanted = true;
        migration.changed_ms = now_ms;
        self.migration_event(event_kind!("migration.post_copy_wanted"), id, message);
        Ok(self.migration_response(id, true))
    }

    pub(crate) fn commit_handover(&mut self, commit: &CommitHandoverRequest) -> Applied {
        let checks_epoch = !drover_failpoints::seeded_bug("no-epoch-check");
        let migration = self.known_migration(&commit.migration)?;
        for (field, given, is) in [
            ("vm", &commit.vm, &migration.vm),
            ("host", &commit.host, &migration.to),
        ] {
            if given != is {
                let message = format!(
                    "{field} is {}, but migration {} has {is}",
                    quoted(given),
                    commit.migration
                );
                return Err(ApiError::new(Code::InvalidArgument, message).field(field));
            }
        }
        if checks_epoch && commit.epoch != migration.epoch {
            let message = format!(
                "epoch is {}, but migration {} has {}",
                commit.epoch, commit.migration, migration.epoch
            );
            return Err(ApiError::new(Code::StaleEpoch, message).field("epoch"));
        }
        match migration.phase() {
            MigrationPhase::Committed | MigrationPhase::PostCopy | MigrationPhase::Done => {
                // A repeated commit succeeds. The grants decide whether the committed epoch may still run.
                return Ok(self.migration_response(&commit.migration, true));
            }
            MigrationPhase::Aborted => return Ok(self.migration_response(&commit.migration, false)),
            MigrationPhase::PreCopy => {}
            phase => {
                let message = format!(
                    "{} is {}; nothing has been copied yet",
                    commit.migration,
                    phase_name(phase)
                );
                return Err(ApiError::new(Code::InvalidArgument, message).field("migration"));
            }
        }
        if commit.post_copy && !migration.options.is_some_and(|options| options.allow_postcopy) {
            let message = format!(
                "post_copy is true, but migration {} does not allow it",
                commit.migration
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("post_copy"));
        }
        if commit.stored_disks as usize != migration.disks.len() {
            let message = format!(
                "stored_disks is {}, but migration {} moves {} disks",
                commit.stored_disks,
                commit.migration,
                migration.disks.len()
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("stored_disks"));
        }
        let disks = migration.disks.clone();
        let (from, to, name) = (migration.from.clone(), migration.to.clone(), migration.vm.clone());
        let vm = self.known_vm("vm", &name)?;
        if checks_epoch && (epoch_of(vm) + 1 != commit.epoch || host_of(vm) != from) {
            let message = format!(
                "epoch is {}, but {name} is at epoch {} on {}",
                commit.epoch,
                epoch_of(vm),
                host_of(vm)
            );
            return Err(ApiError::new(Code::StaleEpoch, message).field("epoch"));
        }
        if !self.state.host_is_up(&to) {
            return Err(ApiError::new(Code::HostDown, format!("{to} is down")).field("host"));
        }
        // Older runs have no recorded CPU features. Record them now, while the first host can still supply them.
        let seen = (self.state.feature_level() >= OPTIONAL_CPU_FEATURES).then(|| cpu::of_run(self.state, vm));
        let device_model =
            crate::vms::device_model::of_run(vm).filter(|_| self.state.feature_level >= GUEST_DEVICES);
        let pressed = (vm.devices.as_ref().map(|devices| devices.power_button_seq))
            .filter(|_| self.state.feature_level >= IGNORED_SHUTDOWNS);
        let now_ms = self.now_ms;
        let migration = self.migration_mut(&commit.migration);
        migration.set_phase(if commit.post_copy {
            MigrationPhase::PostCopy
        } else {
            MigrationPhase::Committed
        });
        migration.changed_ms = now_ms;
        let vm = self.vm_mut(&name);
        if let Some(seen) = seen {
            (vm.cpu_features, vm.run_cpu) = (seen.features, seen.run);
        }
        vm.placement = Some(Placement {
            host: to.clone(),
            epoch: commit.epoch,
            started_by_migration: commit.migration.clone(),
            ..Placement::default()
        });
        vm.started_because.clear();
        vm.vmm = commit.vmm.as_ref().map(validate::vmm_build);
        vm.devices = None;
        vm.handed_over_device_model = device_model.unwrap_or(0);
        vm.handed_over_shutdown = vm.handed_over_shutdown.max(pressed.unwrap_or(0));
        // Update the lease mode, because the target's VMM started with the current restart policy.
        self.update_lease(&name);
        self.set_vm_state(&name, VmState::Running, None);
        let lost = if from == to { "the old VMM" } else { from.as_str() };
        let message = format!(
            "{name} runs on {to} in epoch {}; {lost} has handed it over{}",
            commit.epoch,
            if commit.post_copy {
                ", but still sends pages"
            } else {
                ""
            }
        );
        self.migration_event(event_kind!("migration.committed"), &commit.migration, message);
        for disk in &disks {
            if disk.copy.is_empty() {
                self.commit_move(&disk.volume, &to);
            } else {
                self.commit_own_copy(&name, disk);
            }
        }
        if !disks.is_empty() {
            self.note_local_disks(&name);
        }
        let migration = self.known_migration(&commit.migration)?.clone();
        self.on_hand_over(&migration);
        Ok(self.migration_response(&commit.migration, true))
    }

    pub(crate) fn abort_migration(&mut self, abort: &AbortMigrationRequest) -> Applied {
        let migration = self.known_migration(&abort.migration)?;
        if !abort.host.is_empty() && abort.host != migration.from && abort.host != migration.to {
            let message = format!(
                "{} is not part of migration {}",
                quoted(&abort.host),
                abort.migration
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("host"));
        }
        let why = abort
            .reason
            .as_ref()
            .map_or_else(|| reason(Code::Internal, "no reason was given"), bounded);
        // It is too late to abort. Record the report: only the source's agent can tell a dead VMM from a lost link.
        if self.state.feature_level >= ENDED_SOURCES
            && migration.phase() == MigrationPhase::PostCopy
            && abort.host == migration.from
            && why.code == Code::PostCopyLost.as_str()
        {
            self.migration_mut(&abort.migration).source_ended = true;
            return Ok(self.migration_response(&abort.migration, true));
        }
        // Tell a user that the migration has already ended; ignore a repeated report from an agent or the leader.
        let by_a_person = why.code == Code::Cancelled.as_str();
        if is_committed(migration) || (is_ended(migration) && by_a_person) {
            return Err(ended(migration));
        }
        if !is_ended(migration) {
            self.end_aborted(&abort.migration, why, Some(abort.phase()));
        }
        Ok(self.migration_response(&abort.migration, true))
    }

    /// Marks the sources of the host's post-copy migrations as ended, because the host is off. A host that is only down
    /// may still be alive, behind a failed link that also cuts off the targets.
    pub(crate) fn end_post_copy_sources(&mut self, host: &str) {
        if self.state.feature_level < ENDED_SOURCES {
            return;
        }
        let ids: Vec<String> = self
            .state
            .active_migrations()
            .filter(|migration| migration.from == host && migration.phase() == MigrationPhase::PostCopy)
            .map(|migration| migration.id.clone())
            .collect();
        for id in ids {
            self.migration_mut(&id).source_ended = true;
        }
    }

    pub(crate) fn finish_migration(&mut self, finish: &FinishMigration) -> Applied {
        let migration = self.known_migration(&finish.id)?;
        match migration.phase() {
            MigrationPhase::Committed | MigrationPhase::PostCopy => {
                let (name, epoch) = (migration.vm.clone(), migration.epoch);
                // A receipt proves that the guest has run on the target.
                if let Some(vm) = self.state.vms.get_mut(&name)
                    && finish.receipt.is_some()
                    && epoch_of(vm) == epoch
                {
                    vm.seen_epoch = epoch;
                }
                self.finish_with_receipt(&finish.id, finish.receipt.as_ref(), None);
            }
            MigrationPhase::Done => {
                let level = self.state.feature_level;
                let migration = self.migration_mut(&finish.id);
                // Store a receipt even if it arrives after the migration has ended.
                if migration.receipt.is_none() {
                    migration.receipt = finish
                        .receipt
                        .as_ref()
                        .map(|receipt| bounded_receipt(level, receipt));
                }
            }
            MigrationPhase::Aborted => return Err(ended(migration)),
            phase => {
                let message = format!(
                    "{} is {}; only a committed migration can be finished",
                    finish.id,
                    phase_name(phase)
                );
                return Err(ApiError::new(Code::InvalidArgument, message).field("id"));
            }
        }
        Ok(self.migration_response(&finish.id, true))
    }

    /// Aborts an uncommitted migration. `seen` is the phase that the reporter observed, which can be ahead of the log.
    pub(crate) fn end_aborted(&mut self, id: &str, why: Reason, seen: Option<MigrationPhase>) {
        let (now_ms, why) = (self.now_ms, self.stored(why));
        let migration = self.migration_mut(id);
        let ended_in = seen
            .filter(|seen| *seen < MigrationPhase::Committed)
            .unwrap_or_default()
            .max(migration.phase());
        let stays = if migration.is_upgrade() {
            "stays in its VMM on"
        } else {
            "stays on"
        };
        let message = text![
            format!("{} {stays} {}: ", migration.vm, migration.from),
            with_code(&why)
        ];
        migration.set_ended_in(ended_in);
        migration.set_phase(MigrationPhase::Aborted);
        migration.reason = Some(why.clone());
        migration.changed_ms = now_ms;
        let disks = migration.disks.clone();
        self.migration_event(event_kind!("migration.aborted"), id, message);
        for disk in &disks {
            self.abort_move(moving_volume(disk), why.clone());
        }
        self.ended(id);
    }

    /// Ends a committed or post-copy migration as DONE. `lost` is the reason if the run ended with pages missing.
    pub(crate) fn finish_with_receipt(&mut self, id: &str, receipt: Option<&Receipt>, lost: Option<Reason>) {
        let (now_ms, level) = (self.now_ms, self.state.feature_level);
        let migration = self.migration_mut(id);
        if migration.phase() == MigrationPhase::PostCopy && receipt.is_none() {
            migration.reason = lost.map(|why| stored(level, why));
            migration.set_ended_in(MigrationPhase::PostCopy);
        }
        migration.set_phase(MigrationPhase::Done);
        migration.receipt = receipt.map(|receipt| bounded_receipt(level, receipt));
        migration.changed_ms = now_ms;
        let blackout_us = receipt
            .and_then(|receipt| receipt.blackout_us.as_ref())
            .map(|blackout| blackout.total);
        let way = route(&migration.from, &migration.to);
        let message: Text = match (blackout_us, &migration.reason) {
            (Some(us), _) => format!("{}: {way}, blackout {us} us", migration.vm).into(),
            (None, Some(why)) => text![
                format!("{}: {way}, ended before all pages had arrived: ", migration.vm),
                with_code(why)
            ],
            (None, None) => format!("{}: {way}, no receipt", migration.vm).into(),
        };
        self.migration_event(event_kind!("migration.done"), id, message);
        self.ended(id);
    }

    fn ended(&mut self, id: &str) {
        let name = self.migration_mut(id).vm.clone();
        if let Some(vm) = self.state.vms.get_mut(&name)
            && vm.migration == id
        {
            vm.migration.clear();
        }
        self.effects.push(Effect::MigrationEnded(id.to_owned()));
        self.drop_old_migrations();
    }

    /// Drops the oldest ended migrations above the limit. Keeps each VM's last migration, because its source may still
    /// ask for the outcome, and the migrations that balancing must not reverse.
    fn drop_old_migrations(&mut self) {
        let state = &mut *self.state;
        if state.feature_level >= INDEXED_HISTORY {
            return state.drop_spare_migrations(self.now_ms);
        }
        let over = state.migrations.len().saturating_sub(MIGRATIONS_ENDED_MAX);
        if over == 0 {
            return;
        }
        let named = state.vms.tagged(VmBy::LastMigration, "");
        let named: Vec<(u64, &String)> = named.keys().map(|(number, vm)| (*number, vm)).collect();
        let keeps_recent = state.feature_level >= CORDONED_SOURCES;
        let (mut recent, mut unneeded) = (0, Vec::new());
        for (number, migration) in state.migrations.iter().rev() {
            if keeps_recent && recent < RECENT_MOVES_MAX && forbids_return(migration, self.now_ms) {
                recent += 1;
            } else if is_ended(migration) && named.binary_search(&(*number, &migration.vm)).is_err() {
                unneeded.push(*number);
            }
        }
        // Retained migrations are exempt from the limit, or they would evict the aborts that drains count as attempts.
        let over = match keeps_recent {
            true => unneeded.len().saturating_sub(MIGRATIONS_ENDED_MAX),
            false => over,
        };
        for number in unneeded.into_iter().rev().take(over) {
            state.migrations.remove(&number);
        }
    }

    fn known_migration(&self, id: &str) -> Result<&Migration, ApiError> {
        self.state.migration(id).ok_or_else(|| {
            let message = format!("migration {} not found, or it ended long ago", quoted(id));
            ApiError::new(Code::MigrationNotFound, message).field("migration")
        })
    }

    fn migration_mut(&mut self, id: &str) -> &mut Migration {
        migration_number(id)
            .and_then(|number| self.state.migrations.get_mut(&number))
            .expect("the migration was looked up in this command")
    }

    fn migration_event(&mut self, kind: EventKind, id: &str, message: impl Into<Text>) {
        self.event(kind, format!("migration/{id}"), message);
    }

    fn migration_response(&self, id: &str, current: bool) -> CommandResponse {
        let migration = self.state.migration(id).cloned();
        let vm = migration.as_ref().and_then(|migration| {
            let named = self.state.vm(&migration.vm);
            named.filter(|vm| uuid_of(vm) == migration.vm_uuid)
        });
        // The response is stored for repeated requests. Below this feature level, it includes the VM's secrets.
        let vm = match self.state.feature_level >= FAILOVER {
            true => vm.map(without_secrets),
            false => vm.cloned(),
        };
        CommandResponse {
            migration: migration.map(Box::new),
            vm: vm.map(Box::new),
            current,
            ..CommandResponse::default()
        }
    }
}

/// Formats a migration's source and target for messages.
fn route(from: &str, to: &str) -> String {
    if from == to {
        return format!("new VMM on {to}");
    }
    format!("{from} -> {to}")
}

fn bounded_forecast(feature_level: u32, forecast: &Forecast) -> Forecast {
    const SOURCE_CHARS_MAX: usize = 16;
    const WINDOWS_MAX: usize = 16;
    let mut forecast = forecast.clone();
    forecast.windows.truncate(WINDOWS_MAX);
    forecast.reason = forecast
        .reason
        .as_ref()
        .map(|why| stored(feature_level, bounded(why)));
    forecast.bandwidth_source = forecast.bandwidth_source.chars().take(SOURCE_CHARS_MAX).collect();
    forecast
}

fn bounded_receipt(feature_level: u32, receipt: &Receipt) -> Receipt {
    const TRACKER_CHARS_MAX: usize = 16;
    const WHY_CHARS_MAX: usize = 512;
    let mut blackout_us = receipt.blackout_us;
    // Older controllers do not store the flush time.
    if let Some(blackout) = &mut blackout_us
        && feature_level < FLUSHES
    {
        blackout.flush = 0;
    }
    Receipt {
        blackout_us,
        tracker: receipt.tracker.chars().take(TRACKER_CHARS_MAX).collect(),
        post_copy_unavailable: receipt
            .post_copy_unavailable
            .chars()
            .take(WHY_CHARS_MAX)
            .collect(),
        ..receipt.clone()
    }
}

fn ended(migration: &Migration) -> ApiError {
    let message = match (migration.phase(), migration.reason.as_ref()) {
        (MigrationPhase::Aborted, Some(why)) => {
            let message = text![&migration.id, " was aborted: ", why];
            return ApiError::typed(Code::MigrationEnded, message).field("migration");
        }
        (MigrationPhase::Committed, _) => format!("{} is committed and cannot be undone", migration.id),
        (MigrationPhase::PostCopy, _) => format!(
            "{} is committed and cannot be undone: {} runs on {} and is receiving its last pages",
            migration.id, migration.vm, migration.to
        ),
        _ => format!("{} has ended", migration.id),
    };
    ApiError::new(Code::MigrationEnded, message).field("migration")
}

fn phase_name(phase: MigrationPhase) -> &'static str {
    match phase {
        MigrationPhase::Unspecified => "unspecified",
        MigrationPhase::Planned => "planned",
        MigrationPhase::Preparing => "preparing",
        MigrationPhase::PreCopy => "pre-copy",
        MigrationPhase::Switchover => "switchover",
        MigrationPhase::Ready => "ready",
        MigrationPhase::Committed => "committed",
        MigrationPhase::PostCopy => "post-copy",
        MigrationPhase::Done => "done",
        MigrationPhase::Aborted => "aborted",
    }
}
