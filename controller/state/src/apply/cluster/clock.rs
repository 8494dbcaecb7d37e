//! The cluster's time: a command's timestamp, which never jumps, plus an offset that follows the controllers' clocks.
//!
//! ```text
//!              older          recent     now    deadline
//!   before  ─────┼──────────────┼─────────┼────────┼─────────
//!                │               ╲         ╲        ╲            `SetClock` moves recent and future times with the clock,
//!   after   ─────┼────────────────┼─────────┼────────┼───────    so that each delay keeps its length.
//! ```
//!
//! Times that identify something are not moved: those of volumes, networks, switch-offs and the lineage. Neither is the
//! audit log, nor are the cutoffs of revocations: the dates in certificates stay, too.
//!
//! After a step back, certificates can therefore be dated in the future. The **issue floor** lies above every time that the
//! cluster has stepped back from. A revocation covers at least the floor, and then raises it. The controllers issue no
//! certificate below the floor, so a revocation covers those that they issued before it, and none that they issue later.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::revocation::CONTROLLER;
use drover_proto::v1::{CommandResponse, SetClock};

use crate::apply::{Applied, Tx};
use crate::event_kind;
use crate::levels::{CLUSTER_TIME, ID_COUNTER, ISSUE_FLOOR};
use crate::limits::LOSSES_WITHIN_MS;
use crate::state::State;

/// The maximum age of a timestamp that a delay depends on, in ms. Only migration deadlines can use older ones.
const RECENT_MS: u64 = LOSSES_WITHIN_MS;

