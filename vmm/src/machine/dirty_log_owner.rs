//! Who may use the dirty log: a migration, or a dry run that samples the running guest's writes.
//!
//! ```text
//!            sample                         end, error
//!   FREE ───────────▶ SAMPLING ─────────────────────────▶ FREE
//!     │ a migration      │ a migration (the log is off before it starts its own)
//!     └──────────────────┴──────────▶ CLAIMED ──its engine ended──▶ FREE
//! ```
//!
//! The dirty log has one reader at a time: reading clears it, so a second reader beside a migration's engine would
//! take pages that the target then never gets. Every step of the sampling (starting, reading and stopping the log)
//! happens under one lock and only in the state SAMPLING; a migration claims the log under the same lock, and after
//! that nothing else touches it. So a migration waits for one step at most, never for the whole sampling, which ends
//! immediately. A step can take seconds, so no holder of the machine's lock claims the log.

use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use drover_migration::forecast::Window;
use drover_migration::vm::PageSet;
use drover_proto::{ApiError, Code};
use tracing::info;

use crate::memory::backing::PAGE;
use crate::vm::Vm;

/// The dirty log of a VM.
pub(crate) trait DirtyLog {
    fn start(&self) -> Result<(), ApiError>;
    fn fetch(&self, into: &mut PageSet) -> Result<(), ApiError>;
    /// May return before the log is off; the next `start` then waits for that.
    fn stop(&self);
    fn pages(&self) -> u64;
}

impl DirtyLog for Vm {
    fn start(&self) -> Result<(), ApiError> {
        self.start_dirty_log()
    }

    fn fetch(&self, into: &mut PageSet) -> Result<(), ApiError> {
        self.fetch_dirty(into)
    }

    fn stop(&self) {
        self.stop_dirty_log_in_background();
    }

    fn pages(&self) -> u64 {
        self.memory().pages()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Free,
    Sampling,
    Claimed,
}

/// The result of a sampling.
#[derive(Debug)]
pub(crate) struct Samples {
    /// The distinct pages written until each of the requested times.
    pub(crate) windows: Vec<Window>,
    /// The shortest time that a fetch of the log took.
    pub(crate) fetch_time: Duration,
}

/// The owner of the dirty log.
#[derive(Debug, Default)]
pub(crate) struct DirtyLogOwner {
    state: Mutex<State>,
    changed: Condvar,
}

impl DirtyLogOwner {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state
            .lock()
            .expect("no holder of the dirty log owner's lock panics")
    }

    /// A migration claims the log: on return a running sampling has ended, and does not touch the log again.
    pub(crate) fn claim_for_migration(&self, vm: &Vm) {
        self.claim_log(vm);
    }

    fn claim_log(&self, log: &dyn DirtyLog) {
        let mut state = self.state();
        if *state == State::Sampling {
            info!("a migration begins: the dry run stops sampling");
            log.stop();
        }
        *state = State::Claimed;
        self.changed.notify_all();
    }

    /// The migration's engine has ended.
    pub(crate) fn release(&self) {
        let mut state = self.state();
        if *state == State::Claimed {
            *state = State::Free;
        }
    }

    /// Fetches the log at each of `times`, counted from now. Blocks until the last of them.
    pub(crate) fn sample(&self, log: &dyn DirtyLog, times: &[Duration]) -> Result<Samples, ApiError> {
        {
            let mut state = self.state();
            match *state {
                State::Free => log.start()?,
                State::Sampling => {
                    let message = "another dry run is sampling this VM; try again in a second";
                    return Err(ApiError::new(Code::VmState, message).field("vm"));
                }
                State::Claimed => return Err(claimed_error("is in progress")),
            }
            *state = State::Sampling;
        }
        let began = Instant::now();
        let mut written = PageSet::empty(log.pages());
        let mut windows = Vec::with_capacity(times.len());
        let mut fetch_times = Vec::with_capacity(times.len());
        for time in times {
            let left = time.saturating_sub(began.elapsed());
            let waited = self
                .changed
                .wait_timeout_while(self.state(), left, |state| *state == State::Sampling);
            let (mut state, _) = waited.expect("no holder of the dirty log owner's lock panics");
            if *state != State::Sampling {
                return Err(claimed_error("began"));
            }
            let length = began.elapsed();
            if let Err(fault) = log.fetch(&mut written) {
                log.stop();
                *state = State::Free;
                return Err(fault);
            }
            fetch_times.push(began.elapsed().saturating_sub(length));
            windows.push(Window {
                length,
                bytes: written.count() * PAGE,
            });
        }
        let mut state = self.state();
        // If it was claimed since the last sample, the migration owns the log, and all samples were read before.
        if *state == State::Sampling {
            log.stop();
            *state = State::Free;
        }
        Ok(Samples {
            windows,
            fetch_time: fetch_times.into_iter().min().unwrap_or_default(),
        })
    }
}

