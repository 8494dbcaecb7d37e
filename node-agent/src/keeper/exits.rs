//! Proves that a VMM's run has ended, and finds out whether its VM must stay off.
//!
//! There are two proofs: the VMM reports a final state, or the kernel reports the exit of its process. A failed call proves
//! nothing, because a guest also runs with a full backlog or a deleted socket.
//!
//! The keeper never destroys a VMM. In a final state the VMM unlocks its disks by itself, and the agent still needs it for
//! the reason of the end and the changed blocks.

use std::io;
use std::path::Path;
use std::time::Duration;

use drover_proto::Code;
use drover_proto::v1::{ExitedRun, RunId, VmmInfo, VmmState};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::host::process::{listener_pid, open_pidfd};
use crate::host::store::{has_host_left, was_forced_off};

/// Time limit to read the markers. A run that is reported much later could expire first, and then restart.
const MARKERS_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after a VMM's process could not be found.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Observes the processes of VMMs.
#[tonic::async_trait]
pub trait VmmExits: Send + Sync {
    /// Resolves only when the process of the VMM in `folder` has exited. Called once, after that VMM's first answer.
    async fn wait_for_exit(&self, folder: &Path);
}

/// Holds a pidfd for each VMM, which also works after the data folder has failed.
pub(super) struct LinuxExits;

#[tonic::async_trait]
impl VmmExits for LinuxExits {
    async fn wait_for_exit(&self, folder: &Path) {
        while let Err(error) = watch_process(folder).await {
            tracing::debug!(vmm = %folder.display(), "cannot watch its process: {error}");
            sleep(RETRY_INTERVAL).await;
        }
    }
}

#[allow(unsafe_code, reason = "tokio registers a descriptor only in unsafe code")]
async fn watch_process(folder: &Path) -> io::Result<()> {
    // If the process id is reused between these two calls, the VMM has exited already.
    let pidfd = open_pidfd(listener_pid(folder).await?)?;
    // SAFETY: the descriptor has no other owner, and stays open until it is dropped.
    let process = unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) }?;
    process.readable().await.map(|mut ready| ready.retain_ready())
}

/// Whether the VMM will never run its guest again.
pub(super) fn is_final(info: &VmmInfo) -> bool {
    matches!(info.state(), VmmState::Failed | VmmState::Exited)
}

/// The files in a VMM's folder that say who has ended it; see [`crate::host::store`].
#[derive(Clone, Copy, Default)]
pub(super) struct Markers {
    pub(super) forced_off: bool,
    host_left: bool,
}

impl Markers {
    /// Hangs for as long as the folder does.
    pub(super) async fn read(folder: &Path) -> Self {
        let folder = folder.to_owned();
        let read = move || Self {
            forced_off: was_forced_off(&folder),
            host_left: has_host_left(&folder),
        };
        spawn_blocking(read).await.unwrap_or_default()
    }
}

/// Passes the result of `read` to `record`. If that is late, `record` is first called without markers.
pub(super) async fn record_in_time(read: impl Future<Output = Markers>, mut record: impl FnMut(Markers)) {
    let mut read = std::pin::pin!(read);
    let markers = if let Ok(markers) = timeout(MARKERS_TIMEOUT, &mut read).await {
        markers
    } else {
        record(Markers::default());
        read.await
    };
    record(markers);
}

/// The report for a VMM that has ended, given its `last` answer. `None`: only the agent may report this end.
pub(super) fn exited_run(last: &VmmInfo, markers: Markers) -> Option<ExitedRun> {
    // The target of an aborted migration has had no grant, and shares its epoch with a later run.
    if last.deadline_boottime_ns == 0 {
        return None;
    }
    // A failed VMM that is destroyed is EXITED too, but keeps its reason.
    let has_shut_down = last.state() == VmmState::Exited && last.reason.is_none();
    let powered_off = markers.forced_off || (has_shut_down && !markers.host_left);
    let has_reset = last
        .reason
        .iter()
        .any(|why| why.code == Code::GuestReset.as_str());
    // A VM without a lease would stay failed, although its guest has only rebooted.
    if has_reset && last.without_lease && !powered_off {
        return None;
    }
    let run = Some(RunId {
        vm: last.vm.clone(),
        epoch: last.epoch,
    });
    Some(ExitedRun { run, powered_off })
}

#[cfg(test)]
mod tests {
    use drover_proto::ApiError;
    use drover_proto::data_folder::FORCED_OFF;

    use super::*;
    use crate::host::store::note_host_left;

    fn granted(state: VmmState, reason: Option<Code>) -> VmmInfo {
        VmmInfo {
            state: state.into(),
            reason: reason.map(|code| ApiError::new(code, "the reason").into()),
            deadline_boottime_ns: 1,
            ..VmmInfo::default()
        }
    }

    fn powered_off(last: &VmmInfo, markers: Markers) -> Option<bool> {
        exited_run(last, markers).map(|run| run.powered_off)
    }

    #[test]
    fn only_a_guest_that_shut_down_counts_as_powered_off() {
        for (state, reason, expected) in [
            (VmmState::Exited, None, true),
            (VmmState::Exited, Some(Code::GuestPanicked), false),
            (VmmState::Failed, Some(Code::GuestReset), false),
            (VmmState::Running, None, false),
            (VmmState::HandedOver, None, false),
        ] {
            let found = powered_off(&granted(state, reason), Markers::default());
            assert_eq!(found, Some(expected), "{state:?}, {reason:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn late_markers_correct_the_report() {
        for (delay, expected) in [
            (MARKERS_TIMEOUT / 2, &[true][..]),
            (MARKERS_TIMEOUT * 2, &[false, true]),
        ] {
            let read = async {
                sleep(delay).await;
                Markers {
                    forced_off: true,
                    host_left: false,
                }
            };
            let mut reports = Vec::new();
            record_in_time(read, |markers| reports.push(markers.forced_off)).await;
            assert_eq!(reports, expected);
        }
    }

    #[tokio::test]
    async fn markers_override_the_last_state() {
        let dir = tempfile::tempdir().unwrap();
        note_host_left(dir.path()).unwrap();
        let markers = Markers::read(dir.path()).await;
        assert_eq!(
            powered_off(&granted(VmmState::Exited, None), markers),
            Some(false)
        );
        std::fs::write(dir.path().join(FORCED_OFF), "").unwrap();
        let markers = Markers::read(dir.path()).await;
        assert_eq!(
            powered_off(&granted(VmmState::Running, None), markers),
            Some(true)
        );
    }

    #[test]
    fn vmm_without_a_grant_is_not_reported() {
        let mut target = granted(VmmState::Failed, Some(Code::LinkLost));
        target.deadline_boottime_ns = 0;
        assert_eq!(exited_run(&target, Markers::default()), None);
    }

    #[test]
    fn reboot_without_a_lease_is_left_to_the_agent() {
        let mut guest = granted(VmmState::Failed, Some(Code::GuestReset));
        guest.without_lease = true;
        assert_eq!(exited_run(&guest, Markers::default()), None);
    }

    #[tokio::test(start_paused = true)]
    async fn missing_socket_or_folder_proves_no_exit() {
        let dir = tempfile::tempdir().unwrap();
        for folder in [dir.path().to_owned(), dir.path().join("deleted")] {
            let exit = LinuxExits.wait_for_exit(&folder);
            assert!(timeout(3 * RETRY_INTERVAL, exit).await.is_err());
        }
    }
}
