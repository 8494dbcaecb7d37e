//! The migrations that have been aborted since a drain or a return began, and the targets that are left after them.

use drover_proto::Code;
use drover_proto::v1::{Migration, MigrationPhase, Vm};

use crate::scheduling::placement::{Purpose, select_host_among};
use crate::state::{State, host_of, spec_of};

/// The reasons of aborts that another target would not have prevented.
const NOT_BY_TARGET: [Code; 5] = [
    Code::Cancelled,
    Code::DeadlineExceeded,
    Code::NoConvergence,
    Code::SourceFailed,
    Code::VmStopped,
];

/// Whether the migration was aborted for a reason that its target may have caused.
pub(crate) fn may_be_targets_fault(migration: &Migration) -> bool {
    let code = (migration.reason.as_ref()).and_then(|why| Code::parse(&why.code));
    migration.phase() == MigrationPhase::Aborted
        && !migration.is_upgrade()
        && code.is_none_or(|code| !NOT_BY_TARGET.contains(&code))
}

/// The migrations that were planned at `since_ms` or later, newest first.
pub(crate) fn migrations_since(state: &State, since_ms: u64) -> impl Iterator<Item = &Migration> {
    (state.migrations().rev()).take_while(move |migration| migration.created_ms >= since_ms)
}

/// The aborted migrations from or to one host, newest first.
pub(crate) struct Attempts<'a> {
    state: &'a State,
    aborted: Vec<&'a Migration>,
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(state: &'a State, host: &str, since_ms: u64) -> Self {
        let aborted = migrations_since(state, since_ms)
            .filter(|migration| migration.phase() == MigrationPhase::Aborted)
            .filter(|migration| migration.from == host || migration.to == host)
            // An earlier VM may have had this name.
            .filter(|migration| state.vm_of_migration(migration).is_some());
        Self {
            state,
            aborted: aborted.collect(),
        }
    }

    /// The aborted migrations of one VM, newest first.
    pub(crate) fn of(&self, vm: &str) -> Vec<&'a Migration> {
        let own = self.aborted.iter().filter(|migration| migration.vm == vm);
        own.copied().collect()
    }

    /// The hosts that may have caused an abort of this VM's migrations, each once, in the order of their first attempts.
    pub(crate) fn suspects(&self, vm: &str) -> Vec<String> {
        let mut hosts: Vec<String> = Vec::new();
        for migration in self.of(vm).into_iter().rev() {
            if may_be_targets_fault(migration) && !hosts.contains(&migration.to) {
                hosts.push(migration.to.clone());
            }
        }
        hosts
    }

    /// The best suitable host that has not failed for any VM, or else not for this one. `None` if no host has failed yet, or
    /// all suitable ones have failed for this VM.
    pub(crate) fn untried_target(&self, vm: &Vm) -> Option<String> {
        let failures = self
            .aborted
            .iter()
            .filter(|migration| may_be_targets_fault(migration));
        let all: Vec<String> = failures.map(|migration| migration.to.clone()).collect();
        if all.is_empty() {
            return None;
        }
        let (spec, purpose) = (spec_of(vm), Purpose::Migrate { from: host_of(vm) });
        let without = |hosts: &[String]| {
            let is_untried = |host: &str| hosts.iter().all(|tried| tried != host);
            select_host_among(self.state, spec, purpose, is_untried).ok()?
        };
        without(&all).or_else(|| without(&self.suspects(&spec.name)))
    }
}
