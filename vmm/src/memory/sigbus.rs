//! Logs the reason when a page of guest memory cannot be allocated: a write to it through its mapping then causes no
//! error but a signal, SIGBUS, which kills the process.
//!
//! Data that a target receives cannot cause it: its pages are allocated first, or written through the file
//! ([`crate::memory::Memory::write_pages`]). KVM handles the accesses of vCPUs. What remains are the VMM's own few accesses
//! on behalf of a running guest, and hardware memory errors. The VMM cannot continue after the signal, but the log
//! contains the reason, and the agent reads it.

#![allow(
    unsafe_code,
    reason = "a signal's handler is set, and writes a line without a lock"
)]

use nix::libc;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

const NO_MEMORY: &[u8] =
    b"ERROR guest memory: the host has no memory left for a page that this VMM touched (memory_exhausted)\n";
const BROKEN_MEMORY: &[u8] =
    b"ERROR guest memory: the host reported a hardware memory error in a page of this VMM (SIGBUS)\n";

/// Installs a handler that logs why a SIGBUS ends this process.
pub fn install_handler() -> nix::Result<()> {
    let flags = SaFlags::SA_SIGINFO | SaFlags::SA_RESETHAND;
    let action = SigAction::new(SigHandler::SigAction(on_sigbus), flags, SigSet::empty());
    // SAFETY: the handler only calls write(2), which is async-signal-safe (signal-safety(7)), and accesses no other
    // memory.
    unsafe { sigaction(Signal::SIGBUS, &action) }.map(drop)
}

/// On return the access is repeated, and the signal ends the process as it would without a handler.
extern "C" fn on_sigbus(_: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid pointer.
    let code = unsafe { (*info).si_code };
    let line = if code == libc::BUS_ADRERR {
        NO_MEMORY
    } else {
        BROKEN_MEMORY
    };
    // SAFETY: the line is valid for its length. An error cannot be handled.
    let _ = unsafe { libc::write(libc::STDERR_FILENO, line.as_ptr().cast(), line.len()) };
}