fn claimed_error(what: &str) -> ApiError {
    let message = format!("a migration of this VM {what}, so a dry run cannot measure the guest's writes");
    ApiError::new(Code::MigrationActive, message).field("vm")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    /// A log that records the calls, and reports another page each time it is read.
    struct Fake {
        done: Mutex<Sender<&'static str>>,
        reads: Mutex<u64>,
        breaks: bool,
    }

    impl Fake {
        fn new(breaks: bool) -> (Self, Receiver<&'static str>) {
            let (done, seen) = channel();
            let fake = Self {
                done: Mutex::new(done),
                reads: Mutex::new(0),
                breaks,
            };
            (fake, seen)
        }

        fn say(&self, what: &'static str) {
            self.done.lock().unwrap().send(what).unwrap();
        }
    }

    impl DirtyLog for Fake {
        fn start(&self) -> Result<(), ApiError> {
            self.say("start");
            Ok(())
        }

        fn fetch(&self, into: &mut PageSet) -> Result<(), ApiError> {
            self.say("take");
            if self.breaks {
                return Err(ApiError::new(Code::GuestKvmFailure, "broken"));
            }
            let mut reads = self.reads.lock().unwrap();
            into.insert(drover_migration::codec::Run {
                first: *reads,
                count: 1,
            });
            *reads += 1;
            Ok(())
        }

        fn stop(&self) {
            self.say("stop");
        }

        fn pages(&self) -> u64 {
            64
        }
    }

    const SHORT: [Duration; 3] = [
        Duration::from_millis(1),
        Duration::from_millis(2),
        Duration::from_millis(3),
    ];
    const NEVER: Duration = Duration::from_secs(3600);

    #[test]
    fn pages_of_all_windows_are_counted_once_and_the_log_is_stopped() {
        let (log, seen) = Fake::new(false);
        let watch = DirtyLogOwner::default();
        let windows = watch.sample(&log, &SHORT).unwrap().windows;
        let bytes: Vec<_> = windows.iter().map(|window| window.bytes / PAGE).collect();
        assert_eq!(bytes, [1, 2, 3]);
        assert!(
            windows
                .iter()
                .zip(SHORT)
                .all(|(window, time)| window.length >= time)
        );
        let done: Vec<_> = seen.try_iter().collect();
        assert_eq!(done, ["start", "take", "take", "take", "stop"]);
        assert_eq!(*watch.state(), State::Free);
    }

    #[test]
    fn a_migration_ends_the_sampling_and_owns_the_log() {
        let (log, seen) = Fake::new(false);
        let (log, watch) = (Arc::new(log), Arc::new(DirtyLogOwner::default()));
        let (one, other) = (log.clone(), watch.clone());
        let watching = std::thread::spawn(move || other.sample(&*one, &[Duration::ZERO, NEVER]));
        assert_eq!(
            (seen.recv().unwrap(), seen.recv().unwrap()),
            ("start", "take"),
            "then it waits for an hour"
        );
        watch.claim_log(&*log);
        assert_eq!(seen.recv().unwrap(), "stop", "before the claim returned");
        assert_eq!(watching.join().unwrap().unwrap_err().code, Code::MigrationActive);
        let refused = watch.sample(&*log, &SHORT).unwrap_err();
        assert_eq!(refused.code, Code::MigrationActive);
        assert!(seen.try_recv().is_err(), "the log is the migration's");
        watch.release();
        assert!(watch.sample(&*log, &SHORT).is_ok());
    }

    #[test]
    fn two_dry_runs_do_not_share_a_log() {
        let (log, seen) = Fake::new(false);
        let (log, watch) = (Arc::new(log), Arc::new(DirtyLogOwner::default()));
        let (one, other) = (log.clone(), watch.clone());
        let watching = std::thread::spawn(move || other.sample(&*one, &[NEVER]));
        assert_eq!(seen.recv().unwrap(), "start");
        // The lock is held from before `start` until the state is set.
        assert_eq!(watch.sample(&*log, &SHORT).unwrap_err().code, Code::VmState);
        watch.claim_log(&*log);
        assert!(watching.join().unwrap().is_err());
    }

    #[test]
    fn a_log_that_fails_is_stopped() {
        let (log, seen) = Fake::new(true);
        let watch = DirtyLogOwner::default();
        assert_eq!(
            watch.sample(&log, &SHORT).unwrap_err().code,
            Code::GuestKvmFailure
        );
        assert_eq!(seen.try_iter().collect::<Vec<_>>(), ["start", "take", "stop"]);
        assert_eq!(*watch.state(), State::Free);
    }
}
