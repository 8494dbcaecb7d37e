//! Plans the next snapshot or restore step for a running VM. Does no I/O.
//!
//! ```text
//!   desired, unknown to the VMM ───────────────► create its folder, start it     (once: see `ObservedVmm::snapshot_started`)
//!   desired, failed because Ceph stalled ──────► start it again
//!   desired, the VMM has failed ───────────────► report it
//!   desired, the VMM has written it ───────────► complete it, report it
//!   not desired, the VMM is writing it ────────► cancel it
//!   restored VM, verified, not running yet ────► ask the controllers; it may run once that is in the log
//! ```
//!
//! The VMM's own status shows what is done, so a restarted agent continues where the last one stopped.

use drover_proto::v1::{
    ReportSnapshotRequest, SnapshotProgress, SnapshotStage, SnapshotUpdate, VmDesired, VmmSnapshot, VmmState,
};
use drover_proto::{ApiError, Code};

use super::action::Action;
use super::devices::with_slots;
use super::observed::{Observed, ObservedVmm, VmmStatus};

/// Returns the next step for the VM's snapshot.
pub fn next(
    observed: &Observed,
    vmm: &ObservedVmm,
    status: &VmmStatus,
    desired_vm: &VmDesired,
) -> Option<Action> {
    let id = vmm.id.clone();
    let current = status.snapshot.as_ref();
    let in_progress = current.filter(|known| known.stage() == SnapshotStage::Running);
    match (&desired_vm.snapshot, current) {
        (Some(desired), Some(known)) if desired.id == known.id => {
            if vmm.snapshot_reported.as_ref() == Some(&desired.id) {
                return None;
            }
            if has_stalled(known) {
                return take(vmm, status, desired_vm);
            }
            let report = Box::new(final_report(desired_vm.epoch, known)?);
            Some(match known.stage() {
                SnapshotStage::Done | SnapshotStage::Sealed => Action::CompleteSnapshot {
                    id,
                    snapshot: Box::new(desired.clone()),
                    report,
                },
                _ => Action::ReportSnapshot { id, report },
            })
        }
        // Confirm before cancelling, because an outdated desired state may not contain the new snapshot yet.
        (None, _) if in_progress.is_some() && !observed.confirmed => Some(Action::Confirm),
        (_, Some(known)) if in_progress.is_some() => Some(Action::CancelSnapshot {
            id,
            snapshot: known.id.clone(),
        }),
        (Some(desired), _) => {
            let done = [&vmm.snapshot_started, &vmm.snapshot_reported];
            let already_started = done.into_iter().flatten().any(|id| *id == desired.id);
            if already_started {
                return None;
            }
            take(vmm, status, desired_vm)
        }
        (None, _) => None,
    }
}

/// Starts the desired snapshot, if the VM runs.
fn take(vmm: &ObservedVmm, status: &VmmStatus, desired_vm: &VmDesired) -> Option<Action> {
    let is_running = status.state == VmmState::Running && vmm.epoch_confirmed;
    let (desired, spec) = (desired_vm.snapshot.as_ref()?, desired_vm.spec.as_ref()?);
    is_running.then(|| Action::TakeSnapshot {
        id: vmm.id.clone(),
        snapshot: Box::new(desired.clone()),
        disks: with_slots(spec)
            .disks
            .into_iter()
            .filter(|disk| !disk.read_only)
            .map(|disk| disk.slot)
            .collect(),
    })
}

/// Whether the snapshot has failed because Ceph did not answer. Only a VMM that can take it again gives this reason.
fn has_stalled(known: &VmmSnapshot) -> bool {
    let reason = known.reason.as_ref();
    reason.is_some_and(|reason| reason.code == Code::PoolStalled.as_str())
}

/// The report for a snapshot that the VMM has finished.
fn final_report(epoch: u64, known: &VmmSnapshot) -> Option<ReportSnapshotRequest> {
    let (news, reason) = match known.stage() {
        SnapshotStage::Unspecified | SnapshotStage::Running => return None,
        SnapshotStage::Done | SnapshotStage::Sealed => (SnapshotUpdate::Done, None),
        SnapshotStage::Failed => (SnapshotUpdate::Failed, known.reason.clone()),
        SnapshotStage::Cancelled => {
            let why = ApiError::new(Code::Cancelled, "the snapshot was cancelled");
            (SnapshotUpdate::Failed, Some(why.into()))
        }
    };
    Some(ReportSnapshotRequest {
        snapshot: known.id.clone(),
        epoch,
        news: news.into(),
        progress: Some(progress(known)),
        bytes_stored: known.bytes_stored,
        paused_us: known.paused_us,
        quiesced: known.quiesced,
        reason,
        ..ReportSnapshotRequest::default()
    })
}

