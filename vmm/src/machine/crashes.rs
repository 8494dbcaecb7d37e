//! What a guest's panic or hang leads to, and the NMI button.
//!
//! | | a VM that the cluster restarts | any other |
//! | --- | --- | --- |
//! | panic | the run fails with `guest_panicked` | the run continues |
//! | expired watchdog | the run fails with `guest_hung` | a reset |
//!
//! The watch thread measures the guest's running time in periods of about a second. Every doubt favours the guest: a period
//! with a pause counts only from the resume on, and one in which the guest may have waited for the host counts not at all.

use drover_proto::crash::CONSOLE_BYTES_MAX;
use drover_proto::v1::{CrashKind, GuestCrash, InjectNmiRequest, VmmInfo};
use drover_proto::{ApiError, Code};
use tracing::{info, warn};

use super::{Core, Machine};
use crate::devices::console::Console;
use crate::devices::crash::{Alarm, Period};
use crate::devices::traffic;
use crate::run::guest_end::GuestEnd;
use crate::sys::time::boottime_ns;
use crate::vm::Vm;

/// Shortest period, ms. The watch thread also wakes for other reasons.
const PERIOD_MS_MIN: u32 = 900;
/// Longest period, ms. After a longer one this process or its host was stopped, and the guest with it.
const PERIOD_MS_MAX: u32 = 3000;

/// The machine's state for crashes.
#[derive(Default)]
pub(super) struct CrashState {
    /// The start of the current period, on `CLOCK_BOOTTIME`.
    pub(super) period_began_ns: u64,
    /// The throttle at that time, percent.
    throttle: u32,
    /// The bytes written to disks by then.
    disk_written: u64,
    /// The first crash of the guest, or else that of an earlier guest of this run.
    pub(super) report: Option<GuestCrash>,
}

impl CrashState {
    /// Keeps the end of the console, from the start of a line on.
    fn record(&mut self, kind: CrashKind, console: &Console) {
        if self.report.as_ref().is_some_and(|crash| !crash.rebooted) {
            return;
        }
        warn!(?kind, "the guest has crashed");
        let piece = console.read(
            console.next().saturating_sub(CONSOLE_BYTES_MAX as u64),
            CONSOLE_BYTES_MAX,
        );
        let mut last = piece.data;
        let line_end = last.iter().position(|byte| *byte == b'\n');
        if let Some(end) = line_end.filter(|end| piece.offset > 0 && end + 1 < last.len()) {
            last.drain(..=end);
        }
        self.report = Some(GuestCrash {
            kind: kind.into(),
            console: last,
            ..GuestCrash::default()
        });
    }
}

fn failure(code: Code, message: &str) -> GuestEnd {
    GuestEnd::Failed(ApiError::new(code, message))
}

fn panicked() -> GuestEnd {
    failure(Code::GuestPanicked, "the guest's kernel panicked")
}

/// Ends the current period, if it is long enough.
fn end_period(core: &mut Core, vm: &Vm, now_ns: u64) -> Option<Period> {
    let elapsed_ms = now_ns.saturating_sub(core.crashes.period_began_ns) / 1_000_000;
    let elapsed_ms = u32::try_from(elapsed_ms).unwrap_or(u32::MAX);
    if elapsed_ms < PERIOD_MS_MIN {
        return None;
    }
    let (throttle, written) = (vm.throttled(), traffic::totals().disk_written);
    core.crashes.period_began_ns = now_ns;
    let throttle = throttle.max(std::mem::replace(&mut core.crashes.throttle, throttle));
    let has_written = std::mem::replace(&mut core.crashes.disk_written, written) != written;
    let has_waited = vm.io_gate().storage_waits.check_stalled()
        || elapsed_ms > PERIOD_MS_MAX
        || vm.devices().is_saving_variables()
        || core.migration.as_ref().is_some_and(|migration| migration.post_copy)
        // A write to memory waits until the snapshot has stored the page.
        || core.snapshots.newest.refuse_if_active().is_err();
    Some(match has_waited {
        true => Period::Waited,
        false => Period::Ran {
            ms: elapsed_ms * (100 - throttle) / 100,
            has_written,
        },
    })
}

impl Machine {
    /// Advances the watchdog and the grace of a panic, and ends the run if one of them says so.
    pub(super) fn check_crashes(&self, core: &mut Core) {
        let now_ns = boottime_ns();
        let Some(vm) = self
            .vm()
            .filter(|_| core.running && core.permission.may_run(now_ns))
        else {
            return;
        };
        // A guest that has ended may still wait for its UEFI variables.
        if vm.end().is_some() {
            return;
        }
        let Some(period) = end_period(core, vm, now_ns) else {
            return;
        };
        let advanced = vm
            .devices()
            .crash()
            .map(|mut devices| (devices.advance(period), *devices));
        let Some((alarm, devices)) = advanced else { return };
        if devices.has_described_panic() {
            core.crashes.record(CrashKind::Panic, &self.console);
        }
        let end = match (alarm, core.permission.restarts_after_crash()) {
            (None, _) | (Some(Alarm::Panicked), false) => return,
            (Some(Alarm::Panicked), true) => panicked(),
            (Some(Alarm::Hung), true) => failure(Code::GuestHung, "the guest's watchdog expired"),
            (Some(Alarm::Hung), false) => {
                failure(Code::GuestReset, "the guest's watchdog expired and reset it")
            }
        };
        let kind = if devices.has_panicked() {
            CrashKind::Panic
        } else {
            CrashKind::Hang
        };
        core.crashes.record(kind, &self.console);
        self.on_guest_end(core, end);
    }

    /// The end of a guest that may have panicked just before. Its own reboot must not avoid the backoff of a restart.
    pub(super) fn explain_end(&self, core: &mut Core, end: GuestEnd) -> GuestEnd {
        let devices = self.vm().and_then(|vm| vm.devices().crash().as_deref().copied());
        let devices = devices.unwrap_or_default();
        if devices.has_panicked() || devices.has_described_panic() {
            core.crashes.record(CrashKind::Panic, &self.console);
        }
        match end.is_reset() && devices.has_panicked() && core.permission.restarts_after_crash() {
            true => panicked(),
            false => end,
        }
    }

    /// Sends an NMI, once for each request. Also possible during a migration: a pending NMI migrates with the VM.
    pub fn inject_nmi(&self, request: &InjectNmiRequest) -> Result<VmmInfo, ApiError> {
        {
            let core = self.core();
            let Some(vm) = self.vm().filter(|_| core.takes_input()) else {
                let state = core.permission.state(boottime_ns()).as_str_name();
                let message = format!("cannot send an NMI to a VM in {state}");
                return Err(ApiError::new(Code::VmState, message));
            };
            let Some(mut devices) = vm.devices().crash() else {
                let message = format!("a VM of device model {} has no NMI button", vm.device_model());
                return Err(ApiError::new(Code::DeviceMissing, message));
            };
            let is_new = request.request > devices.nmi_seq;
            devices.nmi_seq = devices.nmi_seq.max(request.request);
            drop(devices);
            // Also if KVM fails: an NMI that a retry delivers much later would surprise its user.
            self.publish(&core);
            if is_new {
                info!(request = request.request, "sending an NMI");
                vm.inject_nmi()?;
            }
        }
        Ok(self.info())
    }
}
