//! The unit that the runner schedules: one test, or one program that runs several.

use std::process::Command;
use std::time::Duration;

use drover_capabilities::Capability;

use super::process::Slot;
use super::schedule::Booking;
use super::summary::TestResult;
use crate::Outcome;

/// The share of the machine that a job needs, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Load {
    /// A compiler or linter. It runs at the lowest priority, also beside [`Load::Alone`] and a full load of [`Load::Light`].
    Background,
    /// A [`Load::Cluster`] whose recorded times show that it mostly waits.
    Waiting,
    /// A unit or component test.
    Light,
    /// A cluster or VMM with guests.
    Cluster,
    /// A guest or browser that keeps a processor busy.
    Guest,
    /// An emulated host. It pins itself to a processor that no other emulated host uses.
    Processor,
    /// A test that needs all processors.
    Alone,
}

/// The results of a job's tests, by id.
pub type Results = Vec<(String, TestResult)>;

/// A job.
pub struct Job<'a> {
    pub id: String,
    pub load: Load,
    /// Jobs with the same lock do not run at the same time.
    pub lock: Option<&'static str>,
    /// The job is skipped if one of these is missing.
    pub needs: &'static [Capability],
    pub run: Box<dyn FnOnce(&Slot) -> Results + Send + 'a>,
}

impl<'a> Job<'a> {
    /// A job that is one test.
    pub fn new(id: &str, load: Load, run: impl FnOnce(&Slot) -> TestResult + Send + 'a) -> Self {
        let name = id.to_owned();
        Self::of_several(id, load, move |slot| vec![(name, run(slot))])
    }

    /// A job that reports several tests.
    pub fn of_several(id: &str, load: Load, run: impl FnOnce(&Slot) -> Results + Send + 'a) -> Self {
        Self {
            id: id.to_owned(),
            load,
            lock: None,
            needs: &[],
            run: Box::new(run),
        }
    }

    /// A job that passes if the command that `prepare` returns succeeds in time.
    pub fn command(
        id: &str,
        load: Load,
        timeout: Duration,
        prepare: impl FnOnce() -> Outcome<Command> + Send + 'a,
    ) -> Self {
        Self::new(id, load, move |slot| {
            let output = prepare().and_then(|command| slot.run(&command, timeout)?.success());
            output.map(drop).into()
        })
    }

    pub fn booking(&self, duration: Duration) -> Booking {
        Booking {
            load: self.load,
            lock: self.lock,
            duration,
        }
    }

    pub fn locking(mut self, lock: &'static str) -> Self {
        self.lock = Some(lock);
        self
    }

    pub fn needing(mut self, needs: &'static [Capability]) -> Self {
        self.needs = needs;
        self
    }
}