impl State {
    /// A monotonic time for generating ids, in ms. It is never behind the cluster's time `now_ms`.
    pub(in crate::apply) fn rising_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_add(self.clock.set_back_ms)
    }

    /// Converts a command's timestamp to cluster time, in Unix milliseconds.
    pub fn time_at(&self, stamp_ms: u64) -> u64 {
        stamp_ms.saturating_add_signed(self.clock.offset_ms)
    }

    /// Converts a cluster time to a command timestamp, in ms.
    pub fn stamp_at(&self, time_ms: u64) -> u64 {
        time_ms.saturating_add_signed(self.clock.offset_ms.saturating_neg())
    }

    /// The sum of all corrections of the cluster's time.
    pub fn clock_offset_ms(&self) -> i64 {
        self.clock.offset_ms
    }

    /// The minimum issue time of a new certificate, in Unix seconds. It is in the future only after the time was set back.
    pub fn issue_floor_s(&self) -> u64 {
        self.clock.issue_floor_s
    }

    /// Raises the issue floor above `reached_ms`, an earlier value of the cluster's time, if `now_ms` is behind it.
    pub(in crate::apply) fn raise_issue_floor(&mut self, reached_ms: u64, now_ms: u64) {
        if self.feature_level >= ISSUE_FLOOR && reached_ms > now_ms {
            self.clock.issue_floor_s = self.clock.issue_floor_s.max(reached_ms / 1_000 + 1);
        }
    }

    /// Gives the hosts that were removed below [`ISSUE_FLOOR`] a cutoff that does not move with the cluster's time.
    pub(in crate::apply) fn fix_host_cutoffs(&mut self) {
        let earlier = self
            .removed_hosts
            .values()
            .filter(|removed| removed.issued_until_s == 0);
        for mut removed in earlier.cloned().collect::<Vec<_>>() {
            removed.issued_until_s = (removed.removed_ms / 1_000).saturating_sub(1);
            self.removed_hosts.insert(removed.name.clone(), removed);
        }
    }

    /// The highest time in the audit log, in Unix milliseconds. It reveals steps back from below [`ISSUE_FLOOR`].
    pub(in crate::apply) fn latest_audit_ms(&self) -> u64 {
        self.audit
            .values()
            .map(|record| record.time_ms)
            .max()
            .unwrap_or(0)
    }

    /// The controllers whose clocks were last reported as wrong, sorted.
    pub fn skewed_controllers(&self) -> &[String] {
        &self.clock.skewed
    }

    /// The time of the newest change, Unix milliseconds. Older versions could write times out of order.
    pub fn newest_ms(&self) -> u64 {
        let events = self.events.values().map(|event| event.time_ms);
        let vms = self.vms.values().map(|vm| vm.changed_ms);
        let hosts = self.hosts.values().map(|host| host.changed_ms);
        let drains = self.hosts.values().filter_map(|host| host.drain.as_ref());
        let drains = drains.map(|drain| drain.changed_ms);
        events.chain(vms).chain(hosts).chain(drains).max().unwrap_or(0)
    }

    /// Shifts the stored times after a clock step. Their order is kept, because it distinguishes VMs of the same name.
    fn move_times(&mut self, from_ms: u64, to_ms: u64) {
        let migrations = self.active_migrations().map(|migration| migration.created_ms);
        let recent_ms = migrations.fold(from_ms.saturating_sub(RECENT_MS), u64::min);
        let mut times = BTreeSet::new();
        self.visit_times(|time_ms| {
            times.insert(*time_ms);
        });
        let events = self.events.values().map(|event| event.time_ms);
        let with_events = moved_times(
            times.iter().copied().chain(events).collect(),
            recent_ms,
            from_ms,
            to_ms,
        );
        self.events.update_all(|event| {
            event.time_ms = with_events.get(&event.time_ms).copied().unwrap_or_default();
        });
        // Versions may add different events, so these must not affect other times.
        let moved = match self.feature_level >= ID_COUNTER {
            true => moved_times(times, recent_ms, from_ms, to_ms),
            false => with_events,
        };
        let new = |time_ms: u64| moved.get(&time_ms).copied().unwrap_or(time_ms);
        // A token keeps its expiry time, unless its creation time now lies in the future.
        let tokens = self.tokens.values_mut();
        let tokens = tokens.map(|token| (token.created_ms, &mut token.expires_ms));
        let join_tokens = self.join_tokens.values_mut();
        let join_tokens = join_tokens.map(|token| (token.created_ms, &mut token.expires_ms));
        for (created_ms, expires_ms) in tokens.chain(join_tokens) {
            if created_ms > to_ms {
                *expires_ms = expires_ms.saturating_sub(created_ms.saturating_sub(new(created_ms)));
            }
        }
        self.vms.update_all(|vm| {
            if vm.instance_ms == 0 && new(vm.created_ms) != vm.created_ms {
                vm.instance_ms = vm.created_ms;
            }
        });
        // A rejoined host's certificate keeps its issue date, so a removal time that is the cutoff must not move past that date.
        let rejoined = self
            .removed_hosts
            .iter()
            .filter(|(name, removed)| removed.issued_until_s == 0 && self.hosts.contains_key(*name));
        let rejoined: Vec<_> = rejoined
            .filter(|(_, removed)| new(removed.removed_ms) > removed.removed_ms)
            .map(|(name, removed)| (name.clone(), removed.clone()))
            .collect();
        self.visit_times(|time_ms| *time_ms = new(*time_ms));
        self.removed_hosts.extend(rejoined);
        if self.feature_level >= ISSUE_FLOOR {
            // Renew the digest, which includes the moved times.
            let revocations = self.revocations().clone();
            self.set_revocations(revocations);
        }
        if self.ceph.permit.is_some() {
            self.ceph.revision += 1;
        }
        // If the clock steps back past a backup policy's last run, preserve the time elapsed since that run.
        if !self.backups.policies.is_empty() {
            for stored in self.backups.policies.values_mut() {
                if stored.since_ms > to_ms {
                    stored.since_ms = stored.since_ms.saturating_sub(from_ms.saturating_sub(to_ms));
                }
            }
        }
        if self
            .maintenance_schedule()
            .is_some_and(|schedule| schedule.since_ms > to_ms)
        {
            self.maintenance.schedule.get_or_insert_default().since_ms = to_ms;
        }
        // These times move whatever their age, so that a clock step never makes a deleted VM's backups expire.
        self.backups.records.update_all(|record| {
            let retries = record.outcomes.iter_mut().map(|outcome| &mut outcome.retry_ms);
            for time_ms in retries
                .chain([&mut record.deleted_ms])
                .filter(|time_ms| **time_ms > 0)
            {
                *time_ms = time_ms.saturating_add(to_ms).saturating_sub(from_ms).max(1);
            }
        });
        self.trash.update_all(|entry| {
            entry.deleted_ms = entry.deleted_ms.saturating_add(to_ms).saturating_sub(from_ms);
        });
        self.clock.set_back_ms = self
            .clock
            .set_back_ms
            .saturating_add(from_ms)
            .saturating_sub(to_ms);
    }

    /// Visits each stored timestamp that is compared with the current time or with another timestamp, except those of events.
    fn visit_times(&mut self, mut visit: impl FnMut(&mut u64)) {
        self.vms.update_all(|vm| {
            let times = [
                &mut vm.created_ms,
                &mut vm.changed_ms,
                &mut vm.started_ms,
                &mut vm.next_start_ms,
            ];
            times.into_iter().for_each(&mut visit);
            if vm.shutdown_withdrawn_ms != 0 {
                visit(&mut vm.shutdown_withdrawn_ms);
            }
        });
        self.hosts.update_all(|host| {
            let mut times = vec![&mut host.registered_ms, &mut host.changed_ms];
            times.push(&mut host.quarantined_ms);
            times.extend(&mut host.lost_ms);
            times.extend(host.cordon.as_mut().map(|cordon| &mut cordon.since_ms));
            if let Some(drain) = &mut host.drain {
                times.extend([&mut drain.started_ms, &mut drain.changed_ms]);
                times.push(&mut drain.deadline_ms);
                times.extend(drain.vms.iter_mut().map(|vm| &mut vm.since_ms));
                times.extend(drain.data.iter_mut().map(|item| &mut item.started_ms));
                times.extend(drain.data_obstacle.as_mut().map(|noted| &mut noted.since_ms));
            }
            times.into_iter().for_each(&mut visit);
        });
        self.migrations.update_all(|migration| {
            visit(&mut migration.created_ms);
            visit(&mut migration.changed_ms);
        });
        self.snapshots.update_all(|snapshot| {
            visit(&mut snapshot.created_ms);
            visit(&mut snapshot.changed_ms);
        });
        self.operations.update_all(|operation| {
            visit(&mut operation.created_ms);
            visit(&mut operation.changed_ms);
        });
        self.backups.tasks.update_all(|task| visit(&mut task.retry_ms));
        self.maintenance.runs.update_all(|run| {
            let mut times = vec![&mut run.started_ms, &mut run.changed_ms, &mut run.resumed_ms];
            for entry in &mut run.hosts {
                times.extend([
                    &mut entry.step_since_ms,
                    &mut entry.waits_since_ms,
                    &mut entry.began_ms,
                ]);
            }
            times.into_iter().for_each(&mut visit);
        });
        self.notice_times().into_iter().for_each(&mut visit);
        let mut times = Vec::new();
        times.extend(self.removed_hosts.values_mut().map(|host| &mut host.removed_ms));
        times.extend(self.recovery.as_mut().map(|recovery| &mut recovery.since_ms));
        times.extend(self.ceph.permit.as_mut().map(|permit| &mut permit.since_ms));
        times.extend(self.users.values_mut().map(|user| &mut user.created_ms));
        times.extend(self.silences.values_mut().map(|silence| &mut silence.until_ms));
        times.extend(
            self.notify_targets
                .values_mut()
                .map(|stored| &mut stored.created_ms),
        );
        times.extend(self.tokens.values_mut().map(|token| &mut token.created_ms));
        times.extend(self.join_tokens.values_mut().map(|token| &mut token.created_ms));
        if self.feature_level >= ISSUE_FLOOR {
            // These are compared with the creation times of join tokens.
            let entries = self.revocations.entries.iter_mut();
            let controllers = entries.filter(|entry| entry.subject.starts_with(CONTROLLER));
            times.extend(controllers.map(|entry| &mut entry.revoked_ms));
        }
        times.into_iter().for_each(visit);
    }
}

