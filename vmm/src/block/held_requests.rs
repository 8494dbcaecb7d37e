//! Holds the requests for which the storage has no space, and repeats them until it has.
//!
//! A full pool is a disk that waits, not one that fails: after an error the guest would give up its journal, and lose
//! what it had not written yet. A held request is not answered, so it may be executed after flushes that the driver
//! sends meanwhile: a flush covers the requests that were completed before it (5.2.6.2).
//!
//! When the VM is paused, held requests go back to their queue: so they delay no switchover and no snapshot, and are
//! repeated when the VM runs again, here or on another host. A worker, whose other requests would wait too, leaves
//! them to a thread.
//!
//! Changes are held in the same way while the disk is frozen, for a snapshot by its storage.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use tracing::warn;
use vmm_sys_util::eventfd::EventFd;

use super::request_error::RequestError;
use super::reserve;
use crate::run::gate::IoPermit;
use crate::run::guest_log::log_guest_error;

/// Time between two attempts; when another request has succeeded, the next one follows at once.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a held request checks whether the VM is being paused; it may prolong a blackout by this much.
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug, Default)]
struct State {
    count: usize,
    /// Number of held requests that have ended: the others try again when it changes.
    ended: u64,
    error: String,
    closed: bool,
}

/// The held requests of one disk.
#[derive(Debug, Default)]
pub struct HeldRequests {
    state: Mutex<State>,
    changed: Condvar,
    changed_event: OnceLock<EventFd>,
    frozen: AtomicBool,
}

/// Counts a request as held until it is dropped.
struct Held<'a>(&'a HeldRequests);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.count -= 1;
        state.ended += 1;
        let was_last = state.count == 0;
        drop(state);
        self.0.changed.notify_all();
        if was_last {
            self.0.report();
        }
    }
}

/// Whether `error` says that the storage has no space for this host or user.
pub fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) || reserve::is_refusal(error)
}

