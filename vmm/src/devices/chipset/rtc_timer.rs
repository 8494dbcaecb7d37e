//! The real-time clock with its interrupt line, and the thread that raises it. The thread sleeps unless the guest has enabled
//! an interrupt and may run.

use std::sync::Mutex;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, ppoll};
use tracing::error;
use vmm_sys_util::eventfd::EventFd;

use super::lock;
use super::rtc::Rtc;
use crate::devices::acpi::Line;
use crate::run::gate::IoGate;
use crate::sys::fd;
use crate::sys::time::realtime_ns;

pub(super) struct RtcTimer {
    rtc: Mutex<Rtc>,
    /// The time up to which events have occurred, while interrupts are enabled. Locked after the clock.
    since_ns: Mutex<Option<u64>>,
    line: Box<dyn Line>,
    wake_event: EventFd,
}

impl RtcTimer {
    pub(super) fn new(line: Box<dyn Line>, wake_event: EventFd) -> Self {
        Self {
            rtc: Mutex::default(),
            since_ns: Mutex::default(),
            line,
            wake_event,
        }
    }

    /// Changes the clock, which is also given the host's time, and updates the interrupt line and the thread.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Rtc, u64) -> T) -> T {
        let mut rtc = lock(&self.rtc);
        let (interrupted, interval_ns) = (rtc.interrupts(), rtc.interval_ns());
        let result = change(&mut rtc, realtime_ns());
        if rtc.interrupts() != interrupted {
            self.line.set(!interrupted);
        }
        if rtc.interval_ns() != interval_ns
            && let Err(error) = self.wake_event.write(1)
        {
            error!(%error, "the real-time clock's thread cannot be woken");
        }
        result
    }

    /// Takes over a clock that was saved `elapsed_ns` ago; the events since then occur when the VM runs.
    pub(super) fn restore(&self, saved: Rtc, elapsed_ns: u64) {
        self.change(|rtc, now_ns| {
            *rtc = saved;
            *lock(&self.since_ns) = Some(now_ns.saturating_sub(elapsed_ns));
        });
    }

    /// The thread's main function; returns when the gate is quit.
    pub(super) fn run(&self, gate: &IoGate) {
        while !gate.quits() {
            let wait_ns = gate.begin().and_then(|_permit| {
                self.change(|rtc, now_ns| {
                    let mut since_ns = lock(&self.since_ns);
                    rtc.advance(since_ns.take().unwrap_or(now_ns), now_ns);
                    let interval_ns = rtc.interval_ns()?;
                    *since_ns = Some(now_ns);
                    Some(interval_ns - now_ns % interval_ns)
                })
            });
            let mut fds = [PollFd::new(fd::borrow(&self.wake_event), PollFlags::POLLIN)];
            let timeout = wait_ns.map(|ns| Duration::from_nanos(ns).into());
            if ppoll(&mut fds, timeout, None) == Ok(1) {
                // The event only wakes the thread.
                let _ = self.wake_event.read();
            }
        }
    }
}
