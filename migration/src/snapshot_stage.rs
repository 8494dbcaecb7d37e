//! The progress of a VM's latest snapshot, as a state machine without IO: whether the VM is paused for it, and what
//! is refused in the meantime.
//!
//! ```text
//!   begin ──► Preparing ──pause──► Paused ──resume──► Writing ──seal──► Sealing ──► Done, Sealed
//!                 │                 │ the VM is paused   │                │
//!                 └─────────────────┴────────────────────┴────────────────┴──► Failed, Cancelled
//! ```
//!
//! Only the snapshot's engine advances it, and only the engine ends it, as its last step: so a snapshot that is
//! reported as ended writes to no file and protects no page any more. A cancel, or the end of the VM, is a request
//! that the engine handles at its next step, also while the VM is paused: the VM is never resumed while the engine
//! reads its state. After the seal a cancel is too late.
//!
//! **Retakes.** A snapshot that has failed with `pool_stalled` can begin again under the same id, a few times.
//!
//! **The seal and the lease.** A VMM whose lease has expired reads its disks' files without their locks, and another
//! VMM with a higher epoch may be writing to them. So a snapshot is sealed only under a lease that is valid after the
//! last block was read: a lease for this epoch proves that there was no higher one before. Without it the engine
//! waits.

use drover_proto::v1::{SnapshotStage, VmmSnapshot};
use drover_proto::{ApiError, Code};

/// Most attempts at one snapshot. A stall of any length uses only one, so this only keeps storage that is always too slow
/// from pausing the guest over and over.
const ATTEMPTS_MAX: u32 = 3;

/// A completed snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completed {
    /// The manifest has its final file name.
    Named,
    /// The agent still has to rename the manifest, because a sandboxed VMM cannot rename files.
    Unnamed,
}

/// The phase of the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    Preparing,
    Paused,
    Writing,
    Sealing,
    Done(Completed),
    Failed(ApiError),
    Cancelled,
}

/// Why the engine has to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    Cancelled,
    VmEnded,
}

impl Stop {
    fn fault(self) -> ApiError {
        match self {
            Self::Cancelled => ApiError::new(Code::Cancelled, "the snapshot was cancelled"),
            Self::VmEnded => ApiError::new(Code::VmStopped, "the VM ended before its snapshot was complete"),
        }
    }
}

/// The progress of the copy, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyProgress {
    /// Bytes of memory and disks read and, if not zero, written.
    pub done: u64,
    /// Size of memory and disks.
    pub total: u64,
    /// Bytes written to files.
    pub stored: u64,
}

#[derive(Clone, Debug)]
struct Snapshot {
    id: String,
    /// Counts from 1.
    attempt: u32,
    phase: Phase,
    stop: Option<Stop>,
    progress: CopyProgress,
    paused_us: u64,
    is_quiesced: bool,
}

/// Result of [`Snapshots::begin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Began {
    /// The snapshot was started by this call.
    Now,
    /// The id is that of the latest snapshot, which is in progress or has ended.
    AlreadyKnown,
}

/// The latest snapshot of a VM.
#[derive(Clone, Debug, Default)]
pub struct Snapshots(Option<Snapshot>);

impl Snapshots {
    /// The snapshot in progress.
    pub fn active(&self) -> Option<&str> {
        let snapshot = self.0.as_ref()?;
        let ended = matches!(
            snapshot.phase,
            Phase::Done(_) | Phase::Failed(_) | Phase::Cancelled
        );
        (!ended).then_some(snapshot.id.as_str())
    }

    /// The error for operations that are refused while a snapshot is in progress.
    pub fn refuse_if_active(&self) -> Result<(), ApiError> {
        let Some(id) = self.active() else { return Ok(()) };
        let message = format!("snapshot {id} of this VM is in progress");
        Err(ApiError::new(Code::SnapshotActive, message))
    }