impl HeldRequests {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock panics")
    }

    /// Executes a request by `attempt`, which is repeated until the storage has space for it. `can_repeat`: whether that
    /// loses nothing after this error.
    pub fn execute<T, E>(
        &self,
        permit: &IoPermit<'_>,
        can_repeat: impl Fn(&io::Error) -> bool,
        mut attempt: impl FnMut() -> Result<T, RequestError<E>>,
    ) -> Result<T, RequestError<E>> {
        self.await_thaw::<E>(permit)?;
        let mut held = None;
        loop {
            match attempt() {
                Err(RequestError::Io(error)) if is_out_of_space(&error) && can_repeat(&error) => {
                    if permit.leads() {
                        return Err(RequestError::Postponed);
                    }
                    held.get_or_insert_with(|| self.hold(&error));
                    if !self.wait::<E>(permit)? {
                        return Err(error.into());
                    }
                }
                result => return result,
            }
        }
    }

    /// Sets whether changes wait. None may be in progress when the disk is frozen.
    pub fn set_frozen(&self, frozen: bool) {
        self.frozen.store(frozen, Ordering::SeqCst);
    }

    /// Whether changes wait.
    pub fn is_frozen(&self) -> bool {
        self.frozen.load(Ordering::SeqCst)
    }

    /// Waits while the disk is frozen.
    pub fn await_thaw<E>(&self, permit: &IoPermit<'_>) -> Result<(), RequestError<E>> {
        while self.is_frozen() {
            if permit.leads() {
                return Err(RequestError::Postponed);
            }
            std::thread::sleep(PAUSE_CHECK_INTERVAL);
            if !permit.may_continue() {
                return Err(RequestError::Postponed);
            }
        }
        Ok(())
    }

    fn hold(&self, error: &io::Error) -> Held<'_> {
        let mut state = self.state();
        state.count += 1;
        if state.count == 1 {
            state.error = error.to_string();
            drop(state);
            log_guest_error(|| format!("a disk's storage is full, its guest waits: {error}"));
            self.report();
        }
        Held(self)
    }

    /// Waits until the next attempt is due. False: the disk was closed.
    fn wait<E>(&self, permit: &IoPermit<'_>) -> Result<bool, RequestError<E>> {
        let until = Instant::now() + RETRY_INTERVAL;
        let mut state = self.state();
        let ended = state.ended;
        loop {
            if state.closed {
                return Ok(false);
            }
            if !permit.may_continue() {
                return Err(RequestError::Postponed);
            }
            if state.ended != ended || Instant::now() >= until {
                return Ok(true);
            }
            let waited = self.changed.wait_timeout(state, PAUSE_CHECK_INTERVAL);
            state = waited.expect("no holder of this lock panics").0;
        }
    }

    /// Why requests are held, as the rest of a sentence that begins with the disk's name; empty: there are none.
    pub fn status(&self) -> String {
        let state = self.state();
        if state.count == 0 {
            return String::new();
        }
        format!(
            "cannot grow, its storage is full ({}): its guest waits until there is space",
            state.error
        )
    }

    /// `changed_event` is written when [`Self::status`] has changed.
    pub fn set_changed_event(&self, changed_event: EventFd) {
        // Set once, when the VM gets the disk.
        let _ = self.changed_event.set(changed_event);
    }

    fn report(&self) {
        if let Some(Err(error)) = self.changed_event.get().map(|event| event.write(1)) {
            warn!(%error, "the status of a disk is reported late");
        }
    }

    /// Ends all waits: held requests and later ones fail.
    pub fn close(&self) {
        self.state().closed = true;
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

    use super::*;
    use crate::run::gate::IoGate;

    fn full() -> RequestError {
        io::Error::from_raw_os_error(libc::ENOSPC).into()
    }

    fn await_held(held: &HeldRequests, count: usize) {
        while held.state().count != count {
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_request_without_space_is_repeated_until_there_is_some() {
        let (held, gate, has_space) = (HeldRequests::default(), IoGate::default(), AtomicBool::new(false));
        gate.open(u64::MAX).unwrap();
        let attempt = || {
            if has_space.load(Ordering::SeqCst) {
                Ok(7)
            } else {
                Err(full())
            }
        };
        std::thread::scope(|scope| {
            let done = scope.spawn(|| held.execute(&gate.begin().unwrap(), |_| true, attempt).ok());
            await_held(&held, 1);
            assert!(held.status().contains("full"), "{}", held.status());
            has_space.store(true, Ordering::SeqCst);
            assert_eq!(done.join().unwrap(), Some(7));
        });
        assert_eq!(held.status(), "");
    }

    #[test]
    fn a_request_that_others_wait_for_goes_back_at_once_and_an_error_about_others_is_one() {
        let (held, gate) = (HeldRequests::default(), IoGate::default());
        gate.open(u64::MAX).unwrap();
        let permit = gate.begin().unwrap();
        let attempt = || Err::<(), _>(full());
        let lost = held.execute(&permit, |_| false, attempt);
        assert!(matches!(lost, Err(RequestError::Io(_))));
        permit.set_leads(true);
        let postponed = held.execute(&permit, |_| true, attempt);
        assert!(matches!(postponed, Err(RequestError::Postponed)));
        assert_eq!(held.status(), "");
    }

    #[test]
    fn a_frozen_disk_executes_no_change_and_delays_no_pause() {
        let (held, gate, attempts) = (HeldRequests::default(), IoGate::default(), AtomicU32::new(0));
        let attempt = || Ok::<_, RequestError>(attempts.fetch_add(1, Ordering::SeqCst));
        gate.open(u64::MAX).unwrap();
        held.set_frozen(true);
        let permit = gate.begin().unwrap();
        gate.close(false);
        assert!(matches!(
            held.execute(&permit, |_| true, attempt),
            Err(RequestError::Postponed)
        ));
        gate.open(u64::MAX).unwrap();
        held.set_frozen(false);
        assert!(matches!(held.execute(&permit, |_| true, attempt), Ok(0)));
    }

    #[test]
    fn other_errors_are_not_held() {
        let (held, gate) = (HeldRequests::default(), IoGate::default());
        gate.open(u64::MAX).unwrap();
        let failed = held.execute(
            &gate.begin().unwrap(),
            |_| true,
            || Err::<(), RequestError>(io::Error::from_raw_os_error(libc::EIO).into()),
        );
        assert!(matches!(failed, Err(RequestError::Io(error)) if error.raw_os_error() == Some(libc::EIO)));
    }

    #[test]
    fn a_held_request_is_postponed_when_the_vm_is_paused_and_ends_with_its_disk() {
        let (held, gate, attempts) = (HeldRequests::default(), IoGate::default(), AtomicU32::new(0));
        gate.open(u64::MAX).unwrap();
        let attempt = || {
            attempts.fetch_add(1, Ordering::SeqCst);
            Err::<(), _>(full())
        };
        std::thread::scope(|scope| {
            let done = scope.spawn(|| held.execute(&gate.begin().unwrap(), |_| true, attempt));
            await_held(&held, 1);
            gate.close(false);
            assert!(matches!(done.join().unwrap(), Err(RequestError::Postponed)));
        });
        assert_eq!((attempts.load(Ordering::SeqCst), held.status().as_str()), (1, ""));
        gate.open(u64::MAX).unwrap();
        held.close();
        let closed = held.execute(&gate.begin().unwrap(), |_| true, attempt);
        assert!(matches!(closed, Err(RequestError::Io(_))));
    }
}
