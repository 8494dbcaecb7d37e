//! Prunes the migration history through an index, without scanning it.
//!
//! A migration is *spare* if it has ended and is not its VM's last migration, whose source may still ask for the
//! outcome. This depends on two tables, so a row tag cannot express it. A separate index is updated after each log
//! entry, and rebuilt when a state is decoded.

use std::collections::BTreeSet;

use drover_proto::v1::Migration;

use crate::limits::{MIGRATIONS_ENDED_MAX, RECENT_MOVES_MAX};
use crate::state::{SpareMigrations, State, forbids_return, is_ended, migration_number};

impl State {
    fn is_spare(&self, migration: &Migration) -> bool {
        is_ended(migration)
            && self
                .vm(&migration.vm)
                .is_none_or(|vm| vm.last_migration != migration.id)
    }

    fn index_migration(&mut self, number: u64) {
        let spare = self.migrations.get(&number).filter(|found| self.is_spare(found));
        let is_move = spare.map(|migration| forbids_return(migration, migration.changed_ms));
        let SpareMigrations { moves, others } = &mut self.spare_migrations;
        moves.remove(&number);
        others.remove(&number);
        match is_move {
            Some(true) => moves.insert(number, ()),
            Some(false) => others.insert(number, ()),
            None => {}
        }
    }

    pub(crate) fn index_all_migrations(&mut self) {
        self.spare_migrations = SpareMigrations::default();
        for number in self.migrations.keys().copied().collect::<Vec<_>>() {
            self.index_migration(number);
        }
    }

    /// Updates the index after a log entry that has changed these VMs and migrations.
    pub(crate) fn index_migrations(
        &mut self,
        before: &Self,
        vms: &BTreeSet<String>,
        migrations: &BTreeSet<u64>,
    ) {
        if before.lineage != self.lineage {
            return self.index_all_migrations();
        }
        let mut numbers = migrations.clone();
        for name in vms {
            let [old, new] = [before, &*self].map(|state| migration_number(&state.vm(name)?.last_migration));
            if old != new {
                numbers.extend(old.into_iter().chain(new));
            }
        }
        for number in numbers {
            self.index_migration(number);
        }
    }

    /// Prunes the oldest spare migrations above the limits. Moves that balancing must not reverse have a separate
    /// limit, so that they do not evict the aborted migrations from which a drain counts its attempts.
    pub(crate) fn drop_spare_migrations(&mut self, now_ms: u64) {
        let SpareMigrations { moves, others } = self.spare_migrations.clone();
        let over = others.len().saturating_sub(MIGRATIONS_ENDED_MAX);
        let mut dropped: Vec<u64> = others.keys().take(over).copied().collect();
        for (older, number) in moves.keys().enumerate() {
            let left = moves.len() - older;
            let is_recent = (self.migrations.get(number)).is_some_and(|found| forbids_return(found, now_ms));
            if left <= RECENT_MOVES_MAX && (is_recent || left + others.len() <= MIGRATIONS_ENDED_MAX) {
                break;
            }
            dropped.push(*number);
        }
        for number in dropped {
            if self
                .migrations
                .get(&number)
                .is_some_and(|found| self.is_spare(found))
            {
                self.migrations.remove(&number);
            }
        }
    }
}