    /// Whether the snapshot currently requires the VM to be paused.
    pub fn is_paused(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|snapshot| snapshot.phase == Phase::Paused)
    }

    fn named(&self, id: &str) -> Option<&Snapshot> {
        self.0.as_ref().filter(|newest| newest.id == id)
    }

    /// Whether `id` names the latest snapshot, and that can begin again.
    pub fn awaits_retake(&self, id: &str) -> bool {
        self.named(id).is_some_and(
            |newest| matches!(&newest.phase, Phase::Failed(fault) if fault.code == Code::PoolStalled),
        )
    }

    /// Whether `id` names the latest snapshot, and that cannot begin again.
    pub fn is_known(&self, id: &str) -> bool {
        self.named(id).is_some() && !self.awaits_retake(id)
    }

    /// Begins the snapshot `id`, unless it [is known](Self::is_known).
    pub fn begin(&mut self, id: &str) -> Result<Began, ApiError> {
        if self.is_known(id) {
            return Ok(Began::AlreadyKnown);
        }
        self.refuse_if_active()?;
        let attempt = self.named(id).map_or(1, |earlier| earlier.attempt + 1);
        self.0 = Some(Snapshot {
            id: id.to_owned(),
            attempt,
            phase: Phase::Preparing,
            stop: None,
            progress: CopyProgress::default(),
            paused_us: 0,
            is_quiesced: false,
        });
        Ok(Began::Now)
    }

    /// Cancels the snapshot `id`. Returns whether the snapshot could still be cancelled.
    pub fn cancel(&mut self, id: &str) -> bool {
        self.stop(Some(id), Stop::Cancelled)
    }

    /// Records that the VM has ended or is ending. Returns whether a snapshot in progress must stop.
    pub fn on_vm_ended(&mut self) -> bool {
        self.stop(None, Stop::VmEnded)
    }

    fn stop(&mut self, id: Option<&str>, stop: Stop) -> bool {
        let Some(snapshot) = &mut self.0 else { return false };
        let stoppable = matches!(snapshot.phase, Phase::Preparing | Phase::Paused | Phase::Writing);
        if !stoppable || id.is_some_and(|id| id != snapshot.id) {
            return false;
        }
        snapshot.stop.get_or_insert(stop);
        true
    }

    /// Advances the snapshot from the phase `from` to the phase `to`.
    fn step(&mut self, from: &Phase, to: Phase) -> Result<&mut Snapshot, ApiError> {
        let broken = || {
            ApiError::new(
                Code::Internal,
                format!("cannot enter the snapshot phase {to:?}: no snapshot is in phase {from:?}"),
            )
        };
        let snapshot = self.0.as_mut().filter(|snapshot| snapshot.phase == *from);
        let snapshot = snapshot.ok_or_else(broken)?;
        if let Some(stop) = snapshot.stop {
            return Err(stop.fault());
        }
        snapshot.phase = to;
        Ok(snapshot)
    }

    /// Begins the snapshot's pause of the VM. On an error, the pause does not begin.
    pub fn pause(&mut self) -> Result<(), ApiError> {
        self.step(&Phase::Preparing, Phase::Paused).map(drop)
    }

    /// Ends the snapshot's pause. Returns an error if the snapshot has to stop; the pause ends in that case too.
    pub fn resume(&mut self) -> Result<(), ApiError> {
        if let Some(snapshot) = self.0.as_mut().filter(|snapshot| snapshot.phase == Phase::Paused) {
            snapshot.phase = Phase::Writing;
        }
        self.step(&Phase::Writing, Phase::Writing).map(drop)
    }

    /// Records the duration of the pause, in µs.
    pub fn set_paused_for(&mut self, paused_us: u64) {
        if let Some(snapshot) = &mut self.0 {
            snapshot.paused_us = paused_us;
        }
    }

    /// Records that the guest's file systems were frozen for the snapshot.
    pub fn set_quiesced(&mut self) {
        if let Some(snapshot) = &mut self.0 {
            snapshot.is_quiesced = true;
        }
    }

    /// Sets the engine's progress.
    pub fn set_progress(&mut self, progress: CopyProgress) {
        if let Some(snapshot) = &mut self.0 {
            snapshot.progress = progress;
        }
    }

    /// Starts sealing once all data is written. Returns false if the lease is not valid (`leased`); retry later.
    pub fn seal(&mut self, leased: bool) -> Result<bool, ApiError> {
        if leased {
            return self.step(&Phase::Writing, Phase::Sealing).map(|_| true);
        }
        self.step(&Phase::Writing, Phase::Writing).map(|_| false)
    }

    /// Records the final result of the snapshot engine.
    pub fn ended(&mut self, result: Result<Completed, ApiError>) {
        let Some(snapshot) = self.0.as_mut() else { return };
        snapshot.phase = match (result, snapshot.stop) {
            (Ok(whole), None) if snapshot.phase == Phase::Sealing => Phase::Done(whole),
            (Ok(_), None) => Phase::Failed(ApiError::new(
                Code::Internal,
                "the snapshot ended before it was sealed",
            )),
            (_, Some(Stop::Cancelled)) => Phase::Cancelled,
            (_, Some(stop @ Stop::VmEnded)) => Phase::Failed(stop.fault()),
            (Err(fault), None) if fault.code == Code::PoolStalled && snapshot.attempt >= ATTEMPTS_MAX => {
                let message = format!(
                    "Ceph has stalled in each of {ATTEMPTS_MAX} attempts; check `ceph health`, and try again: {}",
                    fault.message
                );
                Phase::Failed(ApiError::new(Code::SnapshotFailed, message))
            }
            (Err(fault), None) => Phase::Failed(fault),
        };
    }

    /// The report for the agent.
    pub fn report(&self) -> Option<VmmSnapshot> {
        let snapshot = self.0.as_ref()?;
        let (stage, reason) = match &snapshot.phase {
            Phase::Preparing | Phase::Paused | Phase::Writing | Phase::Sealing => {
                (SnapshotStage::Running, None)
            }
            Phase::Done(Completed::Named) => (SnapshotStage::Done, None),
            Phase::Done(Completed::Unnamed) => (SnapshotStage::Sealed, None),
            Phase::Cancelled => (SnapshotStage::Cancelled, None),
            Phase::Failed(fault) => (SnapshotStage::Failed, Some(fault.clone())),
        };
        Some(VmmSnapshot {
            id: snapshot.id.clone(),
            stage: stage.into(),
            bytes_done: snapshot.progress.done,
            bytes_total: snapshot.progress.total,
            paused_us: snapshot.paused_us,
            reason: reason.map(Into::into),
            bytes_stored: snapshot.progress.stored,
            quiesced: snapshot.is_quiesced,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Input {
        Begin(u8),
        Cancel(u8),
        VmEnded,
        Hold,
        Taken,
        Seal(bool),
        Ended(bool),
    }

    fn input() -> impl Strategy<Value = Input> {
        prop_oneof![
            3 => (0u8..3).prop_map(Input::Begin),
            1 => (0u8..3).prop_map(Input::Cancel),
            1 => Just(Input::VmEnded),
            4 => Just(Input::Hold),
            4 => Just(Input::Taken),
            3 => any::<bool>().prop_map(Input::Seal),
            2 => any::<bool>().prop_map(Input::Ended),
        ]
    }

    fn fault() -> ApiError {
        ApiError::new(Code::SnapshotFailed, "no room")
    }

    fn stage(snapshots: &Snapshots) -> SnapshotStage {
        snapshots
            .report()
            .map_or(SnapshotStage::Unspecified, |told| told.stage())
    }

    proptest! {
        #[test]
        fn a_snapshot_completes_only_after_all_steps_and_never_after_a_stop(
            inputs in proptest::collection::vec(input(), 0..60),
            named in any::<bool>(),
        ) {
            let mut snapshots = Snapshots::default();
            // A model independent of the state machine: the number of steps done, and whether a stop came in time.
            let (mut steps, mut stopped, mut active) = (0, false, None);
            for input in &inputs {
                match *input {
                    Input::Begin(id) => {
                        let known = stage(&snapshots) != SnapshotStage::Unspecified
                            && snapshots.report().unwrap().id == id.to_string();
                        let began = snapshots.begin(&id.to_string());
                        prop_assert_eq!(began.is_err(), active.is_some() && active != Some(id));
                        if began == Ok(Began::Now) {
                            prop_assert!(!known);
                            (steps, stopped, active) = (0, false, Some(id));
                        }
                    }
                    Input::Cancel(id) => {
                        let took = snapshots.cancel(&id.to_string());
                        prop_assert_eq!(took, active == Some(id) && steps < 3);
                        stopped |= took;
                    }
                    Input::VmEnded => {
                        let took = snapshots.on_vm_ended();
                        prop_assert_eq!(took, active.is_some() && steps < 3);
                        stopped |= took;
                    }
                    Input::Hold => {
                        let made = snapshots.pause().is_ok();
                        prop_assert_eq!(made, active.is_some() && steps == 0 && !stopped);
                        steps += i32::from(made);
                    }
                    Input::Taken => {
                        let stood = active.is_some() && steps == 1;
                        let made = snapshots.resume().is_ok();
                        prop_assert_eq!(made, active.is_some() && (1..=2).contains(&steps) && !stopped);
                        steps += i32::from(stood);
                    }
                    Input::Seal(leased) => {
                        let made = snapshots.seal(leased) == Ok(true);
                        prop_assert_eq!(made, leased && active.is_some() && steps == 2 && !stopped);
                        steps += i32::from(made);
                    }
                    Input::Ended(well) if active.is_some() => {
                        let (whole, told) = match named {
                            true => (Completed::Named, SnapshotStage::Done),
                            false => (Completed::Unnamed, SnapshotStage::Sealed),
                        };
                        snapshots.ended(if well { Ok(whole) } else { Err(fault()) });
                        let ended = stage(&snapshots);
                        prop_assert_eq!(ended == told, well && steps == 3 && !stopped);
                        prop_assert!(ended == told || matches!(ended, SnapshotStage::Failed | SnapshotStage::Cancelled));
                        active = None;
                    }
                    Input::Ended(_) => {}
                }
                prop_assert_eq!(snapshots.is_paused(), active.is_some() && steps == 1);
                prop_assert_eq!(snapshots.active().is_some(), active.is_some());
                prop_assert_eq!(snapshots.refuse_if_active().is_err(), active.is_some());
            }
        }
    }

    #[test]
    fn after_a_cancel_the_vm_stays_paused_until_the_engine_has_ended() {
        let mut snapshots = Snapshots::default();
        snapshots.begin("s1").unwrap();
        snapshots.pause().unwrap();
        assert!(snapshots.cancel("s1"));
        assert!(snapshots.is_paused(), "the engine may be reading the state");
        assert_eq!(stage(&snapshots), SnapshotStage::Running);
        let stopped = snapshots.resume().unwrap_err();
        assert_eq!(stopped.code, Code::Cancelled);
        assert!(!snapshots.is_paused());
        assert_eq!(
            stage(&snapshots),
            SnapshotStage::Running,
            "its engine has not ended"
        );
        snapshots.ended(Err(stopped));
        assert_eq!(stage(&snapshots), SnapshotStage::Cancelled);
    }

    #[test]
    fn a_stalled_snapshot_begins_again_a_limited_number_of_times() {
        let mut snapshots = Snapshots::default();
        for (is_retake, code) in [
            (false, Code::PoolStalled),
            (true, Code::PoolStalled),
            (true, Code::SnapshotFailed),
        ] {
            assert_eq!(snapshots.awaits_retake("s1"), is_retake);
            assert_eq!(snapshots.begin("s1"), Ok(Began::Now));
            assert_eq!(snapshots.begin("s1"), Ok(Began::AlreadyKnown));
            assert!(!snapshots.report().unwrap().quiesced);
            snapshots.set_quiesced();
            snapshots.ended(Err(ApiError::new(Code::PoolStalled, "no answer")));
            assert_eq!(snapshots.report().unwrap().reason.unwrap().code, code.as_str());
        }
        assert_eq!(snapshots.begin("s1"), Ok(Began::AlreadyKnown));
        assert_eq!(snapshots.begin("s2"), Ok(Began::Now));
        snapshots.cancel("s2");
        snapshots.ended(Err(ApiError::new(Code::PoolStalled, "no answer")));
        assert_eq!(snapshots.begin("s2"), Ok(Began::AlreadyKnown), "it was cancelled");
    }

    #[test]
    fn sealing_a_snapshot_fails_after_the_vm_has_ended() {
        let mut snapshots = Snapshots::default();
        snapshots.begin("s1").unwrap();
        snapshots.pause().unwrap();
        snapshots.resume().unwrap();
        assert_eq!(snapshots.seal(false), Ok(false));
        assert!(snapshots.on_vm_ended());
        let fault = snapshots.seal(true).unwrap_err();
        snapshots.ended(Err(fault));
        assert_eq!(
            snapshots.report().unwrap().reason.unwrap().code,
            Code::VmStopped.as_str()
        );
        assert_eq!(
            snapshots.begin("s1"),
            Ok(Began::AlreadyKnown),
            "only a stall allows another attempt"
        );
        assert_eq!(snapshots.begin("s2"), Ok(Began::Now));
    }
}
