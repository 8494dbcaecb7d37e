//! Lets console readers continue reading while a VM migrates, restarts or stops.

use crate::Code;
use crate::v1::{Migration, MigrationPhase, RestartPolicy, Vm, VmState};

/// Whether every epoch after `before`, up to `now`, began with a hand-over. If so, the guest is the same and console
/// offsets continue.
pub fn is_same_guest(migrations: &[Migration], before: u64, now: u64) -> bool {
    let is_committed = |phase| {
        matches!(
            phase,
            MigrationPhase::Committed | MigrationPhase::PostCopy | MigrationPhase::Done
        )
    };
    let handed_over = |epoch: u64| {
        migrations
            .iter()
            .any(|migration| migration.epoch == epoch && is_committed(migration.phase()))
    };
    before < now && now - before <= migrations.len() as u64 && (before + 1..=now).all(handed_over)
}

/// Whether an error may be transient: the VM is migrating or starting, or its agent is unreachable. This includes
/// `vm_not_found`, which a host returns for any VM that it does not have; only the controllers know whether the VM
/// exists.
pub fn is_passing(code: Code) -> bool {
    matches!(
        code,
        Code::VmState
            | Code::VmNotFound
            | Code::StaleEpoch
            | Code::HostUnreachable
            | Code::HostDown
            | Code::NoLeader
            | Code::Overloaded
    )
}

/// Whether the VM produces no more output until a user starts it.
pub fn has_ended(vm: &Vm) -> bool {
    let restarts = vm.spec.as_ref().is_some_and(|spec| match spec.restart() {
        RestartPolicy::OnFailure => true,
        RestartPolicy::Auto => vm.next_start_ms != 0,
        RestartPolicy::Never | RestartPolicy::Unspecified => false,
    });
    match vm.state() {
        VmState::Stopped => true,
        VmState::Failed => !(restarts && vm.desired_running),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn migration(epoch: u64, phase: MigrationPhase) -> Migration {
        Migration {
            epoch,
            phase: phase.into(),
            ..Migration::default()
        }
    }

    #[test]
    fn is_same_guest_requires_a_committed_migration_for_each_epoch() {
        use MigrationPhase::{Aborted, Committed, Done, PostCopy};
        let migrations = [migration(5, Committed), migration(4, Done), migration(3, Aborted)];
        assert!(is_same_guest(&[migration(2, PostCopy)], 1, 2));
        assert!(is_same_guest(&migrations, 3, 5));
        assert!(is_same_guest(&migrations, 4, 5));
        assert!(!is_same_guest(&migrations, 2, 3));
        assert!(!is_same_guest(&migrations, 2, 5));
        assert!(!is_same_guest(&migrations, 5, 6));
        assert!(!is_same_guest(&migrations, 5, 4));
        assert!(!is_same_guest(&[], 0, u64::MAX));
    }

    #[test]
    fn only_transient_errors_are_retried() {
        assert!(is_passing(Code::HostUnreachable));
        assert!(is_passing(Code::StaleEpoch));
        assert!(is_passing(Code::VmNotFound));
        assert!(!is_passing(Code::Denied));
    }
}
