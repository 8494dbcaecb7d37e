//! Selects which changes of a VMM's info to report to the controllers. Pure. The caller sends one report at a time, until it
//! is answered, so that reports arrive in order.
//!
//! The end of a VMM is not reported here: [`crate::reconcile`] knows whether it was desired. The pause for a hand-over is not
//! reported either, because that would add a log write to the blackout.

use drover_proto::v1::{CommitParts, MigrationPhase, Reason, Receipt, VmState, VmmInfo, VmmState};
use drover_proto::{ApiError, Code};

use super::id::VmmId;

/// A report to the controllers.
#[derive(Clone, Debug, PartialEq)]
pub enum Report {
    /// The local VMM cannot continue the migration.
    Abort {
        /// The migration.
        migration: String,
        /// The abort reason.
        reason: Reason,
        /// The migration phase in which the VMM failed.
        phase: MigrationPhase,
    },
    /// The target is listening.
    Target {
        /// The migration.
        migration: String,
        /// The target's listen address.
        addr: String,
    },
    /// The guest runs on the target; carries the migration's receipt.
    Receipt {
        /// The migration.
        migration: String,
        /// The receipt.
        receipt: Receipt,
    },
    /// The VM's state.
    Vm {
        /// RUNNING or PAUSED.
        state: VmState,
        /// Why the VM is paused.
        reason: Option<Reason>,
        /// The newest revision of the lease policy that the VMM has accepted.
        lease_revision: u64,
        /// The sequence number of the VMM's info.
        seq: u64,
    },
}

/// The reports that the controllers have acknowledged.
#[derive(Clone, Debug, Default)]
pub struct Reported {
    aborts: Option<String>,
    target: bool,
    receipt: bool,
    vm: Option<(VmState, u64)>,
}

impl Reported {
    /// Records that `report` was answered.
    pub fn answered(&mut self, report: &Report) {
        match report {
            Report::Abort { migration, .. } => self.aborts = Some(migration.clone()),
            Report::Target { .. } => self.target = true,
            Report::Receipt { .. } => self.receipt = true,
            Report::Vm {
                state,
                lease_revision,
                ..
            } => self.vm = Some((*state, *lease_revision)),
        }
    }

    /// Records that `report` may or may not have arrived. The VM's state must then be reported again, even if it equals
    /// the last acknowledged state.
    pub fn unanswered(&mut self, report: &Report) {
        if let Report::Vm { .. } = report {
            self.vm = None;
        }
    }

    /// Whether the last acknowledged state is PAUSED, which only the leader of that moment knows.
    pub fn is_paused(&self) -> bool {
        matches!(self.vm, Some((VmState::Paused, _)))
    }

    /// Makes the VM's state due again.
    pub fn repeat_state(&mut self) {
        self.vm = None;
    }

    /// Returns the most urgent pending report, if any. For `lease_revision`, see [`Report::Vm`].
    pub fn due(
        &self,
        id: &VmmId,
        info: &VmmInfo,
        epoch_confirmed: bool,
        lease_revision: u64,
    ) -> Option<Report> {
        let migration = info.migration.as_ref();
        if let Some(migration) = migration
            && let Some(reason) = &migration.failure
            && self.aborts.as_ref() != Some(&migration.id)
        {
            let phase = migration
                .progress
                .as_ref()
                .map_or(MigrationPhase::Unspecified, |progress| progress.phase());
            return Some(Report::Abort {
                migration: migration.id.clone(),
                reason: reason.clone(),
                phase,
            });
        }
        if let Some(id) = id.migration() {
            if info.state() == VmmState::Incoming && !info.listen_addr.is_empty() && !self.target {
                return Some(Report::Target {
                    migration: id.to_owned(),
                    addr: info.listen_addr.clone(),
                });
            }
            if let Some(receipt) = migration
                .filter(|migration| migration.id == id)
                .and_then(|m| m.receipt.clone())
                && !self.receipt
            {
                return Some(Report::Receipt {
                    migration: id.to_owned(),
                    receipt,
                });
            }
        }
        let state = match info.state() {
            VmmState::Running => VmState::Running,
            VmmState::Frozen => VmState::Paused,
            _ => return None,
        };
        if !epoch_confirmed || self.vm == Some((state, lease_revision)) {
            return None;
        }
        let lease_over =
            || ApiError::new(Code::NoLeader, "the host's lease expired and was not renewed").into();
        let reason = (state == VmState::Paused).then(|| info.reason.clone().unwrap_or_else(lease_over));
        Some(Report::Vm {
            state,
            reason,
            lease_revision,
            seq: info.seq,
        })
    }
}