impl Tx<'_> {
    pub(crate) fn set_clock(&mut self, set: &SetClock) -> Applied {
        let subject = format!("cluster/{}", self.state.cluster_id);
        let step_ms = set.offset_ms.saturating_sub(self.state.clock.offset_ms);
        if step_ms != 0 {
            let to_ms = self.now_ms.saturating_add_signed(step_ms);
            self.keep_first_backups_due();
            self.state.move_times(self.now_ms, to_ms);
            self.state.raise_issue_floor(self.now_ms, to_ms);
            (self.now_ms, self.state.clock.offset_ms) = (to_ms, set.offset_ms);
            let message = format!(
                "the cluster's time was {} the clocks of most controllers and was corrected; delays keep their length",
                difference(step_ms.saturating_neg())
            );
            self.event(event_kind!("cluster.clock_set"), subject.clone(), message);
        }
        let before = std::mem::take(&mut self.state.clock.skewed);
        for (name, skew_ms) in set.skews.iter().map(|skew| (&skew.controller, skew.skew_ms)) {
            if !before.contains(name) {
                let message = format!(
                    "the clock of controller {name} is {} the cluster's time: check its time synchronization",
                    difference(skew_ms)
                );
                self.event(event_kind!("cluster.clock_skew"), subject.clone(), message);
            }
            self.state.clock.skewed.push(name.clone());
        }
        for name in before {
            if !self.state.clock.skewed.contains(&name) {
                let message = format!("the clock skew of controller {name} has ended");
                self.event(event_kind!("cluster.clock_skew_ended"), subject.clone(), message);
            }
        }
        Ok(CommandResponse::default())
    }

    /// Adjusts a backup to this cluster's clock, so that none of its timestamps lies in the future.
    pub(crate) fn adjust_times_of(&mut self, backup: &mut State) {
        if self.state.feature_level < CLUSTER_TIME {
            return;
        }
        if self.state.feature_level >= ISSUE_FLOOR {
            backup.fix_host_cutoffs();
        }
        let newest_ms = backup.newest_ms();
        let reached_ms = newest_ms.max(backup.latest_audit_ms());
        if newest_ms > self.now_ms {
            backup.move_times(newest_ms, self.now_ms);
        }
        let set_back_ms = backup.clock.set_back_ms.max(self.state.clock.set_back_ms);
        self.state.raise_issue_floor(reached_ms, self.now_ms);
        let issue_floor_s = backup.issue_floor_s().max(self.state.issue_floor_s());
        backup.clock.clone_from(&self.state.clock);
        (backup.clock.set_back_ms, backup.clock.issue_floor_s) = (set_back_ms, issue_floor_s);
    }

    /// The cutoff for a revocation of the certificates issued until `until_s`, in Unix seconds. Call
    /// [`Tx::pass_cutoff`] once the revocation is stored.
    pub(crate) fn cutoff_s(&self, until_s: u64) -> u64 {
        until_s.max(self.state.issue_floor_s())
    }

    /// Raises the issue floor above the cutoff of a new revocation, unless the cluster's time has passed the floor.
    pub(crate) fn pass_cutoff(&mut self) {
        let floor_s = self.state.issue_floor_s();
        if floor_s != 0 && floor_s >= self.now_ms / 1_000 {
            self.state.clock.issue_floor_s = floor_s.saturating_add(1);
        }
    }

    /// The monotonic time for ids that this command generates, in ms.
    pub(in crate::apply) fn rising_ms(&self) -> u64 {
        self.state.rising_ms(self.now_ms)
    }
}

/// Maps each of `times` to its value after a clock step from `from_ms` to `to_ms`. Those from `recent_ms` on move with the clock.
fn moved_times(times: BTreeSet<u64>, recent_ms: u64, from_ms: u64, to_ms: u64) -> BTreeMap<u64, u64> {
    let (mut moved, mut limit_ms) = (BTreeMap::new(), u64::MAX);
    // Skip unset timestamps, which are 0.
    for time_ms in times.into_iter().rev().filter(|time_ms| *time_ms > 0) {
        let wanted_ms = if time_ms >= recent_ms {
            time_ms.saturating_add(to_ms).saturating_sub(from_ms)
        } else if time_ms > to_ms {
            to_ms.saturating_sub(RECENT_MS)
        } else {
            time_ms
        };
        let new_ms = wanted_ms.min(limit_ms).max(1);
        moved.insert(time_ms, new_ms);
        limit_ms = new_ms - 1;
    }
    moved
}

/// Formats a clock offset, such as "90 s ahead of" or "90 s behind".
fn difference(ahead_ms: i64) -> String {
    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    format!(
        "{} s {direction}",
        ahead_ms.unsigned_abs().saturating_add(500) / 1_000
    )
}
