//! The machine's use of the guest agent: its clock, and the freeze for a snapshot or a backup.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::{FreezePolicy, Reason};
use drover_proto::{ApiError, Code};
use tracing::info;

use super::{Core, Machine};
use crate::devices::acpi::Registers;
use crate::devices::guest_agent::{FreezeProgress, GuestAgent};
use crate::devices::virtio::console::multiport::Multiport;
use crate::snapshot::task::Task;
use crate::sys::time::boottime_ns;

/// Shortest step of the agent's clock, ms. The watch thread also wakes for other reasons.
const STEP_MS_MIN: u64 = 500;
/// Longest step, ms. After a longer time the guest was paused for most of it.
const STEP_MS_MAX: u64 = 1500;
/// Interval at which a snapshot or a backup checks whether the agent has answered.
pub(super) const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Longest wait for the agent to confirm an earlier thaw.
const THAW_TIMEOUT: Duration = Duration::from_secs(2);

impl Machine {
    /// The device with the guest agent's port, if the guest has one.
    pub fn agent_port(&self) -> Option<Arc<Multiport>> {
        self.vm()?.devices().manager.agent_port()
    }

    /// Advances the agent's timeouts, and presses the power button after a shutdown by the agent.
    pub(super) fn advance_agent(&self, core: &mut Core) {
        let now_ns = boottime_ns();
        let ms = now_ns.saturating_sub(core.agent_advanced_ns) / 1_000_000;
        let Some(port) = self.agent_port().filter(|_| core.running && ms >= STEP_MS_MIN) else {
            return;
        };
        core.agent_advanced_ns = now_ns;
        let ms = u32::try_from(ms.min(STEP_MS_MAX)).expect("a step is short");
        if port.with_agent(|agent| agent.advance(ms)) {
            info!("the power button is pressed, after the guest agent was asked to shut down");
            self.built().devices().acpi.change(Registers::press_button);
        }
    }
}

/// An attempt to freeze the guest's file systems. Dropping it thaws them.
pub(super) struct GuestFreeze {
    /// The port whose agent was asked, or the reason why none was.
    port: Result<Arc<Multiport>, &'static str>,
    policy: FreezePolicy,
    /// The policy asks for a freeze, and the guest has or had an agent.
    is_expected: bool,
    /// "snapshot" or "backup".
    purpose: &'static str,
}

impl GuestFreeze {
    /// Asks the agent as the task's policy says, and waits for its answer or its time limit.
    pub(super) fn begin(machine: &Machine, task: &Task) -> Result<Self, ApiError> {
        Self::await_thaw(machine, task.freeze, || task.queue.check())?;
        let freeze = Self::ask(machine, task.freeze, "snapshot");
        while !freeze.has_answer()? {
            task.queue.wait_or_failed(FREEZE_POLL_INTERVAL);
            task.queue.check()?;
        }
        Ok(freeze)
    }

    /// Waits briefly for the end of an earlier freeze, such as that of a backup that was just interrupted. An error of `check`
    /// ends the wait.
    pub(super) fn await_thaw(
        machine: &Machine,
        policy: FreezePolicy,
        check: impl Fn() -> Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        let Some(port) = machine.agent_port().filter(|_| policy != FreezePolicy::Never) else {
            return Ok(());
        };
        let until = Instant::now() + THAW_TIMEOUT;
        while port.with_agent(|agent| agent.is_thawing()) && Instant::now() < until {
            check()?;
            std::thread::sleep(FREEZE_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Asks the agent as `policy` says, without waiting.
    pub(super) fn ask(machine: &Machine, policy: FreezePolicy, purpose: &'static str) -> Self {
        let port = match (policy, machine.agent_port()) {
            (FreezePolicy::Never, _) => Err("no freeze was requested"),
            (_, None) => {
                Err("the VM runs without a port for the guest agent (`ctl vm set --guest-agent on`)")
            }
            (_, Some(port)) => port.with_agent(GuestAgent::begin_freeze).map(|()| port),
        };
        let has_agent = |port: Arc<Multiport>| port.with_agent(|agent| agent.was_connected());
        Self {
            port,
            policy,
            is_expected: policy != FreezePolicy::Never && machine.agent_port().is_some_and(has_agent),
            purpose,
        }
    }

    /// Whether the wait for the agent is over. Fails like [`Self::check`].
    pub(super) fn has_answer(&self) -> Result<bool, ApiError> {
        match self.progress() {
            FreezeProgress::Waiting => return Ok(false),
            FreezeProgress::Failed(reason) => info!(reason, "the guest's file systems are not frozen"),
            FreezeProgress::Frozen => {}
        }
        self.check().map(|_| true)
    }

    fn progress(&self) -> FreezeProgress {
        match &self.port {
            Ok(port) => port.with_agent(|agent| agent.freeze_progress()),
            Err(reason) => FreezeProgress::Failed((*reason).to_owned()),
        }
    }

    /// Why the file systems are not frozen, if they were expected to be.
    pub(super) fn failure(&self) -> Option<Reason> {
        match self.progress() {
            FreezeProgress::Failed(reason) if self.is_expected => {
                Some(ApiError::new(Code::BackupDegraded, reason).into())
            }
            _ => None,
        }
    }

    /// Whether the file systems are still frozen. An error if they are not, and the policy requires it.
    pub(super) fn check(&self) -> Result<bool, ApiError> {
        match self.progress() {
            FreezeProgress::Failed(reason) if self.policy == FreezePolicy::Require => {
                let message = format!(
                    "cannot freeze the guest's file systems: {reason}; check qemu-guest-agent in the guest, or take a \
                     crash-consistent {} with freeze set to auto",
                    self.purpose
                );
                Err(ApiError::new(Code::SnapshotFailed, message).field("freeze"))
            }
            progress => Ok(progress == FreezeProgress::Frozen),
        }
    }
}

impl Drop for GuestFreeze {
    fn drop(&mut self) {
        if let Ok(port) = &self.port {
            port.with_agent(GuestAgent::end_freeze);
        }
    }
}