/// Adds the leader's commit timings to `receipt`. The remaining commit time is counted as message delivery.
pub(crate) fn add_commit_parts(receipt: &mut Receipt, measured: CommitParts) {
    if let Some(blackout) = &mut receipt.blackout_us {
        let on_leader = measured.queue.saturating_add(measured.log);
        blackout.commit_parts = Some(CommitParts {
            delivery: blackout.commit.saturating_sub(on_leader),
            ..measured
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_proto::v1::{Progress, VmmMigration};

    fn all_due(id: &VmmId, info: &VmmInfo) -> Vec<Report> {
        let mut reported = Reported::default();
        std::iter::from_fn(|| {
            let report = reported.due(id, info, true, 0)?;
            reported.answered(&report);
            Some(report)
        })
        .take(10)
        .collect()
    }

    fn info(state: VmmState) -> VmmInfo {
        VmmInfo {
            state: state.into(),
            ..VmmInfo::default()
        }
    }

    #[test]
    fn a_state_is_reported_once_and_again_when_it_changed() {
        let id = VmmId::start("vm1", 1);
        let mut reported = Reported::default();
        let running = reported.due(&id, &info(VmmState::Running), true, 0).unwrap();
        assert_eq!(
            running,
            Report::Vm {
                state: VmState::Running,
                reason: None,
                lease_revision: 0,
                seq: 0
            }
        );
        reported.answered(&running);
        assert_eq!(reported.due(&id, &info(VmmState::Running), true, 0), None);
        assert!(!reported.is_paused());
        let frozen = reported.due(&id, &info(VmmState::Frozen), true, 0).unwrap();
        assert!(matches!(
            &frozen,
            Report::Vm {
                state: VmState::Paused,
                reason: Some(_),
                ..
            }
        ));
        reported.answered(&frozen);
        assert!(reported.is_paused());
        reported.repeat_state();
        assert_eq!(
            reported.due(&id, &info(VmmState::Frozen), true, 0),
            Some(frozen.clone())
        );
        reported.answered(&frozen);
        assert_eq!(
            reported.due(&id, &info(VmmState::Running), true, 0),
            Some(running.clone())
        );
        reported.answered(&running);
        let now = reported.due(&id, &info(VmmState::Running), true, 3);
        assert!(
            matches!(
                now,
                Some(Report::Vm {
                    lease_revision: 3,
                    ..
                })
            ),
            "{now:?}"
        );
    }

    #[test]
    fn handover_pause_and_exit_produce_no_report() {
        for state in [
            VmmState::HandedOver,
            VmmState::Failed,
            VmmState::Exited,
            VmmState::Waiting,
            VmmState::Ready,
        ] {
            assert_eq!(all_due(&VmmId::start("vm1", 1), &info(state)), []);
        }
    }

    #[test]
    fn target_reports_address_then_receipt_then_state() {
        let id = VmmId::incoming("vm1", 2, "m1");
        let listening = VmmInfo {
            listen_addr: "127.0.0.1:9".into(),
            ..info(VmmState::Incoming)
        };
        assert_eq!(
            all_due(&id, &listening),
            [Report::Target {
                migration: "m1".into(),
                addr: "127.0.0.1:9".into()
            }]
        );
        let receipt = Receipt {
            rounds: 3,
            ..Receipt::default()
        };
        let migration = VmmMigration {
            id: "m1".into(),
            receipt: Some(receipt.clone()),
            ..VmmMigration::default()
        };
        let runs = VmmInfo {
            migration: Some(migration),
            ..info(VmmState::Running)
        };
        assert_eq!(
            all_due(&id, &runs),
            [
                Report::Receipt {
                    migration: "m1".into(),
                    receipt
                },
                Report::Vm {
                    state: VmState::Running,
                    reason: None,
                    lease_revision: 0,
                    seq: 0,
                }
            ]
        );
    }

    #[test]
    fn migration_failure_is_reported_first_with_its_phase() {
        let progress = Progress {
            phase: MigrationPhase::PreCopy.into(),
            ..Progress::default()
        };
        let failure = Reason::from(ApiError::new(Code::LinkLost, "cut"));
        let migration = VmmMigration {
            id: "m2".into(),
            outgoing: true,
            progress: Some(progress),
            failure: Some(failure.clone()),
            receipt: None,
            post_copy: false,
            bandwidth_mib_s: None,
        };
        let info = VmmInfo {
            migration: Some(migration),
            ..info(VmmState::Running)
        };
        let due = all_due(&VmmId::start("vm1", 1), &info);
        let abort = Report::Abort {
            migration: "m2".into(),
            reason: failure,
            phase: MigrationPhase::PreCopy,
        };
        assert_eq!(due[0], abort);
        assert_eq!(due.len(), 2);
    }
}