/// The snapshot's progress as reported by the VMM.
pub fn progress(known: &VmmSnapshot) -> SnapshotProgress {
    SnapshotProgress {
        bytes_done: known.bytes_done,
        bytes_total: known.bytes_total,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use drover_proto::v1::job::Work;
    use drover_proto::v1::{
        HostDesired, Job, Migration, MigrationPhase, Removal, Restore, Snapshot, VmDisk, VmSpec, Volume,
    };

    use super::*;
    use crate::reconcile::observed::{HotplugStatus, ProcessState};
    use crate::reconcile::reconcile;
    use crate::vmm::id::VmmId;

    #[test]
    fn the_report_says_whether_the_snapshot_is_quiesced() {
        let known = VmmSnapshot {
            quiesced: true,
            ..knows("s1", SnapshotStage::Sealed).unwrap()
        };
        assert!(final_report(1, &known).unwrap().quiesced);
    }

    fn knows(id: &str, stage: SnapshotStage) -> Option<VmmSnapshot> {
        Some(VmmSnapshot {
            id: id.into(),
            stage: stage.into(),
            ..VmmSnapshot::default()
        })
    }

    fn observed_vmm(state: VmmState, snapshot: Option<VmmSnapshot>) -> ObservedVmm {
        ObservedVmm {
            nics: Vec::new(),
            addresses: BTreeMap::new(),
            id: VmmId::start("vm1", 3),
            process: ProcessState::Responsive(VmmStatus {
                state,
                reason: None,
                outgoing: None,
                devices: None,
                snapshot,
            }),
            epoch_confirmed: true,
            commit_refused: false,
            outgoing_started: None,
            switch_requested: None,
            commit_delivered: false,
            end_reported: false,
            hotplug: HotplugStatus::default(),
            snapshot_started: None,
            snapshot_reported: None,
        }
    }

    fn desired(asked: Option<&str>) -> HostDesired {
        let disk = |volume: &str, read_only| VmDisk {
            volume: volume.into(),
            read_only,
            ..VmDisk::default()
        };
        let mut vm = VmDesired {
            vm: "vm1".into(),
            epoch: 3,
            spec: Some(VmSpec {
                disks: vec![disk("base", true), disk("data", false)],
                ..VmSpec::default()
            }),
            snapshot: asked.map(|id| Snapshot {
                id: id.into(),
                ..Snapshot::default()
            }),
            ..VmDesired::default()
        };
        vm.set_role(drover_proto::v1::VmRole::Run);
        HostDesired {
            revision: 1,
            vms: vec![vm],
            ..HostDesired::default()
        }
    }

    fn step(desired: &HostDesired, vmm: &ObservedVmm, confirmed: bool) -> String {
        let observed = Observed {
            host: "host1".into(),
            vmms: vec![vmm.clone()],
            confirmed,
            ..Observed::default()
        };
        let actions = reconcile(desired, &observed);
        let word = |action: &Action| match action {
            Action::TakeSnapshot { snapshot, disks, .. } => format!("take {} {disks:?}", snapshot.id),
            Action::CancelSnapshot { snapshot, .. } => format!("cancel {snapshot}"),
            Action::ReportSnapshot { report, .. } => {
                format!("report {} {:?}", report.snapshot, report.news())
            }
            Action::CompleteSnapshot { snapshot, report, .. } => {
                format!(
                    "name {}, report {} {:?}",
                    snapshot.id,
                    report.snapshot,
                    report.news()
                )
            }
            Action::BeginRestore { restore, .. } => format!("begin {restore}"),
            Action::RunJob { job } => match &job.work {
                Some(Work::Removal(removal)) => format!("remove {}{}", removal.snapshot, removal.volume),
                _ => job.id.clone(),
            },
            other => format!("{other:?}"),
        };
        actions.iter().map(word).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn snapshot_is_started_once_and_reported_once() {
        let wanted = desired(Some("s7"));
        let mut vmm = observed_vmm(VmmState::Running, None);
        assert_eq!(
            step(&wanted, &vmm, true),
            "take s7 [2]",
            "what it only reads is not in it"
        );
        assert_eq!(step(&wanted, &observed_vmm(VmmState::Frozen, None), true), "");
        vmm.snapshot_started = Some("s7".into());
        assert_eq!(step(&wanted, &vmm, true), "", "its info is still to come");
        // An earlier, finished snapshot does not block a new one.
        let after = observed_vmm(VmmState::Running, knows("s6", SnapshotStage::Done));
        assert_eq!(step(&wanted, &after, true), "take s7 [2]");
        for (stage, want) in [
            (SnapshotStage::Running, ""),
            (SnapshotStage::Done, "name s7, report s7 Done"),
            (SnapshotStage::Sealed, "name s7, report s7 Done"),
            (SnapshotStage::Failed, "report s7 Failed"),
            (SnapshotStage::Cancelled, "report s7 Failed"),
        ] {
            let mut vmm = observed_vmm(VmmState::Running, knows("s7", stage));
            assert_eq!(step(&wanted, &vmm, true), want);
            vmm.snapshot_reported = Some("s7".into());
            assert_eq!(step(&wanted, &vmm, true), "");
        }
    }

    #[test]
    fn a_stalled_snapshot_is_started_again_until_it_is_withdrawn_or_reported() {
        let stalled = VmmSnapshot {
            reason: Some(ApiError::new(Code::PoolStalled, "no answer").into()),
            ..knows("s7", SnapshotStage::Failed).unwrap()
        };
        let wanted = desired(Some("s7"));
        let mut vmm = observed_vmm(VmmState::Running, Some(stalled));
        vmm.snapshot_started = Some("s7".into());
        assert_eq!(step(&wanted, &vmm, true), "take s7 [2]");
        assert_eq!(step(&desired(None), &vmm, true), "");
        vmm.snapshot_reported = Some("s7".into());
        assert_eq!(step(&wanted, &vmm, true), "");
    }

    #[test]
    fn cancelling_a_snapshot_requires_a_confirmed_desired_state() {
        let vmm = observed_vmm(VmmState::Running, knows("s7", SnapshotStage::Running));
        assert_eq!(step(&desired(None), &vmm, false), "Confirm");
        assert_eq!(step(&desired(None), &vmm, true), "cancel s7");
        assert_eq!(step(&desired(Some("s8")), &vmm, true), "cancel s7");
        for stage in [SnapshotStage::Cancelled, SnapshotStage::Sealed] {
            let ended = observed_vmm(VmmState::Running, knows("s7", stage));
            assert_eq!(step(&desired(None), &ended, true), "", "{stage:?}");
        }
    }

    #[test]
    fn undesired_snapshot_is_cancelled_before_a_migration() {
        let mut wanted = desired(None);
        let mut migration = Migration {
            id: "m5".into(),
            from: "host1".into(),
            epoch: 4,
            target_addr: "10.0.0.2:7000".into(),
            ..Migration::default()
        };
        migration.set_phase(MigrationPhase::PreCopy);
        wanted.vms[0].migration = Some(migration);
        let mut vmm = observed_vmm(VmmState::Running, knows("s7", SnapshotStage::Running));
        assert_eq!(step(&wanted, &vmm, true), "cancel s7");
        vmm.process = observed_vmm(VmmState::Running, knows("s7", SnapshotStage::Cancelled)).process;
        assert!(step(&wanted, &vmm, true).starts_with("StartOutgoing"));
    }

    #[test]
    fn restored_vm_requests_run_permission_only_after_verification() {
        let mut wanted = desired(None);
        let mut vmm = observed_vmm(VmmState::Waiting, None);
        vmm.epoch_confirmed = false;
        wanted.vms[0].restore = Some(Restore {
            number: 9,
            ..Restore::default()
        });
        assert_eq!(step(&wanted, &vmm, true), "begin 9");
        wanted.vms[0].restore = None;
        assert!(
            step(&wanted, &vmm, true).starts_with("ConfirmEpoch"),
            "it is in the log"
        );
        wanted.vms[0].restore = Some(Restore::default());
        let mut failed = observed_vmm(VmmState::Failed, None);
        failed.epoch_confirmed = false;
        assert!(
            step(&wanted, &failed, true).starts_with("ReportEnd"),
            "and not begun"
        );
    }

    #[test]
    fn image_import_runs_once_and_only_from_a_confirmed_state() {
        let job = Job::from(Work::ImageImport(Volume {
            name: "root".into(),
            pool: "default".into(),
            content_id: 7,
            ..Volume::default()
        }));
        let wanted = HostDesired {
            jobs: vec![job.clone()],
            ..HostDesired::default()
        };
        let mut observed = Observed::default();
        let only = |observed: &Observed| reconcile(&wanted, observed).pop();
        assert_eq!(only(&observed), Some(Action::Confirm));
        observed.confirmed = true;
        let id = job.id.clone();
        assert_eq!(only(&observed), Some(Action::RunJob { job: Box::new(job) }));
        observed.reported.insert((id, 0));
        assert_eq!(only(&observed), None);
    }

    #[test]
    fn snapshot_removal_waits_until_the_vmm_stops_writing() {
        let mut wanted = desired(None);
        let removals = [
            Removal {
                pool: "default".into(),
                snapshot: "s7".into(),
                ..Removal::default()
            },
            Removal {
                pool: "default".into(),
                volume: "data".into(),
                ..Removal::default()
            },
        ];
        wanted.jobs = removals.map(|removal| Job::from(Work::Removal(removal))).into();
        let vmm = observed_vmm(VmmState::Running, knows("s7", SnapshotStage::Running));
        assert_eq!(step(&wanted, &vmm, true), "cancel s7, remove data");
        let vmm = observed_vmm(VmmState::Running, knows("s7", SnapshotStage::Cancelled));
        assert_eq!(step(&wanted, &vmm, true), "remove s7, remove data");
    }
}
